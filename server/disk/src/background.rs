//! Runs background work on threads with a lower priority than those that serve clients.
//!
//! Writing tables and filling log segments take tens of milliseconds of a core at a time. At equal
//! priority, a small machine takes that time from the threads that serve clients, which causes the
//! highest latencies of all.

use std::path::Path;
use std::thread::{self, JoinHandle};
use std::{fs, io};

use rustix::process::{Pid, getpid, getpriority_process, setpriority_process};

/// Niceness of background threads above that of the main thread. High enough that a serving thread
/// preempts them at once, and low enough that they still get a tenth of a busy core.
const NICENESS: i32 = 10;
/// The directory in which Linux lists the threads of this process.
const THREADS: &str = "/proc/self/task";
/// Number of times that the threads are listed. A listing can skip a thread if another one ends at
/// that moment, and does not show that it has.
const LISTINGS: usize = 8;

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
        let _ = lower_priority(None);
        work()
    })
}

/// Runs `work` on a thread named `name` and waits for it. Only the threads that it starts get the
/// lowered priority; they must be named `children`.
///
/// # Errors
/// The thread cannot be spawned.
pub fn run_with_children<T: Send + 'static>(
    name: &'static str,
    children: &'static str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let thread = thread::Builder::new().name(name.to_owned()).spawn(move || {
        // Without a list of threads, the children can only inherit the priority.
        if !Path::new(THREADS).exists() {
            let _ = lower_priority(None);
        }
        let result = work();

        // A new thread has its parent's name until it has set its own.
        let names = [name, children];
        for thread in (0..LISTINGS).flat_map(|_| threads_named(&names)) {
            let _ = lower_priority(Some(thread));
        }
        result
    })?;
    Ok(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
}

fn threads_named(names: &[&str]) -> impl Iterator<Item = Pid> {
    fs::read_dir(THREADS).into_iter().flatten().flatten().filter_map(|entry| {
        let name = fs::read_to_string(entry.path().join("comm")).ok()?;
        let id = entry.file_name().to_str()?.parse().ok()?;
        Pid::from_raw(id).filter(|_| names.contains(&name.trim_end()))
    })
}

/// Checks that threads can lower their priority, on a short-lived thread.
///
/// # Errors
/// The thread cannot be spawned, or the system forbids the change, as sandboxes do.
pub fn check() -> io::Result<()> {
    let probe = thread::Builder::new().name("priority".to_owned()).spawn(|| lower_priority(None))?;
    probe.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Lowers the priority of a thread, by default the calling one, and of all threads that it will
/// start. Does nothing outside Linux, where the call would affect the whole process.
fn lower_priority(thread: Option<Pid>) -> io::Result<()> {
    if cfg!(target_os = "linux") {
        setpriority_process(thread, getpriority_process(Some(getpid()))? + NICENESS)?;
    }
    Ok(())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::{Arc, Barrier, mpsc};

    use super::*;

    const OTHERS: usize = 8;

    #[test]
    fn only_children_get_the_lowered_priority() {
        for _ in 0..200 {
            assert_only_child_is_lowered();
        }
    }

    fn assert_only_child_is_lowered() {
        let priority = || getpriority_process(None).unwrap();
        let (resume, resumed) = mpsc::sync_channel(1);
        let work = move || {
            // These precede the child in the list of threads, and end while it is read.
            let end = Arc::new(Barrier::new(OTHERS + 1));
            for end in vec![end.clone(); OTHERS] {
                thread::spawn(move || end.wait());
            }

            let child = thread::Builder::new().name("test-child".to_owned());
            let child = child.spawn(move || resumed.recv().map(|()| priority())).unwrap();
            end.wait();
            (priority(), child)
        };

        let (during_work, child) = run_with_children("test-parent", "test-child", work).unwrap();
        resume.send(()).unwrap();

        assert_eq!(during_work, priority());
        // Niceness ends at 19.
        assert_eq!(child.join().unwrap(), Ok((priority() + NICENESS).min(19)));
    }
}
