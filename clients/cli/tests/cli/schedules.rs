//! Tests `tenure job`, and `tenure lock --cron`. The rules themselves are in recipes/tests/schedules/.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::process::{Command, Stdio};

use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;
use tenure_harness::Server;

use crate::fixture::running::{Running, until};
use crate::fixture::single::printed;
use crate::fixture::{run_err, run_ok, tenure};

const EVERY_SECOND: &str = "'* * * * * *'";

/// Starts `tenure`, whose messages go to `log`.
fn start(args: &[&str], log: File) -> Running {
    Running::spawn(Command::new(env!("CARGO_BIN_EXE_tenure")).args(args).stdin(Stdio::null()).stderr(log))
}

/// A member, and a folder in which runs append their slots to one file.
struct Setup {
    server: Server,
    dir: TempDir,
}

impl Setup {
    fn start(flags: &[&str]) -> Setup {
        Setup { server: Server::start_with(flags), dir: tempfile::tempdir().unwrap() }
    }

    fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    /// Calls `run` with the words of `line`, whose flags end at ` -- `, and the endpoint.
    fn with_args<T>(&self, line: &str, run: impl FnOnce(&[&str]) -> T) -> T {
        let endpoint = format!(" --endpoints {} ", self.server.endpoint());
        let line = line
            .split_once(" -- ")
            .map_or(format!("{line}{endpoint}"), |(flags, command)| format!("{flags}{endpoint}-- {command}"));
        run(&shell_words::split(&line).unwrap().iter().map(String::as_str).collect::<Vec<_>>())
    }

    fn ok(&self, line: &str) -> String {
        self.with_args(line, run_ok)
    }

    /// Starts a runner whose command ends with `rest`, and whose messages go to the file `log`.
    fn serve(&self, flags: &str, rest: &str) -> Running {
        let line =
            format!("job serve job {flags} -- sh -c 'echo $TENURE_SLOT >> {}; {rest}'", self.path("slots"));
        let log = File::options().create(true).append(true).open(self.path("log")).unwrap();
        self.with_args(&line, |args| start(args, log))
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    fn slots(&self) -> Vec<i64> {
        self.read("slots").lines().map(|slot| slot.parse().unwrap()).collect()
    }

    fn wait_for_runs(&self, further: usize) {
        let count = self.slots().len() + further;
        until("further runs", || self.slots().len() >= count);
    }

    fn show(&self) -> Value {
        let output = self.with_args("show job -o json", tenure);
        serde_json::from_slice::<Value>(&output.stdout).unwrap_or_default()["lock"].clone()
    }

    fn wait_for_runners(&self, count: usize) {
        until("the number of runners", || self.show()["schedule"]["runnerCount"] == count);
    }

    fn wait_for_history(&self, state: &str) {
        until("an entry of the history", || self.ok("history job").contains(state));
    }
}

#[test]
fn runners_start_each_slot_once_through_failures_and_a_restart() {
    let mut setup = Setup::start(&[]);
    let runners = ["true", "exit 3"].map(|rest| setup.serve(&format!("--cron {EVERY_SECOND}"), rest));
    setup.wait_for_runners(2);
    until("a failure", || setup.read("log").contains("failed with exit code 3"));

    setup.server.kill();
    let killed_s = jiff::Timestamp::now().as_second();
    until("some slots have passed", || jiff::Timestamp::now().as_second() > killed_s + 2);
    setup.server.restart();
    setup.wait_for_runs(3);
    setup.wait_for_history("missed");

    setup.ok("job pause job");
    for runner in runners {
        runner.signal(Signal::TERM);
        runner.wait_exit_code();
    }
    setup.wait_for_runners(0);
    let slots = setup.slots();
    assert_eq!(slots, Vec::from_iter(BTreeSet::from_iter(slots.clone())), "slots repeat or are out of order");
}

#[test]
fn operator_shows_triggers_pauses_and_retires_a_job() {
    let setup = Setup::start(&[]);
    let runner = setup.serve("--cron '0 6 1 1 *' --time-zone asia/tokyo --retries 2", "true");
    setup.wait_for_runners(1);

    let shown = setup.ok("show job");
    assert!(shown.contains("schedule  '0 6 1 1 *' in Asia/Tokyo, retries 2"), "{shown}");
    assert_eq!(shown.matches("-01-01 06:00 Asia/Tokyo").count(), 3, "{shown}");
    assert!(shown.contains(&format!(":{}", runner.pid().as_raw_nonzero())), "{shown}");
    assert!(setup.ok("ls jobs").contains("never run"));
    assert!(setup.with_args("retire job job", run_err).1.contains("a runner waits"));

    assert!(setup.ok("job pause job --reason audit").contains("(audit)"));
    assert!(setup.ok("lock job --once-per 1d -q -- echo ran").is_empty());
    assert!(setup.ok("job trigger job --slot 2024-01-01").starts_with("started for 2023-12-31T21:00:00Z"));
    until("the manual run ends", || setup.show()["lastRun"]["state"] == "succeeded");
    assert_eq!((setup.slots(), &setup.show()["lastRun"]["manual"]), (vec![1_704_056_400], &json!(true)));
    assert!(setup.ok("job resume job").starts_with("the next slot is"));

    runner.signal(Signal::TERM);
    assert_eq!(runner.wait_exit_code(), 0);
    setup.wait_for_runners(0);
    assert!(setup.with_args("job trigger job", run_err).1.contains("no runner waits"));
    assert_eq!(setup.ok("retire job job"), "retired job job\n");
    assert_eq!(setup.show(), Value::Null);
}

#[test]
fn signal_stops_the_run_and_another_runner_retries_its_slot() {
    let setup = Setup::start(&[]);
    let first = setup.serve("--cron '*/4 * * * * *' --retries 1", "exec sleep 600");
    setup.wait_for_runs(1);
    let _second = setup.serve("--cron @yearly --retries 1", "true");
    setup.wait_for_runners(2);

    first.signal(Signal::TERM);
    assert_eq!(first.wait_exit_code(), 128 + 15);

    // If another slot had come before the change of the schedule, it runs instead.
    until("a success", || setup.show()["lastRun"]["state"] == "succeeded");
    let slots = setup.slots();
    assert_eq!(setup.show()["lastRun"]["attempt"], if slots[0] == slots[1] { 2 } else { 1 });
}

#[test]
fn slots_before_a_restore_are_unknown_and_the_runner_continues() {
    let mut setup = Setup::start(&[]);
    let _runner = setup.serve(&format!("--cron {EVERY_SECOND}"), "true");
    setup.wait_for_runs(1);
    setup.ok(&format!("snapshot save {}", setup.path("backup")));
    setup.wait_for_runs(2);

    setup.server.kill();
    let launch = &setup.server.launch;
    fs::remove_dir_all(&launch.data_dir).unwrap();
    let restore = ["snapshot", "restore", &setup.path("backup"), "--name", &launch.name];
    let place = [
        "--data-dir",
        launch.data_dir.to_str().unwrap(),
        "--initial-advertise-peer-urls",
        &launch.peer_url(),
    ];
    let said = printed(&tenure(&[&restore[..], &place].concat()));
    assert!(said.contains("pauses of jobs"), "{said}");
    setup.server.restart();

    setup.wait_for_runs(2);
    setup.wait_for_history("unknown");
    let slots = setup.slots();
    assert_eq!(slots, Vec::from_iter(BTreeSet::from_iter(slots.clone())), "slots repeat or are out of order");
}

#[test]
fn runner_waits_for_the_feature_level() {
    let mut setup = Setup::start(&["--max-feature-level=10"]);
    let _runner = setup.serve(&format!("--cron {EVERY_SECOND}"), "true");
    until("the warning", || setup.read("log").contains("waiting for feature level 11"));
    assert_eq!(setup.ok("lock outside --cron @yearly -- echo ran"), "ran\n");
    assert!(!setup.ok("show outside").contains("schedule  "));

    setup.server.stop();
    setup.server.launch.extra_flags.clear();
    setup.server.restart();
    setup.wait_for_runs(1);
}

#[test]
fn invalid_schedules_and_commands_end_the_runner() {
    let setup = Setup::start(&[]);
    for (rest, code, text) in [
        ("--cron '0 6 * *' -- true", 2, "invalid cron expression"),
        ("--cron '0 0 31 4 *' -- true", 2, "matches no time"),
        ("--cron @daily --start-within 0s -- true", 2, "at least 1s"),
        ("--cron @daily -- ./missing", 127, "missing"),
    ] {
        let (actual, message) = setup.with_args(&format!("job serve job {rest}"), run_err);
        assert!(actual == code && message.contains(text), "{rest}: {actual} {message}");
    }
    assert_eq!(setup.with_args("lock job --cron '0 6 * *' -- true", run_err).0, 2);
    assert_eq!(setup.show(), Value::Null);
}

#[test]
fn crontab_with_its_expression_runs_the_latest_slot_once_and_can_rerun_it() {
    let setup = Setup::start(&[]);
    let line = "lock job --cron '0 0 29 2 *' --time-zone Asia/Tokyo -q";
    assert_eq!(setup.with_args(&format!("{line} -- false"), tenure).status.code(), Some(1));

    let skip = setup.with_args(&format!("{line} -- echo ran"), tenure);
    assert!(skip.status.success() && skip.stdout.is_empty());
    assert!(printed(&skip).contains("-02-29 00:00 Asia/Tokyo"), "{}", printed(&skip));

    let slot = setup.show()["lastRun"]["slot"].to_string();
    assert_eq!(setup.ok("lock job --rerun -- sh -c 'echo $TENURE_SLOT'").trim(), slot);
    assert!(setup.with_args("lock job --rerun -- true", run_err).1.contains("has had its run"));
    assert!(setup.ok("show job").contains("an outside scheduler starts it"));
}

#[test]
#[ignore = "takes too long for the default run"]
fn start_without_a_wait_limit_outlasts_an_outage() {
    let mut setup = Setup::start(&[]);
    setup.server.stop();

    let starts = ["--cron @yearly", "--once-per 366d", "--slot 2024-01-01"].map(|flags| {
        let name = &flags[2..6];
        let log = File::create(setup.path(name)).unwrap();
        let line = format!("lock {name} {flags} -- true");
        (name, setup.with_args(&line, |args| start(args, log)))
    });
    until("all have noticed the outage", || starts.iter().all(|(name, _)| !setup.read(name).is_empty()));

    setup.server.restart();
    for (name, process) in starts {
        assert_eq!(process.wait_exit_code(), 0, "{}", setup.read(name));
    }
}
