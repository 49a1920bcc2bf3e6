//! Restarts three members one after the other under load, as an upgrade does. No request may fail,
//! and none may wait longer than an election takes. The longest wait is printed.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_harness::Cluster;
use tenure_proto::etcdserverpb::{PutRequest, RangeRequest};
use tonic::transport::{Channel, Endpoint};
use tonic::{ConnectError, Status};

const CLIENTS: u64 = 64;
/// Pause of a client between two writes. It limits the load, but still leaves many requests in
/// progress whenever a member stops.
const PAUSE: Duration = Duration::from_millis(2);
/// Long enough that a machine busy with other tests causes no election. It is also the limit for
/// the wait of a request.
const ELECTION: Duration = Duration::from_secs(4);
const TIMING: [&str; 4] = ["--heartbeat-interval", "400", "--election-timeout", "4000"];

/// Reads and writes a key of its own, each time through the next member.
struct Client {
    key: Vec<u8>,
    members: Vec<KvClient<Channel>>,
    /// Number of requests so far. It also selects the member for each request.
    requests: u64,
    longest: Duration,
}

impl Client {
    fn new(number: u64, endpoints: &[String]) -> Client {
        let connect =
            |url: &String| KvClient::new(Endpoint::from_shared(url.clone()).unwrap().connect_lazy());
        Client {
            key: format!("client {number}").into_bytes(),
            members: endpoints.iter().map(connect).collect(),
            requests: number,
            longest: Duration::ZERO,
        }
    }

    /// Sends a request to one member after the other, as long as it certainly never left this
    /// process. Client libraries retry every request in that case.
    async fn request<T>(
        &mut self,
        send: impl Fn(KvClient<Channel>) -> BoxFuture<'static, Result<T, Status>>,
    ) -> Result<T, Status> {
        let started = Instant::now();
        loop {
            self.requests += 1;
            let member = (self.requests % self.members.len() as u64) as usize;
            match send(self.members[member].clone()).await {
                Err(status) if never_sent(&status) => tokio::time::sleep(Duration::from_millis(1)).await,
                outcome => {
                    self.longest = self.longest.max(started.elapsed());
                    return outcome;
                }
            }
        }
    }

    async fn write_and_read(&mut self, value: u64) -> Result<(), Status> {
        let key = Bytes::from(self.key.clone());
        let value = Bytes::copy_from_slice(&value.to_be_bytes());
        let put = PutRequest { key: key.clone(), value: value.clone(), ..Default::default() };
        let range = RangeRequest { key, ..Default::default() };

        self.request(|mut member| {
            let put = put.clone();
            Box::pin(async move { member.put(put).await })
        })
        .await?;

        let read = self.request(|mut member| {
            let range = range.clone();
            Box::pin(async move { member.range(range).await })
        });
        assert_eq!(read.await?.into_inner().kvs[0].value, value, "a read does not see the write before it");
        Ok(())
    }

    /// Writes and reads until `stop` is set. Returns the longest wait for a response.
    async fn run(mut self, stop: Arc<AtomicBool>) -> Result<Duration, Status> {
        let mut value = 0;
        while !stop.load(Ordering::Relaxed) {
            value += 1;
            self.write_and_read(value).await?;
            tokio::time::sleep(PAUSE).await;
        }
        Ok(self.longest)
    }
}

/// Returns true if no connection was made, or if it closed while the request was still queued.
fn never_sent(status: &Status) -> bool {
    let mut cause = status.source();
    while let Some(error) = cause {
        if error.is::<ConnectError>() || error.downcast_ref().is_some_and(hyper::Error::is_canceled) {
            return true;
        }
        // h2 gives this error only to requests that come after the last one that a member accepts.
        if format!("{error:?}").contains(r#"GoAway(b"", NO_ERROR, Remote)"#) {
            return true;
        }
        cause = error.source();
    }
    false
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn rolling_restart_fails_no_request() {
    let _machine = crate::MACHINE.write().await;
    let mut cluster = Cluster::start_with(3, &TIMING);
    let endpoints = cluster.endpoints();
    let stop = Arc::new(AtomicBool::new(false));

    // The kernel resets connections that a stopping member has not accepted yet, so each client first
    // reaches all members.
    let connecting = (0..CLIENTS).map(async |number| {
        let mut client = Client::new(number, &endpoints);
        for _ in &endpoints {
            client.write_and_read(0).await.unwrap();
        }
        client
    });
    let clients = futures::future::join_all(connecting).await;
    let clients: Vec<_> = clients.into_iter().map(|client| tokio::spawn(client.run(stop.clone()))).collect();

    let mut remaining = vec![0, 1, 2];
    while !remaining.is_empty() {
        // The leader is restarted first if it has not been yet, because that is the hardest case.
        let leader = cluster.leader().await;
        let next = remaining.iter().position(|member| *member == leader).unwrap_or(0);
        let member = remaining.remove(next);
        tokio::task::block_in_place(|| {
            cluster.members[member].stop();
            cluster.members[member].restart();
        });
        cluster.wait_until_caught_up(member).await;
    }

    stop.store(true, Ordering::Relaxed);
    let mut longest = Duration::ZERO;
    let mut failures = Vec::new();
    for client in clients {
        match client.await.unwrap() {
            Ok(waited) => longest = longest.max(waited),
            Err(status) => failures.push(status.to_string()),
        }
    }

    assert!(failures.is_empty(), "{} clients had a request fail: {failures:#?}", failures.len());
    println!(
        "three members restarted under {CLIENTS} clients: the longest wait for an answer was {longest:?}"
    );
    assert!(longest < ELECTION, "a request waited {longest:?}");

    for member in &cluster.members {
        assert!(!member.log().contains("aborting requests"), "a member did not end its requests in time");
        assert!(!member.log().contains("openraft"), "the log contains lines from openraft");
        assert!(member.log().contains("a leader was elected"), "a member did not log the election");
    }
}
