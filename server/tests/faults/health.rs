//! Tests what the health endpoints and the log say about a member that runs but cannot serve.

use std::time::Duration;

use tenure_grpc::health::health_client::HealthClient;
use tenure_harness::{Cluster, Server, eventually, get, post};
use tenure_proto::health::HealthCheckRequest;
use tenure_proto::health::health_check_response::ServingStatus;

use crate::volume::Volume;

const TIMEOUT: Duration = Duration::from_mins(1);

fn await_page(server: &Server, path: &str, text: &str) {
    let shows = || get(server.launch.client_port, path).1.contains(text).then_some(());
    eventually(&format!("{path} shows {text}"), TIMEOUT, shows);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_without_a_quorum_is_live_but_not_ready() {
    let cluster = Cluster::start(2);
    let member = &cluster.members[0];
    let mut client = HealthClient::connect(member.endpoint()).await.unwrap();
    let mut statuses = client.watch(HealthCheckRequest::default()).await.unwrap().into_inner();
    let mut await_status = async |status| {
        let seen = async { while statuses.message().await.unwrap().unwrap().status() != status {} };
        tokio::time::timeout(TIMEOUT, seen).await.unwrap();
    };

    cluster.members[1].freeze();
    await_status(ServingStatus::NotServing).await;
    await_page(member, "/health", "RAFT NO LEADER");
    await_page(member, "/readyz", "readyz check failed");
    await_page(member, "/livez?verbose", "livez check passed");

    cluster.members[1].resume();
    await_status(ServingStatus::Serving).await;
}

#[test]
#[ignore = "needs root and the tools that server/tests/faults/setup.sh installs"]
fn hung_disk_is_reported_until_it_recovers() {
    let home = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::prepared(3, &[]);
    // Dropped before the cluster: a process that waits for a frozen disk cannot be killed.
    let volume = Volume::new(home.path()).unwrap();
    cluster.members[0].launch.data_dir = volume.path().join("data");
    cluster.start_all();
    let member = &cluster.members[0];

    volume.stall();
    post(cluster.members[1].launch.client_port, "/v3/kv/put", r#"{"key":"YQ=="}"#);
    let cause = "the disk of the write-ahead log is stalled";
    for path in ["/health", "/readyz", "/livez"] {
        await_page(member, path, cause);
    }
    eventually("the log names the cause", TIMEOUT, || member.log().contains(cause).then_some(()));
    await_page(&cluster.members[1], "/health", "true");

    let put = || post(member.launch.client_port, "/v3/kv/put", r#"{"key":"Yg=="}"#);
    eventually("a write is refused, so that its client can try another member", TIMEOUT, || {
        let (head, body) = put();
        (head.contains("tenure-executed: no") && body.contains("no leader")).then_some(())
    });

    volume.thaw();
    await_page(member, "/readyz?verbose", "readyz check passed");
    assert!(put().1.contains("revision"));
}
