//! Writes keys to the target. Changes are collected into transactions within the server's limits,
//! and retried until the server accepts them. Repeating a write does not change the result.

use std::collections::HashSet;
use std::future::IntoFuture;

use prost::bytes::Bytes;
use tenure_client::proto::etcdserverpb::RequestOp;
use tenure_client::proto::mvccpb::KeyValue;
use tenure_client::{Client, Error};
use tenure_proto::EtcdError;

use super::retry::with_retries;
use crate::failure::Failure;

/// Maximum size of a transaction in bytes. A server accepts 1.5 MiB by default; the rest is for the
/// encoding around keys and values.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Maximum number of changes per transaction that a server accepts by default.
const BATCH_CHANGES_MAX: usize = 128;

#[derive(Clone)]
enum Change {
    Put { key: Bytes, value: Bytes, lease: i64 },
    Delete(Bytes),
}

/// Number of changes written so far.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteStats {
    pub puts: u64,
    pub deletes: u64,
}

pub struct Writer {
    client: Client,
    batch: Vec<Change>,
    /// Keys in the batch. A transaction may change each key only once.
    keys: HashSet<Bytes>,
    bytes: usize,
    batch_max: usize,
    pub written: WriteStats,
}

impl Writer {
    pub fn new(client: Client) -> Writer {
        Writer {
            client,
            batch: Vec::new(),
            keys: HashSet::new(),
            bytes: 0,
            batch_max: BATCH_CHANGES_MAX,
            written: WriteStats::default(),
        }
    }

    /// Flushes the batch unless it has room for `changes` more operations, so that they are not
    /// split across transactions unnecessarily.
    pub async fn reserve_batch(&mut self, changes: usize) -> Result<(), Failure> {
        if self.batch.len() + changes > self.batch_max { self.flush().await } else { Ok(()) }
    }

    pub async fn put(&mut self, pair: KeyValue, lease: i64) -> Result<(), Failure> {
        self.add(Change::Put { key: pair.key, value: pair.value, lease }).await
    }

    pub async fn delete(&mut self, key: Bytes) -> Result<(), Failure> {
        self.add(Change::Delete(key)).await
    }

    /// Adds a change to the batch. Flushes first if the batch is full or already changes the key.
    async fn add(&mut self, change: Change) -> Result<(), Failure> {
        let (key, bytes) = match &change {
            Change::Put { key, value, .. } => (key.clone(), key.len() + value.len()),
            Change::Delete(key) => (key.clone(), key.len()),
        };

        let full = self.batch.len() >= self.batch_max || self.bytes + bytes > BATCH_BYTES_MAX;
        if full || self.keys.contains(&key) {
            self.flush().await?;
        }

        self.keys.insert(key);
        self.bytes += bytes;
        self.batch.push(change);
        Ok(())
    }

    /// Writes the batch to the target in one transaction or, if that fails, change by change. Skips
    /// puts whose lease has expired at the target.
    pub async fn flush(&mut self) -> Result<(), Failure> {
        self.keys.clear();
        self.bytes = 0;
        let batch = std::mem::take(&mut self.batch);

        if batch.len() > 1 {
            match self.send(&batch).await {
                Ok(()) => return Ok(()),
                // The target's --max-txn-ops is below the default, so later batches must be smaller.
                Err(error) if error.etcd_error() == Some(EtcdError::TooManyOperations) => {
                    self.batch_max = batch.len() / 2
                }
                Err(_) => {}
            }
        }

        // Sending the changes one by one identifies the rejected one and writes the others.
        for change in batch {
            match self.send(std::slice::from_ref(&change)).await {
                Ok(()) => {}
                // The lease has expired at the target. If the source still has it, the final
                // comparison finds the key missing.
                Err(error) if error.is_not_found() => {}
                Err(error) => return Err(write_failure(&change, error)),
            }
        }
        Ok(())
    }

    /// Writes the changes atomically and counts them.
    async fn send(&mut self, batch: &[Change]) -> Result<(), Error> {
        let kv = self.client.kv();
        match batch {
            // A request without a transaction leaves room for a value of the maximum size.
            [Change::Put { key, value, lease }] => {
                with_retries(|| kv.put(key, value).lease(*lease).into_future()).await?;
            }
            [Change::Delete(key)] => {
                with_retries(|| kv.delete(key).into_future()).await?;
            }
            batch => {
                let operation = |change: &Change| -> RequestOp {
                    match change {
                        Change::Put { key, value, lease } => kv.put(key, value).lease(*lease).into(),
                        Change::Delete(key) => kv.delete(key).into(),
                    }
                };
                let txn = batch.iter().fold(kv.txn(), |txn, change| txn.then(operation(change)));
                with_retries(|| txn.clone().commit()).await?;
            }
        }

        for change in batch {
            match change {
                Change::Put { .. } => self.written.puts += 1,
                Change::Delete(_) => self.written.deletes += 1,
            }
        }
        Ok(())
    }
}

fn write_failure(change: &Change, error: Error) -> Failure {
    let (key, bytes) = match change {
        Change::Put { key, value, .. } => (key, value.len()),
        Change::Delete(key) => (key, 0),
    };

    let hint = match error.etcd_error() {
        Some(EtcdError::RequestTooLarge) => "; start the target with a larger --max-request-bytes",
        Some(EtcdError::NoSpace) => "; start the target with a larger --quota-backend-bytes",
        _ => "",
    };

    let text = format!("cannot write {} ({bytes} bytes) to the target: {error}{hint}", key.escape_ascii());
    match error {
        Error::Unavailable(_) | Error::Untrusted(_) => Failure::unreachable(text),
        _ => Failure::failed(text),
    }
}
