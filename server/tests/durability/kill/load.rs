//! The clients. Each sends requests of all kinds one after another, partly on keys shared with the
//! others, until the server is gone, and records the responses.

use prost::bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tenure_harness::history::{Outcome, Recorder, Request, Response, grpc};
use tonic::transport::Channel;
use tonic::{Code, Status};

/// Small enough that clients often use the same key.
const SHARED_KEYS: u32 = 60;
const PRIVATE_KEYS: u32 = 20;
const MAX_LEASES: usize = 12;

pub struct Worker {
    number: usize,
    rng: StdRng,
    /// Number of values made so far. It makes every value unique, so that each revision can be
    /// traced to its write.
    writes: u64,
    leases: Vec<i64>,
}

/// Error if the server is gone and the outcome of the last request is unknown.
struct Disconnected;

struct RecordingClient {
    number: usize,
    channel: Channel,
    recorder: Recorder,
}

impl Worker {
    pub fn new(number: usize, seed: u64) -> Worker {
        Worker { number, rng: StdRng::seed_from_u64(seed), writes: 0, leases: Vec::new() }
    }

    pub async fn run(mut self, endpoint: String, recorder: Recorder) -> Worker {
        // The server may be killed before the first connection.
        if let Some(channel) = grpc::connect(&endpoint).await {
            let client = RecordingClient { number: self.number, channel, recorder };
            while self.send_random_request(&client).await.is_ok() {}
        }
        self
    }

    async fn send_random_request(&mut self, client: &RecordingClient) -> Result<(), Disconnected> {
        let request = match self.rng.random_range(0..100) {
            0..40 => self.put(),
            40..50 => Request::Delete { key: self.shared_key(), range_end: Bytes::new() },
            50..55 => Request::Delete {
                key: format!("own/{}/", self.number).into(),
                range_end: format!("own/{}0", self.number).into(),
            },
            55..75 => self.txn(client).await?,
            75..85 => Request::Get { key: self.shared_key(), serializable: false },
            85..95 if self.leases.len() < MAX_LEASES => self.put_with_new_lease(client).await?,
            _ if self.leases.is_empty() => return Ok(()),
            _ => {
                let index = self.rng.random_range(0..self.leases.len());
                Request::Revoke { lease: self.leases.swap_remove(index) }
            }
        };
        client.call(request).await.map(drop)
    }

    fn shared_key(&mut self) -> Bytes {
        format!("shared/{:02}", self.rng.random_range(0..SHARED_KEYS)).into()
    }

    fn private_key(&mut self) -> Bytes {
        format!("own/{}/{:02}", self.number, self.rng.random_range(0..PRIVATE_KEYS)).into()
    }

    fn value(&mut self) -> Bytes {
        self.writes += 1;
        let mut value = format!("{}:{}:", self.number, self.writes).into_bytes();
        let prefix_len = value.len();

        // Long values span many pages of a file. They are random, so that they cannot be
        // compressed.
        let size = match self.rng.random_range(0..100) {
            0 => self.rng.random_range(0..500_000),
            1..20 => self.rng.random_range(0..40_000),
            _ => 0,
        };

        value.resize(prefix_len + size, 0);
        self.rng.fill(&mut value[prefix_len..]);
        value.into()
    }

    /// Returns one of this worker's leases, or 0 for none.
    fn random_lease(&mut self) -> i64 {
        match self.leases.len() {
            0 => 0,
            held if self.rng.random_bool(0.5) => self.leases[self.rng.random_range(0..held)],
            _ => 0,
        }
    }

    fn put(&mut self) -> Request {
        let key = if self.rng.random_bool(0.5) { self.shared_key() } else { self.private_key() };
        Request::Put { key, value: self.value(), lease: self.random_lease() }
    }

    /// Reads a shared key, and returns a transaction that writes several keys unless another client
    /// has changed that key in the meantime.
    async fn txn(&mut self, client: &RecordingClient) -> Result<Request, Disconnected> {
        let key = self.shared_key();
        let mod_revision = match client.call(Request::Get { key: key.clone(), serializable: false }).await? {
            Response::Got(Some(kv)) => kv.mod_revision,
            _ => 0,
        };

        let pairs = self.rng.random_range(1..5);
        let first = self.rng.random_range(0..PRIVATE_KEYS);
        let mut then =
            vec![Request::Put { key: key.clone(), value: self.value(), lease: self.random_lease() }];
        for next in 0..pairs {
            let private_key = format!("own/{}/{:02}", self.number, (first + next) % PRIVATE_KEYS).into();
            then.push(Request::Put { key: private_key, value: self.value(), lease: self.random_lease() });
        }
        let deleted_key = format!("own/{}/{:02}", self.number, (first + pairs) % PRIVATE_KEYS).into();
        then.push(Request::Delete { key: deleted_key, range_end: Bytes::new() });

        let otherwise = vec![Request::Put { key: "shared/lost".into(), value: self.value(), lease: 0 }];
        Ok(Request::Txn { key, mod_revision, then, otherwise })
    }

    /// Grants a lease that outlasts the test, and returns a put that attaches a key to it.
    async fn put_with_new_lease(&mut self, client: &RecordingClient) -> Result<Request, Disconnected> {
        let id = if self.rng.random_bool(0.5) { self.rng.random_range(1..i64::MAX) } else { 0 };
        let grant = Request::Grant { lease: id, ttl_s: self.rng.random_range(3_000..9_000) };
        let Response::Granted { lease, .. } = client.call(grant).await? else {
            unreachable!("a grant has no other response")
        };

        self.leases.push(lease);
        Ok(Request::Put { key: self.private_key(), value: self.value(), lease })
    }
}

impl RecordingClient {
    /// Sends a request and records it. Panics if it is refused, because these clients send no
    /// request that a running server may refuse.
    async fn call(&self, request: Request) -> Result<Response, Disconnected> {
        let operation = self.recorder.start(self.number, 0, request.clone());

        match grpc::send(self.channel.clone(), &request).await {
            Ok((header, response)) => {
                self.recorder.complete(operation, Outcome::Done(header, response.clone()));
                Ok(response)
            }
            Err(status) => {
                assert!(is_disconnection(&status), "unexpected error: {status:?}");
                self.recorder.complete(operation, Outcome::Unknown(status.message().to_owned()));
                Err(Disconnected)
            }
        }
    }
}

/// Returns true for the errors of a broken connection, whose code depends on where it broke, and of
/// a server that is shutting down.
fn is_disconnection(status: &Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Internal)
        && !status.message().contains("mvcc")
}
