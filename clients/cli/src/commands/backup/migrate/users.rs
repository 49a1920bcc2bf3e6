//! Copies roles and users. A snapshot file has the hashes of passwords; a running cluster does not
//! show them, so they can be neither read from a running source nor compared at the target.
//!
//! Whatever is removed from the source while the command runs is also removed from the target. If
//! the target has authentication enabled, `root` and the command's own user keep their passwords
//! and the role `root`.

use std::collections::BTreeSet;

use tenure_client::proto::etcdserverpb::AuthStatusRequest;
use tenure_client::{Client, Error, Users};
use tenure_state::auth::BUILT_IN_ROLES;
use tonic::Code;

use super::accounts::{self, Accounts, Entry, ROOT, lossy_string};
use super::retry::with_retries;
use super::rules::{CopyError, Existing};
use super::source::Source;
use crate::failure::Failure;
use crate::output::{print_line, warn};

const SUBJECT: &str = "users and roles";

pub struct UserCopy {
    source: Source,
    admin: Users,
    existing: Existing,
    /// The user as which this command is authenticated at the target.
    caller: Option<String>,
    /// The source's users and roles at the last copy.
    copied: Accounts,
    /// Users whose password is known to be that of the source.
    passwords_copied: BTreeSet<String>,
    /// Users and roles that only the target has.
    kept: Vec<Entry>,
    target_has_auth: bool,
}

impl UserCopy {
    /// Prepares the copy. `login` is the name given with `--user`.
    pub async fn new(source: Source, target: &Client, existing: Existing, login: Option<String>) -> UserCopy {
        let admin = target.users();
        let status = with_retries(|| admin.status(AuthStatusRequest {})).await;
        let target_has_auth = status.is_ok_and(|status| status.enabled);
        // Only Tenure supports `whoami`, so fall back to the name from the flags.
        let caller = if target_has_auth { admin.whoami().await.ok().flatten().or(login) } else { None };

        let copied = Accounts::default();
        let passwords_copied = BTreeSet::new();
        UserCopy {
            source,
            admin,
            existing,
            caller,
            copied,
            passwords_copied,
            kept: Vec::new(),
            target_has_auth,
        }
    }

    pub fn has_auth(&self) -> bool {
        self.copied.auth_enabled || self.target_has_auth
    }

    /// Fails if a role of the source has a reserved name. Also fails if a user or role has further rights
    /// at the target, and the operator has not decided what happens to them.
    pub async fn check_target(&self) -> Result<(), CopyError> {
        let source = self.read_source().await?.entries();
        if let Some(role) =
            BUILT_IN_ROLES.into_iter().find(|role| source.contains(&Entry::Role((*role).to_owned())))
        {
            return Err(CopyError::Failed(Failure::failed(format!(
                "the source has a role {role}, which is the name of a built-in role; nothing was written. Rename it \
                 at the source"
            ))));
        }
        if self.existing != Existing::Refuse || source.is_empty() {
            return Ok(());
        }

        let target = self.read_target().await?;
        match self.surplus(&source, &target).first() {
            None => Ok(()),
            Some(entry) => Err(CopyError::Failed(Failure::failed(format!(
                "the {entry} exists only at the target, or differs there; nothing was written. Use --again to \
                 mirror the source, or --keep-others to keep additional permissions"
            )))),
        }
    }

    /// Gives the source's current users and roles the same rights at the target, and verifies them.
    pub async fn copy(&mut self) -> Result<(), CopyError> {
        let accounts = self.read_source().await?;
        let source = accounts.entries();
        let previous = self.copied.entries();
        if source.is_empty() && previous.is_empty() {
            return Ok(());
        }

        if self.existing == Existing::Replace && matches!(self.source, Source::File(_)) {
            self.remove_outdated_users(&accounts).await?;
        }

        // Grant before revoking, so that a permission whose access changes never lapses.
        let added = self.add_missing(&accounts, &source).await?;
        self.remove_surplus(&source).await?;

        let target = self.read_target().await?;
        let surplus = self.surplus(&source, &target);
        if let Some(entry) = source.difference(&target).next().or(surplus.first()) {
            let text = format!(
                "source and target differ in the {entry}; stop changing users and rerun with --again"
            );
            return Err(Failure::failed(text).into());
        }

        if source != previous {
            let added_users = added.iter().filter(|entry| matches!(entry, Entry::User(_))).count();
            let added_roles = added.iter().filter(|entry| matches!(entry, Entry::Role(_))).count();
            print_line(&format!(
                "users {}, roles {}; users added {added_users}, roles added {added_roles}",
                accounts.users.len(),
                accounts.roles.len()
            ))?;
        }

        // Remember the users and roles that only the target has, for `report`.
        self.kept = target.difference(&source).filter(|entry| entry.owner().is_none()).cloned().collect();
        self.copied = accounts;
        Ok(())
    }

    /// Adds the entries of `source` that the target lacks, and returns them. `accounts` has the
    /// password hashes of new users if the source is a snapshot file.
    async fn add_missing(
        &mut self,
        accounts: &Accounts,
        source: &BTreeSet<Entry>,
    ) -> Result<Vec<Entry>, CopyError> {
        let target = self.read_target().await?;
        let missing: Vec<Entry> = source.difference(&target).cloned().collect();

        for entry in &missing {
            entry.add(&self.admin, accounts).await.map_err(target_error)?;
            if let (Entry::User(name), Source::File(_)) = (entry, &self.source) {
                self.passwords_copied.insert(name.clone());
            }
        }
        Ok(missing)
    }

    /// Removes the entries that [`UserCopy::surplus`] selects from the target.
    async fn remove_surplus(&self, source: &BTreeSet<Entry>) -> Result<(), CopyError> {
        let target = self.read_target().await?;
        // Remove in reverse order, because an entry sorts after those that it depends on.
        for entry in self.surplus(source, &target).iter().rev() {
            entry.remove(&self.admin).await.map_err(target_error)?;
        }
        Ok(())
    }

    /// Warns about the steps that remain for the operator. Returns the names of the users whose
    /// passwords were not copied.
    pub fn report(&self) -> Vec<String> {
        let users = self.copied.users.iter().filter(|user| !accounts::has_no_password(user));
        let mut names: Vec<String> = users.map(|user| lossy_string(&user.name)).collect();
        names.retain(|name| !self.passwords_copied.contains(name));

        if !names.is_empty() {
            let (reason, alternative) = match (&self.source, self.existing) {
                (Source::Live(_), _) => (
                    "passwords cannot be read from a running cluster",
                    ", or import a current etcd snapshot with --from-snapshot FILE --again",
                ),
                (Source::File(_), Existing::Replace) => (
                    "authentication is enabled on the target, so its administrators keep their passwords",
                    "",
                ),
                (Source::File(_), _) => ("existing users keep their passwords", ", or rerun with --again"),
            };
            let names = names.join(", ");
            warn(&format!("{reason}; set them with `tenure user password NAME` for {names}{alternative}"));
        }

        if !self.kept.is_empty() {
            let kept: Vec<String> = self.kept.iter().map(Entry::to_string).collect();
            warn(&format!("kept entries that exist only at the target: {}", kept.join(", ")));
        }
        for user in &self.copied.users {
            for role in user.roles.iter().filter(|role| BUILT_IN_ROLES.contains(&role.as_str())) {
                let name = lossy_string(&user.name);
                warn(&format!(
                    "built-in roles are not copied; run `tenure user grant {name} {role}` at the target"
                ));
            }
        }
        names
    }

    /// Returns the entries to remove from the target: those that the source had at the last copy,
    /// and, unless they are to be kept, further rights of the source's users and roles. Never
    /// includes an administrator or its root role.
    fn surplus(&self, source: &BTreeSet<Entry>, target: &BTreeSet<Entry>) -> Vec<Entry> {
        let previous = self.copied.entries();
        let is_protected = |entry: &Entry| match entry {
            Entry::User(name) => self.is_administrator(name),
            Entry::Membership { user, role } => role == ROOT && self.is_administrator(user),
            Entry::Role(_) | Entry::Permission { .. } => false,
        };
        let is_extra_right = |entry: &Entry| {
            self.existing != Existing::Merge && entry.owner().is_some_and(|owner| source.contains(&owner))
        };

        let removable = target.difference(source).filter(|entry| !is_protected(entry));
        removable.filter(|entry| previous.contains(entry) || is_extra_right(entry)).cloned().collect()
    }

    /// Removes the target's users that are to get the password of a snapshot file, so that they are
    /// added again. A user without a password would silently ignore a new one.
    async fn remove_outdated_users(&self, source: &Accounts) -> Result<(), CopyError> {
        let target = self.read_target().await?;

        for name in source.users.iter().map(|user| lossy_string(&user.name)) {
            let is_outdated = !self.is_administrator(&name) && !self.passwords_copied.contains(&name);
            let entry = Entry::User(name);
            if is_outdated && target.contains(&entry) {
                entry.remove(&self.admin).await.map_err(target_error)?;
            }
        }
        Ok(())
    }

    /// Returns whether access to the target depends on this user. Such a user is never removed, and
    /// keeps its password and the role root.
    fn is_administrator(&self, name: &str) -> bool {
        self.target_has_auth && (name == ROOT || self.caller.as_deref() == Some(name))
    }

    /// Reads the source's users and roles. Fails with [`CopyError::Skipped`] if the source refuses
    /// access to them.
    async fn read_source(&self) -> Result<Accounts, CopyError> {
        let client = match &self.source {
            Source::File(file) => return Ok(file.accounts.clone()),
            Source::Live(client) => client,
        };

        match Accounts::read(&client.users()).await {
            Ok(accounts) => Ok(accounts),
            // A release without users has none to copy.
            Err(Error::Refused { code: Code::Unimplemented, .. }) => Ok(Accounts::default()),
            Err(Error::Refused {
                code: Code::InvalidArgument | Code::PermissionDenied | Code::Unauthenticated,
                text,
                ..
            }) => Err(CopyError::Skipped(format!(
                "{SUBJECT} were not copied, because reading them from the source requires root: {text}"
            ))),
            Err(error) => Err(Failure::from(error).into()),
        }
    }

    async fn read_target(&self) -> Result<BTreeSet<Entry>, CopyError> {
        Ok(Accounts::read(&self.admin).await.map_err(target_error)?.entries())
    }
}

fn target_error(error: Error) -> CopyError {
    CopyError::from_target(SUBJECT, error)
}
