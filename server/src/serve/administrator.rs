//! Creates the user `root` when a cluster is bootstrapped with authentication enabled, and again if
//! its password was lost. Both run before this member serves clients.

use std::time::Duration;

use bytes::Bytes;
use tenure_proto::etcdserverpb::AuthUserGrantRoleRequest;
use tenure_proto::internal::auth_change::Change;
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{AuthChange, AuthEnable, Command, PasswordChange, UserAdd};
use tenure_state::auth::ROOT;
use tenure_state::{AuthRefusal, Refusal, Revision};

use super::Error;
use super::security::Security;
use crate::api::log_startup_change;
use crate::config::{Config, InitialAuth};
use crate::credentials::Passwords;
use crate::node::{self, Node};
use crate::runtime::ids::Rng;

/// Delay before the next attempt while the cluster is not ready for a change.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Auth revision of a new cluster once it has the user `root`, its role, and authentication.
const REVISION_ENABLED: u64 = 4;
/// Number of attempts between two log lines.
const ATTEMPTS_PER_WARNING: u32 = 50;

/// Enables authentication on a new cluster or resets the root password, if `config` asks for it.
/// Removes the password file after a reset. The node must be ready.
pub async fn set_up_root(config: &Config, security: &Security, node: &Node) -> Result<(), Error> {
    apply_initial_auth(config, security, node).await?;
    recover_root(config, security, node).await
}

/// Creates the user `root` and enables authentication if `--initial-auth` asks for it and the
/// cluster has no data yet. Warns if the flag leaves authentication disabled.
async fn apply_initial_auth(config: &Config, security: &Security, node: &Node) -> Result<(), Error> {
    let auth = &config.auth;

    // A cluster still counts as new if a restart interrupted the setup below. A cluster with data
    // does not, because enabling authentication would lock out its clients.
    let is_new = {
        let machine = node.view.machine();
        // The store is at revision 1 until the first key is written.
        machine.auth().revision() < REVISION_ENABLED && machine.revision() == Revision(1)
    };
    if auth.initial == Some(InitialAuth::RootCertificate) && is_new {
        let signing_key = Bytes::copy_from_slice(&Rng::from_system().bytes::<32>());
        let root = UserAdd { name: ROOT.to_owned(), no_password: true, ..UserAdd::default() };
        for change in [Change::UserAdd(root), grant_root_role(), Change::Enable(AuthEnable { signing_key })] {
            propose(node, change).await?;
        }
        audit(config, security, "--initial-auth", "AuthEnable");
        tracing::info!(
            "authentication is enabled; administer the cluster with the client certificate of root"
        );
    } else if auth.initial.is_some() && !node.view.auth_enabled() {
        tracing::warn!(
            "authentication is disabled, because --initial-auth applies only to a new cluster without data: \
             every client that can connect can read and write all data; to enable it, run \
             `tenure user add root --no-password --role root` and `tenure auth enable`"
        );
    }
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
    let passwords = Passwords::new(bcrypt_cost, &mut Rng::from_system());
    let hash = passwords.hash(password.to_owned()).await;
    let password_hash =
        hash.map_err(|error| Error::Recovery(format!("cannot hash the password: {error:?}")))?;

    let root = UserAdd { name: ROOT.to_owned(), no_password: true, ..UserAdd::default() };
    let change = PasswordChange { name: ROOT.to_owned(), password_hash, recovery: true };
    for change in [Change::UserAdd(root), grant_root_role(), Change::PasswordChange(change)] {
        propose(node, change).await?;
    }
    Ok(())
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
