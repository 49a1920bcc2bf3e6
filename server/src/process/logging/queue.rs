//! Gives each output a lossy writer of `tracing-appender`, so that a full pipe or a hung disk blocks
//! no caller.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use tracing_appender::non_blocking::{NonBlocking, NonBlockingBuilder, WorkerGuard};

/// Size and number of the unwritten lines of an output, from which further lines are dropped.
const BYTES_MAX: usize = 8 << 20;
const LINES_MAX: usize = 20_000;
/// Maximum time that the end of the process waits for an output.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

static QUEUES: Mutex<Vec<(Queue, WorkerGuard)>> = Mutex::new(Vec::new());

#[derive(Clone, Debug)]
pub(super) struct Queue {
    name: &'static str,
    sender: NonBlocking,
    counts: Arc<Counts>,
}

#[derive(Debug, Default)]
struct Counts {
    unwritten_bytes: AtomicUsize,
    unwritten_lines: AtomicUsize,
    dropped_lines: AtomicUsize,
}

impl Counts {
    fn remove(&self, line: &[u8]) {
        self.unwritten_bytes.fetch_sub(line.len(), Relaxed);
        self.unwritten_lines.fetch_sub(1, Relaxed);
    }
}

/// Starts a thread that passes each line of the log with this name to `output.write_all`, until [`close`].
pub(super) fn start(name: &'static str, output: impl Write + Send + 'static) -> Queue {
    let counts = Arc::new(Counts::default());
    // One more place is for the message that ends the thread.
    let builder = NonBlockingBuilder::default().buffered_lines_limit(LINES_MAX + 1).thread_name("logging");
    let (sender, guard) = builder.finish(Reporting { output, counts: counts.clone(), reported: 0 });

    let queue = Queue { name, sender, counts };
    QUEUES.lock().push((queue.clone(), guard));
    queue
}

impl Queue {
    /// Returns false if the line was dropped. An empty queue takes a line of any size.
    pub fn push(&self, line: &[u8]) -> bool {
        let bytes = self.counts.unwritten_bytes.fetch_add(line.len(), Relaxed);
        let lines = self.counts.unwritten_lines.fetch_add(1, Relaxed);
        let fits = bytes < BYTES_MAX && lines < LINES_MAX;
        if fits {
            let _ = self.sender.clone().write(line);
        } else {
            self.counts.remove(line);
            self.counts.dropped_lines.fetch_add(usize::from(!line.is_empty()), Relaxed);
        }
        fits
    }
}

/// Counts the written lines, and warns about dropped ones once an output accepts lines again.
struct Reporting<W> {
    output: W,
    counts: Arc<Counts>,
    reported: usize,
}

impl<W: Write> Write for Reporting<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.output.write(bytes)
    }

    fn write_all(&mut self, line: &[u8]) -> io::Result<()> {
        let result = self.output.write_all(line);
        self.counts.remove(line);
        result
    }

    /// Warns about newly dropped lines, and flushes. The thread calls this whenever its queue is empty.
    fn flush(&mut self) -> io::Result<()> {
        let total = self.counts.dropped_lines.load(Relaxed);
        let dropped = total - std::mem::replace(&mut self.reported, total);
        if dropped > 0 {
            tracing::warn!(dropped, "dropped log lines because an output was blocked");
        }
        self.output.flush()
    }
}

/// Passes each line to all queues.
#[derive(Clone)]
pub(super) struct Tee(pub Vec<Queue>);

impl Write for Tee {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.iter().for_each(|queue| _ = queue.push(line));
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes the queued lines before the process exits. Later lines are lost. The server's log was started
/// first, so it is closed last, and can say how many lines of another log remain unwritten.
pub fn close() {
    let queues = std::mem::take(&mut *QUEUES.lock());
    for (queue, guard) in queues.into_iter().rev() {
        // Drop the guard with a time limit: for a full queue it prints to standard output, which may block.
        let _ = run_before_exit(|| drop(guard));

        let unwritten = queue.counts.unwritten_lines.load(Relaxed);
        if unwritten > 0 {
            tracing::error!(
                log = queue.name,
                unwritten,
                "lost log entries at the exit, because an output was blocked"
            );
        }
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
    for (queue, _) in QUEUES.lock().iter() {
        queue.push(&[]);
    }
}

/// Returns the number of lines that were dropped because an output was blocked.
pub fn dropped_lines() -> u64 {
    QUEUES.lock().iter().map(|(queue, _)| queue.counts.dropped_lines.load(Relaxed) as u64).sum()
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    #[test]
    fn blocked_output_drops_and_counts_lines_then_recovers_in_order() {
        let (pipe, output) = io::pipe().unwrap();
        let queue = start("test", output);

        let accepted = (0..).take_while(|number| queue.push(format!("{number}\n").as_bytes())).count();
        assert!(accepted >= LINES_MAX, "{accepted}");
        assert!(dropped_lines() > 0);

        let mut lines = BufReader::new(pipe).lines().map(Result::unwrap);
        assert!(lines.by_ref().take(accepted).eq((0..accepted).map(|number| number.to_string())));
        assert!(queue.push(b"later\n"));
        assert_eq!(lines.next().unwrap(), "later");
    }

    #[test]
    fn long_lines_are_limited_by_their_size_and_reported_once() {
        let (_never_read, pipe) = io::pipe().unwrap();
        let queue = start("test", pipe);
        let line = vec![b'x'; 1 << 20];
        assert_eq!((0..).take_while(|_| queue.push(&line)).count(), BYTES_MAX >> 20);

        let mut output = Reporting { output: io::sink(), counts: queue.counts, reported: 0 };
        let flush_twice = || (0..2).for_each(|_| output.flush().unwrap());
        let logged = super::super::tests::capture_lines(tracing::Level::WARN.into(), flush_twice);
        assert_eq!(logged.iter().map(|line| &line["dropped"]).collect::<Vec<_>>(), [1]);
    }
}
