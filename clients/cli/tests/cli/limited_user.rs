//! Tests the subcommands as a user with few permissions, on a member that also knows its clients'
//! certificates.

use std::fs::{self, File};
use std::path::PathBuf;

use tempfile::TempDir;
use tenure_harness::{Launch, Server};

use crate::fixture::running::{Running, until};
use crate::fixture::single::Single;
use crate::fixture::{run_err, run_ok};

const ROOT: &str = "--user=root:password-of-root";
const APP: &str = "--user=app:password-of-app";

/// A member with the users `root` and `app`. Authentication is not enabled yet.
struct Member {
    dir: TempDir,
    /// The flags to connect, with the certificate of `machine`, which is not a user.
    connection: Vec<String>,
    _server: Server,
}

impl Member {
    fn start() -> Member {
        let dir = tempfile::tempdir().unwrap();
        let out = dir.path().to_str().unwrap().to_owned();
        run_ok(&["secure", "--out", &out, "--hosts", "m=127.0.0.1", "--users", "machine"]);

        let home = tempfile::tempdir().unwrap();
        let mut launch = Launch::single_member(Launch::program_under_test(), home.path());
        let url = format!("https://127.0.0.1:{}", launch.client_port);
        launch.extra_flags = vec![
            "--bcrypt-cost=4".to_owned(),
            "--client-cert-auth".to_owned(),
            format!("--listen-client-urls={url}"),
            format!("--trusted-ca-file={out}/ca.crt"),
            format!("--cert-file={out}/m/server.crt"),
            format!("--key-file={out}/m/server.key"),
        ];
        let connection = vec![
            format!("--endpoints={url}"),
            format!("--cacert={out}/ca.crt"),
            format!("--cert={out}/machine.crt"),
            format!("--key={out}/machine.key"),
        ];
        let member = Member { dir, connection, _server: Server::start_as(launch, home) };

        for line in [
            "user add root:password-of-root --role root",
            "user add app:password-of-app --role app:readwrite:app/",
            "grant app lock jobs/",
            "grant app lock single",
            "grant app election db",
            "grant app service web",
        ] {
            run_ok(&member.arguments(ROOT, line));
        }
        member
    }

    fn arguments<'a>(&'a self, user: &'a str, line: &'a str) -> Vec<&'a str> {
        self.connection.iter().map(String::as_str).chain([user]).chain(line.split(' ')).collect()
    }

    /// Runs a subcommand as `app` in the background. Returns it with the file of its output.
    fn spawn(&self, name: &str, line: &str, command: &[&str]) -> (Running, PathBuf) {
        let output = self.dir.path().join(name);
        let arguments = [&self.arguments(APP, line), command].concat();
        (Running::with_output(&arguments, File::create(&output).unwrap()), output)
    }
}

fn wait_for_output(file: &PathBuf, text: &str) {
    until(text, || fs::read_to_string(file).unwrap().contains(text));
}

#[test]
#[ignore = "takes too long for the default run"]
fn holders_and_watchers_outlast_the_enabling_of_authentication() {
    let member = Member::start();
    // Once the file exists, the command runs for longer than the TTL.
    let enabled = member.dir.path().join("enabled");
    let script = format!("echo started; until [ -e {} ]; do sleep 0.2; done; sleep 9", enabled.display());
    let holders = [
        ("lock", "lock single --ttl 8s"),
        ("elect", "elect db --ttl 8s"),
        ("register", "register web --port 80 --host 127.0.0.1 --ttl 8s"),
    ];
    let holders = holders.map(|(name, line)| member.spawn(name, line, &["--", "sh", "-c", &script]));
    for (_, output) in &holders {
        wait_for_output(output, "started");
    }
    let (_watcher, changes) = member.spawn("watch", "watch --locks jobs/", &[]);
    run_ok(&member.arguments(APP, "lock jobs/first -- true"));

    run_ok(&member.arguments(ROOT, "auth enable"));
    fs::write(enabled, "").unwrap();

    let (_holder, _) = member.spawn("later", "lock jobs/later -- sleep 600", &[]);
    wait_for_output(&changes, "jobs/later");
    assert_eq!(holders.map(|(holder, _)| holder.wait_exit_code()), [0, 0, 0]);
}

#[test]
fn subcommands_need_only_the_permissions_for_what_they_show() {
    let member = Member::start();
    run_ok(&member.arguments(ROOT, "auth enable"));
    let (_holder, _) = member.spawn("lock", "lock single -- sleep 600", &[]);
    let (_watcher, changes) = member.spawn("watch", "watch --locks single", &[]);
    wait_for_output(&changes, "held");

    for (line, expected) in [
        ("why single", "The lock single is held by"),
        ("why db", "The election db has no leader"),
        ("why web", "The service web has 0 of 0"),
        ("show single", "HOLDER"),
        ("ls --prefix jobs/ -o json", "locks"),
        ("policy service web", ""),
    ] {
        let output = run_ok(&member.arguments(APP, line));
        assert!(output.contains(expected), "{line}: {output}");
    }

    for (line, expected) in [
        ("why other", "permission denied"),
        ("show other", "permission denied"),
        ("show db", "may not read the lock or service of that name"),
        ("ls", "--prefix"),
        ("watch --locks other", "permission denied"),
        ("policy service we", "permission denied"),
        ("user ls", "permission denied"),
    ] {
        let (_, error) = run_err(&member.arguments(APP, line));
        assert!(error.contains(expected), "{line}: {error}");
    }
}

#[test]
fn password_can_be_set_for_a_certificate_only_user() {
    let member = Member::start();
    run_ok(&member.arguments(ROOT, "user add other --no-password"));
    run_ok(&member.arguments(ROOT, "auth enable"));

    run_ok(&member.arguments(ROOT, "user password other --new-password password-of-other"));
    assert!(run_ok(&member.arguments("--user=other:password-of-other", "whoami")).starts_with("other:"));
}

#[test]
fn errors_about_root_have_remedies() {
    let member = Single::start(&[]);
    let assert_fails = |line: &str, remedy: &str| {
        let (code, error) = member.err(line);
        assert!(code == 1 && error.contains(remedy), "{line}: {code}: {error}");
    };

    assert_fails("auth enable", "`tenure user add root --role root`");
    member.ok("user add root");
    assert_fails("auth enable", "`tenure user grant root root`");
    member.ok("user grant root root");

    assert_fails("role show root", "built in");
    assert!(!member.err("role show other").1.contains("built in"));
}

#[test]
fn empty_prefix_grants_and_revokes_all_keys() {
    let member = Single::start(&[]);
    member.ok("role add reader");
    member.ok("role grant reader read '' --prefix");
    assert!(member.ok("role show reader").ends_with("all\n"));
    member.ok("role revoke reader '' --prefix");
    assert!(!member.ok("role show reader").contains("all"));
}

#[test]
fn operator_deposes_with_the_permission_for_the_election_alone() {
    let member = Member::start();
    run_ok(&member.arguments(ROOT, "auth enable"));
    let (_leader, output) =
        member.spawn("elect", "elect db --", &["sh", "-c", "echo token $TENURE_TOKEN.; exec sleep 600"]);
    until("the token", || fs::read_to_string(&output).unwrap().contains(".\n"));
    let text = fs::read_to_string(&output).unwrap();
    let token = text.lines().find_map(|line| line.strip_prefix("token ")?.strip_suffix('.')).unwrap();

    let line = format!("break db --token {token}");
    assert!(run_err(&member.arguments(APP, &line)).1.contains("tenure:operator"));
    run_ok(&member.arguments(ROOT, "user grant app tenure:operator"));
    assert_eq!(run_ok(&member.arguments(APP, &line)), "deposed\n");
}
