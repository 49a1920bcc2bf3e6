//! Tests the responses to keepalives on an overloaded cluster, which receives more writes than it
//! admits at once, renewals whose responses are not read, and watches that are not read. Only the
//! TTL and `Unavailable` are allowed. The error that excess writes receive is not, because Patroni
//! treats it as the loss of its lease. No client may be told that a lease is gone before its last
//! acknowledged TTL has passed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_grpc::etcdserverpb::lease_client::LeaseClient;
use tenure_grpc::etcdserverpb::watch_client::WatchClient;
use tenure_grpc::tenure_v1::sessions_client::SessionsClient;
use tenure_harness::Cluster;
use tenure_harness::http::Request;
use tenure_proto::etcdserverpb::watch_request::RequestUnion;
use tenure_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, PutRequest, WatchCreateRequest,
    WatchRequest,
};
use tenure_proto::tenure::v1::BeatRequest;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

/// Longer than [`WAIT_TIMEOUT`], for which the test may freeze the quorum. No lease can be renewed meanwhile.
const TTL: i64 = 300;
const LEASES: usize = 12;
/// Number of concurrent writes. A member admits 16,384.
const WRITERS: usize = 18_000;
const CONNECTIONS: usize = 24;
/// Number of keepalive streams, and of watch streams, whose responses are never read. `RENEWALS`
/// and `WATCHES` are the requests on each.
const UNREAD_STREAMS: usize = 20;
const RENEWALS: usize = 5_000;
const WATCHES: usize = 20;
/// Time after which a caller gives up.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
const PAUSE: Duration = Duration::from_millis(5);
/// Time limit for anything that must happen.
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
const LONG_RUN: Duration = Duration::from_mins(1);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Ttl(i64),
    /// The server reported a TTL of 0 before the last acknowledged TTL had passed.
    Early,
    Refused(String, String),
    /// No response in time, or the connection broke.
    NoResponse,
}

/// Ways to renew a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Protocol {
    Stream,
    Beat,
    Gateway,
}

struct Renewers {
    leases: Vec<i64>,
    /// Time until which each lease must live.
    deadlines: Mutex<Vec<Instant>>,
    renewed: AtomicUsize,
    stop: AtomicBool,
}

impl Renewers {
    async fn run(
        self: Arc<Self>,
        endpoint: String,
        protocol: Protocol,
    ) -> BTreeMap<(Protocol, Outcome), usize> {
        let channel = Endpoint::from_shared(endpoint.clone()).unwrap().connect_lazy();
        let mut tally = BTreeMap::new();
        let mut stream = None;

        for lease in (0..LEASES).cycle() {
            if self.stop.load(Ordering::Relaxed) {
                break;
            }

            let id = self.leases[lease];
            let sent_at = Instant::now();
            let renewal = async {
                match protocol {
                    Protocol::Stream => renew_on_stream(&channel, &mut stream, id).await,
                    Protocol::Beat => renew_session(&channel, id).await,
                    Protocol::Gateway => renew_over_http(&endpoint, id).await,
                }
            };
            let outcome = match tokio::time::timeout(CALL_TIMEOUT, renewal).await {
                Ok(Ok(ttl)) => self.record_ttl(lease, sent_at, ttl),
                Ok(Err(outcome)) => outcome,
                Err(_) => Outcome::NoResponse,
            };

            if !matches!(outcome, Outcome::Ttl(_)) {
                stream = None;
            }
            *tally.entry((protocol, outcome)).or_default() += 1;
            tokio::time::sleep(PAUSE).await;
        }
        tally
    }

    fn record_ttl(&self, lease: usize, sent_at: Instant, ttl: i64) -> Outcome {
        let deadline = &mut self.deadlines.lock()[lease];
        if ttl > 0 {
            *deadline = (*deadline).max(sent_at + Duration::from_secs(ttl.unsigned_abs()));
            self.renewed.fetch_add(1, Ordering::Relaxed);
        } else if Instant::now() < *deadline {
            return Outcome::Early;
        }
        Outcome::Ttl(ttl)
    }

    /// Waits for further renewals by any caller.
    async fn wait_for_renewals(&self, renewals: usize) {
        wait_for_increase(&self.renewed, renewals, "renewals continue").await;
    }
}

/// Waits until the counter has grown by `more`.
async fn wait_for_increase(counter: &AtomicUsize, more: usize, condition: &str) {
    let goal = counter.load(Ordering::Relaxed) + more;
    let waiting = async {
        while counter.load(Ordering::Relaxed) < goal {
            tokio::time::sleep(PAUSE).await;
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, waiting).await.expect(condition);
}

type Stream = (tokio::sync::mpsc::Sender<LeaseKeepAliveRequest>, tonic::Streaming<LeaseKeepAliveResponse>);

/// Sends a keepalive on a stream that stays open for the next ones.
async fn renew_on_stream(channel: &Channel, stream: &mut Option<Stream>, id: i64) -> Result<i64, Outcome> {
    let request = LeaseKeepAliveRequest { id };
    if stream.is_none() {
        let (sender, requests) = tokio::sync::mpsc::channel(1);
        sender.send(request).await.map_err(|_| Outcome::NoResponse)?;
        let requests = tokio_stream::wrappers::ReceiverStream::new(requests);
        let responses =
            LeaseClient::new(channel.clone()).lease_keep_alive(requests).await.map_err(error_outcome)?;
        *stream = Some((sender, responses.into_inner()));
    } else if let Some((sender, _)) = stream {
        sender.send(request).await.map_err(|_| Outcome::NoResponse)?;
    }

    let (_, responses) = stream.as_mut().expect("it was opened");
    Ok(responses.message().await.map_err(error_outcome)?.ok_or(Outcome::NoResponse)?.ttl)
}

async fn renew_session(channel: &Channel, id: i64) -> Result<i64, Outcome> {
    let response = SessionsClient::new(channel.clone())
        .beat(BeatRequest { sessions: vec![id], ..Default::default() })
        .await;
    Ok(response.map_err(error_outcome)?.into_inner().beats[0].ttl)
}

/// Sends a keepalive as Patroni does: one request, after whose response the stream ends.
async fn renew_over_http(endpoint: &str, id: i64) -> Result<i64, Outcome> {
    let body = format!(r#"{{"ID":"{id}"}}"#);
    let headers = "Content-Type: application/json\r\n";
    let request = Request { headers, ..Request::post("/v3/lease/keepalive", &body) }.to_string();

    let exchange = async {
        let mut connection = TcpStream::connect(endpoint.trim_start_matches("http://")).await?;
        connection.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        connection.read_to_string(&mut response).await?;
        Ok::<_, std::io::Error>(response)
    };
    let response = exchange.await.map_err(|_| Outcome::NoResponse)?;

    // The JSON object is on one line, whether the body is chunked or not.
    let line = response.lines().find(|line| line.starts_with('{')).ok_or(Outcome::NoResponse)?;
    let json: serde_json::Value =
        serde_json::from_str(line).map_err(|_| Outcome::Refused("no JSON".into(), response.clone()))?;
    match json.get("result") {
        Some(result) => Ok(result["TTL"].as_str().map_or(0, |ttl| ttl.parse().unwrap())),
        None => {
            let error = if json["error"].is_object() { &json["error"] } else { &json };
            let code = Code::from(i32::try_from(error["code"].as_i64().unwrap_or_default()).unwrap());
            Err(Outcome::Refused(format!("{code:?}"), error["message"].as_str().unwrap_or_default().into()))
        }
    }
}

/// Converts an error. Errors that the client's library produces for a broken connection are not
/// responses of a server.
fn error_outcome(status: Status) -> Outcome {
    if std::error::Error::source(&status).is_some() {
        return Outcome::NoResponse;
    }
    Outcome::Refused(format!("{:?}", status.code()), status.message().to_owned())
}

/// Excess load, which ends when this is dropped.
struct Flood {
    tasks: JoinSet<()>,
    refused: Arc<AtomicUsize>,
}

impl Flood {
    fn start(endpoint: &str, lease: i64) -> Flood {
        let mut flood = Flood { tasks: JoinSet::new(), refused: Arc::default() };
        let channel = || Endpoint::from_shared(endpoint.to_owned()).unwrap().connect_lazy();
        let channels: Vec<Channel> = (0..CONNECTIONS).map(|_| channel()).collect();

        for writer in 0..WRITERS {
            let channel = channels[writer % CONNECTIONS].clone();
            let refused = flood.refused.clone();
            flood.tasks.spawn(write(channel, writer, refused));
        }

        for _ in 0..UNREAD_STREAMS {
            flood.tasks.spawn(renew_without_reading(channel(), lease));
            flood.tasks.spawn(watch_without_reading(channel()));
        }
        flood
    }
}

/// Writes again as soon as each response arrives.
async fn write(channel: Channel, writer: usize, refused: Arc<AtomicUsize>) {
    loop {
        let put = PutRequest { key: format!("flood/{writer}").into(), ..PutRequest::default() };
        let result = KvClient::new(channel.clone()).put(put).await;
        if result.is_err_and(|status| status.message() == "etcdserver: too many requests") {
            refused.fetch_add(1, Ordering::Relaxed);
        }
    }
}

async fn renew_without_reading(channel: Channel, id: i64) {
    let requests = tokio_stream::iter(vec![LeaseKeepAliveRequest { id }; RENEWALS]);
    let _unread = LeaseClient::new(channel).lease_keep_alive(requests.chain(tokio_stream::pending())).await;
    std::future::pending().await
}

async fn watch_without_reading(channel: Channel) {
    let create =
        WatchCreateRequest { key: "flood/".into(), range_end: "flood0".into(), ..Default::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = tokio_stream::iter(vec![request; WATCHES]).chain(tokio_stream::pending());
    let _unread = WatchClient::new(channel).watch(requests).await;
    std::future::pending().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn keepalive_under_overload_returns_ttl_or_unavailable() {
    let _machine = crate::MACHINE.write().await;
    let cluster = Cluster::start(3);
    let mut client = LeaseClient::connect(cluster.members[0].endpoint()).await.unwrap();
    let mut leases = Vec::new();
    let mut deadlines = Vec::new();
    for _ in 0..LEASES {
        deadlines.push(Instant::now());
        leases.push(client.lease_grant(LeaseGrantRequest { ttl: TTL, id: 0 }).await.unwrap().into_inner().id);
    }

    let lease = leases[0];
    let renewed = AtomicUsize::new(0);
    let stop = AtomicBool::new(false);
    let renewers = Arc::new(Renewers { leases, deadlines: Mutex::new(deadlines), renewed, stop });
    let mut tasks = JoinSet::new();
    for endpoint in cluster.endpoints() {
        for protocol in [Protocol::Stream, Protocol::Beat, Protocol::Gateway] {
            tasks.spawn(renewers.clone().run(endpoint.clone(), protocol));
        }
    }
    renewers.wait_for_renewals(200).await;

    let flooded = cluster.leader().await;
    let flood = Flood::start(&cluster.members[flooded].endpoint(), lease);
    let started = Instant::now();
    loop {
        // With the other members frozen nothing can be committed, so writes accumulate up to the
        // limit on any machine.
        let others = || cluster.members.iter().enumerate().filter(|(member, _)| *member != flooded);
        others().for_each(|(_, member)| member.freeze());
        wait_for_increase(&flood.refused, 100, "excess writes are refused").await;
        others().for_each(|(_, member)| member.resume());
        renewers.wait_for_renewals(200).await;
        if !tenure_harness::long() || started.elapsed() > LONG_RUN {
            break;
        }
    }

    eprintln!("{} writes were refused", flood.refused.load(Ordering::Relaxed));
    drop(flood);
    renewers.wait_for_renewals(200).await;

    renewers.stop.store(true, Ordering::Relaxed);
    let mut tally = BTreeMap::new();
    while let Some(counts) = tasks.join_next().await {
        counts.unwrap().into_iter().for_each(|(outcome, count)| *tally.entry(outcome).or_insert(0) += count);
    }
    eprintln!("{tally:#?}");

    let allowed = |outcome: &Outcome| match outcome {
        Outcome::Ttl(ttl) => *ttl == TTL,
        Outcome::Refused(code, _) => *code == format!("{:?}", Code::Unavailable),
        Outcome::Early => false,
        Outcome::NoResponse => true,
    };
    let wrong: Vec<_> = tally.keys().filter(|(_, outcome)| !allowed(outcome)).collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}
