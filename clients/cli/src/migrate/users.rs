//! Copies roles and users. A snapshot file has the hashes of passwords; a running etcd does not
//! show them.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rand::random;
use tenure_client::proto::authpb::{Role, User, UserAddOptions};
use tenure_client::proto::etcdserverpb::*;
use tenure_client::{Client, Error, Users};
use tonic::Code;

use super::source::Source;
use crate::failure::Failure;
use crate::output::print_line;
use crate::running::warn;

/// The users and roles of a source.
#[derive(Default)]
pub struct Accounts {
    pub roles: Vec<Role>,
    pub users: Vec<User>,
    /// Authentication is enabled on the source.
    pub auth_enabled: bool,
}

/// Adds the roles and users that the target does not have. Existing ones are not changed.
pub async fn copy(source: &Source, target: &Client) -> Result<(), Failure> {
    let fetched;
    let accounts = match source {
        Source::File(file) => &file.accounts,
        Source::Live(client) => {
            fetched = read_accounts(client).await?;
            &fetched
        }
    };
    if accounts.roles.is_empty() && accounts.users.is_empty() {
        return Ok(());
    }

    let admin = target.users();
    let added_roles = add_roles(&admin, &accounts.roles).await?;
    let (added_users, without_password) = add_users(&admin, &accounts.users).await?;
    let all_users = accounts.users.len();
    let all_roles = accounts.roles.len();
    print_line(&format!(
        "users {all_users}, roles {all_roles}; users added {added_users}, roles added {added_roles}"
    ))?;

    if !without_password.is_empty() {
        warn(&format!(
            "passwords cannot be read from a running etcd; set them with `tenure user password NAME` for {}, \
             or copy the users from a snapshot file",
            without_password.join(", ")
        ));
    }
    if accounts.auth_enabled && !admin.status(AuthStatusRequest {}).await?.enabled {
        warn("authentication is enabled on the source but not on the target; run `tenure auth enable`");
    }
    Ok(())
}

/// Adds the missing roles with their permissions, and returns their number.
async fn add_roles(admin: &Users, roles: &[Role]) -> Result<usize, Failure> {
    let existing = admin.roles(AuthRoleListRequest {}).await?.roles;
    // The role root needs no permissions and exists without being added.
    let is_missing = |role: &&Role| role.name != "root" && !existing.contains(&lossy_string(&role.name));
    let new_roles: Vec<&Role> = roles.iter().filter(is_missing).collect();

    for role in &new_roles {
        let name = lossy_string(&role.name);
        admin.add_role(AuthRoleAddRequest { name: name.clone() }).await?;
        for permission in &role.key_permission {
            let grant = AuthRoleGrantPermissionRequest { name: name.clone(), perm: Some(permission.clone()) };
            admin.grant_permission(grant).await?;
        }
    }
    Ok(new_roles.len())
}

/// Adds the users that the target lacks. Returns the number of added users and the names of those
/// whose password could not be copied.
async fn add_users(admin: &Users, users: &[User]) -> Result<(usize, Vec<String>), Failure> {
    let existing = admin.list(AuthUserListRequest {}).await?.users;
    let new_users: Vec<&User> =
        users.iter().filter(|user| !existing.contains(&lossy_string(&user.name))).collect();
    let mut without_password = Vec::new();

    for user in &new_users {
        let name = lossy_string(&user.name);
        let no_password = user.options.as_ref().is_some_and(|options| options.no_password);
        let add = AuthUserAddRequest {
            name: name.clone(),
            // A random placeholder prevents authentication until the real password is set.
            password: random::<[u64; 4]>().iter().map(|part| format!("{part:016x}")).collect(),
            options: Some(UserAddOptions { no_password }),
            ..AuthUserAddRequest::default()
        };
        admin.add(add).await?;

        if !user.password.is_empty() {
            // A password hash can be set only by changing the password, not when adding the user.
            let change = AuthUserChangePasswordRequest {
                name: name.clone(),
                hashed_password: STANDARD.encode(&user.password),
                ..AuthUserChangePasswordRequest::default()
            };
            admin.change_password(change).await?;
        } else if !no_password {
            without_password.push(name.clone());
        }

        for role in &user.roles {
            let grant = AuthUserGrantRoleRequest { user: name.clone(), role: role.clone() };
            admin.grant_role(grant).await?;
        }
    }
    Ok((new_users.len(), without_password))
}

/// Reads the users and roles of a running cluster, without passwords.
async fn read_accounts(source: &Client) -> Result<Accounts, Failure> {
    let admin = source.users();
    let names = match admin.roles(AuthRoleListRequest {}).await {
        Ok(response) => response.roles,
        Err(error) if is_refused(&error) => {
            warn(&format!(
                "skipping users and roles, because reading them from the source requires root: {error}"
            ));
            return Ok(Accounts::default());
        }
        Err(error) => return Err(error.into()),
    };

    let mut accounts = Accounts::default();
    for name in names {
        let response = admin.role(AuthRoleGetRequest { role: name.clone() }).await?;
        accounts.roles.push(Role { name: name.into(), key_permission: response.perm });
    }
    for name in admin.list(AuthUserListRequest {}).await?.users {
        let roles = admin.get(AuthUserGetRequest { name: name.clone() }).await?.roles;
        accounts.users.push(User { name: name.into(), roles, ..User::default() });
    }

    // This RPC requires etcd 3.5.
    accounts.auth_enabled = admin.status(AuthStatusRequest {}).await.is_ok_and(|status| status.enabled);
    Ok(accounts)
}

fn lossy_string(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}

/// Returns whether the source denied access or does not support users.
fn is_refused(error: &Error) -> bool {
    let codes = [Code::InvalidArgument, Code::PermissionDenied, Code::Unauthenticated, Code::Unimplemented];
    matches!(error, Error::Refused { code, .. } if codes.contains(code))
}
