//! The noun `role`, and the verb `grant`, which allows a user to use locks, elections, services or
//! keys by their names.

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
A name that ends with / means all names that begin with it. The permission goes to the role that is called like the user, \
which is made if need be.

Examples:
  tenure grant app lock jobs/
  tenure grant app keys /app/ --read
  tenure grant web service web";

#[derive(Subcommand)]
pub enum Role {
    /// All roles
    #[command(visible_alias = "list")]
    Ls(Ls),
    /// The permissions of a role
    Show(Show),
    /// Add a role
    Add(One),
    /// Remove a role, and take it from all users
    #[command(visible_alias = "rm")]
    Remove(One),
    /// Allow a role to read or write keys
    Grant(Keys),
    /// Take back a permission, given as it was granted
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
    role: String,
    #[command(flatten)]
    ls: Ls,
}

#[derive(Args)]
pub struct One {
    role: String,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Args)]
pub struct Keys {
    role: String,
    #[arg(value_enum)]
    permission: May,
    key: String,
    #[command(flatten)]
    extent: Extent,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Args)]
pub struct Interval {
    role: String,
    key: String,
    #[command(flatten)]
    extent: Extent,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Args)]
#[group(multiple = false)]
struct Extent {
    /// All keys that begin with KEY
    #[arg(long)]
    prefix: bool,
    /// All keys from KEY on and before this one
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
    fn from(may: May) -> Type {
        match may {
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
    #[arg(value_name = "USER")]
    who: String,
    #[arg(value_enum)]
    kind: Kind,
    /// The name, or with a / at its end all names that begin with it
    name: String,
    /// Allow only to look
    #[arg(long)]
    read: bool,
    #[command(flatten)]
    endpoints: Endpoints,
}

/// Keys and what is allowed with them.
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
        rest.split_once(':').and_then(|(may, prefix)| Some((May::from_str(may, true).ok()?, prefix)));
    let Some((may, prefix)) = parsed.filter(|(_, prefix)| !prefix.is_empty()) else {
        let text = format!("--role {text:?} is neither ROLE nor ROLE:read|write|readwrite:PREFIX");
        return Err(Failure::failed(text));
    };
    let range_end = tenure_client::end_of_prefix(prefix.as_bytes()).to_vec();
    Ok((role.to_owned(), Some(allowed(may.into(), prefix.into(), range_end))))
}

/// Adds a role, unless it exists.
pub async fn make(users: &Users, role: &str) -> Result<(), Failure> {
    match users.add_role(AuthRoleAddRequest { name: role.to_owned() }).await {
        Ok(_) => Ok(()),
        Err(error) if error.to_string().contains("role name already exists") => Ok(()),
        Err(error) => Err(error.into()),
    }
}

pub async fn allow(users: &Users, role: &str, allowed: Allowed) -> Result<(), Failure> {
    let grant = AuthRoleGrantPermissionRequest { name: role.to_owned(), perm: Some(allowed) };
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
                let found = ls.endpoints.client()?.users().role(AuthRoleGetRequest { role }).await?;
                let rows = found.perm.iter().map(row).collect();
                let json = found.perm.iter().map(self::json).collect();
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
        let may = if self.read { Type::Read } else { Type::Readwrite };
        make(&users, &self.who).await?;
        allow(&users, &self.who, allowed(may, key, range_end)).await?;
        let grant = AuthUserGrantRoleRequest { user: self.who.clone(), role: self.who };
        users.grant_role(grant).await?;
        say("granted")
    }

    /// Returns the keys behind the name. Their layout is described in docs/key-layout.md.
    fn keys(&self) -> (Vec<u8>, Vec<u8>) {
        let all = self.name.ends_with('/');
        let kind = match self.kind {
            Kind::Keys => {
                let end = if all {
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
        if all {
            Root::server().starting(&[kind], &self.name)
        } else {
            Root::server().below(&[kind, &self.name])
        }
    }
}

/// Returns a permission's cells: what is allowed, and the keys.
pub fn row(permission: &Permission) -> Vec<String> {
    let may = match permission.perm_type() {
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
    vec![may.to_owned(), keys]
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
    fn a_role_may_come_with_its_permission() {
        assert_eq!(with_permission("app").unwrap(), ("app".to_owned(), None));
        let (role, allowed) = with_permission("app:readwrite:/app/").unwrap();
        assert_eq!(
            (role.as_str(), row(&allowed.unwrap())),
            ("app", vec!["read and write".into(), "/app/*".into()])
        );
        for wrong in ["app:", "app:read", "app:read:", "app:all:/x"] {
            assert!(with_permission(wrong).is_err(), "{wrong}");
        }
    }
}
