//! Keeps work that grows with the data from delaying heartbeats and lease renewals. Such work runs
//! on a blocking thread ([`run`]), or on its runtime in steps of about a millisecond ([`turn`]).

use std::cell::RefCell;
use std::sync::LazyLock;

use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::JoinSet;

use super::simulation::{self, TaskAborted};

/// Maximum number of jobs that wait for a turn on one thread. Further ones only yield.
const WAITING_MAX: usize = 1 << 20;

/// One permit per core. More threads would finish no sooner, and would take the runtime's core.
static CORES: LazyLock<Semaphore> =
    LazyLock::new(|| Semaphore::new(std::thread::available_parallelism().map_or(1, usize::from)));

thread_local! {
    /// The jobs that wait for a turn on this thread.
    static WAITING: RefCell<Option<mpsc::Sender<oneshot::Sender<()>>>> = const { RefCell::new(None) };
}

/// Waits until the caller may run the next step of a bulk job. The runtime polls I/O and timers
/// between any two steps. A job that is no longer polled does not block other jobs.
pub async fn turn() {
    let (grant, granted) = oneshot::channel();

    // Simulated members share a thread, so they must not use the thread-local queue.
    let is_queued = !simulation::is_active() && enqueue(grant);
    if !is_queued || granted.await.is_err() {
        tokio::task::yield_now().await;
    }
}

/// Adds a job to this thread's queue, creating the queue on first use. Returns false if full.
fn enqueue(grant: oneshot::Sender<()>) -> bool {
    WAITING.with_borrow_mut(|queue| {
        // A closed queue belongs to a runtime that has shut down.
        queue.take_if(|queue| queue.is_closed());
        let queue = queue.get_or_insert_with(|| {
            let (queue, waiting) = mpsc::channel(WAITING_MAX);
            tokio::spawn(grant_turns(waiting));
            queue
        });

        queue.try_send(grant).is_ok()
    })
}

/// Grants turns in order of arrival, and yields to the runtime before each.
async fn grant_turns(mut waiting: mpsc::Receiver<oneshot::Sender<()>>) {
    while let Some(grant) = waiting.recv().await {
        tokio::task::yield_now().await;
        // The job may have been cancelled.
        let _ = grant.send(());
    }
}

/// Runs `work` on a blocking thread, in order of arrival and at most one per core at a time. Split
/// long work into calls of some milliseconds, so that jobs alternate and can be cancelled.
pub async fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, TaskAborted> {
    if simulation::is_active() {
        return Ok(work());
    }

    // Acquire the permit in a separate task, because the caller may not be polled for a long time,
    // for example while a client is not reading. Dropping the set cancels the task.
    let mut task = JoinSet::new();
    task.spawn(async move {
        let permit = CORES.acquire().await;
        simulation::blocking(move || {
            let _permit = permit;
            work()
        })
        .await
    });

    match task.join_next().await {
        Some(Ok(result)) => result,
        Some(Err(_)) | None => Err(TaskAborted),
    }
}

/// Drops a large value on a blocking thread.
pub fn discard<T: Send + 'static>(value: T) {
    match Handle::try_current() {
        Ok(runtime) if !simulation::is_active() => drop(runtime.spawn_blocking(move || drop(value))),
        _ => drop(value),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test]
    async fn other_tasks_run_between_the_steps_of_many_jobs() {
        let steps = Arc::new(AtomicUsize::new(0));
        for _ in 0..500 {
            let steps = steps.clone();
            tokio::spawn(async move {
                turn().await;
                steps.fetch_add(1, Ordering::Relaxed);
            });
        }

        let mut before = 0;
        while before < 500 {
            tokio::task::yield_now().await;
            let after = steps.load(Ordering::Relaxed);
            assert!(after - before <= 2, "{} steps in one round", after - before);
            before = after;
        }
    }

    #[tokio::test]
    async fn unpolled_job_does_not_block_other_jobs() {
        let mut stalled = Box::pin(turn());
        assert!(futures::poll!(&mut stalled).is_pending());

        turn().await;
        assert!(futures::poll!(&mut stalled).is_ready());
    }
}
