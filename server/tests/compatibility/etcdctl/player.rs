//! Runs a session with one etcdctl release against one server, and records the normalised outputs.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use super::normalise::{Normaliser, TIMED_OUT, first_id};
use super::script::{Action, Script};
use tenure_harness::{Finished, Program, Server};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(70);
/// Time limit for lines that a running command prints by itself. If they do not come, the session
/// continues, so that one run shows all differences.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(20);

/// Output of one step.
pub struct StepOutput {
    pub line: usize,
    pub command: String,
    pub text: String,
}

struct Player<'a> {
    etcdctl: &'a Path,
    server: &'a Server,
    running: BTreeMap<String, Program>,
    /// Values of the `{NAME}` placeholders.
    revisions: BTreeMap<String, i64>,
    ids: BTreeMap<String, String>,
    last_stdout: String,
}

/// Runs all steps and returns the outputs of those that have one.
pub fn play(script: &Script, etcdctl: &Path, server: &Server) -> Vec<StepOutput> {
    let mut player = Player {
        etcdctl,
        server,
        running: BTreeMap::new(),
        revisions: BTreeMap::new(),
        ids: BTreeMap::new(),
        last_stdout: String::new(),
    };
    let mut normaliser = Normaliser::new(&server.launch);

    let mut outputs = Vec::new();
    for step in &script.steps {
        if let Some(finished) = player.step(&step.action) {
            player.last_stdout = finished.stdout.clone();
            let text = normaliser.normalise(&finished);
            outputs.push(StepOutput { line: step.line, command: step.text.clone(), text });
        }
    }
    outputs
}

impl Player<'_> {
    fn step(&mut self, action: &Action) -> Option<Finished> {
        match action {
            Action::Run { words: args, input_mut: input, until } => {
                let program = self.start(args, input);
                Some(match until {
                    None => program.finish(COMMAND_TIMEOUT),
                    Some(lines) => self.interrupt(program, *lines),
                })
            }
            Action::Spawn { name, lines, words: args, input_mut: input } => {
                let mut program = self.start(args, input);
                program.wait_for_lines(*lines, OUTPUT_TIMEOUT);
                self.running.insert(name.clone(), program);
                None
            }
            Action::Interrupt { name, lines } => {
                let program = self.take(name);
                Some(self.interrupt(program, *lines))
            }
            Action::Await { name } => Some(self.take(name).finish(COMMAND_TIMEOUT)),
            Action::RememberRevision { name } => {
                let revision = self.revision();
                self.revisions.insert(name.clone(), revision);
                None
            }
            Action::RememberId { name } => {
                let id =
                    first_id(&self.last_stdout).unwrap_or_else(|| panic!("no id in: {}", self.last_stdout));
                self.ids.insert(name.clone(), id);
                None
            }
        }
    }

    fn start(&self, args: &[String], input: &str) -> Program {
        let mut arguments = vec![
            format!("--endpoints={}", self.server.endpoint()),
            // Long timeouts, so that a busy machine causes no differences.
            "--dial-timeout=30s".to_owned(),
            "--command-timeout=60s".to_owned(),
        ];
        arguments.extend(args.iter().map(|word| self.substitute(word)));

        let mut program = Program::start(self.etcdctl, &arguments);
        program.write_stdin(&self.substitute(input));
        program
    }

    fn interrupt(&self, mut program: Program, lines: usize) -> Finished {
        let complete = program.wait_for_lines(lines, OUTPUT_TIMEOUT);
        let mut finished = program.terminate(COMMAND_TIMEOUT);
        if !complete {
            finished.stdout.push_str(&format!("{TIMED_OUT}: {lines} lines\n"));
        }
        finished
    }

    fn take(&mut self, name: &str) -> Program {
        self.running.remove(name).unwrap_or_else(|| panic!("nothing was started as {name}"))
    }

    /// Returns the store's revision, which the header of every response contains. Reads a key that
    /// does not exist.
    fn revision(&self) -> i64 {
        let args = ["get", "no such key", "--write-out=fields"].map(str::to_owned);
        let finished = self.start(&args, "").finish(COMMAND_TIMEOUT);
        let line = finished.stdout.lines().find(|line| line.starts_with("\"Revision\""));
        line.and_then(|line| line.rsplit(' ').next()?.parse().ok())
            .unwrap_or_else(|| panic!("no revision in: {}{}", finished.stdout, finished.stderr))
    }

    fn substitute(&self, text: &str) -> String {
        let mut result = text.to_owned();
        for (name, id) in &self.ids {
            result = result.replace(&format!("{{{name}}}"), id);
        }

        for (name, revision) in &self.revisions {
            result = result.replace(&format!("{{{name}}}"), &revision.to_string());
            for offset in 1..=9 {
                result = result.replace(&format!("{{{name}+{offset}}}"), &(revision + offset).to_string());
                result = result.replace(&format!("{{{name}-{offset}}}"), &(revision - offset).to_string());
            }
        }
        result
    }
}
