//! The `user` subcommands.

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use tenure_client::Users;
use tenure_client::proto::authpb::UserAddOptions;
use tenure_client::proto::etcdserverpb::*;

use super::role;
use crate::commands::Query;
use crate::connection::Endpoints;
use crate::connection::login::prompt_password;
use crate::failure::Failure;
use crate::output::table::Listing;
use crate::output::{self, Format, print_line, warn};

const USER_ADD: &str = "\
If no password is given, a random one is generated and printed once.

Examples:
  tenure user add app --role app:readwrite:/app/
  tenure user add deploy --ask
  tenure user add db1.example --no-password --role patroni
  tenure user add oncall --role tenure:operator";

#[derive(Subcommand)]
pub enum User {
    /// List all users
    #[command(visible_alias = "list")]
    Ls(Query),
    /// Show the roles and permissions of a user
    Show(ShowArgs),
    /// Add a user
    Add(Add),
    /// Remove a user and invalidate its tokens
    #[command(visible_alias = "rm")]
    Remove(RemoveArgs),
    /// Set a user's password and invalidate its tokens
    #[command(alias = "passwd")]
    Password(Password),
    /// Grant a role to a user
    Grant(UserRoleArgs),
    /// Revoke a role from a user
    Revoke(UserRoleArgs),
}

#[derive(Args)]
pub struct RemoveArgs {
    /// Name of the user
    name: String,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Args)]
pub struct ShowArgs {
    /// Name of the user
    name: String,
    #[command(flatten)]
    args: Query,
}

#[derive(Args)]
pub struct UserRoleArgs {
    /// Name of the user
    name: String,
    /// Name of the role
    role: String,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Args)]
#[command(after_help = USER_ADD)]
pub struct Add {
    /// Name of the user, optionally with a password as in etcdctl
    #[arg(value_name = "NAME[:PASSWORD]")]
    name: String,
    /// Role to grant; if a permission and key prefix are given, the role is created
    #[arg(long, value_name = "ROLE[:PERMISSION:PREFIX]")]
    role: Vec<String>,
    /// Authenticate only by a client certificate whose common name is the user name
    #[arg(long)]
    no_password: bool,
    #[command(flatten)]
    password: NewPassword,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Args)]
pub struct Password {
    /// Name of the user
    name: String,
    #[command(flatten)]
    password: NewPassword,
    #[command(flatten)]
    endpoints: Endpoints,
}

#[derive(Args)]
struct NewPassword {
    /// The new password
    #[arg(
        long,
        value_name = "PASSWORD",
        env = "TENURE_NEW_PASSWORD",
        hide_env_values = true,
        conflicts_with = "ask"
    )]
    new_password: Option<String>,
    /// Prompt for the new password
    #[arg(long)]
    ask: bool,
}

/// Minimum length of a password that raises no warning.
const RECOMMENDED_PASSWORD_LENGTH: usize = 12;

impl NewPassword {
    /// Returns the new password, and whether it was generated and has to be printed.
    fn resolve(self) -> Result<(String, bool), Failure> {
        let password = match self.new_password {
            Some(password) => password,
            None if self.ask => {
                prompt_password("New password: ", "set TENURE_NEW_PASSWORD instead of --ask")?
            }
            None => return Ok((random_password(), true)),
        };

        if password.chars().count() < RECOMMENDED_PASSWORD_LENGTH {
            warn("the password is short and may be easy to guess");
        }
        if password.trim() != password {
            warn("the password starts or ends with whitespace, which is part of it");
        }
        Ok((password, false))
    }
}

/// Returns 24 random letters and digits (about 140 bits), without confusable ones such as 0 and O.
fn random_password() -> String {
    const LETTERS: &[u8] = b"abcdefghijkmnopqrstuvwxyzABCDEFGHJKLMNPQRSTUVWXYZ23456789";
    (0..24).map(|_| char::from(LETTERS[rand::random_range(0..LETTERS.len())])).collect()
}

impl User {
    pub async fn run(self) -> Result<(), Failure> {
        match self {
            User::Ls(args) => {
                let users = args.endpoints.client()?.users().list(AuthUserListRequest {}).await?.users;
                Listing::of_names("USER", users).print(args.output.format)
            }
            User::Show(ShowArgs { name, args }) => {
                let users = args.endpoints.client()?.users();
                show(&users, &name, args.output.format).await
            }
            User::Add(add) => add.run().await,
            User::Remove(RemoveArgs { name, endpoints }) => {
                endpoints.client()?.users().remove(AuthUserDeleteRequest { name }).await?;
                print_line("removed")
            }
            User::Password(Password { name, password, endpoints }) => {
                let (password, is_generated) = password.resolve()?;
                endpoints.client()?.users().set_password(name, &password).await?;
                if is_generated { print_line(&password) } else { print_line("changed") }
            }
            User::Grant(UserRoleArgs { name, role, endpoints }) => {
                let grant = AuthUserGrantRoleRequest { user: name, role };
                endpoints.client()?.users().grant_role(grant).await?;
                print_line("granted")
            }
            User::Revoke(UserRoleArgs { name, role, endpoints }) => {
                endpoints.client()?.users().revoke_role(AuthUserRevokeRoleRequest { name, role }).await?;
                print_line("revoked")
            }
        }
    }
}

impl Add {
    /// Adds the user, then grants its roles. A role that is given with a permission is created if
    /// necessary. The user remains if granting a role fails.
    async fn run(mut self) -> Result<(), Failure> {
        // Split NAME:PASSWORD. Only the name of a user without a password may contain a colon.
        if !self.no_password
            && let Some((name, password)) = self.name.clone().split_once(':')
        {
            self.name = name.to_owned();
            self.password.new_password.get_or_insert_with(|| password.to_owned());
        }

        let roles: Vec<(String, Option<role::KeyPermission>)> =
            self.role.iter().map(|text| role::parse_role_argument(text)).collect::<Result<_, _>>()?;
        let users = self.endpoints.client()?.users();
        let (password, is_generated) =
            if self.no_password { (String::new(), false) } else { self.password.resolve()? };

        let add = AuthUserAddRequest {
            name: self.name.clone(),
            password: password.clone(),
            options: Some(UserAddOptions { no_password: self.no_password }),
            ..AuthUserAddRequest::default()
        };
        users.add(add).await?;
        // Print a generated password now, so that it is not lost if granting a role fails.
        if is_generated {
            print_line(&password)?;
        }

        for (role, permission) in roles {
            if let Some(permission) = permission {
                role::ensure_exists(&users, &role).await?;
                role::grant_permission(&users, &role, permission).await?;
            }
            users.grant_role(AuthUserGrantRoleRequest { user: self.name.clone(), role }).await?;
        }
        // A generated password is the only output, so that a script can capture it.
        if is_generated { Ok(()) } else { print_line("added") }
    }
}

/// Prints a user's roles and their permissions.
pub async fn show(users: &Users, name: &str, format: Format) -> Result<(), Failure> {
    let roles = users.get(AuthUserGetRequest { name: name.to_owned() }).await?.roles;
    let mut permissions = Vec::new();
    for role in &roles {
        match users.role(AuthRoleGetRequest { role: role.clone() }).await {
            Ok(response) => permissions.extend(response.perm.into_iter().map(|perm| (role.clone(), perm))),
            // The role `root` grants full access even if it was never added.
            Err(_) if role == "root" => permissions.push((role.clone(), role::full_access())),
            Err(error) => return Err(error.into()),
        }
    }

    let rows = permissions
        .iter()
        .map(|(role, perm)| [vec![role.clone()], role::permission_row(perm)].concat())
        .collect();
    let json = json!({
        "user": name,
        "roles": roles,
        "permissions": permissions.iter().map(|(_, perm)| role::permission_json(perm)).collect::<Vec<Value>>(),
    });

    if format == Format::Table {
        print_line(&format!("{}: {}", output::escape(name), output::escape(&roles.join(", "))))?;
    }
    output::print_all(format, &["ROLE", "ACCESS", "KEYS"], rows, json)
}
