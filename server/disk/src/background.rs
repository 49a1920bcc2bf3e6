//! Runs background work on threads with a lower priority than those that serve clients.
//!
//! Writing tables and filling log segments take tens of milliseconds of a core at a time. At equal
//! priority, a small machine takes that time from the threads that serve clients, which causes the
//! highest latencies of all.

use std::io;
use std::thread::{self, JoinHandle};

use rustix::process::{getpid, getpriority_process, setpriority_process};

/// Niceness of background threads above that of the main thread. High enough that a serving thread
/// preempts them at once, and low enough that they still get a tenth of a busy core.
const NICENESS: i32 = 10;

/// Starts a thread with lowered priority.
///
/// # Errors
/// The thread cannot be spawned.
pub fn start<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    thread::Builder::new().name(name.to_owned()).spawn(move || {
        // On failure the work runs at normal priority. `check` detects that at startup.
        let _ = lower_priority();
        work()
    })
}

/// Checks that threads can lower their priority, on a short-lived thread.
///
/// # Errors
/// The thread cannot be spawned, or the system forbids the change, as sandboxes do.
pub fn check() -> io::Result<()> {
    let probe = thread::Builder::new().name("priority".to_owned()).spawn(lower_priority)?;
    probe.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Lowers the priority of the calling thread and of all threads that it will start. Does
/// nothing outside Linux, where the call would affect the whole process.
fn lower_priority() -> io::Result<()> {
    if cfg!(target_os = "linux") {
        setpriority_process(None, getpriority_process(Some(getpid()))? + NICENESS)?;
    }
    Ok(())
}
