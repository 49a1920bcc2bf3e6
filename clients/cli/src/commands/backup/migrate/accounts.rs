//! Users and roles as a set of entries, so that two clusters can be compared and changed entry by
//! entry.

use super::retry::with_retries;
use std::collections::BTreeSet;
use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use prost::bytes::Bytes;
use tenure_client::proto::authpb::{Permission, Role, User, UserAddOptions};
use tenure_client::proto::etcdserverpb::*;
use tenure_client::{Error, Users};

/// Name of the administrator and of its role.
pub const ROOT: &str = "root";

/// The users and roles of a cluster.
#[derive(Clone, Default)]
pub struct Accounts {
    pub roles: Vec<Role>,
    /// Password hashes and options are known only if the users come from a snapshot file.
    pub users: Vec<User>,
    pub auth_enabled: bool,
}

/// One fact about users and roles. An entry sorts after those that it depends on.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Entry {
    Role(String),
    Permission { role: String, key: Bytes, range_end: Bytes, access: i32 },
    User(String),
    Membership { user: String, role: String },
}

impl Accounts {
    /// Reads the users and roles of a running cluster.
    pub async fn read(admin: &Users) -> Result<Accounts, Error> {
        let mut accounts = Accounts::default();

        let role_names = with_retries(|| admin.roles(AuthRoleListRequest {})).await?.roles;
        for name in role_names {
            let response = with_retries(|| admin.role(AuthRoleGetRequest { role: name.clone() })).await?;
            accounts.roles.push(Role { name: name.into(), key_permission: response.perm });
        }

        let user_names = with_retries(|| admin.list(AuthUserListRequest {})).await?.users;
        for name in user_names {
            let roles = with_retries(|| admin.get(AuthUserGetRequest { name: name.clone() })).await?.roles;
            accounts.users.push(User { name: name.into(), roles, ..User::default() });
        }

        // This RPC requires etcd 3.5.
        let status = with_retries(|| admin.status(AuthStatusRequest {})).await;
        accounts.auth_enabled = status.is_ok_and(|status| status.enabled);
        Ok(accounts)
    }

    /// Flattens the users and roles into a set, so that two clusters can be compared. Omits
    /// passwords.
    pub fn entries(&self) -> BTreeSet<Entry> {
        let mut entries = BTreeSet::new();
        // The role root needs no permissions and exists without being added.
        for role in self.roles.iter().filter(|role| role.name != ROOT) {
            let name = lossy_string(&role.name);
            entries.extend(role.key_permission.iter().map(|permission| Entry::Permission {
                role: name.clone(),
                key: permission.key.clone(),
                range_end: permission.range_end.clone(),
                access: permission.perm_type,
            }));
            entries.insert(Entry::Role(name));
        }

        for user in &self.users {
            let name = lossy_string(&user.name);
            // An etcd user may refer to a role that no longer exists, which grants nothing.
            let exists =
                |role: &&String| *role == ROOT || self.roles.iter().any(|other| other.name == **role);
            let roles = user.roles.iter().filter(exists);
            entries.extend(roles.map(|role| Entry::Membership { user: name.clone(), role: role.clone() }));
            entries.insert(Entry::User(name));
        }
        entries
    }

    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.iter().find(|user| lossy_string(&user.name) == name)
    }
}

impl Entry {
    /// Returns the role that a permission belongs to, or the user that has a role.
    pub fn owner(&self) -> Option<Entry> {
        match self {
            Entry::Permission { role, .. } => Some(Entry::Role(role.clone())),
            Entry::Membership { user, .. } => Some(Entry::User(user.clone())),
            Entry::Role(_) | Entry::User(_) => None,
        }
    }

    /// Adds the entry to a cluster. A user gets its password from `source`, if that has it.
    pub async fn add(&self, admin: &Users, source: &Accounts) -> Result<(), Error> {
        match self.clone() {
            Entry::Role(name) => admin.add_role(AuthRoleAddRequest { name }).await.map(drop),
            Entry::Permission { role, key, range_end, access } => {
                let perm = Some(Permission { perm_type: access, key, range_end });
                admin.grant_permission(AuthRoleGrantPermissionRequest { name: role, perm }).await.map(drop)
            }
            Entry::User(name) => add_user(admin, &source.user(&name).cloned().unwrap_or_default()).await,
            Entry::Membership { user, role } => {
                admin.grant_role(AuthUserGrantRoleRequest { user, role }).await.map(drop)
            }
        }
    }

    /// Removes the entry from a cluster.
    pub async fn remove(&self, admin: &Users) -> Result<(), Error> {
        match self.clone() {
            Entry::Role(role) => admin.remove_role(AuthRoleDeleteRequest { role }).await.map(drop),
            Entry::Permission { role, key, range_end, .. } => admin
                .revoke_permission(AuthRoleRevokePermissionRequest { role, key, range_end })
                .await
                .map(drop),
            Entry::User(name) => admin.remove(AuthUserDeleteRequest { name }).await.map(drop),
            Entry::Membership { user, role } => {
                admin.revoke_role(AuthUserRevokeRoleRequest { name: user, role }).await.map(drop)
            }
        }
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Entry::Role(name) => write!(formatter, "role {name}"),
            Entry::Permission { role, key, .. } => {
                write!(formatter, "permission of role {role} for {}", key.escape_ascii())
            }
            Entry::User(name) => write!(formatter, "user {name}"),
            Entry::Membership { user, role } => write!(formatter, "role {role} of user {user}"),
        }
    }
}

/// Adds a user without roles, and sets its password hash if that is known.
async fn add_user(admin: &Users, user: &User) -> Result<(), Error> {
    let add = AuthUserAddRequest {
        name: lossy_string(&user.name),
        // A random placeholder prevents authentication until the real password is set.
        password: rand::random::<[u64; 4]>().iter().map(|part| format!("{part:016x}")).collect(),
        options: Some(UserAddOptions { no_password: has_no_password(user) }),
        ..AuthUserAddRequest::default()
    };
    admin.add(add).await?;

    // A password hash can be set only by changing the password, not when adding the user.
    if user.password.is_empty() {
        return Ok(());
    }

    let change = AuthUserChangePasswordRequest {
        name: lossy_string(&user.name),
        hashed_password: STANDARD.encode(&user.password),
        ..AuthUserChangePasswordRequest::default()
    };
    admin.change_password(change).await.map(drop)
}

/// Returns whether the user is known to authenticate by certificate only.
pub fn has_no_password(user: &User) -> bool {
    user.options.as_ref().is_some_and(|options| options.no_password)
}

pub fn lossy_string(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}
