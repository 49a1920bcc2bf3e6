//! Follows the documented routine operations on a secured cluster, while one client holds a lock and
//! another writes. `TENURE_EARLIER` names the earlier `tenured`; its `tenure` must be beside it.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use tenure_client::{Client, Options, TlsFiles};
use tenure_harness::{Launch, Server, earlier_level, earlier_program, eventually};
use tokio::sync::watch;

use crate::fixture::running::until;
use crate::fixture::{TIMEOUT, free_ports};

const NAMES: [&str; 3] = ["a", "b", "c"];

/// A child process that is killed when it is dropped.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Process {
    fn wait_for_success(&mut self) {
        let status = eventually("the process to exit", TIMEOUT, || self.0.try_wait().unwrap());
        assert!(status.success(), "{status}");
    }
}

/// Three members with the files that `tenure secure` wrote to the directory `live`.
struct Deployment {
    members: [Option<Process>; 3],
    home: TempDir,
    ports: [u16; 3],
    /// The earlier release's feature level.
    earlier_level: u32,
}

impl Deployment {
    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    /// Replaces a file atomically.
    fn write(&self, name: &str, text: &str) {
        fs::write(self.path("temporary"), text).unwrap();
        fs::rename(self.path("temporary"), self.path(name)).unwrap();
    }

    fn endpoint(&self, member: usize) -> String {
        format!("https://127.0.0.1:{}", self.ports[member])
    }

    fn endpoints(&self) -> String {
        [0, 1, 2].map(|member| self.endpoint(member)).join(",")
    }

    /// Prepares a command line of `program`, with root's certificate in the environment.
    fn command(&self, program: &Path, line: &str) -> Command {
        let mut command = Command::new(program);
        command.args(shell_words::split(line).unwrap()).current_dir(self.home.path()).stdin(Stdio::null());
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default());
        command.env("TENURE_ENDPOINTS", self.endpoints()).env("TENURE_CACERT", "live/ca.crt");
        command.env("TENURE_CERT", "live/root.crt").env("TENURE_KEY", "live/root.key");
        command
    }

    fn try_run(&self, line: &str) -> Output {
        self.command(current_tenure(), line).output().unwrap()
    }

    /// Runs `program` and returns its output. Panics if it fails.
    fn run_program(&self, program: &Path, line: &str) -> String {
        let output = self.command(program, line).output().unwrap();
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    fn run(&self, line: &str) -> String {
        self.run_program(current_tenure(), line)
    }

    fn run_until_success(&self, line: &str) {
        until(line, || self.try_run(line).status.success());
    }

    /// Writes a CA, certificates and configuration files to the directory `out`.
    fn secure(&self, program: &Path, out: &str) {
        let hosts = [0, 1, 2].map(|member| format!("{}=127.0.0.1:{}", NAMES[member], self.ports[member]));
        let hosts = hosts.join(",");
        self.run_program(
            program,
            &format!("secure --out {out} --hosts {hosts} --installed-in . --data-dir data"),
        );
    }

    /// Starts a member. `held` decides whether its configuration file limits the feature level.
    fn start(&mut self, member: usize, program: &Path, held: bool) {
        let name = NAMES[member];
        let limit = format!("max-feature-level: {}\n", self.earlier_level);
        let settings = self.read(&format!("live/{name}/tenured.yml")).replace(&limit, "");
        self.write(&format!("live/{name}/tenured.yml"), &if held { limit + &settings } else { settings });

        let log = File::options().create(true).append(true).open(self.path(&format!("{name}.log"))).unwrap();
        let mut command = Command::new(program);
        command.args(["--config-file", "tenured.yml"]).current_dir(self.path("live").join(name));
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        self.members[member] = Some(Process(command.spawn().unwrap()));
    }

    fn wait_until_healthy(&self) {
        self.run_until_success("endpoint health --cluster");
    }

    /// Restarts the members one by one.
    fn roll(&mut self, program: &Path, held: bool) {
        for member in 0..NAMES.len() {
            let mut process = self.members[member].take().unwrap();
            kill_process(Pid::from_child(&process.0), Signal::TERM).unwrap();
            process.wait_for_success();

            self.start(member, program, held);
            self.wait_until_healthy();
        }
    }

    /// Waits until `endpoint status` shows this feature level for every member.
    fn wait_for_level(&self, is_expected: impl Fn(&Value) -> bool) {
        until("the feature level", || {
            let output = self.try_run("endpoint status --cluster -o json");
            serde_json::from_slice(&output.stdout).is_ok_and(|all: Vec<Value>| all.iter().all(&is_expected))
        });
    }

    /// Sets the trusted CAs of the members and the clients.
    fn trust(&self, certificates: &str) {
        for directory in ["live", "live/a", "live/b", "live/c"] {
            self.write(&format!("{directory}/ca.crt"), certificates);
        }
    }

    /// Replaces the CA and all certificates without a restart.
    fn rotate_ca(&self) {
        self.secure(current_tenure(), "next");
        self.write("old.crt", &self.read("live/root.crt"));
        self.write("old.key", &self.read("live/root.key"));

        self.trust(&(self.read("live/ca.crt") + &self.read("next/ca.crt")));
        self.run_until_success("endpoint health --cluster --cert next/root.crt --key next/root.key");

        for stem in ["a/server", "b/server", "c/server", "root"] {
            for file in [format!("{stem}.crt"), format!("{stem}.key")] {
                self.write(&format!("live/{file}"), &self.read(&format!("next/{file}")));
            }
        }
        self.run_until_success("endpoint health --cluster --cacert next/ca.crt");

        self.trust(&self.read("next/ca.crt"));
        for member in 0..NAMES.len() {
            let line =
                format!("endpoint status --endpoints {} --cert old.crt --key old.key", self.endpoint(member));
            until("the old CA to be refused", || !self.try_run(&line).status.success());
        }
        self.wait_until_healthy();
    }

    fn replace_lost_member(&mut self) {
        self.members[1] = None;
        fs::remove_dir_all(self.path("live/b/data")).unwrap();
        self.run_until_success("member ls");

        self.run("member replace b");
        self.start(1, &Launch::program_under_test(), false);
        self.wait_until_healthy();
        let is_promoted = |name| self.read(&format!("{name}.log")).contains("promoted a new member");
        until("the replacement to vote", || NAMES.into_iter().any(is_promoted));
    }

    fn undo_deleted_prefix(&self) {
        let deleted = self.try_run("del config/ --prefix");
        assert_eq!(deleted.stdout, b"2 removed\n");

        // The advice ends with the command, in backticks.
        let advice = String::from_utf8(deleted.stderr).unwrap();
        let (_, undo) = advice.trim_end().trim_end_matches('`').rsplit_once("`tenure ").unwrap();
        self.run(&format!("{undo} --yes"));
    }

    /// Checks that the earlier release can restore a backup of this version, and serve it.
    fn check_backup_with(&self, earlier: &Path) {
        self.run("snapshot save held.db");
        let home = tempfile::tempdir().unwrap();
        let launch = Launch::single_member(earlier.to_owned(), home.path());
        let peer_url = launch.peer_url();
        let restore = format!(
            "snapshot restore held.db --data-dir {} --initial-cluster default={peer_url} \
             --initial-advertise-peer-urls {peer_url}",
            launch.data_dir.display()
        );

        self.run_program(&earlier.with_file_name("tenure"), &restore);
        Server::start_as(launch, home).stop();
    }

    /// Returns a client that reloads root's certificate files when they change.
    fn client(&self, endpoints: &str) -> Client {
        let identity = Some((self.path("live/root.crt"), self.path("live/root.key")));
        let files = TlsFiles { ca: Some(self.path("live/ca.crt")), identity };
        Client::with_tls_files(endpoints, Options::default(), files).unwrap()
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        for name in NAMES.iter().filter(|_| std::thread::panicking()) {
            let log = fs::read_to_string(self.path(&format!("{name}.log"))).unwrap_or_default();
            eprintln!("--- the log of {name} ---\n{log}");
        }
    }
}

fn current_tenure() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_tenure"))
}

/// Writes new keys, at most 20 per second, and records those that were acknowledged.
async fn write_keys(client: Client, acknowledged: watch::Sender<BTreeSet<String>>) {
    let mut pace = tokio::time::interval(Duration::from_millis(50));
    pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

    for number in 0..u64::MAX {
        pace.tick().await;
        let key = format!("orders/{number}");
        if client.kv().put(&key, "placed").await.is_ok() {
            acknowledged.send_modify(|keys| _ = keys.insert(key));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an earlier release: TENURE_EARLIER=path/to/tenured"]
async fn maintenance_and_upgrade_from_earlier_release_keep_data_and_locks() {
    let earlier = earlier_program();
    let earlier_level = earlier_level();
    let current = Launch::program_under_test();
    let port = free_ports(3);
    let home = tempfile::tempdir().unwrap();
    let ports = [port, port + 10, port + 20];
    let mut cluster = Deployment { members: [None, None, None], home, ports, earlier_level };

    cluster.secure(&earlier.with_file_name("tenure"), "live");
    (0..NAMES.len()).for_each(|member| cluster.start(member, &earlier, false));
    cluster.run_until_success("put config/colour blue");
    cluster.run_until_success("put config/size large");
    cluster.wait_until_healthy();

    // `tenure lock` exits with 0 only if it has held the lock until its command ended.
    let hold = "lock jobs/nightly --ttl 30s -- sh -c 'touch held; until [ -e finished ]; do sleep 0.2; done'";
    let mut holder = Process(cluster.command(current_tenure(), hold).spawn().unwrap());
    until("the lock to be held", || cluster.path("held").exists());

    let (sender, acknowledged) = watch::channel(BTreeSet::new());
    let writer = tokio::spawn(write_keys(cluster.client(&cluster.endpoints()), sender));
    let check_clients = |cluster: &Deployment| {
        let written = acknowledged.borrow().len();
        until("more writes", || acknowledged.borrow().len() >= written + 10);
        assert_eq!(cluster.try_run("lock jobs/nightly --try -- true").status.code(), Some(75));
    };

    cluster.roll(&current, true);
    cluster.wait_for_level(|status| status["featureLevel"] == earlier_level);
    check_clients(&cluster);
    cluster.check_backup_with(&earlier);

    cluster.roll(&earlier, false);
    check_clients(&cluster);

    cluster.roll(&current, false);
    cluster.wait_for_level(|status| status["featureLevel"] == tenure_state::level::LATEST);
    check_clients(&cluster);

    cluster.rotate_ca();
    check_clients(&cluster);

    cluster.replace_lost_member();
    check_clients(&cluster);

    cluster.undo_deleted_prefix();
    // Restarts end the connections that were opened with the old certificates.
    cluster.roll(&current, false);
    check_clients(&cluster);

    writer.abort();
    cluster.write("finished", "");
    holder.wait_for_success();
    for member in 0..NAMES.len() {
        let kv = cluster.client(&cluster.endpoint(member)).kv();
        let mut missing = acknowledged.borrow().clone();
        for pair in kv.get("orders/").prefix().await.unwrap().pairs {
            missing.remove(str::from_utf8(&pair.key).unwrap());
        }
        assert!(missing.is_empty(), "member {member} lost {missing:?}");

        let restored = kv.get("config/").prefix().await.unwrap().pairs;
        assert!(restored.iter().map(|pair| &pair.value[..]).eq([&b"blue"[..], b"large"]));
    }
}
