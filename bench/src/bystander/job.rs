//! The heavy jobs: the data that each one needs, and the requests that it sends.

use std::time::Duration;

use clap::ValueEnum;
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tenure_proto::EtcdError;
use tenure_proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, RangeRequest, RangeResponse, TxnRequest,
};
use tokio::time::sleep;

use crate::data::{Keys, Values};
use crate::failure::Failure;
use crate::grpc::{Connection, Endpoint, decode};
use crate::history::put;
use crate::paths::{DELETE_RANGE, PUT, RANGE, TXN};

const VALUE_BYTES: usize = 1 << 10;
const BATCH_KEYS: u64 = 100;
const LOADING_CLIENTS: usize = 4;
/// A prime above any number of keys. Its multiples visit each key once, in scattered order.
const STRIDE: u64 = 2_654_435_761;

/// Page size of Kubernetes' clients.
const PAGE_KEYS: i64 = 500;

const LARGE_VALUE_BYTES: usize = 1 << 20;
const LARGE_VALUE_CLIENTS: usize = 32;
const KEYS_PER_LARGE_VALUE: u64 = 300;
const RETRY_PAUSE: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Job {
    /// Read all keys in pages of 500, at one revision
    Pages,
    /// Write one value of 1 MiB per 300 keys
    LargeValues,
    /// Delete all keys in one request
    DeletePrefix,
}

impl Job {
    pub(super) fn name(self) -> String {
        self.to_possible_value().expect("no variant is skipped").get_name().to_owned()
    }

    /// Returns the number of concurrent requests.
    pub(super) fn clients(self) -> usize {
        if self == Self::LargeValues { LARGE_VALUE_CLIENTS } else { 1 }
    }

    /// Loads the job's data into an empty server.
    pub(super) async fn prepare(self, server: &Endpoint, keys: &Keys) -> Result<(), Failure> {
        if self == Self::LargeValues { Ok(()) } else { load(server, keys).await }
    }

    /// Sends the job's requests, and checks the counts in the responses.
    pub(super) async fn run(self, server: &Endpoint, keys: &Keys) -> Result<(), Failure> {
        match self {
            Self::Pages => read_in_pages(server, keys).await,
            Self::LargeValues => put_large_values(server, keys).await,
            Self::DeletePrefix => delete_all(server, keys).await,
        }
    }
}

/// Writes every key once, in scattered order, so that revision order differs from key order as it
/// does in production.
async fn load(server: &Endpoint, keys: &Keys) -> Result<(), Failure> {
    let values = Values::new(VALUE_BYTES, &mut SmallRng::seed_from_u64(1));
    let write_batch = async |connection: &Connection, batch: u64| {
        let mut rng = SmallRng::seed_from_u64(batch);
        let numbers = batch * BATCH_KEYS..keys.count.min((batch + 1) * BATCH_KEYS);
        let success = numbers.map(|number| put(keys.key(number * STRIDE), values.random(&mut rng))).collect();
        connection.method(TXN).call(&TxnRequest { success, ..Default::default() }).await.map(drop)
    };
    concurrently(server, LOADING_CLIENTS, keys.count.div_ceil(BATCH_KEYS), write_batch).await
}

/// Reads all keys in pages at one revision, and checks that none is missing.
async fn read_in_pages(server: &Endpoint, keys: &Keys) -> Result<(), Failure> {
    let mut range = Connection::open(server).await?.method(RANGE);
    let (key, range_end) = keys.all();
    let mut request = RangeRequest { key, range_end, limit: PAGE_KEYS, ..Default::default() };
    let mut key_count = 0;

    loop {
        let page: RangeResponse = decode(range.call(&request).await?)?;

        // A page's count covers the rest of the range, regardless of the limit.
        check_count("keys in total", keys.count, key_count + page.count as u64)?;
        key_count += page.kvs.len() as u64;

        let last = match page.kvs.last() {
            Some(last) if page.more => last,
            _ => return check_count("keys", keys.count, key_count),
        };

        // Continue directly after the last key, at the revision of the first page.
        request.key = [&last.key[..], b"\0"].concat().into();
        if request.revision == 0 {
            request.revision = page.header.unwrap_or_default().revision;
        }
    }
}

/// Retries the puts that the server rejects because of overload.
async fn put_large_values(server: &Endpoint, keys: &Keys) -> Result<(), Failure> {
    let values = Values::new(LARGE_VALUE_BYTES, &mut SmallRng::seed_from_u64(1));
    let put = async |connection: &Connection, number| loop {
        let value = values.random(&mut SmallRng::seed_from_u64(number));
        let request = PutRequest { key: keys.key(number), value, ..Default::default() };
        match connection.method(PUT).call(&request).await {
            Err(failure) if failure.is(EtcdError::TooManyRequests) => sleep(RETRY_PAUSE).await,
            result => return result.map(drop),
        }
    };
    concurrently(server, LARGE_VALUE_CLIENTS, keys.count.div_ceil(KEYS_PER_LARGE_VALUE), put).await
}

async fn delete_all(server: &Endpoint, keys: &Keys) -> Result<(), Failure> {
    let (key, range_end) = keys.all();
    let request = DeleteRangeRequest { key, range_end, prev_kv: false };
    let response = Connection::open(server).await?.method(DELETE_RANGE).call(&request).await?;
    check_count("deleted keys", keys.count, decode::<DeleteRangeResponse>(response)?.deleted as u64)
}

/// Runs `request` for each number below `total`, `clients` at a time and on as many connections.
async fn concurrently(
    server: &Endpoint,
    clients: usize,
    total: u64,
    request: impl AsyncFn(&Connection, u64) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let connections = try_join_all((0..clients).map(|_| Connection::open(server))).await?;
    let requests =
        connections.iter().cycle().zip(0..total).map(|(connection, number)| request(connection, number));
    stream::iter(requests).buffer_unordered(clients).try_collect().await
}

/// Fails unless the server has returned the expected number of items.
fn check_count(items: &str, expected: u64, actual: u64) -> Result<(), Failure> {
    if actual != expected {
        return Err(Failure::wrong_response(format!("expected {expected} {items}, got {actual}")));
    }
    Ok(())
}
