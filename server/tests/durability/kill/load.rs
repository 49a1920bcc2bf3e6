//! The clients. Each sends requests of all kinds one after another, partly on keys shared with the
//! others, until the server is gone, and records the responses.

use std::sync::Arc;

use prost::bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tenure_grpc::etcdserverpb::{kv_client::KvClient, lease_client::LeaseClient};
use tenure_proto::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, RangeRequest, ResponseHeader,
};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};

use super::journal::{Journal, Read};
use super::model::{self, Write};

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
    kv: KvClient<Channel>,
    lease: LeaseClient<Channel>,
    journal: Arc<Journal>,
}

impl Worker {
    pub fn new(number: usize, seed: u64) -> Worker {
        Worker { number, rng: StdRng::seed_from_u64(seed), writes: 0, leases: Vec::new() }
    }

    pub async fn run(mut self, endpoint: String, journal: Arc<Journal>) -> Worker {
        let endpoint = Endpoint::from_shared(endpoint).expect("the endpoint is a valid URL");
        // The server may be killed before the first connection.
        if let Ok(channel) = endpoint.connect().await {
            let mut client = RecordingClient {
                kv: KvClient::new(channel.clone()),
                lease: LeaseClient::new(channel),
                journal,
            };
            while self.send_random_request(&mut client).await.is_ok() {}
        }
        self
    }

    async fn send_random_request(&mut self, client: &mut RecordingClient) -> Result<(), Disconnected> {
        match self.rng.random_range(0..100) {
            0..40 => {
                let write = self.put();
                client.put(write).await
            }
            40..50 => client.delete(self.shared_key(), Bytes::new()).await,
            50..55 => {
                let worker = self.number;
                client.delete(format!("own/{worker}/").into(), format!("own/{worker}0").into()).await
            }
            55..75 => self.txn(client).await,
            75..85 => client.read(self.shared_key()).await.map(drop),
            85..95 => self.grant(client).await,
            _ => self.revoke(client).await,
        }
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

    fn put(&mut self) -> Write {
        let key = if self.rng.random_bool(0.5) { self.shared_key() } else { self.private_key() };
        Write::Put { key, value: self.value(), lease: self.random_lease() }
    }

    /// Writes several keys in a transaction, whose condition another client may have invalidated.
    async fn txn(&mut self, client: &mut RecordingClient) -> Result<(), Disconnected> {
        let key = self.shared_key();
        let unchanged_since = client.read(key.clone()).await?;

        let pairs = self.rng.random_range(1..5);
        let first = self.rng.random_range(0..PRIVATE_KEYS);
        let mut then = vec![Write::Put { key: key.clone(), value: self.value(), lease: self.random_lease() }];
        for next in 0..pairs {
            let private_key = format!("own/{}/{:02}", self.number, (first + next) % PRIVATE_KEYS).into();
            then.push(Write::Put { key: private_key, value: self.value(), lease: self.random_lease() });
        }
        let deleted_key = format!("own/{}/{:02}", self.number, (first + pairs) % PRIVATE_KEYS).into();
        then.push(Write::Delete { from: deleted_key, to: Bytes::new() });

        let otherwise = vec![Write::Put { key: "shared/lost".into(), value: self.value(), lease: 0 }];
        client.txn(Write::Txn { key, unchanged_since, then, otherwise }).await
    }

    async fn grant(&mut self, client: &mut RecordingClient) -> Result<(), Disconnected> {
        if self.leases.len() >= MAX_LEASES {
            return self.revoke(client).await;
        }

        let id = if self.rng.random_bool(0.5) { self.rng.random_range(1..i64::MAX) } else { 0 };
        let lease = client.grant(id, self.rng.random_range(3_000..9_000)).await?;
        self.leases.push(lease);
        client.put(Write::Put { key: self.private_key(), value: self.value(), lease }).await
    }

    async fn revoke(&mut self, client: &mut RecordingClient) -> Result<(), Disconnected> {
        if self.leases.is_empty() {
            return Ok(());
        }
        let lease = self.leases.swap_remove(self.rng.random_range(0..self.leases.len()));
        client.revoke(lease).await
    }
}

impl RecordingClient {
    async fn put(&mut self, write: Write) -> Result<(), Disconnected> {
        let Write::Put { key, value, lease } = &write else { panic!("not a put: {write:?}") };
        let Some(response) = response_if_known(self.kv.put(model::put(key, value, *lease)).await) else {
            self.journal.record_unanswered(write);
            return Err(Disconnected);
        };

        self.journal.acknowledge(revision(response.header), write);
        Ok(())
    }

    async fn delete(&mut self, from: Bytes, to: Bytes) -> Result<(), Disconnected> {
        let request = DeleteRangeRequest { key: from.clone(), range_end: to.clone(), ..Default::default() };
        let write = Write::Delete { from, to };
        let Some(response) = response_if_known(self.kv.delete_range(request).await) else {
            self.journal.record_unanswered(write);
            return Err(Disconnected);
        };

        if response.deleted > 0 {
            self.journal.acknowledge(revision(response.header), write);
        }
        Ok(())
    }

    async fn txn(&mut self, write: Write) -> Result<(), Disconnected> {
        let Write::Txn { key, unchanged_since, then, otherwise } = &write else {
            panic!("not a txn: {write:?}")
        };

        let request = model::txn(key, *unchanged_since, then, otherwise);
        let Some(response) = response_if_known(self.kv.txn(request).await) else {
            self.journal.record_unanswered(write);
            return Err(Disconnected);
        };

        self.journal.acknowledge(revision(response.header), write);
        Ok(())
    }

    /// Returns the revision of the key's last change, or 0 if it does not exist.
    async fn read(&mut self, key: Bytes) -> Result<i64, Disconnected> {
        let request = RangeRequest { key: key.clone(), ..Default::default() };
        let response = response_if_known(self.kv.range(request).await).ok_or(Disconnected)?;

        let pair = response.kvs.into_iter().next();
        let mod_revision = pair.as_ref().map_or(0, |pair| pair.mod_revision);
        self.journal.entries().reads.push(Read { revision: revision(response.header), key, pair });
        Ok(mod_revision)
    }

    async fn grant(&mut self, id: i64, ttl: i64) -> Result<i64, Disconnected> {
        let Some(response) = response_if_known(self.lease.lease_grant(LeaseGrantRequest { ttl, id }).await)
        else {
            let mut entries = self.journal.entries();
            if id == 0 {
                entries.maybe_granted_without_id += 1;
            } else {
                entries.maybe_granted.insert(id, ttl);
            }
            return Err(Disconnected);
        };

        assert!(id == 0 || response.id == id, "requested lease {id}, got {}", response.id);
        let previous = self.journal.entries().granted.insert(response.id, response.ttl);
        assert!(previous.is_none(), "lease {} was granted twice", response.id);
        Ok(response.id)
    }

    async fn revoke(&mut self, lease: i64) -> Result<(), Disconnected> {
        let response = response_if_known(self.lease.lease_revoke(LeaseRevokeRequest { id: lease }).await);

        let mut entries = self.journal.entries();
        if response.is_none() {
            entries.maybe_revoked.push(lease);
            return Err(Disconnected);
        }
        entries.revoked.push(lease);
        Ok(())
    }
}

fn revision(header: Option<ResponseHeader>) -> i64 {
    header.expect("the response has a header").revision
}

/// Returns the response, or `None` if the outcome is unknown. Panics on any other error, because
/// these clients send no request that a running server may refuse.
fn response_if_known<T>(outcome: Result<Response<T>, Status>) -> Option<T> {
    match outcome {
        Ok(response) => Some(response.into_inner()),
        // A broken connection causes any of these codes, depending on where it broke. So does a
        // server that is shutting down.
        Err(status)
            if matches!(
                status.code(),
                Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Internal
            ) && !status.message().contains("mvcc") =>
        {
            None
        }
        Err(status) => panic!("unexpected error: {status:?}"),
    }
}
