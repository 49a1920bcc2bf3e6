//! The grants under which the current task runs. Code that waits for the end of one of them would
//! wait for itself.

use super::acquisition::Identity;

tokio::task_local! {
    static ENCLOSING: Vec<Identity>;
}

/// Returns the grants under which the calling code runs. Spawned tasks do not inherit them.
pub(crate) fn enclosing() -> Vec<Identity> {
    ENCLOSING.try_with(Vec::clone).unwrap_or_default()
}

/// Adds `grant` to the task-local list of held grants while `work` runs, for deadlock detection.
pub(crate) fn scope<A: Future>(grant: Identity, work: A) -> impl Future<Output = A::Output> {
    let mut grants = enclosing();
    grants.push(grant);
    ENCLOSING.scope(grants, work)
}
