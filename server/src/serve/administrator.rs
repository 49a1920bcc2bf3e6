//! Sets up authentication if the settings ask for it, and resets a lost password of `root`. Both
//! happen before this member serves clients.

use std::time::Duration;

use bytes::Bytes;
use tenure_proto::etcdserverpb::AuthUserGrantRoleRequest;
use tenure_proto::internal::auth_change::Change;
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{AuthChange, AuthEnable, Command, PasswordChange, UserAdd};
use tenure_state::auth::ROOT;
use tenure_state::{AuthRefusal, Refusal};

use super::Error;
use super::security::Security;
use crate::api::log_startup_change;
use crate::config::Config;
use crate::credentials::{Passwords, new_signing_key};
use crate::node::{self, Node};
use crate::runtime::ids::Rng;

/// Delay before the next attempt while the cluster is not ready for a change.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Number of attempts between two log lines.
const ATTEMPTS_PER_WARNING: u32 = 50;

/// Enables authentication or resets the root password, if `config` asks for it. Removes the password
/// file after a reset. The node must be ready.
pub async fn set_up_root(config: &Config, security: &Security, node: &Node) -> Result<(), Error> {
    if let Some(setting) = config.auth.initial_setting() {
        apply_initial_auth(setting, config, security, node).await?;
    }

    // Create a signing key if recovered data has none, because logins and the peer port need it.
    if node.view.auth_enabled() && node.authorizer().signing_key().is_none() {
        propose(node, Change::SigningKey(new_signing_key())).await?;
    }
    recover_root(config, security, node).await
}

/// Creates the user `root` and enables authentication, unless an operator has decided otherwise. Any
/// member completes the steps if another was interrupted.
async fn apply_initial_auth(
    setting: &str,
    config: &Config,
    security: &Security,
    node: &Node,
) -> Result<(), Error> {
    let is_unclaimed = node.view.machine().auth().is_unclaimed();
    if !is_unclaimed {
        if !node.view.auth_enabled() {
            tracing::warn!(
                "authentication is disabled despite {setting}, which applies only to data that has never had a root \
                 user: every client has full access; run `tenure auth enable`"
            );
        }
        return Ok(());
    }

    config.check_root_can_log_in()?;
    let password = config.auth.root_password.as_ref().map(|root| root.password.as_str());
    let password_hash = match password {
        Some(password) => hash(password, config.auth.bcrypt_cost).await?,
        None => Bytes::new(),
    };
    let root = UserAdd { name: ROOT.to_owned(), password_hash, no_password: password.is_none() };

    let key = Change::SigningKey(new_signing_key());
    for change in [key, Change::UserAdd(root), grant_root_role(), Change::Enable(AuthEnable::default())] {
        propose(node, change).await?;
    }
    audit(config, security, setting, "AuthEnable");
    tracing::info!("authentication is enabled by {setting}; administer the cluster as the user root");
    Ok(())
}

/// Resets the password of `root` if the file of `--recover-root` exists, and removes the file.
async fn recover_root(config: &Config, security: &Security, node: &Node) -> Result<(), Error> {
    let Some(path) = &config.auth.recover_root else { return Ok(()) };
    let Some(password) = &security.root_password else { return Ok(()) };

    reset_root_password(password, config.auth.bcrypt_cost, node).await?;
    audit(config, security, "--recover-root", "UserChangePassword");
    tracing::warn!("reset the password of the user root from --recover-root");

    // A file that stays would reset the password again at the next start.
    let removed = rustix::fs::unlink(path);
    removed.map_err(|error| Error::Recovery(format!("cannot remove {}: {error}", path.display())))
}

/// Records in the audit log, if there is one, that `flag` had the effect of a call to `method`.
fn audit(config: &Config, security: &Security, flag: &str, method: &str) {
    if let Some(log) = &security.audit_log {
        log_startup_change(log, &config.name, flag, method);
    }
}

/// Sets the password of `root`, and adds the user and its role if they are missing.
async fn reset_root_password(password: &str, bcrypt_cost: u32, node: &Node) -> Result<(), Error> {
    let password_hash = hash(password, bcrypt_cost).await?;
    let root = UserAdd { name: ROOT.to_owned(), no_password: true, ..UserAdd::default() };
    let change = PasswordChange { name: ROOT.to_owned(), password_hash, recovery: true };
    for change in [Change::UserAdd(root), grant_root_role(), Change::PasswordChange(change)] {
        propose(node, change).await?;
    }
    Ok(())
}

async fn hash(password: &str, bcrypt_cost: u32) -> Result<Bytes, Error> {
    let passwords = Passwords::new(bcrypt_cost, &mut Rng::from_system());
    let hash = passwords.hash(password.to_owned()).await;
    hash.map_err(|error| Error::Recovery(format!("cannot hash the password: {error:?}")))
}

fn grant_root_role() -> Change {
    Change::UserGrantRole(AuthUserGrantRoleRequest { user: ROOT.to_owned(), role: ROOT.to_owned() })
}

/// Proposes an auth change without a user, retrying while the cluster is unavailable. Ignores
/// `UserExists`, because another member may add the user first.
async fn propose(node: &Node, change: Change) -> Result<(), Error> {
    let operation = Some(Operation::AuthChange(AuthChange { change: Some(change) }));
    let command = Command { operation, ..Command::default() };

    for attempt in 0_u32.. {
        let written = node.writer.write_internal(command.clone()).await;
        match written {
            Ok(_) | Err(node::Error::Refused(Refusal::Auth(AuthRefusal::UserExists))) => return Ok(()),
            Err(node::Error::Refused(refusal)) => {
                return Err(Error::Recovery(format!("the cluster rejected the change: {refusal:?}")));
            }
            Err(error) if attempt % ATTEMPTS_PER_WARNING == ATTEMPTS_PER_WARNING - 1 => {
                tracing::warn!(?error, "still waiting to set up the user root before serving clients");
            }
            Err(_) => {}
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    Ok(())
}
