//! Tests a cluster that was prepared with `tenure secure`: every connection is encrypted, and calls
//! need a user from the first moment on.

use std::assert_matches;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use tenure_client::{Client, Options, TlsFiles};
use tenure_harness::{Launch, eventually};

use crate::fixture::{TIMEOUT, free_ports, run_err, run_ok, tenure};

const NAMES: [&str; 3] = ["a", "b", "c"];

/// A member that is started in its own folder, as the files there say.
pub struct Member(Child);

impl Member {
    pub fn start(directory: &Path) -> Member {
        let log = File::options().create(true).append(true).open(directory.join("log")).unwrap();
        let mut command = Command::new(Launch::program_under_test());
        command.args(["--config-file", "tenured.yml"]).current_dir(directory);
        Member(command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap())
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        // If it has ended, the test has failed already.
        let _ = kill_process(Pid::from_child(&self.0), Signal::TERM);
        let _ = self.0.wait();
    }
}

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Three members that `tenure secure` has prepared, and the client certificates of some users.
struct Secured {
    home: TempDir,
    ports: [u16; 3],
    _members: Vec<Member>,
}

impl Secured {
    fn start() -> Secured {
        let home = tempfile::tempdir().unwrap();
        let port = free_ports(3);
        let ports = [port, port + 10, port + 20];
        let hosts = NAMES.iter().zip(ports).map(|(name, port)| format!("{name}=127.0.0.1:{port}"));
        let hosts = hosts.collect::<Vec<_>>().join(",");

        let out = path_str(home.path());
        let secure = ["secure", "--out", out, "--installed-in", ".", "--data-dir", "data"];
        run_ok(&[&secure[..], &["--hosts", &hosts, "--users", "app"]].concat());
        let before = fs::read(home.path().join("root.crt")).unwrap();
        run_ok(&[&secure[..], &["--users", "stranger"]].concat());
        assert_eq!(fs::read(home.path().join("root.crt")).unwrap(), before, "files that exist are kept");

        let start = |name: &&str| {
            let directory = home.path().join(name);
            let with_log =
                fs::read_to_string(directory.join("tenured.yml")).unwrap() + "audit-log: audit.json\n";
            fs::write(directory.join("tenured.yml"), with_log).unwrap();
            Member::start(&directory)
        };
        let members = NAMES.iter().map(start).collect();
        let cluster = Secured { home, ports, _members: members };

        let served = || cluster.run("root", &["put", "first", "1"]).status.success().then_some(());
        eventually("the cluster serves root", TIMEOUT, served);
        cluster
    }

    fn file(&self, name: &str) -> String {
        path_str(&self.home.path().join(name)).to_owned()
    }

    /// Runs `tenure` with a user's certificate.
    fn run(&self, user: &str, args: &[&str]) -> Output {
        let endpoints = self.ports.map(|port| format!("https://127.0.0.1:{port}")).join(",");
        self.run_at(&endpoints, user, args)
    }

    fn run_at(&self, endpoints: &str, user: &str, args: &[&str]) -> Output {
        let cert = self.file(&format!("{user}.crt"));
        let key = self.file(&format!("{user}.key"));
        let cacert = self.file("ca.crt");
        let access = ["--endpoints", endpoints, "--cacert", &cacert, "--cert", &cert, "--key", &key];
        tenure(&[&access[..], args].concat())
    }

    /// Runs `tenure` and returns its output. Panics if it fails.
    fn run_ok(&self, user: &str, args: &[&str]) -> String {
        let output = self.run(user, args);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{user} {args:?}: {stderr}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs `tenure` and returns its error output. Panics if it succeeds.
    fn run_err(&self, user: &str, args: &[&str]) -> String {
        let output = self.run(user, args);
        assert!(!output.status.success(), "{user} {args:?}");
        String::from_utf8(output.stderr).unwrap()
    }
}

#[test]
fn secure_cluster_starts_with_mtls_and_authentication() {
    let cluster = Secured::start();
    let mode = |name: &str| fs::metadata(cluster.file(name)).unwrap().permissions().mode() & 0o777;
    assert_eq!(["ca.key", "root.key", "a/server.key", "a"].map(mode), [0o600, 0o600, 0o600, 0o700]);

    assert!(cluster.run_ok("root", &["whoami"]).starts_with("root: root"));
    let stderr = cluster.run_err("stranger", &["get", "first"]);
    assert!(stderr.contains("permission denied; `tenure whoami`"), "{stderr}");
    assert!(cluster.run_ok("stranger", &["whoami"]).contains("the certificate is not a user"));

    cluster.run_ok("root", &["user", "add", "app", "--no-password", "--role", "app:readwrite:/app/"]);
    cluster.run_ok("root", &["grant", "app", "lock", "jobs/"]);
    cluster.run_ok("app", &["put", "/app/colour", "blue"]);
    assert!(cluster.run_err("app", &["put", "other", "1"]).contains("permission denied"));
    cluster.run_ok("app", &["lock", "jobs/nightly", "--", "true"]);
    assert!(cluster.run_err("app", &["lock", "other", "--try", "--", "true"]).contains("permission denied"));
    let identity: Value = serde_json::from_str(&cluster.run_ok("app", &["whoami", "-o", "json"])).unwrap();
    assert_eq!(identity["user"], "app");

    // The peer port rejects client certificates.
    let peers = format!("https://127.0.0.1:{}", cluster.ports[0] + 1);
    assert!(!cluster.run_at(&peers, "root", &["endpoint", "status"]).status.success());
}

#[test]
#[ignore = "takes too long for the default run"]
fn passwords_work_with_mtls_and_are_not_logged() {
    let cluster = Secured::start();
    cluster.run_ok("root", &["user", "add", "app", "--no-password", "--role", "app:readwrite:/app/"]);
    assert!(cluster.run_err("app", &["put", "other", "1"]).contains("permission denied"));
    cluster.run_ok("app", &["put", "/app/colour", "blue"]);

    let password = cluster.run_ok("root", &["user", "add", "deploy", "--role", "app"]);
    let login = format!("deploy:{}", password.trim());
    cluster.run_ok("stranger", &["put", "/app/colour", "red", "--user", &login]);
    let stderr = cluster.run_err("stranger", &["put", "/app/colour", "red", "--user", "deploy:wrong"]);
    assert!(stderr.contains("invalid"), "{stderr}");

    cluster.run_ok("root", &["user", "remove", "deploy"]);
    cluster.run_err("stranger", &["get", "/app/colour", "--user", &login]);

    // etcdctl's NAME:PASSWORD form.
    cluster.run_ok("root", &["user", "add", "classic:of-the-classic", "--role", "app"]);
    cluster.run_ok("stranger", &["get", "/app/colour", "--user", "classic:of-the-classic"]);

    let logs =
        NAMES.map(|name| fs::read_to_string(cluster.file(&format!("{name}/audit.json"))).unwrap()).concat();
    assert!(!logs.contains(password.trim()), "{logs}");
    let entries: Vec<Value> = logs.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let has = |user: &str, method: &str, code: &str| {
        entries
            .iter()
            .any(|entry| entry["user"] == user && entry["method"] == method && entry["code"] == code)
    };
    assert!(has("root", "etcdserverpb.Auth/UserAdd", "Ok"), "{logs}");
    assert!(has("app", "etcdserverpb.KV/Put", "PermissionDenied"), "{logs}");
    assert!(!has("app", "etcdserverpb.KV/Put", "Ok"), "{logs}");
}

#[test]
fn secure_configures_added_host_to_join_existing_cluster() {
    let home = tempfile::tempdir().unwrap();
    let secure = |hosts| run_ok(&["secure", "--out", path_str(home.path()), "--hosts", hosts]);
    secure("a,b");
    secure("a,b,c");

    let settings = |name: &str| fs::read_to_string(home.path().join(name).join("tenured.yml")).unwrap();
    for name in ["a", "b"] {
        assert!(settings(name).contains("initial-cluster-state: new"), "{}", settings(name));
    }
    assert!(settings("c").contains("initial-cluster-state: existing"), "{}", settings("c"));
    assert!(settings("c").contains("a=https://a:2380,b=https://b:2380,c=https://c:2380"));
}

#[test]
fn secured_member_refuses_the_data_of_a_standalone_server() {
    let mut standalone = tenure_harness::Server::start();
    standalone.stop();

    let home = tempfile::tempdir().unwrap();
    let port = free_ports(2);
    let hosts = format!("a=127.0.0.1:{port},b=127.0.0.1:{}", port + 10);
    let data_dir = path_str(&standalone.launch.data_dir);
    run_ok(&[
        "secure",
        "--out",
        path_str(home.path()),
        "--installed-in",
        ".",
        "--data-dir",
        data_dir,
        "--hosts",
        &hosts,
    ]);

    let directory = home.path().join("a");
    let mut member = Member::start(&directory);
    let status = eventually("the member exits", TIMEOUT, || member.0.try_wait().unwrap());
    let log = fs::read_to_string(directory.join("log")).unwrap();
    assert!(status.code() == Some(1) && log.contains("belongs to a cluster of one member"), "{log}");
}

/// Runs `tenure secure` in `out`, and returns the data directory of the last of the hosts.
fn secured_data_dir(out: &Path, hosts: &str, flags: &[&str]) -> String {
    run_ok(&[&["secure", "--out", path_str(out), "--hosts", hosts], flags].concat());
    let last_host = hosts.rsplit(',').next().unwrap();
    data_dir_setting(&fs::read_to_string(out.join(last_host).join("tenured.yml")).unwrap())
}

fn data_dir_setting(config: &str) -> String {
    let value = config.lines().find_map(|line| line.strip_prefix("data-dir: ")).unwrap();
    value.trim_matches('"').to_owned()
}

#[test]
fn secure_uses_the_data_directory_of_the_packages() {
    let packaged = data_dir_setting(include_str!("../../../../server/packages/tenured.yml"));
    let home = tempfile::tempdir().unwrap();
    let out = home.path();
    run_ok(&["secure", "--out", path_str(out), "--users", "app"]);
    assert_eq!(secured_data_dir(out, "a", &[]), packaged);

    fs::remove_dir_all(out.join("a")).unwrap();
    assert_eq!(secured_data_dir(out, "a", &[]), packaged);
}

#[test]
fn secure_keeps_the_data_directory_of_release_0_2() {
    let home = tempfile::tempdir().unwrap();
    let out = home.path();
    secured_data_dir(out, "a", &["--data-dir", "/var/lib/tenure"]);
    let forget_default = || fs::remove_file(out.join(".data-dir")).unwrap();

    forget_default();
    assert_eq!(secured_data_dir(out, "a,b", &[]), "/var/lib/tenure");

    forget_default();
    fs::remove_dir_all(out.join("a")).unwrap();
    fs::remove_dir_all(out.join("b")).unwrap();
    assert_eq!(secured_data_dir(out, "a,b", &[]), "/var/lib/tenure");
}

#[test]
fn secure_follows_edited_configurations_unless_they_disagree() {
    let home = tempfile::tempdir().unwrap();
    let out = home.path();
    let first = secured_data_dir(out, "a", &[]);
    let config = out.join("a/tenured.yml");
    let edited = fs::read_to_string(&config).unwrap().replace(&format!("{first:?}"), "/srv/tenure # SSD");
    fs::write(config, edited).unwrap();

    assert_eq!(secured_data_dir(out, "a,b", &[]), "/srv/tenure");
    assert_eq!(secured_data_dir(out, "a,b,c", &["--data-dir", "/mnt/c"]), "/mnt/c");
    assert_eq!(secured_data_dir(out, "a,b,c,d", &[]), first);
}

#[test]
fn secure_rejects_invalid_settings() {
    let home = tempfile::tempdir().unwrap();
    let out = home.path().join("secure");
    let secure = |args: &[&str]| run_err(&[&["secure", "--out", path_str(&out)], args].concat());
    assert!(secure(&[]).1.contains("--hosts"));
    assert!(secure(&["--hosts", "db,db"]).1.contains("twice"));
    assert_eq!(secure(&["--hosts", "https://db:2379"]).0, 2);

    run_ok(&["secure", "--out", path_str(&out), "--users", "app"]);
    fs::remove_file(out.join("app.key")).unwrap();
    assert!(secure(&["--users", "app"]).1.contains("only one of"));

    fs::write(out.join("ca.crt"), "nothing").unwrap();
    assert!(
        secure(&["--users", "other"])
            .1
            .contains(&format!("invalid CA file {}", out.join("ca.crt").display()))
    );
}

#[test]
fn client_reloads_certificate_and_never_uses_plaintext() {
    let secured = Secured::start();
    let path = |name: &str| secured.home.path().join(name);
    let files = TlsFiles { ca: Some(path("ca.crt")), identity: Some((path("app.crt"), path("app.key"))) };
    let address = format!("127.0.0.1:{}", secured.ports[0]);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _entered = runtime.enter();

    let clear = format!("http://{address}");
    assert!(Client::with_tls_files(&clear, Options::default(), files.clone()).is_err());
    let (_, stderr) = run_err(&["get", "k", "--cacert", path_str(&path("ca.crt")), "--endpoints", &clear]);
    assert!(stderr.contains("clear text"), "{stderr}");

    let client = Client::with_tls_files(&address, Options::default(), files).unwrap();
    let write = || runtime.block_on(client.kv().put("k", "v").into_future());
    assert_matches!(write(), Err(tenure_client::Error::Refused { .. }));

    fs::copy(path("root.crt"), path("app.crt")).unwrap();
    fs::copy(path("root.key"), path("app.key")).unwrap();
    eventually("the new certificate is in use", TIMEOUT, || write().ok());
}

#[test]
fn bundle_follows_its_members_and_keeps_other_settings() {
    let home = tempfile::tempdir().unwrap();
    let secure = ["secure", "--out", path_str(home.path()), "--hosts"];
    let read = |name: &str| fs::read_to_string(home.path().join(name)).unwrap();
    let rclone = home.path().join("given.conf");
    fs::write(&rclone, "[far]\n").unwrap();
    let remote = r#"far:a "b" $c `d` \e"#;

    let first =
        ["a=a.test,b=b.test", "--bundle", "--backup-to", remote, "--rclone-config", path_str(&rclone)];
    assert_eq!(run_ok(&[&secure[..], &first].concat()).matches("install --init").count(), 1);
    fs::write(home.path().join("a/tenured.yml"), read("a/tenured.yml") + "enable-v2: true\n").unwrap();

    let replace = [&secure[..], &["a=a.test,c=[::1]:3000"]].concat();
    assert!(run_err(&replace).1.contains("must list all members, but lacks b"));
    fs::remove_dir_all(home.path().join("b")).unwrap();
    assert!(run_err(&[&replace[..], &["--installed-in", "/opt"]].concat()).1.contains("of the earlier runs"));
    let text = run_ok(&replace);
    assert!(
        text.contains("member add c --peer-urls https://[::1]:3001") && !text.contains("--init"),
        "{text}"
    );

    for config in ["a/tenured.yml", "c/tenured.yml"].map(read) {
        let members = "initial-cluster: \"a=https://a.test:2380,c=https://[::1]:3001\"\n";
        assert!(config.contains(members) && config.contains("initial-cluster-state: wait\n"), "{config}");
    }
    assert!(read("a/tenured.yml").ends_with("\"http://0.0.0.0:2381\"\nenable-v2: true\n"));
    assert!(read("prometheus.yml").contains(r#"["a.test:2381", "[::1]:3002"]"#));
    assert_eq!(read("c/rclone.conf"), "[far]\n");

    let script = r#". c/backup.env; printf %s "$BACKUP_TO""#;
    let sourced = Command::new("sh").args(["-c", script]).current_dir(home.path()).output().unwrap();
    assert_eq!(sourced.stdout, remote.as_bytes());
    let mode = |name: &str| fs::metadata(home.path().join(name)).unwrap().permissions().mode() & 0o777;
    assert_eq!(["c/backup.key", "c/backup.env", "c/rclone.conf"].map(mode), [0o600; 3]);
}

#[test]
fn bundle_with_invalid_arguments_writes_nothing() {
    let home = tempfile::tempdir().unwrap();
    for (line, expected) in [
        ("a=h.test:2379,b=h.test:2381", "the same port"),
        ("h.test:65534", "the maximum is 65533"),
        ("h.test --backup-to bucket", "expected REMOTE:PATH"),
        ("h.test --rclone-config missing.conf", "missing.conf does not exist"),
    ] {
        let mut args = vec!["secure", "--bundle", "--out", path_str(home.path()), "--hosts"];
        args.extend(line.split(' '));
        let (_, stderr) = run_err(&args);
        assert!(stderr.contains(expected), "{stderr}");
    }
    assert_eq!(fs::read_dir(home.path()).unwrap().count(), 0);
}
