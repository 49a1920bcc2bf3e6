//! Evaluates the compares of a transaction or the guards of a command, in steps.

use std::cmp::Ordering;

use tenure_proto::etcdserverpb::Compare;
use tenure_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use tenure_proto::mvccpb::KeyValue;

use crate::change::Key;
use crate::effort::{self, Effort};
use crate::index::{History, Index};
use crate::interval::Interval;
use crate::records::{Fatal, Records, require_record};
use crate::revision::{RecordId, Revision};
use crate::scan::decode;

/// Progress through a list of compares, all evaluated at one revision.
#[derive(Debug)]
pub struct Comparison {
    until: RecordId,
    /// Number of compares that are known to hold.
    passed: usize,
    /// The last key examined for the current compare, and whether any of its keys existed.
    after: Option<Key>,
    any_key_existed: bool,
}

impl Comparison {
    pub fn at(revision: Revision) -> Comparison {
        Comparison {
            until: RecordId::first_of(revision.next()),
            passed: 0,
            after: None,
            any_key_existed: false,
        }
    }

    /// Continues evaluating `compares`. Returns whether all of them hold, or `None` if the `effort`
    /// budget ran out or a record must be loaded, and another call is needed.
    pub fn step(
        &mut self,
        compares: &[Compare],
        index: &Index,
        records: &dyn Records,
        effort: &mut Effort,
    ) -> Result<Option<bool>, Fatal> {
        while let Some(compare) = compares.get(self.passed) {
            if effort.is_spent() {
                return Ok(None);
            }
            effort.spend(effort::VISIT);

            let holds = if compare.range_end.is_empty() {
                self.evaluate(compare, index.entry(&compare.key).into_iter(), index, records, effort)?
            } else {
                let interval = Interval::new(&compare.key, &compare.range_end);
                let after = self.after.clone();
                let keys = index.candidates(&interval, after.as_ref(), self.until);
                self.evaluate(compare, keys, index, records, effort)?
            };
            // Stop if the compare failed, or if the step ended before its last key.
            if holds != Some(true) {
                return Ok(holds);
            }

            self.passed += 1;
            self.after = None;
            self.any_key_existed = false;
        }
        Ok(Some(true))
    }

    /// Returns whether `compare` holds for all `keys`. If the step ends earlier, saves the last key
    /// examined and returns `None`.
    fn evaluate<'a>(
        &mut self,
        compare: &Compare,
        keys: impl Iterator<Item = (&'a Key, &'a History)>,
        index: &Index,
        records: &dyn Records,
        effort: &mut Effort,
    ) -> Result<Option<bool>, Fatal> {
        let mut keys = keys.peekable();
        let mut examined: Option<&Key> = None;
        while let Some((key, history)) = keys.next() {
            if !self.request(compare, history, records, effort) {
                // Request the following records too, so that they are loaded together.
                while let Some((_, history)) = keys.next_if(|_| !effort.is_spent()) {
                    self.request(compare, history, records, effort);
                }
                self.after = examined.cloned().or(self.after.take());
                return Ok(None);
            }

            if let Some(kv) = self.read(compare, history, index, records)? {
                self.any_key_existed = true;
                if !holds(compare, &kv) {
                    return Ok(Some(false));
                }
            }

            if effort.is_spent() && keys.peek().is_some() {
                self.after = Some(key.clone());
                return Ok(None);
            }
            examined = Some(key);
        }

        // As in etcd, a missing key has version, revisions and lease 0, and fails every value
        // comparison, even "not equal".
        let holds_if_missing =
            || compare.target() != CompareTarget::Value && holds(compare, &KeyValue::default());
        Ok(Some(self.any_key_existed || holds_if_missing()))
    }

    /// Spends the effort of examining a key, and returns whether it can be read now.
    fn request(
        &self,
        compare: &Compare,
        history: &History,
        records: &dyn Records,
        effort: &mut Effort,
    ) -> bool {
        effort.spend(effort::VISIT);
        let Some((record_id, size)) = history.value_before(self.until) else { return true };
        let is_newest = history.newest().record_id() == record_id;
        if is_newest && compare.target() != CompareTarget::Value {
            return true;
        }

        let is_cached = is_newest && history.newest().record.get().is_some();
        effort.spend(effort::of_record(size as usize, is_cached));
        is_cached || records.request(record_id)
    }

    /// Reads a key at the revision being compared, or returns `None` if it did not exist. The value
    /// may be omitted unless `compare` targets it.
    fn read(
        &self,
        compare: &Compare,
        history: &History,
        index: &Index,
        records: &dyn Records,
    ) -> Result<Option<KeyValue>, Fatal> {
        let Some((record_id, _)) = history.value_before(self.until) else { return Ok(None) };

        // The index has all fields of the newest change except the value.
        let newest = history.newest();
        let is_newest = newest.record_id() == record_id;
        if is_newest && compare.target() != CompareTarget::Value {
            return Ok(Some(newest.without_value(&[])));
        }

        let record =
            if is_newest { index.record(history, records)? } else { require_record(records, record_id)? };
        decode(record).map(Some)
    }
}

/// Evaluates a compare for one key.
fn holds(compare: &Compare, kv: &KeyValue) -> bool {
    use CompareTarget::{Create, Lease, Mod, Value, Version};

    let ordering = match (CompareTarget::try_from(compare.target), &compare.target_union) {
        (Ok(Version), Some(TargetUnion::Version(operand))) => kv.version.cmp(operand),
        (Ok(Create), Some(TargetUnion::CreateRevision(operand))) => kv.create_revision.cmp(operand),
        (Ok(Mod), Some(TargetUnion::ModRevision(operand))) => kv.mod_revision.cmp(operand),
        (Ok(Lease), Some(TargetUnion::Lease(operand))) => kv.lease.cmp(operand),
        (Ok(Value), Some(TargetUnion::Value(operand))) => kv.value.cmp(operand),
        // A missing operand, or one of another kind, counts as 0 or empty.
        (Ok(Version), _) => kv.version.cmp(&0),
        (Ok(Create), _) => kv.create_revision.cmp(&0),
        (Ok(Mod), _) => kv.mod_revision.cmp(&0),
        (Ok(Lease), _) => kv.lease.cmp(&0),
        (Ok(Value), _) => kv.value.len().cmp(&0),
        // As in etcd, an unknown target compares as equal.
        (Err(_), _) => Ordering::Equal,
    };

    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => ordering.is_eq(),
        Ok(CompareResult::NotEqual) => ordering.is_ne(),
        Ok(CompareResult::Greater) => ordering.is_gt(),
        Ok(CompareResult::Less) => ordering.is_lt(),
        // As in etcd, an unknown operator always holds.
        Err(_) => true,
    }
}
