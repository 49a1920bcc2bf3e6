//! A client program that a test runs: its input, output and exit status. Every wait is bounded, and
//! the process is always reaped.

use std::ffi::OsStr;
use std::io::{Read, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, ChildStdin, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::wait::Deadline;

/// Creates an executable script. A child process writes the file: if this process opened it, a process
/// that another test starts could inherit the descriptor, and the script would fail with `ETXTBSY`.
pub fn write_script(path: &Path, script: &str) {
    let write = r#"printf %s "$1" > "$0" && chmod +x "$0""#;
    let status = Command::new("sh").args(["-c", write]).arg(path).arg(script).status().unwrap();
    assert!(status.success(), "cannot write {}", path.display());
}

/// A running program.
pub struct Program {
    child: Child,
    stdin: Option<ChildStdin>,
    stdout: CapturedOutput,
    stderr: CapturedOutput,
}

/// Exit status and output of a program.
pub struct Finished {
    pub status: ExitStatus,
    /// The program did not end within its timeout and was killed.
    pub timed_out: bool,
    pub stdout: String,
    pub stderr: String,
}

impl Program {
    /// Starts the program with only `PATH` set, so that the caller's environment cannot change its
    /// behaviour.
    pub fn start<A: AsRef<OsStr>>(path: &Path, arguments: &[A]) -> Program {
        let mut command = Command::new(path);
        command.args(arguments).env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default());
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap_or_else(|error| panic!("cannot start {}: {error}", path.display()));

        let stdin = child.stdin.take();
        let stdout = CapturedOutput::from(child.stdout.take().expect("stdout is piped"));
        let stderr = CapturedOutput::from(child.stderr.take().expect("stderr is piped"));
        Program { child, stdin, stdout, stderr }
    }

    /// Writes to the program's standard input, which stays open. Errors are ignored, because a
    /// program may stop reading.
    pub fn write_stdin(&mut self, text: &str) {
        let stdin = self.stdin.as_mut().expect("stdin is already closed");
        let _ = stdin.write_all(text.as_bytes()).and_then(|()| stdin.flush());
    }

    /// Waits until the program has written `lines` lines to its standard output. Returns false if
    /// it ends first or `timeout` passes.
    pub fn wait_for_lines(&mut self, lines: usize, timeout: Duration) -> bool {
        let deadline = Deadline::after(timeout);
        loop {
            // The exit is checked before the output, so that the last lines of a program that ends
            // are counted.
            let exited = self.child.try_wait().expect("cannot wait for the child process").is_some();
            if self.stdout.text().lines().count() >= lines {
                return true;
            }
            if exited || !deadline.pause() {
                return false;
            }
        }
    }

    /// Closes the program's input, then waits until it ends.
    pub fn finish(mut self, timeout: Duration) -> Finished {
        self.stdin = None;
        self.wait_for_exit(timeout)
    }

    /// Sends SIGTERM, then waits until the program ends. SIGINT would not do: programs that a
    /// background job starts ignore it.
    pub fn terminate(mut self, timeout: Duration) -> Finished {
        // Once `try_wait` has seen the exit, the process ID may belong to another process.
        if self.child.try_wait().expect("cannot wait for the child process").is_none() {
            kill_process(Pid::from_child(&self.child), Signal::TERM)
                .expect("cannot signal the child process");
        }

        let finished = self.wait_for_exit(timeout);
        self.stdin = None;
        finished
    }

    fn wait_for_exit(&mut self, timeout: Duration) -> Finished {
        let deadline = Deadline::after(timeout);
        let mut timed_out = false;
        let status = loop {
            if let Some(status) = self.child.try_wait().expect("cannot wait for the child process") {
                break status;
            }
            if !deadline.pause() {
                timed_out = true;
                self.child.kill().expect("cannot signal the child process");
                break self.child.wait().expect("cannot wait for the child process");
            }
        };

        Finished { status, timed_out, stdout: self.stdout.complete(), stderr: self.stderr.complete() }
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Finished {
    /// Returns the exit code, or the negated number of the signal that ended the program.
    pub fn code(&self) -> i32 {
        self.status
            .code()
            .or(self.status.signal().map(|signal| -signal))
            .expect("a process ends with an exit code or a signal")
    }
}

/// Output read by a separate thread, so that a full pipe never blocks the program.
struct CapturedOutput {
    bytes: Arc<Mutex<Vec<u8>>>,
    reader: Option<JoinHandle<()>>,
}

impl CapturedOutput {
    fn from(mut stream: impl Read + Send + 'static) -> CapturedOutput {
        let bytes = Arc::new(Mutex::new(Vec::new()));
        let sink = bytes.clone();
        let reader = std::thread::spawn(move || {
            let mut chunk = [0; 8192];
            while let Ok(count @ 1..) = stream.read(&mut chunk) {
                sink.lock().unwrap_or_else(PoisonError::into_inner).extend_from_slice(&chunk[..count]);
            }
        });

        CapturedOutput { bytes, reader: Some(reader) }
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&self.bytes.lock().unwrap_or_else(PoisonError::into_inner)).into_owned()
    }

    /// Returns the whole output. Must be called after the program has ended.
    fn complete(&mut self) -> String {
        if let Some(reader) = self.reader.take() {
            reader.join().expect("the reader cannot panic");
        }
        self.text()
    }
}
