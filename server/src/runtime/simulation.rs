//! Simulator hooks that cannot be injected because libraries use them directly: randomness and
//! blocking threads. They are set per thread, so that many simulations can run in parallel. A
//! server never uses them.

use std::any::Any;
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
    spawn_job(erase(work)).await.map(restore)
}

/// Work whose type and result type are hidden. The compiler otherwise generates tokio's code for a
/// task, a thousand lines of LLVM IR, for each caller.
pub(super) type Job = Box<dyn FnOnce() -> JobResult + Send>;
pub(super) type JobResult = Box<dyn Any + Send>;

pub(super) fn erase<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Job {
    Box::new(move || Box::new(work()))
}

/// Returns the result of a job that [`erase`] has made of work that returns `T`.
pub(super) fn restore<T: 'static>(result: JobResult) -> T {
    *result.downcast().expect("the job returns a T")
}

async fn spawn_job(job: Job) -> Result<JobResult, TaskAborted> {
    tokio::task::spawn_blocking(job).await.map_err(|_| TaskAborted)
}
