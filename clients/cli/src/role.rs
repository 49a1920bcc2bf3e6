//! The `role` subcommands, and `grant`, which gives a user access to locks, elections, services or
//! keys by name.

use clap::{Args, Subcommand, ValueEnum};
use serde_json::{Value, json};
use tenure_client::Users;
use tenure_client::proto::authpb::Permission;
use tenure_client::proto::authpb::permission::Type;
use tenure_client::proto::etcdserverpb::*;
use tenure_recipes::Root;

use crate::endpoints::Endpoints;
use crate::failure::Failure;
use crate::output::{self, Format, say};

const GRANT: &str = "\
A name that ends with / is a prefix. The permission is added to the role with the user's name, which
is created if necessary.

Examples:
  tenure grant app lock jobs/
  tenure grant app keys /app/ --read
  tenure grant web service web";

#[derive(Subcommand)]
pub enum Role {
    /// List all roles
    #[command(visible_alias = "list")]
    Ls(Ls),
    /// Show the permissions of a role
    Show(Show),
    /// Add a role
    Add(One),
    /// Remove a role and revoke it from all users
    #[command(visible_alias = "rm")]
    Remove(One),
    /// Allow a role to read or write keys
    Grant(Keys),
    /// Revoke a permission; the key range must match the granted one
    Revoke(Interval),
}

#[derive(Args)]
pub struct Ls {
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    output: Format,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Args)]
pub struct Show {
    /// Name of the role
    role: String,
    #[command(flatten)]
    ls: Ls,
}

#[derive(Args)]
pub struct One {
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
    permission: May,
    /// Key, prefix or start of the range
    key: String,
    #[command(flatten)]
    extent: Extent,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Args)]
pub struct Interval {
    /// Name of the role
    role: String,
    /// Key, prefix or start of the range
    key: String,
    #[command(flatten)]
    extent: Extent,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Args)]
#[group(multiple = false)]
struct Extent {
    /// Apply to all keys with the prefix KEY
    #[arg(long)]
    prefix: bool,
    /// End of the key range (exclusive)
    #[arg(long, value_name = "KEY")]
    to: Option<String>,
}

impl Extent {
    fn range_end(&self, key: &str) -> Vec<u8> {
        match &self.to {
            Some(end) => end.clone().into(),
            None if self.prefix => tenure_client::end_of_prefix(key.as_bytes()).to_vec(),
            None => Vec::new(),
        }
    }
}

/// A permission, named as in etcdctl.
#[derive(Clone, Copy, ValueEnum)]
pub enum May {
    Read,
    Write,
    Readwrite,
}

impl From<May> for Type {
    fn from(access: May) -> Type {
        match access {
            May::Read => Type::Read,
            May::Write => Type::Write,
            May::Readwrite => Type::Readwrite,
        }
    }
}

#[derive(Clone, Copy, ValueEnum)]
enum Kind {
    Keys,
    Lock,
    Election,
    Service,
}

#[derive(Args)]
#[command(after_help = GRANT)]
pub struct Grant {
    /// User to grant access to
    #[arg(value_name = "USER")]
    who: String,
    /// Type of resource
    #[arg(value_enum)]
    kind: Kind,
    /// Name of the resource, or a prefix if it ends with /
    name: String,
    /// Grant read-only access
    #[arg(long)]
    read: bool,
    #[command(flatten)]
    endpoints: Endpoints,
}

/// A key range with its access level.
pub type Allowed = Permission;

pub fn everything() -> Allowed {
    allowed(Type::Readwrite, Vec::new(), vec![0])
}

fn allowed(perm_type: Type, key: Vec<u8>, range_end: Vec<u8>) -> Allowed {
    Permission { perm_type: perm_type.into(), key: key.into(), range_end: range_end.into() }
}

/// Parses `ROLE` or `ROLE:PERMISSION:PREFIX`.
pub fn with_permission(text: &str) -> Result<(String, Option<Allowed>), Failure> {
    let Some((role, rest)) = text.split_once(':') else { return Ok((text.to_owned(), None)) };

    let parsed =
        rest.split_once(':').and_then(|(access, prefix)| Some((May::from_str(access, true).ok()?, prefix)));
    let Some((access, prefix)) = parsed.filter(|(_, prefix)| !prefix.is_empty()) else {
        let text = format!("--role {text:?} is neither ROLE nor ROLE:read|write|readwrite:PREFIX");
        return Err(Failure::failed(text));
    };

    let range_end = tenure_client::end_of_prefix(prefix.as_bytes()).to_vec();
    Ok((role.to_owned(), Some(allowed(access.into(), prefix.into(), range_end))))
}

/// Adds a role, unless it exists.
pub async fn make(users: &Users, role: &str) -> Result<(), Failure> {
    match users.add_role(AuthRoleAddRequest { name: role.to_owned() }).await {
        Ok(_) => Ok(()),
        Err(error) if error.to_string().contains("role name already exists") => Ok(()),
        Err(error) => Err(error.into()),
    }
}

pub async fn allow(users: &Users, role: &str, permission: Allowed) -> Result<(), Failure> {
    let grant = AuthRoleGrantPermissionRequest { name: role.to_owned(), perm: Some(permission) };
    users.grant_permission(grant).await?;
    Ok(())
}

impl Role {
    pub async fn run(self) -> Result<(), Failure> {
        match self {
            Role::Ls(ls) => {
                let roles = ls.endpoints.client()?.users().roles(AuthRoleListRequest {}).await?.roles;
                let rows = roles.iter().map(|name| vec![name.clone()]).collect();
                output::print_all(ls.output, &["ROLE"], rows, roles.into())
            }
            Role::Show(Show { role, ls }) => {
                let response = ls.endpoints.client()?.users().role(AuthRoleGetRequest { role }).await?;
                let rows = response.perm.iter().map(row).collect();
                let json = response.perm.iter().map(self::json).collect();
                output::print_all(ls.output, &["MAY", "KEYS"], rows, Value::Array(json))
            }
            Role::Add(One { role, endpoints }) => {
                endpoints.client()?.users().add_role(AuthRoleAddRequest { name: role }).await?;
                say("added")
            }
            Role::Remove(One { role, endpoints }) => {
                endpoints.client()?.users().remove_role(AuthRoleDeleteRequest { role }).await?;
                say("removed")
            }
            Role::Grant(Keys { role, permission, key, extent, endpoints }) => {
                let range_end = extent.range_end(&key);
                let users = endpoints.client()?.users();
                allow(&users, &role, allowed(permission.into(), key.into(), range_end)).await?;
                say("granted")
            }
            Role::Revoke(Interval { role, key, extent, endpoints }) => {
                let range_end = extent.range_end(&key).into();
                let revoke = AuthRoleRevokePermissionRequest { role, key: key.into(), range_end };
                endpoints.client()?.users().revoke_permission(revoke).await?;
                say("revoked")
            }
        }
    }
}

impl Grant {
    pub async fn run(self) -> Result<(), Failure> {
        let users = self.endpoints.client()?.users();
        // Fails if there is no such user, before anything is changed.
        users.get(AuthUserGetRequest { name: self.who.clone() }).await?;

        let (key, range_end) = self.keys();
        let access = if self.read { Type::Read } else { Type::Readwrite };
        make(&users, &self.who).await?;
        allow(&users, &self.who, allowed(access, key, range_end)).await?;

        let grant = AuthUserGrantRoleRequest { user: self.who.clone(), role: self.who };
        users.grant_role(grant).await?;
        say("granted")
    }

    /// Returns the keys behind the name. Their layout is described in docs/key-layout.md.
    fn keys(&self) -> (Vec<u8>, Vec<u8>) {
        let is_prefix = self.name.ends_with('/');
        let kind = match self.kind {
            Kind::Keys => {
                let end = if is_prefix {
                    tenure_client::end_of_prefix(self.name.as_bytes()).to_vec()
                } else {
                    Vec::new()
                };
                return (self.name.clone().into(), end);
            }
            Kind::Lock => "lock",
            Kind::Election => "election",
            Kind::Service => "registry",
        };

        if is_prefix {
            Root::server().starting(&[kind], &self.name)
        } else {
            Root::server().below(&[kind, &self.name])
        }
    }
}

/// Returns a permission's cells: what is allowed, and the keys.
pub fn row(permission: &Permission) -> Vec<String> {
    let access = match permission.perm_type() {
        Type::Read => "read",
        Type::Write => "write",
        Type::Readwrite => "read and write",
    };
    let key = output::text(&permission.key);
    let end = output::text(&permission.range_end);
    let prefix_end = tenure_client::end_of_prefix(&permission.key);

    let keys = match &permission.range_end[..] {
        [] => key,
        [0] if permission.key.iter().all(|byte| *byte == 0) => "all".to_owned(),
        [0] => format!("from {key} on"),
        end if *end == prefix_end[..] => format!("{key}*"),
        _ => format!("from {key} to before {end}"),
    };
    vec![access.to_owned(), keys]
}

pub fn json(permission: &Permission) -> Value {
    json!({
        "permission": permission.perm_type().as_str_name().to_lowercase(),
        "key": output::json(&permission.key),
        "rangeEnd": output::json(&permission.range_end),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn role_argument_parses_optional_permission() {
        assert_eq!(with_permission("app").unwrap(), ("app".to_owned(), None));
        let (role, allowed) = with_permission("app:readwrite:/app/").unwrap();
        assert_eq!(
            (role.as_str(), row(&allowed.unwrap())),
            ("app", vec!["read and write".into(), "/app/*".into()])
        );

        for invalid in ["app:", "app:read", "app:read:", "app:all:/x"] {
            assert!(with_permission(invalid).is_err(), "{invalid}");
        }
    }
}
