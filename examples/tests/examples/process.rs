//! Runs examples as processes whose output is read. This module knows nothing about what the tests
//! check.

#![allow(clippy::unwrap_used)]

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use tenure_harness::Server;

/// Time limit for every wait. Generous, as the machine may be busy with other work.
const TIMEOUT: Duration = Duration::from_mins(1);
/// Number of consecutive lines without a text after which [`Example::wait_until_absent`] returns.
const ABSENCE_LINES: usize = 30;
const LINES_MAX: usize = 10_000;

/// A running example.
pub struct Example {
    child: Child,
    lines: Receiver<String>,
    pub args: Vec<String>,
    pub output: Vec<String>,
}

impl Example {
    pub fn start(binary: &str, args: &[&str], server: &Server) -> Example {
        let mut command = Command::new(binary);
        command
            .args(args)
            .env("TENURE_ENDPOINTS", server.endpoint())
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();

        let (sender, lines) = sync_channel(LINES_MAX);
        let stdout = BufReader::new(child.stdout.take().unwrap());
        std::thread::spawn(move || {
            stdout.lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });

        let args = args.iter().map(|arg| (*arg).to_owned()).collect();
        Example { child, lines, args, output: Vec::new() }
    }

    /// Reads lines until one contains `text`.
    pub fn wait_for(&mut self, text: &str) {
        let deadline = Instant::now() + TIMEOUT;
        while !self.next_line(deadline, text).contains(text) {}
    }

    /// Reads lines until [`ABSENCE_LINES`] consecutive ones do not contain `text`.
    pub fn wait_until_absent(&mut self, text: &str) {
        let deadline = Instant::now() + TIMEOUT;
        let mut lines_without_text = 0;
        while lines_without_text < ABSENCE_LINES {
            lines_without_text =
                if self.next_line(deadline, text).contains(text) { 0 } else { lines_without_text + 1 };
        }
    }

    fn next_line(&mut self, deadline: Instant, text: &str) -> String {
        let line = self.lines.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        let line = line
            .unwrap_or_else(|error| panic!("{:?}, {text} ({error}):\n{}", self.args, self.output.join("\n")));
        self.output.push(line.clone());
        line
    }

    pub fn kill(mut self) {
        self.child.kill().unwrap();
    }
}

impl Drop for Example {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
