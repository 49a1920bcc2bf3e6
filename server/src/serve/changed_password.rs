//! Reports a root password in the environment that has changed, although it applies only once. A
//! variable that stays behind after `tenure user passwd root` is no problem.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tenure_data::data_dir::DataDir;
use tenure_data::root_password;
use tenure_disk::Files;
use tenure_state::auth::ROOT;

use super::Startup;
use crate::config::RootPassword;
use crate::credentials::Passwords;
use crate::node::{Node, View};
use crate::problems::Problems;
use crate::runtime::ids::Rng;
use crate::runtime::simulation::blocking;

/// The credential of a first user whose password has never changed.
const FIRST_CREDENTIAL: u64 = 2;
const POLL_INTERVAL: Duration = Duration::from_secs(1);

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Returns the task that reports a changed variable, until the password of `root` changes too or
/// `stop` completes. The member must have caught up.
pub fn watch<F: Future>(
    startup: &Startup<'_>,
    node: &Node,
    problems: &Arc<Problems>,
    stop: F,
) -> impl Future<Output = ()> + use<F> {
    let given = startup.config.auth.root_password.clone();
    let cost = startup.config.auth.bcrypt_cost;
    let (data_dir, view, problems) = (startup.data_dir.clone(), node.view.clone(), problems.clone());
    async move {
        let Some(given) = given else { return };
        tokio::select! {
            result = compare(given, cost, data_dir, &view, &problems) => if let Err(error) = result {
                tracing::warn!(%error, "cannot check whether the root password in the environment has changed");
            },
            _ = stop => {}
        }
    }
}

async fn compare(
    given: RootPassword,
    cost: u32,
    data_dir: Arc<DataDir>,
    view: &View,
    problems: &Problems,
) -> Result<(), BoxError> {
    let RootPassword { variable, password } = given;
    let passwords = Passwords::new(cost, &mut Rng::from_system());
    let is_hash_of_given = async |hash: Bytes| {
        passwords.verify(ROOT, password.clone(), Some(hash), None).await.map_err(|error| format!("{error:?}"))
    };
    let root =
        || view.machine().auth().user(ROOT).map(|root| (root.credential, root.password_hash.0.clone()));

    let source = data_dir.clone();
    let remembered = blocking(move || root_password::read(&source)).await??;
    let Some((credential, hash_of_root)) = root() else { return Ok(()) };
    let has_changed = match remembered {
        Some(hash) if is_hash_of_given(hash.clone()).await? => return Ok(()),
        Some(_) => true,
        // Without a record, only a password that root has had from the start shows the former value.
        None => credential == FIRST_CREDENTIAL,
    };

    if has_changed && !is_hash_of_given(hash_of_root).await? {
        tracing::warn!(
            "{variable} has changed, but applies only once; set the password with `tenure user passwd root`"
        );
        problems.set_ignored_password(Some(variable));
        while root().is_some_and(|(current, _)| current == credential) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        problems.set_ignored_password(None);
    }

    let hash = passwords.hash(password.clone()).await.map_err(|error| format!("{error:?}"))?;
    Ok(blocking(move || root_password::write(&Files, &data_dir, hash)).await??)
}
