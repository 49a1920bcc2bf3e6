//! Tests that a member's status needs nothing but the member, and what it reveals.

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tenure_grpc::tenure_v1::problems_client::ProblemsClient;
use tenure_harness::http::Request;
use tenure_harness::{Cluster, Server, eventually, get};
use tenure_proto::tenure::v1::{MemberStatus, MemberStatusRequest};

use super::caller::{Caller, TIMEOUT};
use super::jobs::{enable_authentication, put_record};

const STATUS: &str = "/v1/problems/status";
const LIST: &str = "/v1/problems/list";

/// Calls the method over gRPC, without credentials. Returns `None` if the port is closed.
fn try_status(server: &Server) -> Option<MemberStatus> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let mut client = ProblemsClient::connect(server.endpoint()).await.ok()?;
        Some(client.status(MemberStatusRequest {}).await.unwrap().into_inner())
    })
}

fn status_when(server: &Server, what: &str, condition: impl Fn(&MemberStatus) -> bool) -> MemberStatus {
    eventually(what, TIMEOUT, || try_status(server).filter(&condition))
}

fn field_names(message: &Value) -> BTreeSet<&str> {
    message.as_object().unwrap().keys().map(String::as_str).collect()
}

fn assert_has_no_fields_of_the_console(status: &MemberStatus) {
    assert_eq!((status.leader, status.leaderless_since_unix_ms), (0, 0));
    assert!(status.quorum.is_none() && status.alarms.is_empty(), "{status:?}");
    for member in &status.members {
        assert!(member.name.is_empty() && member.client_urls.is_empty() && !member.learner, "{status:?}");
    }
}

#[test]
fn status_needs_no_login_and_counts_jobs_without_naming_them() {
    let server = Server::start();
    let caller = Caller::anonymous(&server);
    put_record(&caller, "secret-job", &json!({"slot": 1, "state": "failed"}));
    enable_authentication(&caller, &[("secret-user", &[])]);
    caller.assert_status(400, LIST, &json!({}));

    let root = caller.login("root");
    let status = eventually("the job is counted", TIMEOUT, || {
        root.call(LIST, &json!({}));
        Some(caller.call(STATUS, &json!({}))).filter(|status| status["jobs_failed"] == 1)
    });
    assert!(status["has_leader"] == true && !status.to_string().contains("secret"), "{status}");

    // The console reads the same message.
    let request = Request { host: "127.0.0.1", ..Request::get("/ui/status") };
    let document: Value = serde_json::from_str(&request.send(server.launch.client_port).body).unwrap();
    assert_eq!(field_names(&document), field_names(&status));
    assert_eq!(document["members"][0]["name"], server.launch.name.as_str());
}

#[test]
fn status_without_the_console_has_only_facts_of_the_metrics() {
    for flag in ["--console=off", "--enable-grpc-gateway=false"] {
        let server = Server::start_with(&[flag]);
        let status = try_status(&server).unwrap();
        assert_has_no_fields_of_the_console(&status);

        let metrics = get(server.launch.client_port, "/metrics").1;
        for series in [
            format!("etcd_server_id{{server_id=\"{:x}\"}} 1", status.member),
            format!("version=\"{}\",cluster_id=\"{:x}\"}} 1", status.version, status.cluster),
            format!("etcd_server_has_leader {}", u8::from(status.has_leader)),
            format!("etcd_server_quota_backend_bytes {}", status.quota_bytes),
            format!("tenure_feature_level_limit {}", status.level_limit),
            format!("tenure_feature_level_supported {}", status.level_supported),
            format!("origin=\"{}\"", status.origin.unwrap().kind),
        ] {
            assert!(metrics.contains(&series), "{flag}: {series}");
        }
    }
}

#[test]
fn status_names_the_missing_voters_without_a_quorum() {
    let mut cluster = Cluster::start(3);
    let missing = |status: &MemberStatus| status.quorum.as_ref().unwrap().missing.len();
    let healthy = status_when(&cluster.members[0], "all members are connected", |status| {
        status.leader != 0 && status.leaderless_since_unix_ms == 0 && missing(status) == 0
    });

    // A paused member keeps its sockets open.
    cluster.members[1].kill();
    cluster.members[2].freeze();
    let status = status_when(&cluster.members[0], "the quorum is lost", |status| {
        !status.has_leader && status.leaderless_since_unix_ms >= healthy.unix_ms && missing(status) == 2
    });

    let connected = status.members.iter().filter(|member| member.connected).map(|member| &member.name);
    assert_eq!(Vec::from_iter(connected), ["m0"]);
    let quorum = status.quorum.unwrap();
    assert_eq!((status.leader, quorum.voters, quorum.needed), (0, 3, 2));
}

#[test]
fn learner_has_a_status() {
    let mut cluster = Cluster::start(1);
    let learner = cluster.prepare_member(&[0], &[]);
    let request = json!({"peerURLs": [cluster.members[learner].launch.peer_url()], "isLearner": true});
    Caller::anonymous(&cluster.members[0]).call("/v3/cluster/member/add", &request);
    cluster.members[learner].spawn();

    let status = status_when(&cluster.members[learner], "the learner serves", |status| {
        status.waiting.is_none() && status.has_leader
    });
    assert!(status.members.iter().any(|member| member.id == status.member && member.learner), "{status:?}");
}

#[test]
#[ignore = "takes too long for the default run"]
fn founding_member_tells_only_its_version_and_its_reason() {
    let mut cluster = Cluster::prepared(3, &["--enable-grpc-gateway=false"]);
    cluster.members[0].spawn();

    let other = cluster.members[1].launch.peer_url();
    let names_other = |status: &MemberStatus| status.waiting.as_ref().unwrap().contains(&other);
    let status = status_when(&cluster.members[0], "the member waits for the others", names_other);
    let version = env!("CARGO_PKG_VERSION").to_owned();
    assert_eq!(status, MemberStatus { version, waiting: status.waiting.clone(), ..MemberStatus::default() });
}

#[test]
#[ignore = "takes too long for the default run"]
fn restarted_member_that_waits_for_a_quorum_serves_the_console_but_no_data() {
    let mut cluster = Cluster::start(2);
    cluster.members.iter_mut().for_each(Server::kill);
    cluster.members[0].spawn();

    // A former follower remembers its leader for one election timeout.
    let status = status_when(&cluster.members[0], "the member has its files and no leader", |status| {
        status.file_bytes > 0 && status.members.len() == 2 && !status.has_leader
    });
    assert!(status.waiting.is_some(), "{status:?}");
    assert_eq!(status.quorum.unwrap().missing.len(), 1);

    let port = cluster.members[0].launch.client_port;
    for (path, expected) in [("/ui/", 200), ("/ui/status", 200), ("/ui/settings", 200), ("/v1/keys/a", 503)] {
        assert_eq!(Request { host: "127.0.0.1", ..Request::get(path) }.send(port).status, expected, "{path}");
    }
}

#[test]
fn status_does_not_wait_for_a_silent_member() {
    const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
    let server = Server::start_with(&[&format!("--election-timeout={}", ELECTION_TIMEOUT.as_millis())]);
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let request =
        json!({"peerURLs": [format!("http://{}", silent.local_addr().unwrap())], "isLearner": true});
    Caller::anonymous(&server).call("/v3/cluster/member/add", &request);

    // Each probe of the silent member would take an election timeout.
    let started = Instant::now();
    for _ in 0..10 {
        let connected = try_status(&server).unwrap().members.into_iter().filter(|member| member.connected);
        assert_eq!(connected.count(), 1);
    }
    assert!(started.elapsed() < ELECTION_TIMEOUT);
}

#[test]
fn status_takes_the_size_of_the_files_from_the_latest_sample() {
    const ADDED_BYTES: usize = 8 << 20;
    let server = Server::start();
    let caller = Caller::anonymous(&server);
    let file = server.launch.data_dir.join(tenure_data::data_dir::LOG_DIR).join("added");
    let file_bytes = || try_status(&server).unwrap().file_bytes;
    let sampled_bytes = || {
        caller.call(LIST, &json!({}));
        file_bytes()
    };

    // A periodic sample can fall between the two reads.
    eventually("only a sample notices a new file", TIMEOUT, || {
        let before = sampled_bytes();
        std::fs::write(&file, Vec::from_iter((0..ADDED_BYTES).map(|index| index as u8))).unwrap();
        let is_noticed_by_sample = file_bytes() == before && sampled_bytes() > before;
        std::fs::remove_file(&file).unwrap();
        is_noticed_by_sample.then_some(())
    });
}
