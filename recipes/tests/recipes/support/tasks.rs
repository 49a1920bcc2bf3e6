//! Runs futures step by step, in the order in which they were started. A future is polled only
//! after its waker was called, so that a lost wake-up shows as a task that hangs, as in a real
//! program.

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Wake, Waker};

#[derive(Default)]
pub struct Tasks {
    tasks: Vec<Task>,
}

/// A test's handle to a task, for its result.
pub struct TaskHandle<T> {
    number: usize,
    result: Arc<Mutex<Option<T>>>,
}

struct Task {
    /// `None` once the task has ended or was stopped.
    future: Option<Pin<Box<dyn Future<Output = ()>>>>,
    woken: Arc<Woken>,
}

struct Woken(AtomicBool);

impl Tasks {
    /// Adds a task. It does not run before [`Tasks::settle`].
    pub fn start<T: 'static>(&mut self, future: impl Future<Output = T> + 'static) -> TaskHandle<T> {
        let result = Arc::new(Mutex::new(None));
        let slot = result.clone();
        let future = Box::pin(async move {
            let value = future.await;
            *slot.lock().unwrap() = Some(value);
        });

        let woken = Arc::new(Woken(AtomicBool::new(true)));
        self.tasks.push(Task { future: Some(future), woken });
        TaskHandle { number: self.tasks.len() - 1, result }
    }

    /// Runs the tasks until all of them have ended or wait. Returns whether any of them ran.
    pub fn settle(&mut self) -> bool {
        let mut progressed = false;
        for _ in 0..1_000_000 {
            let Some(number) = self.tasks.iter().position(Task::is_runnable) else { return progressed };
            self.tasks[number].poll();
            progressed = true;
        }
        panic!("livelock: the tasks keep waking each other");
    }

    /// Polls one task once, even if it has not been woken.
    pub fn step<T>(&mut self, handle: &TaskHandle<T>) {
        self.tasks[handle.number].poll();
    }

    /// Drops the task's future at its current await point, as if its client had disappeared.
    pub fn stop<T>(&mut self, handle: &TaskHandle<T>) {
        self.tasks[handle.number].future = None;
    }
}

impl<T> TaskHandle<T> {
    pub fn is_done(&self) -> bool {
        self.result.lock().unwrap().is_some()
    }

    /// Takes the task's result. Returns `None` while it is running.
    pub fn result(&self) -> Option<T> {
        self.result.lock().unwrap().take()
    }

    /// Takes the task's result. Panics if the task has not ended.
    pub fn done(&self) -> T {
        self.result().expect("the task is still waiting")
    }
}

impl Task {
    fn is_runnable(&self) -> bool {
        self.future.is_some() && self.woken.0.load(Ordering::SeqCst)
    }

    fn poll(&mut self) {
        let Some(future) = &mut self.future else { return };
        self.woken.0.store(false, Ordering::SeqCst);
        let waker = Waker::from(self.woken.clone());
        if future.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
            self.future = None;
        }
    }
}

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Runs a future that does not have to wait for others, and returns its result.
pub fn run<T: 'static>(future: impl Future<Output = T> + 'static) -> T {
    let mut tasks = Tasks::default();
    let handle = tasks.start(future);
    tasks.settle();
    handle.done()
}
