//! Tests that all processes started by a command end before another client is granted what it held,
//! however `tenure` itself ends. At a terminal, the command behaves as if it had been started
//! directly.

use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use serde_json::Value;

use crate::fixture::running::{Running, until};
use crate::fixture::{Cluster, children, free_ports, run_ok, tenure};

/// Starts three workers that ignore requests to stop: one in the background, one in another session
/// whose parents have ended, and one that the command waits for.
const JOB: &str = r#"
worker='trap "" TERM HUP INT; echo $$ >> "$0"; while :; do sleep 0.1; done'
sh -c "$worker" "$1" &
setsid sh -c '(sh -c "$0" "$1" &) &' "$worker" "$1"
sh -c "$worker" "$1"
true
"#;

struct Job {
    cluster: Cluster,
    endpoint: String,
    home: tempfile::TempDir,
}

impl Job {
    fn new() -> Job {
        let home = tempfile::tempdir().unwrap();
        let cluster = Cluster::start_ready(&home.path().join("data"), 1, free_ports(1));
        std::fs::write(home.path().join("job.sh"), JOB).unwrap();
        Job { endpoint: cluster.endpoint(0), cluster, home }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    /// Runs the job through `tenure` with these arguments, and returns once all its workers run.
    fn start(&self, pids: &str, args: &[&str]) -> Running {
        let script = self.path("job.sh");
        let pids = self.path(pids);
        let command =
            ["--endpoints", &self.endpoint, "--", "sh", script.to_str().unwrap(), pids.to_str().unwrap()];
        let running = Running::start(&[args, &command[..]].concat());
        until("all workers run", || workers(&pids).len() == 3);
        running
    }

    fn show(&self, name: &str) -> Value {
        serde_json::from_str(&run_ok(&["show", name, "-o", "json", "--endpoints", &self.endpoint])).unwrap()
    }

    /// Starts a successor whose command fails if one of the job's workers still exists.
    fn successor(&self, pids: &str, args: &[&str]) -> Running {
        let check = format!(
            "for pid in $(cat {}); do test -e /proc/$pid && exit 1; done; true",
            self.path(pids).display()
        );
        Running::start(
            &[args, &["--wait", "100s", "--endpoints", &self.endpoint, "--", "sh", "-c", &check]].concat(),
        )
    }

    fn workers_exited(&self, pids: &str) -> bool {
        !workers(&self.path(pids)).into_iter().any(is_running)
    }
}

fn workers(pids: &Path) -> Vec<Pid> {
    let text = std::fs::read_to_string(pids).unwrap_or_default();
    text.lines().map(|line| Pid::from_raw(line.parse().unwrap()).unwrap()).collect()
}

fn is_running(pid: Pid) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero())).unwrap_or_default();
    // A process that has ended may still wait for its new parent to reap it.
    test_kill_process(pid).is_ok() && !stat.contains(") Z ")
}

#[test]
fn descendants_exit_when_tenure_is_killed() {
    let job = Job::new();
    for args in [
        &["lock", "killed"][..],
        &["sem", "killed-permits", "--capacity", "1"],
        &["elect", "killed-lead"],
        &["register", "killed-service", "--port", "80"],
    ] {
        let running = job.start(args[1], args);
        running.signal(Signal::KILL);
        until("all workers have exited", || job.workers_exited(args[1]));
    }

    // The supervisor and the command are killed at the same moment.
    let running = job.start("supervisor", &["lock", "supervisor"]);
    kill_process(supervisor_of(&running), Signal::KILL).unwrap();
    assert_eq!(running.wait_exit_code(), 128 + 9);
    assert!(job.workers_exited("supervisor"));
    job.cluster.stop();
}

#[test]
#[ignore = "takes too long for the default run"]
fn descendants_exit_before_the_next_holder_starts() {
    let job = Job::new();
    let pids = job.path("paused");
    let list_survivors =
        format!("while read pid; do kill -0 $pid && echo $pid runs; done < {}; true", pids.display());
    let running = job.start("paused", &["lock", "paused"]);

    // While it is stopped, it can neither renew its session nor stop its command.
    running.signal(Signal::STOP);
    assert_eq!(
        run_ok(&["lock", "paused", "--endpoints", &job.endpoint, "--", "sh", "-c", &list_survivors]),
        ""
    );
    running.signal(Signal::CONT);
    assert_eq!(running.wait_exit_code(), 76);

    let running = job.start("broken", &["lock", "broken"]);
    let locks = run_ok(&["ls", "locks", "-o", "json", "--endpoints", &job.endpoint]);
    let locks: serde_json::Value = serde_json::from_str(&locks).unwrap();
    let broken = locks["locks"].as_array().unwrap().iter().find(|lock| lock["name"] == "broken").unwrap();
    let token = broken["holders"][0]["token"].to_string();
    run_ok(&["break", "broken", "--token", &token, "--endpoints", &job.endpoint]);
    assert_eq!(running.wait_exit_code(), 76);
    assert!(job.workers_exited("broken"));
    job.cluster.stop();
}

/// The TTL exceeds the successors' time limit, so they start only after an acknowledgement.
#[test]
fn revocation_is_acknowledged_after_all_descendants_are_dead() {
    let job = Job::new();
    let leader = job.start("term", &["elect", "term", "--id", "a", "--ttl", "10m"]);
    let successor = job.successor("term", &["elect", "term", "--id", "b"]);
    until("the successor is a candidate", || job.show("term")["election"]["candidates"][0] == "b");

    run_ok(&["transfer", "term", "--to", "b", "--deadline", "1s", "--force", "--endpoints", &job.endpoint]);
    assert_eq!((leader.wait_exit_code(), successor.wait_exit_code()), (76, 0));

    let holder = job.start("lock", &["lock", "lock", "--ttl", "10m"]);
    let successor = job.successor("lock", &["lock", "lock"]);
    let session = &job.show("lock")["lock"]["holders"][0]["session"];
    run_ok(&["kill", session.as_str().unwrap(), "--endpoints", &job.endpoint]);
    assert_eq!((holder.wait_exit_code(), successor.wait_exit_code()), (76, 0));
    job.cluster.stop();
}

#[test]
fn paused_holder_blocks_successors_until_skip_delay() {
    let job = Job::new();
    let run = |args: &[&str]| tenure(&[&args[..1], &["--endpoints", &job.endpoint], &args[1..]].concat());
    let holder = job.start("x", &["lock", "x", "--ttl", "10m"]);
    holder.signal(Signal::STOP);

    let token = job.show("x")["lock"]["holders"][0]["token"].to_string();
    let broken = run(&["break", "x", "--token", &token]);
    assert_eq!(broken.stdout, b"broken\n");
    assert!(String::from_utf8(broken.stderr).unwrap().contains("successors wait up to"));
    assert_eq!(run(&["lock", "x", "--try", "--", "true"]).status.code(), Some(75));

    let process = format!(":{}", holder.pid().as_raw_nonzero());
    for args in [["why", "x"], ["show", "x"], ["ls", "locks"]] {
        let text = String::from_utf8(run(&args).stdout).unwrap();
        assert!(text.contains("revoked") && text.contains(&process), "{text}");
    }

    assert!(run(&["break", "x", "--token", &token, "--skip-delay"]).status.success());
    assert!(run(&["lock", "x", "--wait", "100s", "--", "true"]).status.success());
    job.cluster.stop();
}

#[test]
fn background_processes_stop_after_a_grace_period() {
    let job = Job::new();
    let pids = job.path("left");
    let written = job.path("written");
    let script = format!(
        "setsid sleep 1000 > /dev/null 2>&1 & echo $! > {}; (sleep 0.3; echo done > {}) &",
        pids.display(),
        written.display()
    );
    let run_lock = |flags: &[&'static str]| {
        let run_lock =
            [&["lock", "x", "--endpoints", &job.endpoint], flags, &["--", "sh", "-c", &script]].concat();
        tenure(&run_lock)
    };

    let output = run_lock(&[]);
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success() && stderr.contains("sleep ("), "{stderr}");
    assert!(job.workers_exited("left"));
    assert_eq!(std::fs::read_to_string(&written).unwrap(), "done\n", "the grace period was too short");

    assert!(run_lock(&["--keep-background"]).status.success());
    let daemon = workers(&pids)[0];
    assert!(is_running(daemon));
    kill_process(daemon, Signal::KILL).unwrap();
    job.cluster.stop();
}

/// Runs its arguments with a `/proc` that lists no process, as on macOS. Only the link by which
/// `tenure` finds its own binary remains.
const WITHOUT_PROC: &str = r#"
mount -t tmpfs none /proc && mkdir /proc/self && ln -s "$1" /proc/self/exe && exec "$@"
"#;

/// Starts two workers that ignore SIGTERM, from a shell that does not.
const GROUP_JOB: &str = r#"
worker='trap "" TERM; echo $$ >> "$0"; while :; do sleep 0.1; done'
sh -c "$worker" "$1" &
sh -c "$worker" "$1" &
wait
"#;

impl Job {
    /// Returns the words of a command that runs `tenure lock NAME` without a list of processes.
    fn lock_without_proc(&self, name: &str) -> Vec<String> {
        let wrapper = self.path("without-proc.sh");
        std::fs::write(&wrapper, WITHOUT_PROC).unwrap();

        let unshare = ["unshare", "--mount", "sh", wrapper.to_str().unwrap()];
        let lock = [env!("CARGO_BIN_EXE_tenure"), "lock", name, "--endpoints", &self.endpoint, "--"];
        unshare.into_iter().chain(lock).map(str::to_owned).collect()
    }

    /// Runs [`GROUP_JOB`] under `nohup`, and returns once its workers run.
    fn start_without_proc(&self, name: &str) -> Running {
        let mut command = Command::new("nohup");
        command.args(self.lock_without_proc(name)).args(["sh", "-c", GROUP_JOB, "job"]).arg(self.path(name));

        let running = Running::spawn(command.stdout(Stdio::null()));
        until("both workers run", || workers(&self.path(name)).len() == 2);
        running
    }

    fn break_lock(&self, name: &str) {
        let token = self.show(name)["lock"]["holders"][0]["token"].to_string();
        run_ok(&["break", name, "--token", &token, "--endpoints", &self.endpoint]);
    }
}

fn supervisor_of(running: &Running) -> Pid {
    let [supervisor] = children(running.pid())[..] else { panic!("expected exactly one child") };
    supervisor
}

#[test]
#[ignore = "needs root, to hide /proc"]
fn process_group_is_killed_when_descendants_cannot_be_listed() {
    let job = Job::new();

    let running = job.start_without_proc("broken");
    let status = std::fs::read_to_string(format!("/proc/{}/status", running.pid().as_raw_nonzero())).unwrap();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).unwrap();
    assert_eq!(u64::from_str_radix(ignored.trim(), 16).unwrap() & 1, 1, "SIGHUP must stay ignored");

    job.break_lock("broken");
    assert_eq!(running.wait_exit_code(), 76);
    until("the workers of a lost lock have exited", || job.workers_exited("broken"));

    // The command ends and leaves its workers behind.
    let running = job.start_without_proc("ended");
    running.signal(Signal::TERM);
    assert_eq!(running.wait_exit_code(), 128 + 15);
    assert!(job.workers_exited("ended"));

    let running = job.start_without_proc("killed");
    running.signal(Signal::KILL);
    until("the workers of a killed tenure have exited", || job.workers_exited("killed"));

    let running = job.start_without_proc("orphaned");
    kill_process(supervisor_of(&running), Signal::KILL).unwrap();
    assert_eq!(running.wait_exit_code(), 128 + 9);
    until("the workers of a killed supervisor have exited", || job.workers_exited("orphaned"));

    let running = job.start_without_proc("paused");
    kill_process(supervisor_of(&running), Signal::STOP).unwrap();
    job.break_lock("paused");
    assert_eq!(running.wait_exit_code(), 76);
    until("the workers of a paused supervisor have exited", || job.workers_exited("paused"));
    job.cluster.stop();
}

#[test]
#[ignore = "needs root, to hide /proc"]
fn terminal_command_is_supervised_when_descendants_cannot_be_listed() {
    let job = Job::new();
    let script = job.path("ask.sh");
    std::fs::write(&script, format!("echo ask; read word; echo got:$word{GROUP_JOB}")).unwrap();
    let lock = job.lock_without_proc("t").join(" ");

    let mut terminal = Terminal::open();
    terminal.type_in(&format!("{lock} sh {} {}; echo code:$?\n", script.display(), job.path("t").display()));
    terminal.wait_for("ask\r\n");
    terminal.type_in("blue\n");
    terminal.wait_for("got:blue");
    until("both workers run", || workers(&job.path("t")).len() == 2);

    terminal.type_in("\x03");
    terminal.wait_for("code:130");
    assert!(job.workers_exited("t"));
    job.cluster.stop();
}

/// A shell in its own terminal.
struct Terminal {
    script: std::process::Child,
    transcript: Arc<Mutex<String>>,
}

impl Terminal {
    fn open() -> Terminal {
        let mut command = Command::new("script");
        command.args(["-qec", "bash --norc --noprofile -i", "/dev/null"]).env("PS1", "$ ");
        let mut script = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();

        let transcript = Arc::new(Mutex::new(String::new()));
        let mut output = script.stdout.take().unwrap();
        let screen = transcript.clone();
        std::thread::spawn(move || {
            let mut bytes = [0; 1024];
            while let Ok(count @ 1..) = output.read(&mut bytes) {
                screen.lock().unwrap().push_str(&String::from_utf8_lossy(&bytes[..count]));
            }
        });
        Terminal { script, transcript }
    }

    fn type_in(&mut self, keys: &str) {
        self.script.stdin.as_mut().unwrap().write_all(keys.as_bytes()).unwrap();
    }

    fn wait_for(&self, text: &str) {
        until(&format!("{text:?} is shown"), || self.transcript.lock().unwrap().contains(text));
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // This closes the terminal, which also ends the shell.
        let _ = self.script.kill();
        let _ = self.script.wait();
    }
}

#[test]
fn terminal_input_and_job_control_reach_the_command() {
    let job = Job::new();
    let mut terminal = Terminal::open();
    // The command's output must differ from the typed text, because the terminal echoes that.
    let lock =
        format!("{} lock t --ttl 60s --endpoints {} -- sh -c ", env!("CARGO_BIN_EXE_tenure"), job.endpoint);

    terminal
        .type_in(&format!("{lock} 'echo as\"\"k; read word; echo got:$word; sleep 1000'; echo code:$?\n"));
    terminal.wait_for("ask\r\n");
    terminal.type_in("blue\n");
    terminal.wait_for("got:blue");

    terminal.type_in("\x1a");
    terminal.wait_for("Stopped");
    terminal.type_in("jobs; fg; echo code:$?\n");
    until("the command runs in the foreground", || {
        terminal.transcript.lock().unwrap().matches("sleep 1000").count() >= 4
    });

    terminal.type_in("\x03");
    terminal.wait_for("code:130");
    job.cluster.stop();
}
