//! Gives each output a lossy writer of `tracing-appender`, so that a full pipe or a hung disk blocks
//! no caller.

use std::io::{self, Write};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tracing_appender::non_blocking::{ErrorCounter, NonBlocking, NonBlockingBuilder, WorkerGuard};

/// Number of unwritten lines of an output, from which further lines are dropped.
const LINES_MAX: usize = 20_000;
/// Maximum time that the end of the process waits for an output.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

static QUEUES: Mutex<Vec<(NonBlocking, WorkerGuard)>> = Mutex::new(Vec::new());

/// Starts a thread that passes each line to `output.write_all`, until [`close`].
pub(super) fn start(output: impl Write + Send + 'static) -> NonBlocking {
    let builder = NonBlockingBuilder::default().buffered_lines_limit(LINES_MAX).thread_name("logging");
    let dropped = Arc::new(OnceLock::new());
    let (queue, guard) = builder.finish(Reporting { output, dropped: dropped.clone(), reported: 0 });
    dropped.get_or_init(|| queue.error_counter());
    QUEUES.lock().push((queue.clone(), guard));
    queue
}

/// Warns about dropped lines once an output accepts lines again.
struct Reporting<W> {
    output: W,
    dropped: Arc<OnceLock<ErrorCounter>>,
    reported: usize,
}

impl<W: Write> Write for Reporting<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.output.write(bytes)
    }

    fn write_all(&mut self, line: &[u8]) -> io::Result<()> {
        self.output.write_all(line)
    }

    /// Warns about newly dropped lines, and flushes. The thread calls this whenever its queue is empty.
    fn flush(&mut self) -> io::Result<()> {
        let total = self.dropped.get().map_or(0, ErrorCounter::dropped_lines);
        let dropped = total - std::mem::replace(&mut self.reported, total);
        if dropped > 0 {
            tracing::warn!(dropped, "dropped log lines because an output was blocked");
        }
        self.output.flush()
    }
}

/// Passes each line to all queues.
#[derive(Clone)]
pub(super) struct Tee(pub Vec<NonBlocking>);

impl Write for Tee {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.iter_mut().try_for_each(|queue| queue.write_all(line)).map(|()| line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes the queued lines before the process exits. Later lines are lost.
pub fn close() {
    let queues = std::mem::take(&mut *QUEUES.lock());
    for (_, guard) in queues {
        // Drop the guard with a time limit: for a full queue it prints to standard output, which may block.
        let _ = run_before_exit(|| drop(guard));
    }
}

/// Runs `task` on a thread, and waits at most [`EXIT_TIMEOUT`] for it. Fails if no thread starts.
pub(super) fn run_before_exit(task: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let (finish, finished) = std::sync::mpsc::sync_channel(1);
    std::thread::Builder::new().spawn(move || {
        task();
        finish.send(())
    })?;
    let _ = finished.recv_timeout(EXIT_TIMEOUT);
    Ok(())
}

/// Passes an empty line to each output, so that it acts on a request to reopen its file.
pub(super) fn wake_all() {
    for (queue, _) in QUEUES.lock().iter_mut() {
        let _ = queue.write(&[]);
    }
}

/// Returns the number of lines that were dropped because an output was blocked.
pub fn dropped_lines() -> u64 {
    QUEUES.lock().iter().map(|(queue, _)| queue.error_counter().dropped_lines() as u64).sum()
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    #[test]
    fn blocked_output_drops_and_counts_lines_then_recovers_in_order() {
        let (pipe, output) = io::pipe().unwrap();
        let mut queue = start(output);

        let mut accepted = 0;
        while dropped_lines() == 0 {
            queue.write_all(format!("{accepted}\n").as_bytes()).unwrap();
            accepted += 1 - dropped_lines();
        }
        assert!(accepted >= LINES_MAX as u64, "{accepted}");

        let mut lines = BufReader::new(pipe).lines().map(Result::unwrap);
        assert!(lines.by_ref().take(accepted as usize).eq((0..accepted).map(|number| number.to_string())));
        queue.write_all(b"later\n").unwrap();
        assert_eq!(lines.next().unwrap(), "later");
    }

    #[test]
    fn dropped_lines_are_reported_once() {
        let (_never_read, pipe) = io::pipe().unwrap();
        let (mut queue, _guard) = NonBlockingBuilder::default().buffered_lines_limit(1).finish(pipe);
        while queue.error_counter().dropped_lines() == 0 {
            queue.write_all(&[b'x'; 1 << 20]).unwrap();
        }

        let dropped = Arc::new(OnceLock::from(queue.error_counter()));
        let mut output = Reporting { output: io::sink(), dropped, reported: 0 };
        let flush_twice = || (0..2).for_each(|_| output.flush().unwrap());
        let logged = super::super::tests::capture_lines(tracing::Level::WARN.into(), flush_twice);
        assert_eq!(logged.iter().map(|line| &line["dropped"]).collect::<Vec<_>>(), [1]);
    }
}
