//! Clients that keep running while their cluster is restored from a backup carry no session, watch
//! or login over to it, and continue without a restart.

use std::assert_matches;
use std::path::Path;
use std::time::Duration;

use tempfile::TempDir;
use tenure_client::proto::etcdserverpb::{AuthUserAddRequest, AuthUserGrantRoleRequest};
use tenure_client::proto::tenure::v1::Instance;
use tenure_client::{CLUSTER_CHANGED, Client, Error, Observer, ObserverEvent};
use tenure_harness::{Cluster, Program, Server, eventually};
use tokio::sync::mpsc;

use crate::fixture::{TIMEOUT, run_ok};

/// TTL of sessions in a backup. Short, because the restored cluster waits that long.
const SHORT_TTL: Duration = Duration::from_secs(5);
/// TTL of sessions that are opened after the backup. They cannot expire during a test.
const LONG_TTL: Duration = Duration::from_mins(10);

struct Setup {
    server: Server,
    dir: TempDir,
}

impl Setup {
    fn start() -> Setup {
        Setup {
            server: Cluster::start_with(1, &["--bcrypt-cost=4"]).members.remove(0),
            dir: tempfile::tempdir().unwrap(),
        }
    }

    fn client(&self) -> Client {
        Client::connect(&self.server.endpoint()).unwrap()
    }

    fn path(&self, name: &str) -> String {
        self.dir.path().join(name).to_str().unwrap().to_owned()
    }

    fn back_up(&self, flags: &[&str]) {
        let save = ["snapshot", "save", &self.path("backup"), "--endpoints", &self.server.endpoint()];
        run_ok(&[&save, flags].concat());
    }

    /// Destroys the server's data, and serves the backup at the same address.
    fn restore(&mut self) {
        self.server.kill();
        let launch = &self.server.launch;
        std::fs::remove_dir_all(&launch.data_dir).unwrap();

        let restore = ["snapshot", "restore", &self.path("backup"), "--name", &launch.name];
        let data_dir = ["--data-dir", launch.data_dir.to_str().unwrap()];
        run_ok(&[&restore[..], &data_dir, &["--initial-advertise-peer-urls", &launch.peer_url()]].concat());
        self.server.restart();
    }

    /// Starts a subcommand of `tenure`, and waits for its first line of output.
    fn spawn(&self, subcommand: &str, args: &[&str]) -> Program {
        let endpoint = self.server.endpoint();
        let args = [&[subcommand, "--endpoints", &endpoint], args].concat();
        let mut program = Program::start(Path::new(env!("CARGO_BIN_EXE_tenure")), &args);
        assert!(program.wait_for_lines(1, TIMEOUT), "{args:?}: {}", program.finish(TIMEOUT).stderr);
        program
    }
}

async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.unwrap()
}

/// Returns the token of the next term that starts.
async fn next_term(observer: &mut Observer) -> i64 {
    loop {
        if let ObserverEvent::Started(term) = with_timeout(observer.next()).await.unwrap() {
            return term.token;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes too long for the default run"]
async fn restore_ends_locks_watches_and_writes_in_flight() {
    let mut setup = Setup::start();
    let client = setup.client();
    let idle = setup.client();
    idle.kv().put("key", "saved").await.unwrap();
    let saved = client.lock("saved").ttl(SHORT_TTL).acquire().await.unwrap();
    setup.back_up(&[]);
    let unsaved = client.lock("unsaved").ttl(LONG_TTL).acquire().await.unwrap();
    let mut watch = client.watch("key").await.unwrap();

    setup.restore();

    let loss = with_timeout(unsaved.lost()).await.to_string();
    assert!(loss.contains("was replaced by cluster"), "{loss}");
    assert_matches!(saved.check(), Err(Error::Lost(_)));
    assert_eq!(saved.kv().put("key", "stale").await.unwrap_err().reason(), CLUSTER_CHANGED);
    assert_matches!(with_timeout(watch.next()).await, Err(Error::Compacted { .. }));

    // A client that was idle learns of the change from its next call, which is not executed.
    assert_eq!(idle.kv().put("key", "blind").await.unwrap_err().reason(), CLUSTER_CHANGED);
    assert_eq!(idle.kv().get("key").await.unwrap().first().unwrap().value, "saved");

    let successor = with_timeout(saved.session().client().lock("saved").acquire()).await.unwrap();
    assert!(successor.token() > unsaved.token());
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn candidate_and_observer_continue_after_a_restore() {
    let mut setup = Setup::start();
    setup.back_up(&[]);
    let mut observer = setup.client().election("main").observe();
    let candidate = setup.client().election("main").candidate("a").ttl(LONG_TTL);
    let (sender, mut tokens) = mpsc::unbounded_channel();
    let campaign = tokio::spawn(async move {
        let lead = |term: tenure_client::Term| {
            sender.send(term.token()).unwrap();
            async move { drop(term.lost().await) }
        };
        candidate.run_until(std::future::pending(), lead).await
    });
    let first = with_timeout(tokens.recv()).await.unwrap();
    assert_eq!(next_term(&mut observer).await, first);

    setup.restore();

    let second = with_timeout(tokens.recv()).await.unwrap();
    assert!(second > first);
    assert_eq!(next_term(&mut observer).await, second);
    campaign.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn instance_replaces_its_restored_predecessor() {
    let mut setup = Setup::start();
    let registry = setup.client().registry();
    let instance = |version| registry.instance("web", "w1").ttl(SHORT_TTL).version(version);
    let predecessor = instance("1").register().await.unwrap();
    setup.back_up(&[]);
    predecessor.deregister().await.unwrap();
    let registered = instance("2").register().await.unwrap();
    // This instance stops, so only the lost history knows it.
    drop(registry.instance("web", "w2").ttl(LONG_TTL).register().await.unwrap());
    let mut resolver = setup.client().registry().resolve("web").await.unwrap();
    assert_eq!(resolver.instances().len(), 2);

    setup.restore();

    let is_current = |instance: &Instance| instance.registration.as_ref().unwrap().version == "2";
    while !matches!(&resolver.instances()[..], [instance] if is_current(instance)) {
        tokio::select! {
            changed = with_timeout(resolver.changed()) => changed.unwrap(),
            () = registered.replaced() => panic!("the instance yielded to its predecessor"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn login_of_the_lost_history_is_dropped() {
    let mut setup = Setup::start();
    let users = setup.client().as_user("root", "saved").users();
    let add = AuthUserAddRequest { name: "root".into(), password: "saved".into(), ..Default::default() };
    users.add(add).await.unwrap();
    users.grant_role(AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() }).await.unwrap();
    users.enable(Default::default()).await.unwrap();
    let with_saved_password = setup.client().as_user("root", "saved");
    with_saved_password.kv().put("key", "value").await.unwrap();
    setup.back_up(&["--user", "root:saved"]);

    users.set_password("root", "lost").await.unwrap();
    let with_lost_password = setup.client().as_user("root", "lost");
    with_lost_password.kv().get("key").await.unwrap();

    setup.restore();

    with_saved_password.kv().get("key").await.unwrap();
    let refusal = with_lost_password.kv().get("key").await.unwrap_err().to_string();
    assert!(refusal.contains("authentication failed"), "{refusal}");
}

#[test]
fn commands_stop_or_continue_after_a_restore() {
    let mut setup = Setup::start();
    let endpoint = setup.server.endpoint();
    let put = |value| run_ok(&["put", "key", value, "--endpoints", &endpoint]);
    put("saved");
    setup.back_up(&[]);
    put("lost");

    let job = ["--ttl", "10m", "--", "sh", "-c", "echo started; exec sleep 600"];
    let lock = setup.spawn("lock", &[&["job"], &job[..]].concat());
    let elect = setup.spawn("elect", &[&["main"], &job[..]].concat());
    let watch = setup.spawn("watch", &["key", "--from", "1"]);
    let (template, output) = (setup.path("template"), setup.path("output"));
    std::fs::write(&template, "{{ key('key') }}").unwrap();
    let _render = setup.spawn("render", &[&format!("{template}={output}")]);

    setup.restore();

    for holder in [lock, elect] {
        let finished = holder.finish(TIMEOUT);
        assert_eq!(finished.code(), 76, "{}", finished.stderr);
        assert!(finished.stderr.contains("was replaced by cluster"), "{}", finished.stderr);
    }
    let finished = watch.finish(TIMEOUT);
    assert!(finished.code() == 1 && finished.stderr.contains("compacted"), "{}", finished.stderr);
    eventually("the restored value is rendered", TIMEOUT, || {
        (std::fs::read_to_string(&output).unwrap() == "saved").then_some(())
    });
}
