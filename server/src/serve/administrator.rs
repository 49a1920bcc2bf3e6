//! Creates the user `root` when a cluster is bootstrapped with authentication enabled, and again if
//! its password was lost. Both run before this member serves clients.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use rustix::fs::{Mode, stat};
use tenure_data::data_dir::{Identity, Origin};
use tenure_proto::etcdserverpb::AuthUserGrantRoleRequest;
use tenure_proto::internal::auth_change::Change;
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{AuthChange, AuthEnable, Command, PasswordChange, UserAdd};
use tenure_state::auth::ROOT;
use tenure_state::{AuthRefusal, Refusal, Revision};

use super::Error;
use crate::config::{Auth, InitialAuth};
use crate::credentials::Passwords;
use crate::ids::Rng;
use crate::node::{self, Node};

/// Delay before the next attempt while the cluster is not ready for a change.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Auth revision of a new cluster once it has the user `root`, its role, and authentication.
const REVISION_ENABLED: u64 = 4;
/// Number of attempts between two log lines.
const ATTEMPTS_PER_WARNING: u32 = 50;

/// Waits until the node is ready. Then enables authentication on a new cluster or resets the root
/// password, if `auth` asks for it.
pub async fn set_up_root(auth: &Auth, node: &Node, identity: &Identity) -> Result<(), Error> {
    node.ready(identity.member).await?;

    // A cluster still counts as new if a restart interrupted the setup below. A cluster with data
    // does not, because enabling authentication would lock out its clients.
    let is_new = {
        let machine = node.view.machine();
        machine.auth().revision() < REVISION_ENABLED && machine.revision() == Revision(1)
    };
    if auth.initial == Some(InitialAuth::RootCertificate) && identity.origin == Origin::Founded && is_new {
        let signing_key = Bytes::copy_from_slice(&Rng::from_system().bytes::<32>());
        let root = UserAdd { name: ROOT.to_owned(), no_password: true, ..UserAdd::default() };
        for change in [Change::UserAdd(root), grant_root_role(), Change::Enable(AuthEnable { signing_key })] {
            propose(node, change).await?;
        }
        tracing::info!(
            "authentication is enabled; administer the cluster with the client certificate of root"
        );
    }

    match &auth.recover_root {
        Some(path) => reset_root_password(path, auth.bcrypt_cost, node).await,
        None => Ok(()),
    }
}

/// Resets the password of `root` to the contents of the file at `path`, then deletes the file.
async fn reset_root_password(path: &Path, bcrypt_cost: u32, node: &Node) -> Result<(), Error> {
    let file_error = |reason: String| Error::Recovery(format!("{}: {reason}", path.display()));
    if !path.exists() {
        tracing::warn!(file = %path.display(), "the password file does not exist; remove --recover-root");
        return Ok(());
    }
    let mode = stat(path).map_err(|error| file_error(error.to_string()))?.st_mode;
    if Mode::from_raw_mode(mode).intersects(Mode::RWXG | Mode::RWXO) {
        return Err(file_error("the file is accessible to other users; run chmod 600 on it".to_owned()));
    }

    let text = crate::logging::read_secret(path).map_err(|error| file_error(error.to_string()))?;
    let password = text.trim_end_matches(['\r', '\n']).to_owned();
    if password.is_empty() {
        return Err(file_error("the file is empty; write the new root password into it".to_owned()));
    }

    let passwords = Passwords::new(bcrypt_cost, &mut Rng::from_system());
    let hash = passwords.hash(password).await;
    let password_hash = hash.map_err(|_| file_error("the password is longer than 72 bytes".to_owned()))?;

    let root = UserAdd { name: ROOT.to_owned(), no_password: true, ..UserAdd::default() };
    let change = PasswordChange { name: ROOT.to_owned(), password_hash, recovery: true };
    for change in [Change::UserAdd(root), grant_root_role(), Change::PasswordChange(change)] {
        propose(node, change).await?;
    }

    rustix::fs::unlink(path).map_err(|error| file_error(format!("cannot remove the file: {error}")))?;
    tracing::warn!("reset the password of the user root from --recover-root");
    Ok(())
}

fn grant_root_role() -> Change {
    Change::UserGrantRole(AuthUserGrantRoleRequest { user: ROOT.to_owned(), role: ROOT.to_owned() })
}

/// Proposes an auth change without a user, retrying while the cluster is unavailable or does not
/// support authentication yet. Ignores `UserExists`, because another member may add the user first.
async fn propose(node: &Node, change: Change) -> Result<(), Error> {
    let operation = Some(Operation::AuthChange(AuthChange { change: Some(change) }));
    let command = Command { operation, ..Command::default() };

    for attempt in 0_u32.. {
        match node.writer.write_internal(command.clone()).await {
            Ok(_) | Err(node::Error::Refused(Refusal::Auth(AuthRefusal::UserExists))) => return Ok(()),
            Err(node::Error::Refused(refusal)) if refusal != Refusal::AuthUnsupported => {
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
