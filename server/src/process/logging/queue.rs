//! Writes lines on one thread per output, so that a full pipe or a hung disk blocks no caller.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// Size of the unwritten lines of an output, in bytes, from which further lines are dropped.
const BYTES_MAX: usize = 8 << 20;
/// Maximum time that the end of the process waits for an output.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

static QUEUES: Mutex<Vec<Arc<Queue>>> = Mutex::new(Vec::new());
static DROPPED: AtomicU64 = AtomicU64::new(0);

/// The unwritten lines of one output.
#[derive(Debug, Default)]
pub(super) struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    lines: VecDeque<Vec<u8>>,
    /// Includes the line that is being written.
    bytes: usize,
    /// Number of dropped lines that are not reported yet.
    dropped: u64,
}

impl Queue {
    /// Starts a thread that passes each line to `write`, until the process ends.
    pub fn start(write: impl FnMut(&[u8]) + Send + 'static) -> io::Result<Arc<Queue>> {
        let queue = Arc::new(Queue::default());
        let worker = queue.clone();
        std::thread::Builder::new().name("logging".to_owned()).spawn(move || worker.run(write))?;

        QUEUES.lock().push(queue.clone());
        Ok(queue)
    }

    /// Adds a line. Returns false if it was dropped.
    pub fn push(&self, line: &[u8]) -> bool {
        let mut state = self.state.lock();
        if state.bytes >= BYTES_MAX {
            state.dropped += 1;
            DROPPED.fetch_add(1, Ordering::Relaxed);
            return false;
        }

        state.bytes += line.len();
        state.lines.push_back(line.to_vec());
        drop(state);
        self.changed.notify_all();
        true
    }

    /// Passes the queued lines to `write` in order, and warns about dropped ones. Never returns.
    fn run(&self, mut write: impl FnMut(&[u8])) {
        loop {
            let mut state = self.state.lock();
            self.changed.wait_while(&mut state, |state| state.lines.is_empty());
            let line = state.lines.pop_front().expect("the queue is not empty after the wait");
            // Reports dropped lines only once the queue has space for the warning itself.
            let has_recovered = state.bytes < BYTES_MAX / 2;
            let dropped = if has_recovered { std::mem::take(&mut state.dropped) } else { 0 };
            drop(state);

            write(&line);
            if dropped > 0 {
                tracing::warn!(dropped, "dropped log lines because an output was blocked");
            }

            // The line counts as queued until it is written, so that `flush` waits for it.
            self.state.lock().bytes -= line.len();
            self.changed.notify_all();
        }
    }
}

/// Passes each line to all queues.
pub(super) struct Tee(pub Vec<Arc<Queue>>);

impl Write for &Tee {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        for queue in &self.0 {
            queue.push(line);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Blocks until all lines are written, at most for two seconds per output.
pub fn flush() {
    let queues = QUEUES.lock().clone();
    for queue in queues {
        queue.changed.wait_while_for(&mut queue.state.lock(), |state| state.bytes > 0, FLUSH_TIMEOUT);
    }
}

/// Passes an empty line to each idle output, so that it acts on a request to reopen its file.
pub(super) fn wake_all() {
    for queue in QUEUES.lock().iter() {
        let mut state = queue.state.lock();
        if state.lines.is_empty() {
            state.lines.push_back(Vec::new());
            queue.changed.notify_all();
        }
    }
}

/// Returns the number of lines that were dropped because an output was blocked.
pub fn dropped_lines() -> u64 {
    DROPPED.load(Ordering::Relaxed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocked_output_drops_and_counts_lines_then_recovers_in_order() {
        let (output, written) = std::sync::mpsc::sync_channel(0);
        let queue = Queue::start(move |line| output.send(line[0]).unwrap()).unwrap();

        let accepted = [0, 1, 2, 3, 4, 5].map(|number| queue.push(&vec![number; BYTES_MAX / 4]));
        assert_eq!(accepted, [true, true, true, true, false, false]);
        assert_eq!(dropped_lines(), 2);

        assert!(written.iter().take(4).eq(0..4));
        assert!(queue.push(&[6]));
        assert_eq!(written.recv(), Ok(6));
    }
}
