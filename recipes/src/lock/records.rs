//! Reads a lock's keys and decodes them. A transaction compares what was read, so reads may use
//! this member's state. Only responses without a transaction need a fresh read.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use prost::encoding::{btree_map, string};
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::{LockHolding, LockPolicy, LockQueued, LockRecord};

use super::keys::{Keys, Owner, Part, hexadecimal, part};
use crate::primitives::{Failure, Primitives};
use crate::reads::{Freshness, Reads, decode};
use crate::write_permits::WritePermits;

/// A lock's record and the revision of its last write.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StoredRecord {
    pub key: Bytes,
    pub record: LockRecord,
    /// 0 if there is no record.
    pub mod_revision: i64,
    /// The record is not stored yet, so a transaction must compare its value instead of its revision.
    pub is_expected: bool,
}

/// A waiter in the queue.
#[derive(Clone, Debug, PartialEq)]
pub struct QueueEntry {
    pub key: Vec<u8>,
    pub number: String,
    pub owner: Owner,
    pub queued: LockQueued,
    pub create_revision: i64,
}

impl StoredRecord {
    /// Returns whether the record exists in the store. An idle lock has no record.
    pub fn exists(&self) -> bool {
        self.mod_revision != 0 || self.is_expected
    }

    /// Replaces the record by the one that the earlier calls are about to write, if there is one.
    ///
    /// Its value may recur, so the plan must depend on nothing else that its revision would protect.
    /// That holds for adding or releasing one holder of a lock that [is only counted](is_only_counted).
    pub fn anticipate(&mut self, write_permits: &WritePermits) {
        let expected =
            write_permits.expected_value(&self.key).and_then(|value| LockRecord::decode(value.clone()).ok());
        if let Some(record) = expected {
            debug_assert!(is_only_counted(&record));
            self.record = record;
            self.is_expected = true;
        }
    }

    pub fn decode(key: Bytes, state: Option<&KeyValue>) -> Result<StoredRecord, Failure> {
        Ok(match state {
            Some(kv) => {
                StoredRecord { key, record: decode(kv)?, mod_revision: kv.mod_revision, is_expected: false }
            }
            None => StoredRecord { key, ..StoredRecord::default() },
        })
    }

    /// Returns a lock's record and the revision of the read.
    pub async fn read<P: Primitives>(
        primitives: &P,
        keys: &Keys<'_>,
        freshness: Freshness,
    ) -> Result<(StoredRecord, i64), Failure> {
        let key = Bytes::from(keys.state());
        let mut found = Reads::default().key(key.clone()).run(primitives, freshness).await?;
        Ok((StoredRecord::decode(key, found.take_one().as_ref())?, found.revision))
    }
}

/// Returns whether a lock has only shared holders or permits, and neither a queue nor a delay.
pub fn is_only_counted(record: &LockRecord) -> bool {
    record.holders > 0 && record.exclusive.is_none() && record.line.is_empty() && record.delay_lease == 0
}

impl QueueEntry {
    pub fn decode(kv: &KeyValue) -> Result<QueueEntry, Failure> {
        let Some((_, Part::Queued { number, owner })) = part(&kv.key) else {
            return Err(Failure::Invalid(format!("{:?} is not a lock queue key", kv.key)));
        };
        Ok(QueueEntry {
            key: kv.key.to_vec(),
            number,
            owner,
            queued: decode(kv)?,
            create_revision: kv.create_revision,
        })
    }
}

/// Reads up to `limit` waiters at or after the position `queue_start`.
///
/// Tries a short range first, because the store counts every key in a range regardless of the
/// limit.
pub async fn read_waiters<P: Primitives>(
    primitives: &P,
    keys: &Keys<'_>,
    queue_start: &str,
    limit: i64,
    freshness: Freshness,
) -> Result<Vec<KeyValue>, Failure> {
    const SHORT_RANGE_REVISIONS: i64 = 256;

    if queue_start.is_empty() {
        return Ok(Vec::new());
    }

    let start = i64::from_str_radix(queue_start, 16).ok();
    if let Some(end) = start.and_then(|start| start.checked_add(SHORT_RANGE_REVISIONS)) {
        let short_range = (keys.queue_at(queue_start), keys.queue_at(&hexadecimal(end)));
        let found = Reads::default().range(short_range, limit).run(primitives, freshness).await?.take();
        if found.len() as i64 >= limit {
            return Ok(found);
        }
    }

    let full_range = keys.queue_from(queue_start);
    Ok(Reads::default().range(full_range, limit).run(primitives, freshness).await?.take())
}

pub fn decode_policy(kv: Option<&KeyValue>) -> Result<LockPolicy, Failure> {
    kv.map(decode).transpose().map(Option::unwrap_or_default)
}

/// Returns the encoded prefix of a lock record whose queue starts at position `number`. The queue
/// start (`line`) is encoded first, so a transaction can test it with a value compare.
pub fn record_prefix(number: &str) -> Vec<u8> {
    LockRecord { line: number.to_owned(), ..LockRecord::default() }.encode_to_vec()
}

/// Encodes `holding`, which has no labels, as if it had `labels`. That saves copying them. The fields
/// keep their order, because a conversion compares the stored bytes with its own encoding.
pub fn encode_holding(holding: &LockHolding, labels: &BTreeMap<String, String>) -> Vec<u8> {
    const LABELS_TAG: u32 = 4;
    debug_assert!(holding.labels.is_empty());

    let LockHolding { mode, permits, delay_s, .. } = *holding;
    let before = LockHolding { mode, permits, delay_s, ..LockHolding::default() };
    let after = LockHolding { mode: 0, permits: 0, delay_s: 0, ..holding.clone() };
    let labels_len = btree_map::encoded_len(string::encoded_len, string::encoded_len, LABELS_TAG, labels);

    let mut bytes = Vec::with_capacity(holding.encoded_len() + labels_len);
    before.encode_raw(&mut bytes);
    btree_map::encode(
        string::encode,
        string::encoded_len,
        string::encode,
        string::encoded_len,
        LABELS_TAG,
        labels,
        &mut bytes,
    );
    after.encode_raw(&mut bytes);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holding_with_borrowed_labels_has_the_usual_encoding() {
        let labels =
            BTreeMap::from([("host".to_owned(), "a".to_owned()), ("empty".to_owned(), String::new())]);
        let holding = LockHolding {
            mode: 2,
            permits: 3,
            delay_s: 4,
            since_unix_ms: 5,
            acquisition_id: 6,
            lock_count: 7,
            ..LockHolding::default()
        };

        assert_eq!(encode_holding(&holding, &labels), LockHolding { labels, ..holding }.encode_to_vec());
    }
}
