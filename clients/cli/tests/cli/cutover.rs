//! Tests that `tenure migrate` reports agreement only if everything that it was to copy agrees.

use std::io::{BufRead, BufReader, Read};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tenure_harness::http::Request;
use tenure_harness::{Launch, NEW, OLD, Server};
use tenure_proto::etcdserverpb::*;
use tenure_proto::tenure::v1::RaiseRevisionRequest;

use crate::fixture::etcd::{Etcd, etcdctl};
use crate::fixture::running::until;
use crate::fixture::single::{Single, printed};
use crate::fixture::{Client, Cluster, free_ports, run_err, run_ok};

/// A `tenure migrate` that has finished its initial copy.
struct Following {
    child: Child,
    stdout: BufReader<ChildStdout>,
}

impl Following {
    fn start(source: &Single, target: &Single) -> Following {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tenure"));
        command.args(["migrate", "--from", &source.address(), "--to", &target.address()]);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();

        let stdout = BufReader::new(child.stdout.take().unwrap());
        let mut following = Following { child, stdout };
        assert!((&mut following.stdout).lines().any(|line| line.unwrap().starts_with("following")));
        following
    }

    /// Cuts over. Returns whether the command succeeded, and its remaining output.
    fn cut_over(mut self) -> (bool, String) {
        kill_process(Pid::from_child(&self.child), Signal::TERM).unwrap();
        let mut text = String::new();
        self.stdout.read_to_string(&mut text).unwrap();
        self.child.stderr.take().unwrap().read_to_string(&mut text).unwrap();
        (self.child.wait().unwrap().success(), text)
    }
}

impl Drop for Following {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

async fn grant(client: &mut Client, id: i64, ttl: i64) {
    client.lease.lease_grant(LeaseGrantRequest { id, ttl }).await.unwrap();
}

async fn lease(client: &mut Client, id: i64) -> LeaseTimeToLiveResponse {
    client.lease.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: true }).await.unwrap().into_inner()
}

#[tokio::test]
async fn cutover_copies_later_users_policies_and_leases() {
    let source = Single::start(&[]);
    let target = Single::start(&[]);
    for line in [
        "user add app:of-app --role app:readwrite:app/ --role view:read:shared/",
        "user add former --no-password",
        "policy lock licences --capacity 3",
        "policy lock jobs/old --delay 5s",
    ] {
        source.ok(line);
    }
    target.ok("user add local --no-password");

    let following = Following::start(&source, &target);
    grant(&mut source.client(), 7, 600).await;
    for line in [
        "user remove former",
        "role remove view",
        "user add late --no-password --role app",
        "policy lock jobs/old --delay 0s",
        "policy election db/main --settle 5s",
        "policy service web --min-available 2",
    ] {
        source.ok(line);
    }

    let (succeeded, text) = following.cut_over();
    assert!(
        succeeded && text.contains("both sides agree, except for the passwords of app, late\n"),
        "{text}"
    );
    assert!(text.contains("only at the target: user local"), "{text}");
    assert_eq!(lease(&mut target.client(), 7).await.granted_ttl, 600);

    target.ok("user remove local");
    for line in [
        "user ls",
        "role ls",
        "policy lock licences",
        "policy lock jobs/old",
        "policy election db/main",
        "policy service web",
    ] {
        assert_eq!(target.ok(line), source.ok(line), "{line}");
    }
}

#[test]
fn migration_overwrites_permissions_and_policies_only_on_request() {
    let source = Single::start(&[]);
    let target = Single::start(&[]);
    let migrate = format!("migrate --from {} --once", source.address());
    source.ok("put key value");
    source.ok("user add app --no-password --role app:read:app/");
    source.ok("policy lock licences --capacity 3");

    target.ok("policy lock licences --capacity 9");
    assert!(target.err(&migrate).1.contains("lock licences has a different policy"));
    target.ok("user add app --no-password --role app:readwrite:app/ --role view:read:shared/");
    assert!(target.err(&migrate).1.contains("permission of role app"));
    assert!(target.err("get key").1.contains("key key not found"));

    target.ok(&format!("{migrate} --keep-others"));
    assert_eq!(target.ok("policy lock licences"), source.ok("policy lock licences"));
    assert!(target.ok("user show app").contains("shared/"));
    target.ok(&format!("{migrate} --again"));
    assert_eq!(target.ok("user show app"), source.ok("user show app"));
}

#[test]
#[ignore = "needs etcd from .ci/peers.sh"]
fn snapshot_import_replaces_passwords_only_with_the_again_flag() {
    let home = tempfile::tempdir().unwrap();
    let etcd = Etcd::start(NEW, &home.path().join("etcd"));
    let file = home.path().join("etcd.db").display().to_string();
    etcd.etcdctl(&["user", "add", "root:of-root"]);
    etcd.etcdctl(&["user", "grant-role", "root", "root"]);
    etcd.etcdctl(&["snapshot", "save", &file]);

    let target = Single::start(&[]);
    target.ok("user add root --no-password --role root");
    let migrate = format!("migrate --from-snapshot {file}");
    assert!(target.ok(&migrate).ends_with("agree, except for the passwords of root and any v2 keys\n"));
    assert!(target.ok(&format!("{migrate} --again")).ends_with("both sides agree, except for any v2 keys\n"));

    target.ok("auth enable");
    target.ok("user password root --new-password changed --user root:of-root");
    assert!(
        target
            .ok(&format!("{migrate} --again --user root:changed"))
            .ends_with("passwords of root and any v2 keys\n")
    );
    target.ok("user ls --user root:changed");
}

#[test]
fn protected_data_is_copied_only_into_a_protected_cluster() {
    let source = Single::start(&["--bcrypt-cost=4"]);
    let target = Single::start(&["--bcrypt-cost=4"]);
    let protect =
        |member: &Single| ["user add root:of-root --role root", "auth enable"].map(|line| member.ok(line));
    source.ok("put secret made-up");
    protect(&source);

    let migrate = format!("migrate --from {} --from-user root:of-root --once", source.address());
    for scope in ["", " --prefix secret"] {
        let (_, refusal) = target.err(&format!("{migrate}{scope}"));
        assert!(
            refusal.contains("nothing was written") && refusal.contains("--allow-unprotected"),
            "{refusal}"
        );
    }
    assert!(!printed(&target.run("get secret")).contains("made-up"));

    protect(&target);
    target.ok(&format!("{migrate} --user root:of-root"));
    assert_eq!(target.ok("get secret --user root:of-root").trim(), "made-up");
}

#[test]
fn prefix_is_copied_by_a_user_who_may_read_only_that() {
    let source = Single::start(&["--bcrypt-cost=4"]);
    let target = Single::start(&[]);
    for line in [
        "put app/a 1",
        "user add app:of-app --role app:read:app/",
        "user add root:of-root --role root",
        "auth enable",
    ] {
        source.ok(line);
    }

    let migrate = format!(
        "migrate --from {} --from-user app:of-app --allow-unprotected --until-caught-up --quiet-period 1s",
        source.address()
    );
    let (_, refusal) = target.err(&format!("{migrate} --prefix other/"));
    assert!(refusal.contains("the source's user may not read"), "{refusal}");
    target.ok(&format!("{migrate} --prefix app/"));
    assert_eq!(target.ok("get app/a").trim(), "1");
}

#[tokio::test]
async fn keys_of_a_lease_that_ends_only_at_the_target_are_copied_again() {
    let source = Single::start(&[]);
    let target = Single::start(&[]);
    grant(&mut source.client(), 7, 600).await;
    source.ok("put first 1 --lease 7");

    let following = Following::start(&source, &target);
    target.ok("lease revoke 7");
    // This change is written alone, and is refused for its lease.
    source.ok("put second 2 --lease 7");

    let (succeeded, text) = following.cut_over();
    assert!(succeeded && text.contains("both sides agree") && !text.contains("not counted"), "{text}");
    assert_eq!(lease(&mut target.client(), 7).await.keys.len(), 2);
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn copies_of_leases_are_renewed_while_the_source_stalls() {
    let source = Single::start(&[]);
    let target = Single::start(&[]);
    let _following = Following::start(&source, &target);
    grant(&mut source.client(), 7, 8).await;
    source.ok("put held 1 --lease 7");
    until("the key is copied", || target.run("get held").status.success());
    source.server.freeze();

    // A longer lease that is never renewed measures the stall.
    grant(&mut target.client(), 8, 9).await;
    target.ok("put timer 1 --lease 8");
    until("the stall has outlasted the TTL", || !target.run("get timer").status.success());

    let held = target.run("get held");
    source.server.resume();
    assert!(held.status.success(), "{}", printed(&held));
}

#[tokio::test]
async fn rerun_keeps_the_id_of_a_lease_whose_keys_have_changed() {
    let source = Single::start(&[]);
    let target = Single::start(&[]);
    let migrate = format!("migrate --from {} --once --again", source.address());
    grant(&mut source.client(), 7, 600).await;
    source.ok("put old 1 --lease 7");
    target.ok(&migrate);

    source.ok("del old");
    source.ok("put new 1 --lease 7");
    target.ok(&migrate);
    assert_eq!(lease(&mut target.client(), 7).await.keys, ["new"]);
}

#[tokio::test]
async fn migration_regrants_a_target_lease_whose_ttl_is_too_short() {
    let source = Single::start(&[]);
    let target = Single::start(&[]);
    grant(&mut source.client(), 7, 6000).await;
    source.ok("put held 1 --lease 7");
    // As an earlier run leaves it if the lease was close to its end then.
    grant(&mut target.client(), 7, 600).await;

    target.ok(&format!("migrate --from {} --once", source.address()));
    let copy = lease(&mut target.client(), 7).await;
    assert!(copy.granted_ttl == 6000 && copy.keys == ["held"], "{copy:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn cutover_fails_while_the_source_is_being_written() {
    let source = Single::start(&[]);
    let target = Single::start(&[]);
    let mut client = source.client();
    let writer = tokio::spawn(async move {
        for number in 0..u64::MAX {
            client.put("counter", &number.to_string(), 0).await;
        }
    });
    until("the writer runs", || source.run("get counter").status.success());

    // A busy machine may pause the writer for a whole comparison, after which agreement is correct.
    let migrate = format!("migrate --from {} --again", source.address());
    until("the cutover fails", || {
        let output = target.run(&format!("{migrate} --until-caught-up"));
        !output.status.success() && printed(&output).contains("written to (first key: counter)")
    });
    until("a single copy names its revision", || {
        target.ok(&format!("{migrate} --once")).contains("matches revision")
    });
    writer.abort();
}

#[test]
fn migration_refuses_two_addresses_of_one_cluster() {
    let home = tempfile::tempdir().unwrap();
    let cluster = Cluster::start_ready(home.path(), 2, free_ports(2));
    let first = cluster.endpoint(0);
    let second = cluster.endpoint(1);
    run_ok(&["put", "key", "old", "--endpoints", &first]);

    assert!(run_err(&["migrate", "--from", &first, "--to", &second, "--once"]).1.contains("same cluster"));
    assert_eq!(run_ok(&["get", "key", "--rev", "2", "--endpoints", &first]), "old\n", "the history is kept");
    cluster.stop();
}

#[tokio::test]
async fn long_revisions_cause_a_warning_and_no_raise_avoids_them() {
    let source = Single::start(&[]);
    source.ok("put key value");
    let migrate = |flags: &str| {
        let target = Single::start(&[]);
        let text = printed(&target.run(&format!("migrate --from {} --once {flags}", source.address())));
        assert!(text.contains("both sides agree") && !text.contains("cluster ID"), "{text}");
        (target, text)
    };
    let (target, text) = migrate("");
    assert!(
        target.client().put("key", "", 0).await < 100_000_000_000_000 && !text.contains("APISIX"),
        "{text}"
    );

    let admin = tenure_client::Client::connect(&source.address()).unwrap().admin();
    admin
        .raise_revision(RaiseRevisionRequest { above: 1_800_000_000_000_000, compact: false })
        .await
        .unwrap();
    let (_, text) = migrate("");
    assert!(text.matches("APISIX").count() == 1 && text.contains("with --no-raise"), "{text}");

    let (target, text) = migrate("--no-raise");
    assert!(text.contains("reset the resources") && !text.contains("APISIX"), "{text}");
    assert_eq!(target.client().put("key", "", 0).await, 3);
}

#[test]
fn migration_fails_if_its_user_cannot_raise_a_target_that_is_behind() {
    let source = Single::start(&[]);
    for _ in 0..5 {
        source.ok("put app/key value");
    }
    let target = Single::start(&[]);
    target.ok("user add root --new-password of-root --role root");
    target.ok("user add app --new-password of-app --role app:readwrite:app/");
    target.ok("auth enable");
    let migrate = format!("migrate --from {} --prefix app/ --once --again", source.address());
    let as_app = format!("{migrate} --user app:of-app");

    let (_, text) = target.err(&as_app);
    assert!(text.contains("from revision 1 above the source's 6") && text.contains("--no-raise"), "{text}");
    assert!(target.err("get app/key --user app:of-app").1.contains("not found"));
    assert!(target.ok(&format!("{as_app} --no-raise")).contains("both sides agree"));

    // A target that is ahead needs no raise.
    target.ok(&format!("{migrate} --user root:of-root"));
    assert!(target.ok(&as_app).contains("both sides agree"));
}

#[test]
#[ignore = "needs etcd from .ci/peers.sh"]
fn migration_reports_v2_keys_instead_of_agreement() {
    let home = tempfile::tempdir().unwrap();
    let mut launch = Launch::single_member(NEW.server(), home.path());
    launch.extra_flags = vec!["--enable-v2=true".to_owned()];
    let source = Single { server: Server::start_as(launch, home) };
    let target = Single::start(&[]);
    let migrate = format!("migrate --from {} --once", source.address());
    assert!(target.ok(&migrate).ends_with("both sides agree\n"));

    let mut set = etcdctl(OLD);
    set.env("ETCDCTL_API", "2").args(["--endpoints", &format!("http://{}", source.address())]);
    assert!(set.args(["set", "/service/config", "{}"]).output().unwrap().status.success());
    let text = printed(&target.run(&migrate));
    assert!(text.contains("the v2 keys were not copied\n") && !text.contains("both sides agree"), "{text}");
}

#[test]
fn migration_copies_v2_keys_from_tenure() {
    check_v2_migration(&Single::start(&["--enable-v2"]));
}

#[test]
#[ignore = "needs etcd from .ci/peers.sh"]
fn migration_copies_v2_keys_from_etcd() {
    let source = start_v2_etcd();
    check_v2_migration(&source);

    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("backup.db");
    let save = Command::new(OLD.etcdctl())
        .args(["--endpoints", &source.address(), "snapshot", "save"])
        .arg(&file)
        .output();
    assert!(save.unwrap().status.success());
    let text = Single::start(&["--enable-v2"]).ok(&format!("migrate --from-snapshot {}", file.display()));
    assert!(text.ends_with("the v2 keys were not copied\n"), "{text}");
}

#[test]
fn migration_reports_v2_queues_that_the_target_would_misorder() {
    let source = Single::start(&["--enable-v2"]);
    for _ in 0..30 {
        send(&source, "PUT", "/k?value=1");
    }
    send(&source, "POST", "/queue?value=first");
    let migrate = |flags| {
        Single::start(&["--enable-v2"]).ok(&format!("migrate --from {} --once{flags}", source.address()))
    };

    assert!(migrate("").ends_with("both sides agree\n"));
    assert!(migrate(" --no-raise").ends_with("except for the order of future in-order v2 keys\n"));
}

#[test]
fn migration_fails_without_the_v2_keys_unless_they_are_skipped() {
    let source = Single::start(&["--enable-v2"]);
    let target = Single::start(&[]);
    let following = Following::start(&source, &target);
    send(&source, "PUT", "/_late?value=1");

    let (succeeded, text) = following.cut_over();
    assert!(!succeeded && text.contains("start the target with --enable-v2"), "{text}");
    let text = target.ok(&format!("migrate --from {} --once --skip-v2", source.address()));
    assert!(text.ends_with("the v2 keys were not copied\n"), "{text}");
}

#[test]
fn migration_mirrors_the_hidden_v2_keys_of_tenure() {
    let source = Single::start(&["--enable-v2"]);
    let target = Single::start(&["--enable-v2"]);
    send(&source, "PUT", "/a/_b/c/_d?value=1");
    send(&target, "PUT", "/_stale?value=1");

    target.ok(&format!("migrate --from {} --once --again", source.address()));
    assert_eq!(send(&target, "GET", "/a/_b/c/_d")["value"], "1");
    assert!(send(&target, "GET", "/_stale").is_null());
}

/// Checks that a cutover fails and names `key`, while a client calls `renew` about once a second.
fn assert_writer_is_found(source: &Single, key: &str, renew: impl Fn()) {
    let target = Single::start(&["--enable-v2"]);
    let migrate = format!("migrate --from {} --until-caught-up", source.address());
    renew();

    let (code, text) = std::thread::scope(|scope| {
        let migration = scope.spawn(|| target.err(&migrate));
        while !migration.is_finished() {
            std::thread::sleep(Duration::from_secs(1));
            renew();
        }
        migration.join().unwrap()
    });
    assert!(code == 1 && text.contains(&format!("written to (first key: {key}")), "{text}");
}

#[test]
fn cutover_fails_while_a_v2_leader_rewrites_its_key() {
    let source = Single::start(&["--enable-v2"]);
    assert_writer_is_found(&source, "/leader", || drop(send(&source, "PUT", "/leader?value=a&ttl=60")));
}

#[test]
fn cutover_fails_while_a_v2_directory_is_refreshed() {
    let source = Single::start(&["--enable-v2"]);
    send(&source, "PUT", "/d?dir=true&ttl=60");
    assert_writer_is_found(&source, "/d", || drop(send(&source, "PUT", "/d?dir=true&ttl=60&prevExist=true")));
}

#[tokio::test]
async fn cutover_fails_while_a_leader_renews_its_lease() {
    let source = Single::start(&[]);
    grant(&mut source.client(), 7, 60).await;
    source.ok("put leader a --lease 7");
    assert_writer_is_found(&source, "leader", || drop(source.ok("lease renew 7")));
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn cutover_fails_beside_a_leader_that_renews_late_in_its_ttl() {
    let source = Single::start(&[]);
    let target = Single::start(&[]);
    grant(&mut source.client(), 7, 40).await;
    source.ok("put leader a --lease 7");

    let migrate = format!("migrate --from {} --until-caught-up", source.address());
    let (code, text) = std::thread::scope(|scope| {
        let migration = scope.spawn(|| target.err(&migrate));
        std::thread::sleep(Duration::from_secs(28));
        source.ok("lease renew 7");
        migration.join().unwrap()
    });
    assert!(code == 1 && text.contains("written to (first key: leader"), "{text}");
}

#[tokio::test]
async fn cutover_does_not_take_an_expiry_for_a_writer() {
    let source = Single::start(&["--enable-v2"]);
    let target = Single::start(&["--enable-v2"]);
    grant(&mut source.client(), 7, 100).await;
    source.ok("put stopped a --lease 7");
    send(&source, "PUT", "/d/_e/f?value=1");
    send(&source, "PUT", "/d?dir=true&ttl=2&prevExist=true");

    let text = target.ok(&format!("migrate --from {} --until-caught-up --quiet-period 3s", source.address()));
    assert!(text.ends_with("both sides agree\n"), "{text}");
    assert_eq!(target.ok("get stopped"), "a\n");
}

#[test]
#[ignore = "needs etcd from .ci/peers.sh"]
fn cutover_fails_while_a_hidden_key_of_etcd_is_written() {
    let source = start_v2_etcd();
    // This key prolongs the check, which a busy machine needs.
    send(&source, "PUT", "/stopped?value=a&ttl=60");
    assert_writer_is_found(&source, "a hidden", || drop(send(&source, "PUT", "/_secret?value=a")));
}

#[test]
#[ignore = "needs etcd from .ci/peers.sh"]
fn migration_continues_above_the_v2_index_of_etcd() {
    let source = start_v2_etcd();
    let index = (0..50)
        .filter_map(|_| send(&source, "PUT", "/_locks/k?value=1")["modifiedIndex"].as_u64())
        .max()
        .unwrap();

    let target = Single::start(&["--enable-v2", "--revision-skip=10"]);
    target.ok(&format!("migrate --from {} --once", source.address()));
    assert!(send(&target, "GET", "/_locks/k")["modifiedIndex"].as_u64().unwrap() > index);
}

#[test]
#[ignore = "needs etcd from .ci/peers.sh"]
fn migration_names_the_v2_users_that_it_leaves_out() {
    let source = start_v2_etcd();
    send(&source, "PUT", "/k?value=1");
    for line in ["user add root:of-root", "auth enable"] {
        let mut command = etcdctl(OLD);
        command.env("ETCDCTL_API", "2").args(["--endpoints", &format!("http://{}", source.address())]);
        assert!(command.args(line.split(' ')).output().unwrap().status.success());
    }

    let target = Single::start(&["--enable-v2"]);
    let migrate = format!("migrate --from {} --once", source.address());
    assert!(target.err(&migrate).1.contains("check --from-user"));
    let text = target.ok(&format!("{migrate} --from-user root:of-root --allow-unprotected"));
    assert!(text.ends_with("except for the v2 users root\n"), "{text}");
}

#[test]
#[ignore = "needs etcd from .ci/peers.sh"]
fn migration_back_to_etcd_warns_about_its_v2_keys_and_index() {
    let source = Single::start(&["--enable-v2"]);
    for _ in 0..50 {
        send(&source, "PUT", "/_locks/k?value=1");
    }

    let back = printed(&start_v2_etcd().run(&format!("migrate --from {} --once", source.address())));
    assert!(back.contains("restore erases etcd's v2 keys") && back.contains("v2 index goes back"), "{back}");
}

fn start_v2_etcd() -> Single {
    let server = Server::start_configured(|launch| {
        launch.program = OLD.server();
        launch.extra_flags = vec!["--enable-v2=true".to_owned()];
    });
    Single { server }
}

/// Sends a v2 request, and returns the node of its response.
fn send(side: &Single, method: &str, key: &str) -> serde_json::Value {
    let path = format!("/v2/keys{key}");
    let request = Request { method, host: "localhost", ..Request::get(&path) };
    let body = request.send(side.server.launch.client_port).body;
    serde_json::from_str::<serde_json::Value>(&body).unwrap()["node"].take()
}

fn check_v2_migration(source: &Single) {
    for key in ["/d?dir=true&ttl=2000", "/d/a%20%3F?value=%26%2B%3B&ttl=1000", "/empty?dir=true"] {
        send(source, "PUT", key);
    }
    let target = Single::start(&["--enable-v2"]);
    let migrate = format!("migrate --from {} --until-caught-up --quiet-period 0", source.address());

    let text = target.ok(&migrate);
    assert!(
        text.contains("copied 1 v2 keys and 2 directories") && text.ends_with("both sides agree\n"),
        "{text}"
    );
    let directory = send(&target, "GET", "/d");
    assert!((1_800..=2_000).contains(&directory["ttl"].as_u64().unwrap()));
    assert!((800..=1_000).contains(&directory["nodes"][0]["ttl"].as_u64().unwrap()));
    assert_eq!(directory["nodes"][0]["value"], "&+;");

    send(&target, "PUT", "/extra?value=1");
    send(source, "DELETE", "/empty?dir=true");
    send(source, "PUT", "/empty?value=file");
    assert!(printed(&target.run(&migrate)).contains("nothing was written"));
    target.ok(&format!("{migrate} --keep-others"));
    assert_eq!(send(&target, "GET", "/empty")["value"], "file");
    send(source, "PUT", "/_h/k?value=1");
    assert!(printed(&target.run(&format!("{migrate} --prefix _h"))).contains("use --prefix /_h"));
    target.ok(&format!("{migrate} --prefix /_h --again"));
    assert_eq!(send(&target, "GET", "/_h/k")["value"], "1");
    assert_eq!(send(&target, "GET", "/extra")["value"], "1");
    target.ok(&format!("{migrate} --again"));
    assert!(send(&target, "GET", "/extra").is_null());
}
