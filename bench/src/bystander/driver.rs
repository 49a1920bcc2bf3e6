//! Settings, data and connections that the jobs use.

use std::cell::Cell;
use std::time::Duration;

use clap::Args;
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tenure_proto::etcdserverpb::{LeaseGrantRequest, LeaseGrantResponse, PutRequest, RangeRequest};

use crate::data::{Keys, Values};
use crate::duration::duration;
use crate::failure::Failure;
use crate::grpc::{Connection, Endpoint, decode};
use crate::paths::LEASE_GRANT;
use crate::status;

pub(super) const KEY_BYTES: u64 = 13;
pub(super) const VALUE_BYTES: u64 = 1 << 10;
pub(super) const LARGE_VALUE_BYTES: u64 = 1 << 20;

const PREFIX: &str = "big/";
/// Range of [`PREFIX`] for the HTTP gateway, in Base64.
pub(super) const JSON_RANGE: &str = r#"{"key":"YmlnLw==","range_end":"YmlnMA=="}"#;

const CONNECTIONS_MAX: usize = 64;

#[derive(Args)]
pub(super) struct Settings {
    /// Number of 1 KiB keys that the jobs work on
    #[arg(long, default_value_t = 300_000, value_parser = clap::value_parser!(u64).range(10..=100_000_000))]
    pub(super) keys: u64,

    /// Number of leases for the `lease-list` and `mass-expiry` jobs
    #[arg(long, default_value_t = 50_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub(super) leases: u64,

    /// Time from the first grant of the `mass-expiry` job until all of its leases expire
    #[arg(long, default_value = "30s", value_parser = duration)]
    pub(super) expire_after: Duration,

    /// Duration of the `idle` job, and of the stall in the `stalled-readers` job
    #[arg(long, default_value = "5s", value_parser = duration)]
    pub(super) hold: Duration,

    /// TTL of the bystanders' leases in seconds
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(i64).range(1..=3600))]
    pub(super) ttl: i64,

    /// Pause after loading, and time for which the measurement continues after the job
    #[arg(long, default_value = "2s", value_parser = duration)]
    pub(super) settle: Duration,

    /// Limit on a member's anonymous RSS; a member that exceeds it is killed
    #[arg(long, default_value = "4GiB", value_parser = tenure_units::parse_bytes)]
    pub(super) memory_cap: u64,

    /// Time limit for loading the data, and for each job
    #[arg(long, default_value = "10m", value_parser = duration)]
    pub(super) time_limit: Duration,
}

/// Client side of a job.
pub(super) struct Driver<'a> {
    pub(super) settings: &'a Settings,
    pub(super) keys: Keys,
    values: Values,
    /// Addresses of the members, the leader's first.
    endpoints: Vec<Endpoint>,
    received_bytes: Cell<u64>,
}

impl<'a> Driver<'a> {
    /// Finds the leader and rotates `endpoints` so that it comes first.
    pub(super) async fn new(mut endpoints: Vec<Endpoint>, settings: &'a Settings) -> Result<Self, Failure> {
        let leader = status::find_leader(&endpoints).await?;
        endpoints.rotate_left(leader);

        // The lease jobs attach one key to each lease.
        let key_count = settings.keys.max(settings.leases);
        let keys = Keys::new(PREFIX, KEY_BYTES as usize, key_count).map_err(Failure::setup)?;
        let values = Values::new(LARGE_VALUE_BYTES as usize, &mut SmallRng::seed_from_u64(1));
        Ok(Self { settings, keys, values, endpoints, received_bytes: Cell::new(0) })
    }

    pub(super) fn leader(&self) -> &Endpoint {
        &self.endpoints[0]
    }

    /// Returns a request for all keys.
    pub(super) fn range(&self) -> RangeRequest {
        let (key, range_end) = self.keys.all();
        RangeRequest { key, range_end, ..Default::default() }
    }

    /// Returns a put of a random value. `size` must not exceed [`LARGE_VALUE_BYTES`].
    pub(super) fn put(&self, number: u64, size: u64, lease: i64) -> PutRequest {
        let value = self.values.random(&mut SmallRng::seed_from_u64(number)).slice(..size as usize);
        PutRequest { key: self.keys.key(number), value, lease, ..Default::default() }
    }

    /// Connects to the leader.
    pub(super) async fn connect(&self) -> Result<Connection, Failure> {
        Connection::open(self.leader()).await
    }

    /// Calls the leader and decodes the response.
    pub(super) async fn call<R: Message + Default>(
        &self,
        path: &'static str,
        request: &impl Message,
    ) -> Result<R, Failure> {
        decode(self.connect().await?.method(path).call(request).await?)
    }

    /// Calls the leader and discards the response as it arrives, because decoding it would take CPU
    /// time from the servers. Fails if the response has fewer than `bytes_min` bytes.
    pub(super) async fn download(
        &self,
        path: &'static str,
        request: &impl Message,
        bytes_min: u64,
    ) -> Result<(), Failure> {
        let response = self.connect().await?.method(path).send(request).await?;
        let bytes = response.discard().await?;
        self.record_response(bytes, bytes_min)
    }

    /// Counts the bytes of a response. Fails if there are fewer than `bytes_min`.
    pub(super) fn record_response(&self, bytes: u64, bytes_min: u64) -> Result<(), Failure> {
        self.received_bytes.update(|sum| sum + bytes);
        if bytes < bytes_min {
            return Err(Failure::wrong_response(format!("expected at least {bytes_min} bytes, got {bytes}")));
        }
        Ok(())
    }

    pub(super) fn received_bytes(&self) -> u64 {
        self.received_bytes.get()
    }

    /// Runs `request` for each number below `total`, `clients` at a time, spread over all members.
    pub(super) async fn concurrently<T>(
        &self,
        clients: usize,
        total: u64,
        request: impl AsyncFn(&Connection, u64) -> Result<T, Failure>,
    ) -> Result<Vec<T>, Failure> {
        let endpoints = self.endpoints.iter().cycle().take(clients.min(CONNECTIONS_MAX));
        let connections = try_join_all(endpoints.map(Connection::open)).await?;

        let requests =
            connections.iter().cycle().zip(0..total).map(|(connection, number)| request(connection, number));
        stream::iter(requests).buffer_unordered(clients).try_collect().await
    }
}

/// Grants a lease and returns its ID. The server chooses one if `id` is 0.
pub(super) async fn grant(connection: &Connection, id: i64, ttl: i64) -> Result<i64, Failure> {
    let response = connection.method(LEASE_GRANT).call(&LeaseGrantRequest { id, ttl }).await?;
    Ok(decode::<LeaseGrantResponse>(response)?.id)
}

/// Fails unless the server has returned the expected number of items.
pub(super) fn check_count(items: &str, expected: u64, actual: u64) -> Result<(), Failure> {
    if actual != expected {
        return Err(Failure::wrong_response(format!("expected {expected} {items}, got {actual}")));
    }
    Ok(())
}
