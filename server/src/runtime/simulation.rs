//! Simulator hooks that cannot be injected because libraries use them directly: randomness and
//! blocking threads. They are set per thread, so that many simulations can run in parallel. A
//! server never uses them.

use std::cell::Cell;

use super::ids;

thread_local! {
    static SIMULATED: Cell<bool> = const { Cell::new(false) };
}

/// Makes this thread a simulation: randomness follows from `seed`, and blocking work runs inline.
pub fn begin(seed: u64) {
    ids::seed_thread(seed);
    SIMULATED.set(true);
}

/// Returns whether this thread is a simulation.
pub fn is_active() -> bool {
    SIMULATED.get()
}

/// The work ended without a result: it panicked, or the member is stopping.
#[derive(Debug, thiserror::Error)]
#[error("a blocking task panicked or was cancelled")]
pub struct TaskAborted;

/// Runs work that waits for the disk or takes long, without blocking the runtime's thread.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, TaskAborted> {
    if is_active() {
        return Ok(work());
    }
    tokio::task::spawn_blocking(work).await.map_err(|_| TaskAborted)
}
