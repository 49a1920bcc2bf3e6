//! A lock holder in its own process, so that it can be stopped and killed as a whole. The process
//! runs this test program again, with its parameters in an environment variable. It adds elements
//! to sets, each under its own session, and records the responses.
//!
//! The holder does not know about the faults. It checks neither the time nor whether it still holds
//! the lock, because that is the purpose of the guard.

use std::fs::File;
use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_grpc::etcdserverpb::lease_client::LeaseClient;
use tenure_grpc::tenure_v1::locks_client::LocksClient;
use tenure_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
};
use tenure_proto::tenure::v1::acquire_lock_response::Outcome;
use tenure_proto::tenure::v1::{AcquireLockRequest, LockGrant, LockSpec, ReleaseLockRequest};
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use super::SETS;
use super::checker::{ElementState, Entry};
use crate::caller::connect;

/// Environment variable with the holder's parameters; see [`HolderConfig`].
pub const CONFIG_VARIABLE: &str = "TENURE_HOLDER";
/// Name of the test that calls [`run`] instead of testing if [`CONFIG_VARIABLE`] is set.
pub const TEST_NAME: &str = "fencing::no_acknowledged_element_is_lost_with_the_guard";
/// Shortest TTL that the servers grant at their election timeout.
const TTL_S: i64 = 2;
/// Time limit for one call. A killed member never responds.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const RENEWAL_PAUSE: Duration = Duration::from_millis(400);
/// Maximum time between reading and writing a set.
const MAX_HOLD_MS: u64 = 60;

/// Parameters of a holder.
pub struct HolderConfig {
    pub number: usize,
    /// Number of times that this holder was killed before.
    pub restarts: usize,
    pub seed: u64,
    pub guarded: bool,
    pub journal: String,
    pub endpoints: Vec<String>,
}

pub fn key(set: usize) -> String {
    format!("set {set}")
}

/// Runs a holder until its standard input is closed. `config` is the value of [`CONFIG_VARIABLE`].
pub async fn run(config: &str) {
    let config = HolderConfig::parse(config);
    let stop = Arc::new(AtomicBool::new(false));
    let stop_signal = stop.clone();
    // The parent process closes this input to end the holder. It is also closed if the parent dies.
    std::thread::spawn(move || {
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        stop_signal.store(true, Ordering::Relaxed);
    });

    let journal = File::options().append(true).open(&config.journal).unwrap();
    let rng = StdRng::seed_from_u64(config.seed ^ (config.number as u64) << 32 ^ config.restarts as u64);
    let endpoint_index = config.number;
    let mut holder = Holder { config, journal, rng, endpoint_index, channel: None };

    let mut sequence = 0;
    while !stop.load(Ordering::Relaxed) {
        sequence += 1;
        if holder.add(sequence).await.is_none() {
            // Tries another member, which may be reachable.
            holder.endpoint_index += 1;
            holder.channel = None;
            sleep(Duration::from_millis(20)).await;
        }
    }
}

impl HolderConfig {
    /// Returns the parameters as text for the environment variable.
    pub fn encode(&self) -> String {
        let HolderConfig { number, restarts, seed, guarded, journal, endpoints } = self;
        format!("{number} {restarts} {seed} {guarded} {journal} {}", endpoints.join(" "))
    }

    fn parse(text: &str) -> HolderConfig {
        let words: Vec<&str> = text.split(' ').collect();
        let [number, restarts, seed, guarded, journal, ref endpoints @ ..] = words[..] else {
            panic!("{CONFIG_VARIABLE} is too short: {text}");
        };
        HolderConfig {
            number: number.parse().unwrap(),
            restarts: restarts.parse().unwrap(),
            seed: seed.parse().unwrap(),
            guarded: guarded.parse().unwrap(),
            journal: journal.to_owned(),
            endpoints: endpoints.iter().map(|&endpoint| endpoint.to_owned()).collect(),
        }
    }
}

struct Holder {
    config: HolderConfig,
    journal: File,
    rng: StdRng,
    /// Index of the endpoint in use, modulo their number.
    endpoint_index: usize,
    channel: Option<Channel>,
}

impl Holder {
    /// Acquires a lock under a new session, adds an element to its set, and releases the lock
    /// unless a call fails.
    async fn add(&mut self, sequence: usize) -> Option<()> {
        let channel = self.channel().await?;
        let element = format!("{}.{}-{sequence}", self.config.number, self.config.restarts);
        let session = i64::from(self.rng.random_range(1..i32::MAX)) << 8 | self.config.number as i64;
        let mut lease = LeaseClient::new(channel.clone());
        try_call(lease.lease_grant(LeaseGrantRequest { id: session, ttl: TTL_S })).await?;

        let renewal = tokio::spawn(renew(lease.clone(), session));
        let added = self.hold(channel, session, element).await;
        renewal.abort();

        // About one in ten sessions is left to expire.
        if self.rng.random_bool(0.9) {
            let _ = try_call(lease.lease_revoke(LeaseRevokeRequest { id: session })).await;
        }
        added
    }

    async fn hold(&mut self, channel: Channel, session: i64, element: String) -> Option<()> {
        let set = self.rng.random_range(0..SETS);
        let mut locks = LocksClient::new(channel.clone());
        let grant = acquire(&mut locks, set, session).await?;

        let mut kv = KvClient::new(channel);
        let read = try_call(kv.range(RangeRequest { key: key(set).into(), ..Default::default() })).await?;
        let before = read.kvs.first().map(|kv| String::from_utf8(kv.value.to_vec()).unwrap());
        let mut entry = Entry { state: ElementState::Holds, set, element, token: grant.token, revision: 0 };
        self.record(&entry);
        sleep(Duration::from_millis(self.rng.random_range(0..MAX_HOLD_MS))).await;

        let mut request = Request::new(PutRequest {
            key: key(set).into(),
            value: format!("{} {}", before.unwrap_or_default(), entry.element).into(),
            ..PutRequest::default()
        });
        if self.config.guarded {
            request.metadata_mut().insert("tenure-guard", grant.guard?.text.parse().ok()?);
        }

        entry.state = match timeout(CALL_TIMEOUT, kv.put(request)).await {
            Ok(Ok(response)) => {
                entry.revision = response.into_inner().header.unwrap_or_default().revision;
                ElementState::Wrote
            }
            Ok(Err(status)) if status.code() == Code::FailedPrecondition => ElementState::Refused,
            // The element may have been written or not.
            Ok(Err(_)) | Err(_) => ElementState::Unsure,
        };
        self.record(&entry);
        if entry.state == ElementState::Unsure {
            return None;
        }

        let release = ReleaseLockRequest { name: key(set), token: grant.token, ..Default::default() };
        try_call(locks.release(release)).await.map(|_| ())
    }

    async fn channel(&mut self) -> Option<Channel> {
        if self.channel.is_none() {
            self.channel =
                connect(&self.config.endpoints[self.endpoint_index % self.config.endpoints.len()]).await;
        }
        self.channel.clone()
    }

    /// Appends an entry to the journal in a single write, so that a killed holder leaves no partial
    /// line.
    fn record(&mut self, entry: &Entry) {
        self.journal.write_all(format!("{entry}\n").as_bytes()).unwrap();
    }
}

async fn acquire(locks: &mut LocksClient<Channel>, set: usize, session_id: i64) -> Option<LockGrant> {
    let request = AcquireLockRequest {
        locks: vec![LockSpec { name: key(set), ..LockSpec::default() }],
        session_id,
        owner_id: "holder".into(),
        wait_ms: Some(20_000),
        ..AcquireLockRequest::default()
    };

    let response = timeout(Duration::from_secs(30), locks.acquire(request)).await.ok()?.ok()?.into_inner();
    if response.outcome() != Outcome::Granted { None } else { response.grants.into_iter().next() }
}

async fn renew(mut lease: LeaseClient<Channel>, id: i64) {
    loop {
        sleep(RENEWAL_PAUSE).await;
        let requests = tokio_stream::iter([LeaseKeepAliveRequest { id }]);
        if let Ok(Ok(responses)) = timeout(CALL_TIMEOUT, lease.lease_keep_alive(requests)).await {
            let _ = timeout(CALL_TIMEOUT, responses.into_inner().message()).await;
        }
    }
}

async fn try_call<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Option<T> {
    Some(timeout(CALL_TIMEOUT, call).await.ok()?.ok()?.into_inner())
}
