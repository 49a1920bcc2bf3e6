//! Reads several keys at one revision, as fresh as the caller needs them.

use bytes::Bytes;
use prost::Message;
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::response_op::Response;
use tenure_proto::etcdserverpb::{RangeRequest, RequestOp, ResponseHeader, TxnRequest, TxnResponse};
use tenure_proto::mvccpb::KeyValue;

use crate::primitives::{Failure, Primitives};

/// Required freshness of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// This member's state, however old.
    Serializable,
    /// At least this revision.
    AtLeast(i64),
    /// Linearizable: at least as recent as the call.
    Linearizable,
}

/// Several key ranges to read at one revision.
#[derive(Default)]
pub struct Reads(Vec<RangeRequest>);

/// The keys found, one list per range, in order.
pub struct ReadResults {
    pub ranges: Vec<Vec<KeyValue>>,
    /// Number of keys in each range, whatever its limit. Not consumed by [`ReadResults::take`].
    pub counts: Vec<usize>,
    pub revision: i64,
}

impl Reads {
    pub fn key(mut self, key: impl Into<Bytes>) -> Reads {
        self.0.push(RangeRequest { key: key.into(), ..RangeRequest::default() });
        self
    }

    pub fn keys(self, keys: impl IntoIterator<Item = Vec<u8>>) -> Reads {
        keys.into_iter().fold(self, Reads::key)
    }

    /// Adds a range read that returns at most `limit` keys. A limit of 0 means no limit.
    pub fn range(self, range: (Vec<u8>, Vec<u8>), limit: i64) -> Reads {
        self.range_with(range, RangeRequest { limit, ..RangeRequest::default() })
    }

    /// Adds a range without a limit.
    pub fn full_range(self, range: (Vec<u8>, Vec<u8>)) -> Reads {
        self.range(range, 0)
    }

    /// Adds a range with the filters, order and limit of `options`.
    pub fn range_with(mut self, (from, to): (Vec<u8>, Vec<u8>), options: RangeRequest) -> Reads {
        self.0.push(RangeRequest { key: from.into(), range_end: to.into(), ..options });
        self
    }

    /// Adds a range whose keys are only counted. The server adds up counts of blocks of keys, so
    /// the cost hardly depends on the result.
    pub fn count(self, range: (Vec<u8>, Vec<u8>)) -> Reads {
        self.range_with(range, RangeRequest { count_only: true, ..RangeRequest::default() })
    }

    /// Makes the reads that were added so far return the state of an earlier revision.
    pub fn at(mut self, revision: i64) -> Reads {
        self.0.iter_mut().for_each(|range| range.revision = revision);
        self
    }

    /// Returns the reads as a branch of a transaction, whose response converts to [`ReadResults`].
    pub fn into_operations(self) -> Vec<RequestOp> {
        self.0.into_iter().map(|range| RequestOp { request: Some(Request::RequestRange(range)) }).collect()
    }

    /// Reads all ranges at one revision that satisfies `freshness`.
    pub async fn run<P: Primitives>(
        self,
        primitives: &P,
        freshness: Freshness,
    ) -> Result<ReadResults, Failure> {
        let min_local_revision = match freshness {
            Freshness::Linearizable => None,
            Freshness::Serializable => Some(0),
            Freshness::AtLeast(revision) => Some(revision),
        };

        // Try this member's state first, and fall back to a linearizable read.
        if let Some(min_revision) = min_local_revision {
            let found = match self.get_cached(primitives).await {
                Some(found) => found,
                None => self.send(primitives, Freshness::Serializable).await?,
            };
            if found.revision >= min_revision {
                return Ok(found);
            }
        }

        self.send(primitives, Freshness::Linearizable).await
    }

    /// Reads this member's memory. Returns `None` unless all reads are of single keys that it has.
    async fn get_cached<P: Primitives>(&self, primitives: &P) -> Option<ReadResults> {
        // Only `Reads::key` leaves the end empty, and it sets no option.
        if self.0.iter().any(|range| !range.range_end.is_empty() || range.revision != 0) {
            return None;
        }

        let (ranges, revision) = primitives.get_cached(&self.0).await?;
        Some(ReadResults { counts: ranges.iter().map(Vec::len).collect(), ranges, revision })
    }

    /// Sends all ranges in one request, either linearizable or serializable.
    async fn send<P: Primitives>(
        &self,
        primitives: &P,
        freshness: Freshness,
    ) -> Result<ReadResults, Failure> {
        let serializable = freshness != Freshness::Linearizable;
        let with_freshness = |range: &RangeRequest| RangeRequest { serializable, ..range.clone() };

        // A single range needs no transaction.
        if let [only] = &self.0[..] {
            let response = primitives.range(with_freshness(only)).await?;
            let revision = response.header.map_or(0, |header| header.revision);
            return Ok(ReadResults {
                ranges: vec![response.kvs],
                counts: vec![response.count as usize],
                revision,
            });
        }

        let success = Reads(self.0.iter().map(with_freshness).collect()).into_operations();
        Ok(primitives.txn(TxnRequest { success, ..TxnRequest::default() }).await?.into())
    }
}

/// Keeps the results of a transaction's reads.
impl From<TxnResponse> for ReadResults {
    fn from(response: TxnResponse) -> ReadResults {
        let ranges = response.responses.into_iter().filter_map(|op| match op.response {
            Some(Response::ResponseRange(range)) => Some((range.kvs, range.count as usize)),
            _ => None,
        });
        let (ranges, counts) = ranges.unzip();
        ReadResults { ranges, counts, revision: response.header.map_or(0, |header| header.revision) }
    }
}

impl ReadResults {
    /// Returns the next range's keys, in the order of the request.
    pub fn take(&mut self) -> Vec<KeyValue> {
        if self.ranges.is_empty() { Vec::new() } else { self.ranges.remove(0) }
    }

    /// Takes the result of the next single-key read. Returns `None` if the key does not exist.
    pub fn take_one(&mut self) -> Option<KeyValue> {
        self.take().into_iter().next()
    }

    /// Returns the keys of all remaining ranges.
    pub fn into_kvs(self) -> impl Iterator<Item = KeyValue> {
        self.ranges.into_iter().flatten()
    }

    /// Returns the results of the remaining single-key reads.
    pub fn into_singles(self) -> impl Iterator<Item = Option<KeyValue>> {
        self.ranges.into_iter().map(|kvs| kvs.into_iter().next())
    }
}

/// Reads a fixed set of keys linearizably. Also returns the revision.
pub async fn read_keys<const N: usize>(
    primitives: &impl Primitives,
    keys: [&[u8]; N],
) -> Result<(i64, [Option<KeyValue>; N]), Failure> {
    let reads = Reads::default().keys(keys.map(<[u8]>::to_vec));
    let mut found = reads.run(primitives, Freshness::Linearizable).await?;
    Ok((found.revision, std::array::from_fn(|_| found.take_one())))
}

/// Returns a linearizable request for all keys of a range.
pub fn range_request((from, to): (Vec<u8>, Vec<u8>)) -> RangeRequest {
    RangeRequest { key: from.into(), range_end: to.into(), ..RangeRequest::default() }
}

/// Builds the header of a response at `revision`. The server adds the other fields.
pub fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..ResponseHeader::default() })
}

/// Decodes a stored value. Fails only if a client has bypassed the recipes.
pub fn decode<M: Message + Default>(kv: &KeyValue) -> Result<M, Failure> {
    M::decode(kv.value.clone()).map_err(|error| {
        let key = String::from_utf8_lossy(&kv.key).into_owned();
        Failure::Invalid(format!("cannot decode the value of {key:?}: {error}"))
    })
}
