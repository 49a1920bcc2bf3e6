//! Tests calls that time out between their writes, as they do on a slow disk.
//!
//! `slow_sessions.c` is loaded into the server; it needs a C compiler.

use std::assert_matches;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tenure_grpc::tenure_v1::sessions_client::SessionsClient;
use tenure_harness::{Cluster, eventually};
use tenure_proto::tenure::v1::{CloseSessionRequest, FollowSessionRequest, OpenSessionRequest, ended};
use tokio::time::timeout;
use tonic::{Code, Request, Status};

const TIMEOUT: Duration = Duration::from_secs(30);
const ATTEMPT: Duration = Duration::from_secs(1);

/// Holds back the writes of the log until it is dropped.
struct Gate(PathBuf);

impl Gate {
    fn close(home: &Path) -> Gate {
        fs::create_dir(home.join("gate")).unwrap();
        Gate(home.join("gate"))
    }

    /// Lets the waiting write pass, and waits for the next one.
    fn advance(&self) {
        let waiting = self.0.join("waiting");
        eventually("a write waits", TIMEOUT, || fs::remove_file(&waiting).ok());
        eventually("another write follows", TIMEOUT, || waiting.exists().then_some(()));
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        fs::rename(&self.0, self.0.with_extension("open")).unwrap();
    }
}

fn start(home: &Path) -> Cluster {
    let library = crate::preload::build("slow_sessions.c", home);

    let mut cluster = Cluster::configured(1, |_, launch| {
        let gate = format!("GATE={}/gate", home.display());
        launch.wrapper = vec!["env".to_owned(), gate, format!("LD_PRELOAD={}", library.display())];
    });
    cluster.start_all();
    cluster
}

fn open(client_key: &str) -> OpenSessionRequest {
    OpenSessionRequest { ttl: 60, client_key: client_key.into(), ..Default::default() }
}

fn impatient<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(ATTEMPT);
    request
}

#[track_caller]
fn assert_timeout(status: &Status) {
    assert_matches!(status.code(), Code::Cancelled | Code::DeadlineExceeded, "{status}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a machine on which a request reaches the log within a second"]
async fn retry_gets_the_session_of_a_timed_out_attempt_before_its_own_writes() {
    let _machine = crate::MACHINE.write().await;
    let home = tempfile::tempdir().unwrap();
    let cluster = start(home.path());
    let mut sessions = SessionsClient::connect(cluster.members[0].endpoint()).await.unwrap();
    sessions.open(open("after the writes of the start")).await.unwrap();

    // The first attempt grants its lease only after its client has given up.
    let gate = Gate::close(home.path());
    assert_timeout(&sessions.open(impatient(open("key"))).await.unwrap_err());
    gate.advance();

    let mut retry = Box::pin(sessions.open(open("key")));
    assert!(timeout(ATTEMPT, &mut retry).await.is_err(), "the session is not written yet");
    gate.advance();
    assert!(retry.await.unwrap().into_inner().existed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a machine on which a request reaches the log within a second"]
async fn session_closes_although_the_call_times_out() {
    let _machine = crate::MACHINE.write().await;
    let home = tempfile::tempdir().unwrap();
    let cluster = start(home.path());
    let mut sessions = SessionsClient::connect(cluster.members[0].endpoint()).await.unwrap();
    let session = sessions.open(open("key")).await.unwrap().into_inner().session.unwrap().id;
    let mut reports = sessions.follow(FollowSessionRequest { session }).await.unwrap().into_inner();

    let gate = Gate::close(home.path());
    assert_timeout(&sessions.close(impatient(CloseSessionRequest { session })).await.unwrap_err());
    gate.advance();
    drop(gate);

    let ended = loop {
        if let Some(ended) = reports.message().await.unwrap().unwrap().ended {
            break ended;
        }
    };
    assert_eq!(ended.how(), ended::How::Closed);
}
