//! Commands whose endpoints lead to a second cluster, or to a server that was recreated without data.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use tempfile::TempDir;

use crate::fixture::run_err;
use crate::fixture::running::{Running, until};
use crate::fixture::single::Single;

/// The TTL must outlast a restart of the server.
const JOB: &str = "--ttl 15s -- sh -c 'echo started; exec sleep 600'";

/// A running subcommand, with all its output in a file.
struct Logged {
    running: Running,
    log: PathBuf,
    _dir: TempDir,
}

impl Logged {
    fn start(endpoints: &str, line: &str) -> Logged {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        let file = File::create(&log).unwrap();

        let mut command = Command::new(env!("CARGO_BIN_EXE_tenure"));
        command.args(["--endpoints", endpoints]).args(shell_words::split(line).unwrap());
        command.stdout(Stdio::from(file.try_clone().unwrap())).stderr(file);
        Logged { running: Running::spawn(&mut command), log, _dir: dir }
    }

    fn output(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }

    fn wait_for(&self, text: &str) {
        let description = format!("{:?} is followed by {text:?}", self.output());
        until(&description, || self.output().contains(text));
    }
}

#[test]
fn commands_are_not_run_while_two_clusters_serve() {
    let servers = ["a", "b"].map(|token| Single::start(&[&format!("--initial-cluster-token={token}")]));
    let endpoints = format!("{},{}", servers[0].address(), servers[1].address());

    let (code, stderr) = run_err(&["lock", "job", "--try", "--endpoints", &endpoints, "--", "true"]);
    assert_eq!(code, 77, "{stderr}");
    for server in &servers {
        assert!(stderr.contains(&format!("{} is in cluster", server.address())), "{stderr}");
    }

    for subcommand in ["lock", "elect"] {
        let waiter = Logged::start(&endpoints, &format!("{subcommand} {subcommand} {JOB}"));
        waiter.wait_for("retrying: the endpoints lead to two clusters");
        assert!(!waiter.output().contains("started"));
    }
}

#[test]
#[ignore = "takes too long for the default run"]
fn holders_and_readers_end_at_a_recreated_server_and_the_others_follow() {
    let mut single = Single::start(&[]);
    let dir = tempfile::tempdir().unwrap();
    let (template, rendered) = (dir.path().join("template"), dir.path().join("rendered"));
    std::fs::write(&template, "{{ key('key') }}").unwrap();
    let is_rendered = |value| std::fs::read_to_string(&rendered).is_ok_and(|text| text == value);
    single.ok("put key old");

    let start = |line: &str, text: &str| {
        let logged = Logged::start(&single.address(), line);
        logged.wait_for(text);
        logged
    };
    let holders =
        [start(&format!("lock job {JOB}"), "started"), start(&format!("elect main {JOB}"), "started")];
    let waiters = ["lock job", "elect main --id b"]
        .map(|line| Logged::start(&single.address(), &format!("{line} {JOB}")));
    until("the lock has a waiter", || single.ok("show job").contains("WAITER"));
    waiters[1].wait_for("standing");
    let watch = start("watch key --from 1", "old");
    let register = start("register web --id w1 --port 1 --ttl 3s", "w1");
    let pair = format!("{}={}", template.display(), rendered.display());
    let render = Logged::start(&single.address(), &format!("render {pair}"));
    until("the value is rendered", || is_rendered("old"));

    single.server.kill();
    std::fs::remove_dir_all(&single.server.launch.data_dir).unwrap();
    single.server.launch.extra_flags.push("--initial-cluster-token=recreated".into());
    single.server.restart();

    single.ok("put key new");
    assert_eq!(holders.map(|holder| holder.running.wait_exit_code()), [76, 76]);
    waiters.iter().for_each(|waiter| waiter.wait_for("started"));
    until("the instance is registered again", || single.run("show web").status.success());
    drop(register);

    assert_eq!(watch.running.wait_exit_code(), 1);
    render.wait_for("the files were left as they are");
    assert_eq!(render.running.wait_exit_code(), 1);
    assert!(is_rendered("old"));
}
