//! Ages a store: overwrites keys with incompressible values, and compacts all but a fixed amount of
//! history. It uses only etcd's API, so that every server can be aged in the same way.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tenure_proto::EtcdError;
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::{
    CompactionRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
};
use tokio::time::sleep;

use crate::data::Values;
use crate::failure::Failure;
use crate::grpc::{Connection, Endpoint, decode};
use crate::paths::{COMPACT, RANGE, TXN};

const KEYS: u64 = 1024;
const VALUE_BYTES: u64 = 8 << 10;
pub(crate) const BATCH_BYTES: u64 = 512 << 10;
/// Prefix of keys that are written once. They keep a server from just dropping its oldest files.
const LONG_LIVED_PREFIX: &str = "age/long-lived/";
const LONG_LIVED_EVERY_BYTES: u64 = 16 << 20;
/// Number of compactions while the history is replaced once.
const COMPACTIONS: u64 = 10;
/// Interval between compactions while other clients write.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) struct History {
    kept_bytes: u64,
    written_bytes: u64,
    /// The value of `written_bytes` at the latest compaction.
    compacted_at_bytes: u64,
    /// Revisions that are not compacted, each with the bytes written up to it.
    marks: VecDeque<(i64, u64)>,
    values: Values,
    rng: SmallRng,
}

impl History {
    pub(crate) fn new(kept_bytes: u64) -> Self {
        let mut rng = SmallRng::seed_from_u64(1);
        let values = Values::new(VALUE_BYTES as usize, &mut rng);
        Self { kept_bytes, written_bytes: 0, compacted_at_bytes: 0, marks: VecDeque::new(), values, rng }
    }

    pub(crate) fn written_bytes(&self) -> u64 {
        self.written_bytes
    }

    /// Writes [`BATCH_BYTES`] in one transaction, and compacts if that is due.
    pub(crate) async fn write(&mut self, connection: &Connection) -> Result<(), Failure> {
        let first = self.written_bytes / VALUE_BYTES;
        let mut puts: Vec<_> = (first..first + BATCH_BYTES / VALUE_BYTES)
            .map(|number| put(format!("age/history/{}", number % KEYS), self.values.random(&mut self.rng)))
            .collect();
        if self.written_bytes.is_multiple_of(LONG_LIVED_EVERY_BYTES) {
            puts.push(put(format!("{LONG_LIVED_PREFIX}{first}"), "long-lived".into()));
        }

        let request = TxnRequest { success: puts, ..Default::default() };
        let response: TxnResponse = decode(connection.method(TXN).call(&request).await?)?;
        self.record(response.header.unwrap_or_default().revision, BATCH_BYTES);

        if self.written_bytes - self.compacted_at_bytes >= self.kept_bytes / COMPACTIONS {
            self.compact(connection).await?;
        }
        Ok(())
    }

    /// Keeps the history at its size while other clients write `revision_bytes` per revision.
    pub(crate) async fn keep_compacting(
        &mut self,
        endpoint: &Endpoint,
        revision_bytes: u64,
    ) -> Result<!, Failure> {
        let connection = Connection::open(endpoint).await?;
        let read = RangeRequest { key: "\0".into(), ..Default::default() };
        loop {
            let response: RangeResponse = decode(connection.method(RANGE).call(&read).await?)?;
            let revision = response.header.unwrap_or_default().revision;
            let previous = self.marks.back().map_or(0, |(revision, _)| *revision);
            if revision > previous {
                self.record(revision, revision.abs_diff(previous) * revision_bytes);
                self.compact(&connection).await?;
            }
            sleep(COMPACTION_INTERVAL).await;
        }
    }

    fn record(&mut self, revision: i64, bytes: u64) {
        self.written_bytes += bytes;
        self.marks.push_back((revision, self.written_bytes));
    }

    /// Returns the latest revision that more than `kept_bytes` follow, unless it was returned before.
    fn take_floor(&mut self) -> Option<i64> {
        let count = self.marks.partition_point(|(_, bytes)| self.written_bytes - bytes > self.kept_bytes);
        self.marks.drain(..count).next_back().map(|(revision, _)| revision)
    }

    async fn compact(&mut self, connection: &Connection) -> Result<(), Failure> {
        let Some(revision) = self.take_floor() else { return Ok(()) };
        self.compacted_at_bytes = self.written_bytes;

        match connection.method(COMPACT).call(&CompactionRequest { revision, physical: false }).await {
            // The server has compacted further by itself.
            Err(failure) if failure.is(EtcdError::Compacted) => Ok(()),
            result => result.map(drop),
        }
    }
}

/// Returns a put for a transaction.
pub(crate) fn put(key: impl Into<Bytes>, value: Bytes) -> RequestOp {
    let request = PutRequest { key: key.into(), value, ..Default::default() };
    RequestOp { request: Some(Request::RequestPut(request)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn floor_keeps_the_requested_bytes() {
        let mut history = History::new(250);
        (1..=3).for_each(|revision| history.record(revision, 100));
        assert_eq!(history.take_floor(), None);

        (4..=6).for_each(|revision| history.record(revision, 100));
        assert_eq!(history.take_floor(), Some(3));
        assert_eq!(history.take_floor(), None);
    }
}
