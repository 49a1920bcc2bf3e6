//! Tests the diagnosis of states that real members leave too quickly, with a mock member.

use std::future::{Ready, ready};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use http_body_util::{BodyExt, Full};
use prost::Message;
use prost::bytes::Bytes;
use tenure_harness::Server;
use tenure_proto::etcdserverpb::{Member, MemberListResponse, ResponseHeader, StatusResponse};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{HeaderMap, Request, Response};
use tonic::transport::server::TcpIncoming;

use crate::fixture::{run_ok, tenure};

const REASON: &str = "waiting for m2 and m3";
/// The ID of a member that is listed without a name, as all are right after a restore.
const UNNAMED: u64 = 99;

/// A member that returns its version, its status and its member list, and refuses all other calls.
#[derive(Clone)]
struct Mock {
    status: Arc<dyn Fn() -> StatusResponse + Send + Sync>,
    listed: Vec<u64>,
    /// Lists the members only for a request that is not linearizable.
    is_waiting: bool,
}

fn refusal() -> String {
    format!("tenure: this member is not serving clients yet: {REASON}")
}

impl Mock {
    fn waiting(cluster_id: u64, member_id: u64, listed: &[u64]) -> String {
        let header = Some(ResponseHeader { cluster_id, member_id, ..Default::default() });
        let status = move || StatusResponse { header, errors: vec![refusal()], ..Default::default() };
        Mock { status: Arc::new(status), listed: listed.to_vec(), is_waiting: true }.start()
    }

    /// Serves on a free port until the test's runtime ends. Returns the address.
    fn start(self) -> String {
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = incoming.local_addr().unwrap().to_string();
        tokio::spawn(tonic::transport::Server::builder().serve_with_incoming(self, incoming));
        address
    }
}

impl Service<Request<Body>> for Mock {
    type Response = Response<Body>;
    type Error = !;
    type Future = Ready<Result<Response<Body>, !>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        // The library, whose list is linearizable, sets a timeout.
        let is_linearizable = request.headers().contains_key("grpc-timeout");
        let message = match request.uri().path() {
            "/etcdserverpb.Maintenance/Status" => (self.status)().encode_to_vec(),
            "/etcdserverpb.Cluster/MemberList" if !(self.is_waiting && is_linearizable) => {
                let name = |id| if id == UNNAMED { String::new() } else { format!("m{id}") };
                let member = |&id: &u64| Member { id, name: name(id), ..Default::default() };
                MemberListResponse { header: None, members: self.listed.iter().map(member).collect() }
                    .encode_to_vec()
            }
            "/version" => Vec::new(),
            _ => return ready(Ok(Status::unavailable(refusal()).into_http())),
        };

        let frame = [&[0], &u32::try_from(message.len()).unwrap().to_be_bytes()[..], &message].concat();
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", 0.into());
        let body = Full::new(Bytes::from(frame)).with_trailers(ready(Some(Ok(trailers))));

        let response =
            Response::builder().header("content-type", "application/grpc").header("tenure-waiting", REASON);
        ready(Ok(response.body(Body::new(body)).unwrap()))
    }
}

/// Runs a command line. Returns its exit code and both of its outputs.
fn run(command: &str, endpoints: &str) -> (i32, String) {
    let args: Vec<&str> = command.split(' ').chain(["--endpoints", endpoints]).collect();
    let output = tenure(&args);
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_counts_no_voters_before_any_member_has_served() {
    let (code, text) = run("doctor", &Mock::waiting(7, UNNAMED, &[UNNAMED]));
    assert!(code == 1 && text.contains("does not serve: no member serves clients yet"), "{text}");
    assert!(!text.contains("[member-unstarted]"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_quotes_the_reason_and_reports_the_missing_quorum() {
    let restarted = Mock::waiting(7, 1, &[1, 2, 3]);
    let empty = Mock::waiting(0, 0, &[0, 0, 0]);

    for (command, endpoint, subject) in [
        ("doctor", &restarted, "member m1"),
        ("doctor --user root:secret", &restarted, "the member"),
        ("doctor", &empty, "the member"),
    ] {
        let (code, text) = run(command, endpoint);
        let finding =
            format!("[member-waiting]: {subject} at {endpoint} is not serving clients yet: {REASON}\n");
        assert!(code == 1 && text.contains(&finding) && text.contains("[no-quorum]"), "{text}");
    }

    let server = Server::start();
    let (code, text) =
        run("doctor --max-fsync 1m --min-disk-space 0", &format!("{empty},{}", server.endpoint()));
    assert!(code == 1 && text.contains("[member-waiting]") && text.contains("found 1 problem"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes too long for the default run"]
async fn commands_skip_a_waiting_member_or_print_its_reason() {
    let waiting = Mock::waiting(0, 0, &[0, 0, 0]);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("backup.db");
    let server = Server::start();
    run_ok(&[
        "snapshot",
        "save",
        file.to_str().unwrap(),
        "--endpoints",
        &format!("{waiting},{}", server.endpoint()),
    ]);

    // Some of the commands retry for 10 s, so all run at once.
    let named = format!("{waiting} is not serving");
    std::thread::scope(|scope| {
        for (command, expected_code, expected_text) in [
            ("endpoint status", 0, "no leader"),
            ("endpoint status --cluster", 0, "no leader"),
            ("endpoint status --user root:secret", 3, "  waiting"),
            ("endpoint health", 1, "not healthy"),
            ("endpoint health --user root:secret", 3, "  no  "),
            ("member ls", 0, "voter"),
            ("member ls --user root:secret", 0, "may be outdated"),
            ("alarm list", 3, &named),
            ("get key --user root:secret", 3, &named),
        ] {
            let waiting = &waiting;
            scope.spawn(move || {
                let (code, text) = run(command, waiting);
                assert_eq!(code, expected_code, "{command}: {text}");
                assert!(text.contains(REASON) && text.contains(expected_text), "{command}: {text}");
            });
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn former_leader_is_a_split_only_if_it_does_not_step_down() {
    // Member 2 leads term 2. Member 1 claims term 1 in its first `stale_responses` responses.
    let member = |member_id: u64, stale_responses: usize| {
        let header = Some(ResponseHeader { cluster_id: 7, member_id, ..Default::default() });
        let responses = AtomicUsize::new(0);
        let status = move || {
            let leader = if responses.fetch_add(1, Ordering::Relaxed) < stale_responses { 1 } else { 2 };
            StatusResponse { header, leader, raft_term: leader, ..Default::default() }
        };
        Mock { status: Arc::new(status), listed: vec![1, 2], is_waiting: false }.start()
    };

    for (stale_responses, is_split) in [(1, false), (usize::MAX, true)] {
        let (_, text) = run("doctor", &format!("{},{}", member(1, stale_responses), member(2, 0)));
        assert_eq!(text.contains("[different-leaders]"), is_split, "{text}");
    }
}
