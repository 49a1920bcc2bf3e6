//! Threads for long work that is done in steps, such as sending or receiving a snapshot.

use std::{io, thread};

use tokio::sync::{mpsc, oneshot};

use super::simulation::{self, TaskAborted};

type Job = Box<dyn FnOnce() + Send>;

#[derive(Clone, Copy)]
pub enum Priority {
    /// For work that a request waits for, also through a lock.
    Normal,
    /// On a busy host, such work takes ten times as long as at normal priority.
    Low,
}

/// A thread that ends when this is dropped. A simulation has no such thread and does the work on the
/// caller's thread.
pub struct Background(Option<mpsc::Sender<Job>>);

impl Background {
    /// Starts the thread.
    ///
    /// # Errors
    /// The system cannot create another thread.
    pub fn start(name: &str, priority: Priority) -> io::Result<Background> {
        if simulation::is_active() {
            return Ok(Background(None));
        }

        let (jobs, mut receiver) = mpsc::channel::<Job>(1);
        let run = move || {
            while let Some(job) = receiver.blocking_recv() {
                job();
            }
        };

        let started = match priority {
            Priority::Normal => thread::Builder::new().name(name.to_owned()).spawn(run),
            Priority::Low => tenure_disk::background::start(name, run),
        };
        started.map_err(|error| {
            io::Error::other(format!("cannot start thread {name}: {error}; raise the thread limit (ulimit -u, or TasksMax in systemd)"))
        })?;
        Ok(Background(Some(jobs)))
    }

    /// Runs a job, after all jobs that were submitted before.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, TaskAborted> {
        // A simulation has no thread, so the job runs inline.
        let Some(jobs) = &self.0 else { return Ok(work()) };

        let (sender, receiver) = oneshot::channel();
        let job = Box::new(move || drop(sender.send(work())));
        jobs.send(job).await.map_err(|_| TaskAborted)?;
        receiver.await.map_err(|_| TaskAborted)
    }
}

/// Warns if background threads cannot lower their priority. Every snapshot then slows down clients'
/// requests.
pub fn warn_if_priority_is_fixed() {
    if let Err(error) = tenure_disk::background::check() {
        tracing::warn!(
            "cannot lower the priority of snapshot and table threads, so they may slow down requests: {error}; \
             allow the setpriority system call (in a systemd unit, SystemCallFilter must not exclude @resources)"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::{Background, Priority};

    #[tokio::test]
    async fn jobs_run_on_one_low_priority_thread() {
        let background = Background::start("test-behind", Priority::Low).unwrap();
        let priority = || rustix::process::getpriority_process(None).unwrap();
        let caller_priority = priority();
        let thread_info = move || (std::thread::current().id(), priority());

        let (worker, worker_priority) = background.run(thread_info).await.unwrap();

        assert_eq!(background.run(thread_info).await.unwrap(), (worker, worker_priority));
        assert_ne!(worker, std::thread::current().id());
        assert!(
            worker_priority > caller_priority,
            "nice value {worker_priority} is not above {caller_priority}"
        );
        assert_eq!(priority(), caller_priority);
    }
}
