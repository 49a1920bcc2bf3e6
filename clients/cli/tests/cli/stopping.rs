//! Tests how a command is stopped: kill modes, repeated signals, timeouts, and commands that run as
//! another user.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use serde_json::Value;
use tempfile::NamedTempFile;

use crate::fixture::running::{Running, until};
use crate::fixture::single::Single;

const SUBCOMMANDS: [&str; 4] =
    ["lock x", "sem s --capacity 1", "elect e", "register r --port 80 --shutdown-delay 0"];

/// Defines `work`, which prints the ID of its process and keeps it busy for about two minutes.
const WORK: &str = r#"
work() { echo "pid $BASHPID"; for ((i = 0; i < 1200; i++)); do sleep 0.1 & wait $!; done; }
"#;
/// A process that reports SIGTERM and continues.
const STUBBORN: &str = "trap 'echo asked' TERM; work";
/// A main process and a worker that both report their signals and continue.
const SERVER: &str = "
trap 'echo reloaded' HUP; trap 'echo asked' TERM
(trap 'echo disturbed' HUP TERM; work) &
until wait; do :; done";

/// Starts `tenure` as root without the right to signal other users' processes.
const WITHOUT_KILL: &str = "setpriv --bounding-set=-kill";
const WITHOUT_CGROUPS: &str = r#"unshare --mount sh -c 'mount -t tmpfs none /sys/fs/cgroup && exec "$@"' sh"#;
const AS_NOBODY: &str = "export -f work; exec setpriv --reuid 65534 bash -c work";

/// A bash script under `tenure`, and the output of both.
struct Script {
    tenure: Running,
    output: NamedTempFile,
}

impl Script {
    fn start(member: &Single, arguments: &str, script: &str) -> Script {
        Script::start_under("", member, arguments, script)
    }

    /// Starts `tenure` through the command `prefix`, and waits until the script has called `work`.
    fn start_under(prefix: &str, member: &Single, arguments: &str, script: &str) -> Script {
        let output = tempfile::Builder::new().append(true).tempfile().unwrap();
        let mut command = Command::new("env");
        command.arg("--default-signal").args(shell_words::split(prefix).unwrap());
        command.arg(env!("CARGO_BIN_EXE_tenure")).args(arguments.split_whitespace());
        command.args(["--endpoints", &member.address(), "--", "bash", "-c", &format!("{WORK}{script}")]);
        command.stdout(output.as_file().try_clone().unwrap()).stderr(output.as_file().try_clone().unwrap());

        let script = Script { tenure: Running::spawn(&mut command), output };
        script.wait_for("pid ");
        script
    }

    fn wait_for(&self, text: &str) {
        until(&format!("{text:?} is printed"), || self.printed().contains(text));
    }

    fn printed(&self) -> String {
        fs::read_to_string(&self.output).unwrap()
    }

    /// Returns the process that has called `work`.
    fn worker(&self) -> Pid {
        let pid = self.printed().lines().find_map(|line| line.strip_prefix("pid ")?.parse().ok());
        Pid::from_raw(pid.unwrap()).unwrap()
    }

    /// Checks that `tenure` exits with `code` and leaves no worker behind. Returns the output.
    fn expect_exit(self, code: i32) -> String {
        let worker = self.worker();
        let actual = self.tenure.wait_exit_code();
        let printed = fs::read_to_string(&self.output).unwrap();

        assert_eq!(actual, code, "{printed}");
        assert!(test_kill_process(worker).is_err(), "the worker still runs: {printed}");
        printed
    }
}

fn show_lock(member: &Single) -> Value {
    serde_json::from_str::<Value>(&member.ok("show x -o json")).unwrap()["lock"].take()
}

fn break_lock(member: &Single) {
    member.ok(&format!("break x --token {}", show_lock(member)["holders"][0]["token"]));
}

fn for_each_subcommand(test: impl Fn(&Single, &str) + Sync) {
    let member = Single::start(&[]);
    std::thread::scope(|scope| {
        for subcommand in SUBCOMMANDS {
            scope.spawn(|| test(&member, subcommand));
        }
    });
}

#[test]
fn mixed_mode_signals_only_the_main_process_and_kills_all_at_the_deadline() {
    for_each_subcommand(|member, subcommand| {
        let script =
            Script::start(member, &format!("{subcommand} --kill-mode mixed --stop-timeout 2s"), SERVER);
        script.tenure.signal(Signal::HUP);
        script.wait_for("reloaded");

        let signalled = Instant::now();
        script.tenure.signal(Signal::TERM);
        let printed = script.expect_exit(128 + 9);
        assert!(signalled.elapsed() >= Duration::from_secs(2));
        assert!(printed.contains("asked") && !printed.contains("disturbed"), "{printed}");
    });
}

#[test]
fn default_mode_signals_the_workers() {
    let member = Single::start(&[]);
    let script = Script::start(&member, "lock x", SERVER);
    script.tenure.signal(Signal::HUP);
    script.wait_for("disturbed");
}

#[test]
fn worker_that_outlives_the_main_process_gets_the_stop_timeout_and_no_further_signal() {
    let member = Single::start(&[]);
    let scripts = [("mixed", 0), ("group", 1)].map(|(mode, signal_count)| {
        let arguments = format!("lock {mode} --kill-mode {mode} --stop-timeout 3s");
        let script = Script::start(&member, &arguments, &format!("({STUBBORN}) & wait"));
        script.tenure.signal(Signal::TERM);
        (script, signal_count)
    });

    for (script, signal_count) in scripts {
        let printed = script.expect_exit(128 + 15);
        assert!(printed.contains("did not stop in time"), "{printed}");
        assert_eq!(printed.matches("asked").count(), signal_count, "{printed}");
    }
}

#[test]
fn revoked_command_gets_the_stop_timeout() {
    let member = Single::start(&[]);
    let script = Script::start(&member, "lock x --kill-mode mixed --stop-timeout 3s --ttl 10m", SERVER);

    let broken = Instant::now();
    break_lock(&member);
    let printed = script.expect_exit(76);
    assert!(broken.elapsed() >= Duration::from_millis(2_990));
    assert!(printed.contains("asked") && !printed.contains("disturbed"), "{printed}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn stop_timeout_is_reserved_before_the_session_expires() {
    let member = Single::start(&[]);
    let cleanup = "trap 'sleep 0.5; echo cleaned' TERM; work";
    let script = Script::start(&member, "lock x --ttl 6s --stop-timeout 2500ms", cleanup);

    // Paused, it renews nothing. The successor succeeds only if the worker is gone.
    script.tenure.signal(Signal::STOP);
    member.ok(&format!("lock x --wait 100s -- test ! -e /proc/{}", script.worker()));
    script.tenure.signal(Signal::CONT);
    assert!(script.expect_exit(76).contains("cleaned"));
}

#[test]
fn repeated_signals_kill_the_command_only_after_half_a_second() {
    for_each_subcommand(|member, subcommand| {
        let script = Script::start(member, subcommand, STUBBORN);
        let worker = script.worker();

        let signalled = Instant::now();
        until("the command is killed", || {
            script.tenure.signal(Signal::TERM);
            test_kill_process(worker).is_err()
        });
        assert!(signalled.elapsed() >= Duration::from_millis(500));
        assert!(script.expect_exit(128 + 9).matches("asked").count() <= 1);
    });
}

#[test]
fn repeated_signals_interrupt_the_release_only_after_half_a_second() {
    let mut member = Single::start(&[]);
    let script = Script::start(&member, "lock x --ttl 10m", "work");
    member.server.kill();

    let signalled = Instant::now();
    until("the release is interrupted", || {
        script.tenure.signal(Signal::TERM);
        script.printed().contains("release interrupted")
    });
    assert!(signalled.elapsed() >= Duration::from_millis(500));
}

#[test]
fn first_signal_after_a_run_lets_its_result_be_recorded() {
    let member = Single::start(&[]);
    let script = Script::start(&member, "lock x --ttl 10m --once-per 1d", "trap 'exit 0' USR1; work");
    member.server.signal(Signal::STOP);
    kill_process(script.worker(), Signal::USR1).unwrap();
    let threads = format!("/proc/{}/task", script.tenure.pid().as_raw_nonzero());
    until("the supervisor has exited", || {
        let children = |thread: fs::DirEntry| fs::read_to_string(thread.path().join("children"));
        fs::read_dir(&threads).unwrap().flatten().flat_map(children).all(|list| list.is_empty())
    });

    let signalled = Instant::now();
    script.tenure.signal(Signal::TERM);
    member.server.signal(Signal::CONT);
    let printed = script.expect_exit(0);
    assert!(!printed.contains("cannot record") || signalled.elapsed() >= Duration::from_secs(3), "{printed}");
}

#[test]
fn processes_that_outlive_a_signalled_command_are_not_taken_for_a_daemon() {
    let member = Single::start(&[]);
    let script = Script::start(&member, "lock x", "export -f work; setsid bash -c work & wait");
    script.tenure.signal(Signal::TERM);
    let printed = script.expect_exit(128 + 15);
    assert!(printed.contains("stopping its background") && !printed.contains("foreground"), "{printed}");
}

#[test]
fn timeout_kills_a_hung_command_with_its_background_processes() {
    for_each_subcommand(|member, subcommand| {
        let arguments = format!("{subcommand} --timeout 3s --stop-timeout 200ms --keep-background");
        Script::start(member, &arguments, &format!("({STUBBORN}) & wait")).expect_exit(124);
    });
}

#[test]
fn timed_out_job_is_recorded_as_failed_even_if_it_exits_with_0() {
    let member = Single::start(&[]);
    Script::start(&member, "lock x --once-per 1d --timeout 3s", "trap 'exit 0' TERM; work").expect_exit(124);

    let run = &show_lock(&member)["lastRun"];
    assert!(run["state"] == "failed" && run.to_string().contains("timed out after 3s"), "{run}");
}

#[test]
fn timeout_does_not_count_the_wait_for_background_processes() {
    let member = Single::start(&[]);
    Script::start(&member, "lock x --timeout 3s --stop-timeout 2s", &format!("({STUBBORN}) &"))
        .expect_exit(0);
}

#[test]
fn impossible_timeouts_are_refused_with_the_reason() {
    let member = Single::start(&[]);
    for (line, reason) in [
        ("lock x --stop-timeout 8s -- true", "set --ttl to at least 16s"),
        ("sem s --stop-timeout 1m --ttl 1m -- true", "set --ttl to at least 120s"),
        ("elect e --stop-timeout 2100ms --ttl 4s -- true", "set --ttl to at least 5s"),
        ("lock x --timeout 0 -- true", "at least 1ms"),
        ("lock x --stop-timeout 0s -- true", "at least 1ms"),
        ("register r --port 80 --timeout 1s", "<CMD>"),
        ("register r --port 80 --kill-mode mixed", "<CMD>"),
    ] {
        let (code, stderr) = member.err(line);
        assert!(code == 2 && stderr.contains(reason), "{line}: {code}: {stderr}");
    }

    member.ok("lock x --stop-timeout 30s --ttl 1m -- true");
    member.ok("register r --port 80 --stop-timeout 1h -- true");
}

#[test]
#[ignore = "needs root and a writable cgroup of version 2"]
fn command_of_another_user_is_killed_through_a_cgroup() {
    let member = Single::start(&[]);
    let script = Script::start_under(WITHOUT_KILL, &member, "lock x", AS_NOBODY);

    break_lock(&member);
    let printed = script.expect_exit(76);
    assert!(!printed.contains("another user"), "{printed}");
}

#[test]
#[ignore = "needs root, to change the user and to hide cgroups"]
fn unkillable_command_is_reported_and_keeps_the_lock() {
    let member = Single::start(&[]);
    let prefix = format!("{WITHOUT_CGROUPS} {WITHOUT_KILL}");
    let script = Script::start_under(&prefix, &member, "lock x --stop-timeout 100ms --ttl 10m", AS_NOBODY);
    script.wait_for("cannot be killed if the lock or leadership is lost");

    script.tenure.signal(Signal::TERM);
    script.wait_for("cannot send SIGTERM");
    script.wait_for(&format!("cannot kill processes of another user: bash ({})", script.worker()));
    assert_eq!(member.err("lock x --try -- true").0, 75);

    kill_process(script.worker(), Signal::KILL).unwrap();
    script.expect_exit(128 + 9);
    member.ok("lock x --try -- true");
}
