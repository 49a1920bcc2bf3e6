//! The `role` subcommands.

use clap::{Args, Subcommand, ValueEnum};
use serde_json::{Value, json};
use tenure_client::proto::authpb::Permission;
use tenure_client::proto::authpb::permission::Type;
use tenure_client::proto::etcdserverpb::*;
use tenure_client::{Error, Users};
use tenure_proto::EtcdError;

use crate::commands::Query;
use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::table::Listing;
use crate::output::{self, print_line};

#[derive(Subcommand)]
pub enum Role {
    /// List all roles
    #[command(visible_alias = "list")]
    Ls(Query),
    /// Show the permissions of a role
    Show(Show),
    /// Add a role
    Add(RoleArgs),
    /// Remove a role and revoke it from all users
    #[command(visible_alias = "rm")]
    Remove(RoleArgs),
    /// Allow a role to read or write keys
    Grant(Keys),
    /// Revoke a permission; the key range must match the granted one
    Revoke(RevokeArgs),
}

#[derive(Args)]
pub struct Show {
    /// Name of the role
    role: String,
    #[command(flatten)]
    ls: Query,
}

#[derive(Args)]
pub struct RoleArgs {
    /// Name of the role
    role: String,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Args)]
pub struct Keys {
    /// Name of the role
    role: String,
    /// Access to grant
    #[arg(value_enum)]
    permission: Access,
    /// Key, prefix or start of the range
    key: String,
    #[command(flatten)]
    extent: RangeArgs,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Args)]
pub struct RevokeArgs {
    /// Name of the role
    role: String,
    /// Key, prefix or start of the range
    key: String,
    #[command(flatten)]
    extent: RangeArgs,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Args)]
#[group(multiple = false)]
struct RangeArgs {
    /// Apply to all keys with the prefix KEY
    #[arg(long)]
    prefix: bool,
    /// End of the key range (exclusive)
    #[arg(long, value_name = "KEY")]
    to: Option<String>,
}

impl RangeArgs {
    /// Returns the start and the exclusive end of the range. An empty end selects only `key`.
    fn range(&self, key: &str) -> (Vec<u8>, Vec<u8>) {
        let end = match &self.to {
            Some(end) => end.clone().into(),
            None if self.prefix => tenure_client::end_of_prefix(key.as_bytes()).to_vec(),
            None => Vec::new(),
        };
        // No key is empty, so the least one is a zero byte.
        let start = if key.is_empty() && !end.is_empty() { "\0" } else { key };
        (start.into(), end)
    }
}

/// A permission, named as in etcdctl.
#[derive(Clone, Copy, ValueEnum)]
pub enum Access {
    Read,
    Write,
    Readwrite,
}

impl From<Access> for Type {
    fn from(access: Access) -> Type {
        match access {
            Access::Read => Type::Read,
            Access::Write => Type::Write,
            Access::Readwrite => Type::Readwrite,
        }
    }
}

/// A key range with its access level.
pub type KeyPermission = Permission;

/// Returns the permission to read and write all keys.
pub fn full_access() -> KeyPermission {
    new_permission(Type::Readwrite, Vec::new(), vec![0])
}

pub fn new_permission(perm_type: Type, key: Vec<u8>, range_end: Vec<u8>) -> KeyPermission {
    Permission { perm_type: perm_type.into(), key: key.into(), range_end: range_end.into() }
}

/// Parses `ROLE` or `ROLE:PERMISSION:PREFIX`.
pub fn parse_role_argument(text: &str) -> Result<(String, Option<KeyPermission>), Failure> {
    let parts = text.split_once(':').filter(|_| !tenure_state::auth::BUILT_IN_ROLES.contains(&text));
    let Some((role, rest)) = parts else { return Ok((text.to_owned(), None)) };

    let ignore_case = true;
    let parsed = rest
        .split_once(':')
        .and_then(|(access, prefix)| Some((Access::from_str(access, ignore_case).ok()?, prefix)));
    let Some((access, prefix)) = parsed.filter(|(_, prefix)| !prefix.is_empty()) else {
        let text = format!("--role {text:?} is neither ROLE nor ROLE:read|write|readwrite:PREFIX");
        return Err(Failure::failed(text));
    };

    let range_end = tenure_client::end_of_prefix(prefix.as_bytes()).to_vec();
    Ok((role.to_owned(), Some(new_permission(access.into(), prefix.into(), range_end))))
}

/// Adds a role, unless it exists.
pub async fn ensure_exists(users: &Users, role: &str) -> Result<(), Failure> {
    match users.add_role(AuthRoleAddRequest { name: role.to_owned() }).await {
        Ok(_) => Ok(()),
        Err(error) if error.etcd_error() == Some(EtcdError::RoleExists) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

pub async fn grant_permission(users: &Users, role: &str, permission: KeyPermission) -> Result<(), Failure> {
    let grant = AuthRoleGrantPermissionRequest { name: role.to_owned(), perm: Some(permission) };
    users.grant_permission(grant).await?;
    Ok(())
}

impl Role {
    pub async fn run(self) -> Result<(), Failure> {
        let is_root = self.existing_role() == Some("root");
        self.execute().await.map_err(|failure| {
            if !is_root || failure.cause().and_then(Error::etcd_error) != Some(EtcdError::RoleNotFound) {
                return failure;
            }
            let text = format!("{failure}; the role root is built in and always has all permissions");
            failure.with_message(text)
        })
    }

    /// Returns the name of the role that must exist for the subcommand to succeed.
    fn existing_role(&self) -> Option<&str> {
        match self {
            Role::Ls(_) | Role::Add(_) => None,
            Role::Show(Show { role, .. })
            | Role::Remove(RoleArgs { role, .. })
            | Role::Grant(Keys { role, .. })
            | Role::Revoke(RevokeArgs { role, .. }) => Some(role.as_str()),
        }
    }

    async fn execute(self) -> Result<(), Failure> {
        match self {
            Role::Ls(ls) => {
                let roles = ls.endpoints.client()?.users().roles(AuthRoleListRequest {}).await?.roles;
                Listing::of_names("ROLE", roles).print(ls.output.format)
            }
            Role::Show(Show { role, ls }) => {
                let response = ls.endpoints.client()?.users().role(AuthRoleGetRequest { role }).await?;
                let rows = response.perm.iter().map(permission_row).collect();
                let json = response.perm.iter().map(self::permission_json).collect();
                output::print_all(ls.output.format, &["ACCESS", "KEYS"], rows, Value::Array(json))
            }
            Role::Add(RoleArgs { role, endpoints }) => {
                endpoints.client()?.users().add_role(AuthRoleAddRequest { name: role }).await?;
                print_line("added")
            }
            Role::Remove(RoleArgs { role, endpoints }) => {
                endpoints.client()?.users().remove_role(AuthRoleDeleteRequest { role }).await?;
                print_line("removed")
            }
            Role::Grant(Keys { role, permission, key, extent, endpoints }) => {
                let (key, range_end) = extent.range(&key);
                let users = endpoints.client()?.users();
                let permission = new_permission(permission.into(), key, range_end);
                grant_permission(&users, &role, permission).await?;
                print_line("granted")
            }
            Role::Revoke(RevokeArgs { role, key, extent, endpoints }) => {
                let (key, range_end) = extent.range(&key);
                let revoke =
                    AuthRoleRevokePermissionRequest { role, key: key.into(), range_end: range_end.into() };
                endpoints.client()?.users().revoke_permission(revoke).await?;
                print_line("revoked")
            }
        }
    }
}

/// Returns a permission's table cells: the access level and the keys.
pub fn permission_row(permission: &Permission) -> Vec<String> {
    let access = match permission.perm_type() {
        Type::Read => "read",
        Type::Write => "write",
        Type::Readwrite => "read and write",
    };
    let key = output::escape_bytes(&permission.key);
    let end = output::escape_bytes(&permission.range_end);
    let prefix_end = tenure_client::end_of_prefix(&permission.key);

    // As in etcd, an empty end means a single key, and a zero byte means no upper bound.
    let keys = match &permission.range_end[..] {
        [] => key,
        [0] if permission.key.iter().all(|byte| *byte == 0) => "all".to_owned(),
        [0] => format!("from {key} onwards"),
        end if *end == prefix_end[..] => format!("{key}*"),
        _ => format!("from {key} to {end} (exclusive)"),
    };
    vec![access.to_owned(), keys]
}

pub fn permission_json(permission: &Permission) -> Value {
    json!({
        "permission": permission.perm_type().as_str_name().to_lowercase(),
        "key": output::bytes_json(&permission.key),
        "rangeEnd": output::bytes_json(&permission.range_end),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn role_argument_parses_optional_permission() {
        assert_eq!(parse_role_argument("app").unwrap(), ("app".to_owned(), None));
        assert_eq!(parse_role_argument("tenure:backup").unwrap(), ("tenure:backup".to_owned(), None));
        let (role, allowed) = parse_role_argument("app:readwrite:/app/").unwrap();
        assert_eq!(
            (role.as_str(), permission_row(&allowed.unwrap())),
            ("app", vec!["read and write".into(), "/app/*".into()])
        );

        for invalid in ["app:", "app:read", "app:read:", "app:all:/x"] {
            assert!(parse_role_argument(invalid).is_err(), "{invalid}");
        }
    }
}
