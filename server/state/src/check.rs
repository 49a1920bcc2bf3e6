//! Validates requests as far as possible without looking at any state. Called before a command is
//! proposed; apply does not rely on it for safety.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use tenure_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};

use crate::outcome::Refusal;

type CheckResult = Result<(), Refusal>;

/// Validates the key and the sort options of a range request.
pub fn range(request: &RangeRequest) -> CheckResult {
    if request.key.is_empty() {
        return Err(Refusal::KeyNotProvided);
    }
    if SortOrder::try_from(request.sort_order).is_err() || SortTarget::try_from(request.sort_target).is_err()
    {
        return Err(Refusal::InvalidSortOption);
    }
    Ok(())
}

/// Validates a put request.
pub fn put(request: &PutRequest) -> CheckResult {
    if request.key.is_empty() {
        return Err(Refusal::KeyNotProvided);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(Refusal::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(Refusal::LeaseProvided);
    }
    Ok(())
}

/// Validates a delete request.
pub fn delete_range(request: &DeleteRangeRequest) -> CheckResult {
    if request.key.is_empty() { Err(Refusal::KeyNotProvided) } else { Ok(()) }
}

/// Maximum nesting of transactions. Messages are decoded to a depth of 100, and a transaction that
/// could just be decoded in a request could no longer be decoded within a log entry. etcd's clients
/// nest two or three levels.
pub const TXN_DEPTH_MAX: usize = 32;

/// Validates a transaction. `operations_max` limits the number of compares and the length of each
/// branch. A nested transaction's limit is reduced by the size of its parent.
pub fn txn(request: &TxnRequest, operations_max: usize) -> CheckResult {
    check_operations(request, operations_max, TXN_DEPTH_MAX)?;
    for branch in [&request.success, &request.failure] {
        if !writes_few_distinct_keys(branch) {
            WriteSet::of_branch(branch)?;
        }
    }
    Ok(())
}

/// Returns whether a short branch only puts and deletes single keys that all differ. Most do, and need
/// no [`WriteSet`].
fn writes_few_distinct_keys(branch: &[RequestOp]) -> bool {
    const OPERATIONS_MAX: usize = 8;

    fn written_key(op: &RequestOp) -> Option<&[u8]> {
        match op.request.as_ref()? {
            Request::RequestPut(put) => Some(&put.key),
            Request::RequestDeleteRange(delete) if delete.range_end.is_empty() => Some(&delete.key),
            _ => None,
        }
    }

    let is_new = |(index, op)| {
        written_key(op).is_some_and(|key| branch[..index].iter().all(|other| written_key(other) != Some(key)))
    };
    branch.len() <= OPERATIONS_MAX && branch.iter().enumerate().all(is_new)
}

/// Checks the number and nesting of a transaction's operations, and validates each of them. A
/// nested transaction may use only what its parent leaves of `operations_max`.
fn check_operations(request: &TxnRequest, operations_max: usize, depth_max: usize) -> CheckResult {
    let count = request.compare.len().max(request.success.len()).max(request.failure.len());
    if count > operations_max || depth_max == 0 {
        return Err(Refusal::TooManyOperations);
    }
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(Refusal::KeyNotProvided);
    }

    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Request::RequestRange(request)) => range(request)?,
            Some(Request::RequestPut(request)) => put(request)?,
            Some(Request::RequestDeleteRange(request)) => delete_range(request)?,
            Some(Request::RequestTxn(request)) => {
                check_operations(request, operations_max - count, depth_max - 1)?
            }
            // etcd returns this error for an empty operation.
            None => return Err(Refusal::KeyNotFound),
        }
    }
    Ok(())
}

/// Keys that one branch may write, to enforce that a transaction does not put a key twice, or put
/// and delete it.
#[derive(Default)]
struct WriteSet<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: Deletes<'a>,
}

impl<'a> WriteSet<'a> {
    /// Collects the keys that a branch may write, and fails if a key is written twice.
    ///
    /// Operations are visited in etcd's order: deletes, nested transactions, then puts. The two
    /// branches of a nested transaction may put the same key, because only one of them runs.
    fn of_branch(branch: &'a [RequestOp]) -> Result<WriteSet<'a>, Refusal> {
        let mut writes = WriteSet::default();
        for op in branch {
            if let Some(Request::RequestDeleteRange(delete)) = &op.request {
                writes.deletes.add(&delete.key, &delete.range_end);
            }
        }

        for op in branch {
            if let Some(Request::RequestTxn(nested)) = &op.request {
                let success = WriteSet::of_branch(&nested.success)?;
                let failure = WriteSet::of_branch(&nested.failure)?;
                let puts: BTreeSet<&[u8]> = success.puts.union(&failure.puts).copied().collect();
                for key in puts {
                    writes.put(key)?;
                }
                writes.deletes.add_all(success.deletes);
                writes.deletes.add_all(failure.deletes);
            }
        }

        for op in branch {
            if let Some(Request::RequestPut(put)) = &op.request {
                writes.put(&put.key)?;
            }
        }
        Ok(writes)
    }

    fn put(&mut self, key: &'a [u8]) -> CheckResult {
        if self.deletes.covers(key) || self.puts.contains(key) {
            return Err(Refusal::DuplicateKey);
        }

        self.puts.insert(key);
        Ok(())
    }
}

/// Keys covered by deletions. Like etcd, this compares `range_end` as plain bytes, so a deletion to
/// the end of the key space covers nothing.
#[derive(Default)]
struct Deletes<'a> {
    keys: BTreeSet<&'a [u8]>,
    /// Start and end of each range. Adjacent ranges are merged, so that a request with a hundred
    /// thousand deletions stays fast.
    ranges: BTreeMap<&'a [u8], &'a [u8]>,
}

impl<'a> Deletes<'a> {
    /// Records the deletion of a range, or of the single key `start` if `end` is empty. Ignores a
    /// range whose end does not sort after its start.
    fn add(&mut self, start: &'a [u8], end: &'a [u8]) {
        if end.is_empty() {
            self.keys.insert(start);
        } else if start < end {
            self.add_range(start, end);
        }
    }

    fn add_all(&mut self, others: Deletes<'a>) {
        self.keys.extend(others.keys);
        for (start, end) in others.ranges {
            self.add_range(start, end);
        }
    }

    /// Inserts a range, and merges it with all ranges that it overlaps or touches.
    fn add_range(&mut self, mut start: &'a [u8], mut end: &'a [u8]) {
        debug_assert!(start < end);
        while let Some((&other_start, &other_end)) = self.ranges.range(..=end).next_back() {
            if other_end < start {
                break;
            }
            self.ranges.remove(other_start);
            start = start.min(other_start);
            end = end.max(other_end);
        }

        self.ranges.insert(start, end);
    }

    fn covers(&self, key: &[u8]) -> bool {
        let preceding_range =
            || self.ranges.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back();
        self.keys.contains(key) || preceding_range().is_some_and(|(_, end)| key < *end)
    }
}
