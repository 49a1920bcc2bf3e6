//! Collects the operations of all clients, and issues the moments that order them. It checks
//! nothing.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use super::{Moment, Operation, Outcome, Request, Watch};

/// Everything that the clients observed.
#[derive(Clone, Debug, Default)]
pub struct Recording {
    /// Ordered by the moment at which they were sent.
    pub operations: Vec<Operation>,
    pub watches: Vec<Watch>,
}

/// The operations of all clients. Clones share them. The time of a default recorder advances only
/// by [`Recorder::set_time`].
#[derive(Clone, Default)]
pub struct Recorder {
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// Start of the recording, if the time comes from the system's clock.
    started: Option<Instant>,
    now: Moment,
    operations: Vec<Operation>,
}

impl State {
    fn next_moment(&mut self) -> Moment {
        if let Some(started) = self.started {
            self.now.ms = started.elapsed().as_millis() as u64;
        }
        self.now.seq += 1;
        self.now
    }
}

impl Recorder {
    /// Creates a recorder that reads the system's monotonic clock.
    pub fn with_system_clock() -> Recorder {
        let state = State { started: Some(Instant::now()), ..State::default() };
        Recorder { state: Arc::new(Mutex::new(state)) }
    }

    pub fn set_time(&self, now_ms: u64) {
        self.lock().now.ms = now_ms;
    }

    /// Returns a unique moment that is later than all previous ones.
    pub fn moment(&self) -> Moment {
        self.lock().next_moment()
    }

    /// Records a request that is about to be sent, and returns the number of its operation.
    pub fn start(&self, client: usize, member: usize, request: Request) -> usize {
        let mut state = self.lock();
        let sent_at = state.next_moment();
        let outcome = Outcome::Unknown("no response".to_owned());
        state.operations.push(Operation { client, member, request, sent_at, completed_at: None, outcome });
        state.operations.len() - 1
    }

    /// Records the outcome of operation `number`, unless that operation has already completed.
    pub fn complete(&self, number: usize, outcome: Outcome) {
        let mut state = self.lock();
        let moment = state.next_moment();
        let operation = &mut state.operations[number];

        if operation.completed_at.is_none() {
            operation.completed_at = Some(moment);
            operation.outcome = outcome;
        }
    }

    /// Returns the outcome of operation `number`, or `None` if it has not completed.
    pub fn outcome(&self, number: usize) -> Option<Outcome> {
        let state = self.lock();
        let operation = &state.operations[number];
        operation.completed_at.map(|_| operation.outcome.clone())
    }

    /// Passes the operations to `visit` without copying them. `visit` must not use the recorder.
    pub fn read<T>(&self, visit: impl FnOnce(&[Operation]) -> T) -> T {
        visit(&self.lock().operations)
    }

    /// Removes and returns all operations. None of them may be completed afterwards, because their
    /// numbers are used again.
    pub fn take(&self) -> Vec<Operation> {
        std::mem::take(&mut self.lock().operations)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
