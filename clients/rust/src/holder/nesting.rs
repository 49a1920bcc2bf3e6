//! The grants under which the current task runs. Code that waits for the end of one of them would
//! wait for itself.

use super::acquisition::{Identity, Kind};
use super::held::Held;
use crate::connection::client::Client;

tokio::task_local! {
    static ENCLOSING: Vec<Held>;
}

/// Returns the grants under which the calling code runs. Spawned tasks do not inherit them.
pub(crate) fn enclosing() -> Vec<Identity> {
    handles().iter().map(|held| held.identity().clone()).collect()
}

/// Returns the [`enclosing`] grants that belong to `client`.
pub(crate) fn enclosing_in(client: &Client) -> Vec<Identity> {
    let mut grants = enclosing();
    grants.retain(|grant| std::ptr::eq(grant.session.client().lifecycle(), client.lifecycle()));
    grants
}

/// Returns whether the calling code runs under a lock of `client`, and so gets its grace period.
pub(crate) fn is_under_lock(client: &Client) -> bool {
    enclosing_in(client).iter().any(|grant| grant.kind == Kind::Lock)
}

/// Returns the handles of the [`enclosing`] grants.
fn handles() -> Vec<Held> {
    ENCLOSING.try_with(Vec::clone).unwrap_or_default()
}

/// Adds `grant` to the task-local list of held grants while `work` runs, for deadlock detection.
pub(crate) fn scope<A: Future>(grant: Held, work: A) -> impl Future<Output = A::Output> {
    let mut grants = handles();
    grants.push(grant);
    ENCLOSING.scope(grants, work)
}
