//! Threads that serve connections, beside the one that orders and applies changes. Each has a
//! runtime of its own, and a connection stays on its thread. So a request wakes another thread only
//! where it has to wait for consensus.
//!
//! When a change is applied, hundreds of requests on other threads may go on. To wake a task from
//! another thread takes a system call, so each thread collects such wake-ups and is woken once.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::JoinHandle;
use std::time::Duration;

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// The serving threads. If there are none, connections are served where they are accepted.
#[derive(Default)]
pub struct ServingThreads(Vec<ServingThread>);

struct ServingThread {
    runtime: Handle,
    /// Each connection has a clone.
    connections: Arc<()>,
    /// `None` while the thread is being stopped.
    running: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl ServingThreads {
    pub fn start(count: usize) -> io::Result<ServingThreads> {
        (0..count).map(|_| ServingThread::start()).collect::<io::Result<_>>().map(ServingThreads)
    }

    /// Spawns `connection` on the thread with the fewest connections, or on the current runtime if
    /// there are no serving threads.
    pub fn spawn(&self, connection: impl Future<Output = ()> + Send + 'static) {
        let Some(thread) = self.0.iter().min_by_key(|thread| Arc::strong_count(&thread.connections)) else {
            tokio::spawn(connection);
            return;
        };

        let count_guard = thread.connections.clone();
        thread.runtime.spawn(async move {
            CollectedWakeUps::new(connection).await;
            drop(count_guard);
        });
    }
}

impl ServingThread {
    fn start() -> io::Result<ServingThread> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel();

        let thread = std::thread::Builder::new().name("serving".to_owned()).spawn(move || {
            tenure_disk::store::forbid_waiting();
            let wake_ups = Arc::new(WakeUps::default());
            CURRENT_WAKE_UPS.set(Some(wake_ups.clone()));
            runtime.spawn(poll_fn(move |context| wake_ups.poll_forward(context)));
            runtime.spawn(keep_timer_running());
            // Runs until `stop` is dropped.
            let _ = runtime.block_on(stopped);
        })?;

        Ok(ServingThread { runtime: handle, connections: Arc::default(), running: Some((stop, thread)) })
    }
}

/// Keeps a short timer registered at all times. Tokio wakes its driver with a system call when a
/// new timer expires before all others; the short timer avoids that cost for request timeouts.
async fn keep_timer_running() {
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

impl Drop for ServingThread {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.running.take() {
            drop(stop);
            // The panic hook has already logged any panic.
            let _ = thread.join();
        }
    }
}

thread_local! {
    /// The wake-ups of this thread, if it is a serving thread.
    static CURRENT_WAKE_UPS: RefCell<Option<Arc<WakeUps>>> = const { RefCell::new(None) };
}

/// Tasks of one thread that were woken from others.
#[derive(Default)]
struct WakeUps {
    tasks: Mutex<Vec<Waker>>,
    /// The task that passes them on.
    forwarder: AtomicWaker,
}

impl WakeUps {
    fn add(&self, task: Waker) {
        let is_first = {
            let mut tasks = self.tasks.lock();
            tasks.push(task);
            tasks.len() == 1
        };

        // If the list was not empty, the forwarder has already been woken.
        if is_first {
            self.forwarder.wake();
        }
    }

    /// Wakes the tasks that other threads have queued for this thread. Always returns `Pending`.
    fn poll_forward(&self, context: &mut Context<'_>) -> Poll<()> {
        self.forwarder.register(context.waker());
        let tasks = std::mem::take(&mut *self.tasks.lock());
        for task in tasks {
            task.wake();
        }
        Poll::Pending
    }
}

/// A future on a serving thread whose wake-ups from other threads are collected.
struct CollectedWakeUps<F> {
    future: Pin<Box<F>>,
    /// Set by the first poll. The runtime never changes a task's waker.
    waker: Option<Waker>,
}

impl<F: Future> CollectedWakeUps<F> {
    fn new(future: F) -> CollectedWakeUps<F> {
        CollectedWakeUps { future: Box::pin(future), waker: None }
    }
}

impl<F: Future> Future for CollectedWakeUps<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = &mut *self;
        let waker = this.waker.get_or_insert_with(|| {
            let task = context.waker().clone();
            match CURRENT_WAKE_UPS.with_borrow(Clone::clone) {
                Some(thread) => Waker::from(Arc::new(TaskWaker { task, thread })),
                None => task,
            }
        });

        this.future.as_mut().poll(&mut Context::from_waker(waker))
    }
}

struct TaskWaker {
    task: Waker,
    thread: Arc<WakeUps>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let is_same_thread = |current: &Option<Arc<WakeUps>>| {
            current.as_ref().is_some_and(|current| Arc::ptr_eq(current, &self.thread))
        };
        if CURRENT_WAKE_UPS.with_borrow(is_same_thread) {
            self.task.wake_by_ref();
        } else {
            self.thread.add(self.task.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::thread::{self, ThreadId};

    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn connections_are_spread_over_the_threads() -> io::Result<()> {
        let threads = ServingThreads::start(3)?;
        let (sender, mut receiver) = mpsc::unbounded_channel::<ThreadId>();

        let mut connections = Vec::new();
        for _ in 0..12 {
            let (close, closed) = oneshot::channel::<()>();
            let sender = sender.clone();
            threads.spawn(async move {
                sender.send(thread::current().id()).expect("the receiver is alive");
                let _ = closed.await;
            });
            connections.push(close);
        }

        let mut counts = BTreeMap::<String, usize>::new();
        for _ in 0..12 {
            let thread = receiver.recv().await.expect("a connection is served");
            *counts.entry(format!("{thread:?}")).or_default() += 1;
        }
        assert_eq!(counts.into_values().collect::<Vec<_>>(), [4, 4, 4]);
        Ok(())
    }

    #[tokio::test]
    async fn no_wake_up_from_another_thread_is_lost() -> io::Result<()> {
        let threads = ServingThreads::start(2)?;
        let (echo, mut echoes) = mpsc::unbounded_channel();

        let mut connections = Vec::new();
        for _ in 0..50 {
            let (sender, mut receiver) = mpsc::unbounded_channel::<usize>();
            let echo = echo.clone();
            threads.spawn(async move {
                while let Some(number) = receiver.recv().await {
                    echo.send(number).expect("the receiver is alive");
                }
            });
            connections.push(sender);
        }

        for round in 0..200 {
            for sender in &connections {
                sender.send(round).expect("the connection is open");
            }
            for _ in &connections {
                assert_eq!(echoes.recv().await, Some(round));
            }
        }
        Ok(())
    }

    #[tokio::test]
    async fn connection_runs_on_the_current_thread_by_default() {
        let (sender, receiver) = oneshot::channel();
        ServingThreads::default().spawn(async move {
            let _ = sender.send(thread::current().id());
        });
        assert_eq!(receiver.await, Ok(thread::current().id()));
    }
}
