//! Users, roles and permissions, with etcd's rules. They are replicated, so every member authorizes
//! a command in the same way, at the same log position.
//!
//! | file       | content                                                              |
//! |------------|----------------------------------------------------------------------|
//! | `access`   | what a caller may do, and the permissions that each request needs    |
//! | `changes`  | changes of users and roles                                           |
//! | `refusal`  | reasons to refuse a request                                          |
//! | `rights`   | the union of a user's permissions                                    |
//! | `stored`   | the stored form                                                      |
//!
//! # Credentials
//!
//! Every change of users or roles raises the *revision*, which is not the store's. A caller states
//! the revision at which it was authenticated, and a user remembers the one at which it was added
//! or last changed its password. If the caller's is lower, its token is invalid. So a token ends
//! with its password or its user, and no other change affects it.

mod access;
mod changes;
mod refusal;
mod rights;
mod stored;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use tenure_proto::authpb::{Permission, permission};
use tenure_proto::internal::Author;

pub use access::Access;
pub use changes::check_name_length;
pub use refusal::AuthRefusal;
pub use rights::Rights;

/// The role whose users may do everything. It needs no record.
pub const ROOT: &str = "root";
/// The role whose users may save backups.
pub const BACKUP: &str = "tenure:backup";
/// The role whose users may act against the holders, and set the policies, of names that they may write.
pub const OPERATOR: &str = "tenure:operator";
/// The roles that stand in for `root` in some calls. They have no record. A role that was added with
/// such a name before it was reserved stays an ordinary one.
pub const BUILT_IN_ROLES: [&str; 2] = [BACKUP, OPERATOR];

/// Maximum length of the name of a user or role, in bytes. With one byte for its kind, the name is
/// a key of the store, which has at most 65,535.
pub const NAME_BYTES_MAX: usize = 65_534;

/// Revision of a caller that is known by its client certificate.
pub const BY_CERTIFICATE: u64 = u64::MAX;

/// Bytes that must not be printed: a password's hash or a key.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret(pub Bytes);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "secret of {} bytes", self.0.len())
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct Auth {
    enabled: bool,
    revision: u64,
    /// Revision at which authentication was last disabled. Earlier tokens are invalid.
    disabled_at: u64,
    signing_key: Secret,
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, Role>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct User {
    /// The bcrypt hash.
    pub password_hash: Secret,
    /// The user has no password and can authenticate only with a client certificate.
    pub no_password: bool,
    pub roles: BTreeSet<String>,
    /// Revision at which the user was added or last changed its password.
    pub credential: u64,
    /// Shared by the users that have the same roles.
    rights: Arc<Rights>,
}

/// A role's permissions by interval (`key` and `range_end`).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Role {
    permissions: BTreeMap<(Bytes, Bytes), i32>,
}

impl Role {
    /// Returns the permissions in the order of their keys.
    pub fn permissions(&self) -> impl Iterator<Item = Permission> {
        self.permissions.iter().map(|((key, range_end), perm_type)| Permission {
            perm_type: *perm_type,
            key: key.clone(),
            range_end: range_end.clone(),
        })
    }
}

impl Default for Auth {
    fn default() -> Auth {
        Auth {
            enabled: false,
            revision: 1,
            disabled_at: 0,
            signing_key: Secret::default(),
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
        }
    }
}

impl Auth {
    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns whether authentication has never been set up. A setup at a member's start stores the
    /// signing key first, which tells its user `root` from one that an operator has added.
    pub fn is_unclaimed(&self) -> bool {
        let was_enabled = self.enabled || self.disabled_at > 0;
        !was_enabled && (!self.users.contains_key(ROOT) || self.signing_key().is_some())
    }

    /// Returns the key with which members sign tokens, or `None` if there is none yet.
    pub fn signing_key(&self) -> Option<&Secret> {
        Some(&self.signing_key).filter(|key| !key.0.is_empty())
    }

    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name)
    }

    /// Returns the names of all users in order.
    pub fn users(&self) -> impl Iterator<Item = &str> {
        self.users.keys().map(String::as_str)
    }

    /// Returns a role. The role `root` needs no record, so it may be missing.
    pub fn role(&self, name: &str) -> Option<&Role> {
        self.roles.get(name)
    }

    /// Returns whether this name stands for one of the [`BUILT_IN_ROLES`].
    pub fn is_built_in(&self, role: &str) -> bool {
        BUILT_IN_ROLES.contains(&role) && !self.roles.contains_key(role)
    }

    /// Returns the names of all roles in order.
    pub fn roles(&self) -> impl Iterator<Item = &str> {
        self.roles.keys().map(String::as_str)
    }

    /// Returns the access rights of a command's author at the feature level `level`. `None` means
    /// an internal command.
    ///
    /// # Errors
    /// The author's token or certificate is invalid.
    pub fn access(&self, author: Option<&Author>, level: u32) -> Result<Access<'_>, AuthRefusal> {
        // The cluster itself is never restricted, nor is any caller while authentication is off.
        let Some(author) = author.filter(|_| self.enabled) else { return Ok(Access::Full) };
        // A caller with neither a token nor a certificate is anonymous.
        if author.user.is_empty() && author.auth_revision != BY_CERTIFICATE {
            return Ok(Access::Anonymous);
        }

        let Some((name, user)) = self.users.get_key_value(&author.user) else {
            // A certificate can name any user, whereas a token implies that the user was deleted.
            return Err(match author.auth_revision {
                BY_CERTIFICATE => AuthRefusal::PermissionDenied,
                _ => AuthRefusal::InvalidToken,
            });
        };

        // A token carries the auth revision at which it was issued. It is invalid if the user was
        // added or changed its password later (`credential`), or if authentication was disabled
        // later. A certificate always passes, because `BY_CERTIFICATE` is the highest revision.
        let oldest_valid_revision = user.credential.max(self.disabled_at);
        if author.auth_revision < oldest_valid_revision {
            return Err(AuthRefusal::InvalidToken);
        }

        if user.roles.contains(ROOT) {
            return Ok(Access::Full);
        }
        Ok(Access::Limited { name, rights: &user.rights, level, auth: self })
    }

    /// Returns whether a user exists and may not write the whole range.
    fn denies_write(&self, name: &str, key: &[u8], range_end: &[u8]) -> bool {
        let user = self.users.get(name);
        user.is_some_and(|user| !user.roles.contains(ROOT) && !user.rights.may_write(key, range_end))
    }

    /// Sets a user's rights after its roles changed, to those of another user with the same roles if
    /// there is one.
    fn update_rights(&mut self, name: &str) {
        let Some(user) = self.users.get(name) else { return };
        let peer = self.users.iter().find(|(other, peer)| peer.roles == user.roles && *other != name);
        let rights =
            peer.map_or_else(|| rights_of(&user.roles, &self.roles), |(_, peer)| peer.rights.clone());

        if let Some(user) = self.users.get_mut(name) {
            user.rights = rights;
        }
    }

    /// Computes the rights of the selected users again, once for each set of roles.
    fn recompute_rights(&mut self, is_selected: impl Fn(&User) -> bool) {
        let mut computed = BTreeMap::new();
        for User { roles, rights, .. } in self.users.values_mut().filter(|user| is_selected(user)) {
            let roles = &*roles;
            *rights = computed.entry(roles).or_insert_with(|| rights_of(roles, &self.roles)).clone();
        }
    }
}

/// Returns the union of the permissions of the `granted` roles that exist.
fn rights_of(granted: &BTreeSet<String>, roles: &BTreeMap<String, Role>) -> Arc<Rights> {
    Arc::new(Rights::of(granted.iter().filter_map(|role| roles.get(role)).flat_map(Role::permissions)))
}

/// Returns whether a permission of this type allows reading, and whether it allows writing. An
/// unknown type allows neither.
fn allows(perm_type: i32) -> (bool, bool) {
    match permission::Type::try_from(perm_type) {
        Ok(permission::Type::Read) => (true, false),
        Ok(permission::Type::Write) => (false, true),
        Ok(permission::Type::Readwrite) => (true, true),
        Err(_) => (false, false),
    }
}

#[cfg(test)]
mod tests;
