//! The sort order, limit and filters of a range request, with etcd's semantics.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use tenure_proto::mvccpb::KeyValue;

use crate::index::Newest;
use crate::revision::RecordId;

#[derive(Clone, Copy, Debug)]
pub(super) struct Order {
    target: SortTarget,
    is_descending: bool,
    /// One more than the limit, which shows whether there are more; [`usize::MAX`] without a limit.
    pub wanted: usize,
    /// The response consists of the first keys of the walk.
    pub stops_early: bool,
    pub walks_backward: bool,
    pub needs_values: bool,
}

impl Order {
    /// Derives the order of a request. A limit of 0 or below means no limit.
    pub fn of(request: &RangeRequest) -> Order {
        let target = request.sort_target();
        let is_descending = request.sort_order() == SortOrder::Descend;
        let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0);

        let has_filters =
            has_create_filter(request) || request.min_mod_revision != 0 || request.max_mod_revision != 0;
        // As in etcd, a request with neither a sort order nor filters is limited first, and only
        // then sorted by its target.
        let limits_first = request.sort_order() == SortOrder::None && !has_filters;

        Order {
            target,
            is_descending,
            wanted: limit.map_or(usize::MAX, |limit| limit.saturating_add(1)),
            stops_early: target == SortTarget::Key || limits_first,
            walks_backward: target == SortTarget::Key && is_descending,
            needs_values: !request.keys_only || target == SortTarget::Value,
        }
    }

    pub fn is_by_key(self) -> bool {
        self.target == SortTarget::Key
    }

    /// Returns the number of loaded records at which those beyond the limit are dropped.
    pub fn loaded_max(self) -> usize {
        self.wanted.saturating_mul(2)
    }

    /// Returns a record's sort key (lowest first), so that a sorted, limited scan can skip records
    /// without loading them. Returns `None` if the scan needs no ranking or the index lacks the
    /// sort field.
    pub fn rank(self, record_id: RecordId, newest: Option<&Newest>) -> Option<i64> {
        let number = match self.target {
            _ if self.stops_early || self.wanted == usize::MAX => return None,
            SortTarget::Key | SortTarget::Value => return None,
            SortTarget::Mod => record_id.main,
            SortTarget::Create => newest?.create,
            SortTarget::Version => newest?.version,
        };
        Some(if self.is_descending { -number } else { number })
    }

    /// Sorts records by the requested target. `kvs` must be in scan order. The sort is stable, so
    /// ties stay in key order even when descending.
    pub fn sort(self, kvs: &mut [KeyValue]) {
        let ascending: fn(&KeyValue, &KeyValue) -> Ordering = match self.target {
            SortTarget::Key => return,
            SortTarget::Version => |a, b| a.version.cmp(&b.version),
            SortTarget::Create => |a, b| a.create_revision.cmp(&b.create_revision),
            SortTarget::Mod => |a, b| a.mod_revision.cmp(&b.mod_revision),
            SortTarget::Value => |a, b| a.value.cmp(&b.value),
        };
        kvs.sort_by(|a, b| if self.is_descending { ascending(b, a) } else { ascending(a, b) });
    }
}

/// The best ranks seen so far.
#[derive(Debug, Default)]
pub(super) struct Ranking(BinaryHeap<i64>);

impl Ranking {
    /// Inserts a rank, keeping only the `wanted` lowest. Returns false if `rank` is not among them.
    pub fn try_insert(&mut self, rank: i64, wanted: usize) -> bool {
        if self.0.len() == wanted {
            if self.worst().is_some_and(|worst| worst <= rank) {
                return false;
            }
            self.0.pop();
        }

        self.0.push(rank);
        true
    }

    pub fn worst(&self) -> Option<i64> {
        self.0.peek().copied()
    }
}

/// Returns whether a record passes the revision filters, in which 0 means no bound. Returns `None`
/// if that depends on an unknown `create_revision`.
pub(super) fn passes_filters(
    request: &RangeRequest,
    mod_revision: i64,
    create_revision: Option<i64>,
) -> Option<bool> {
    let within = |value: i64, min: i64, max: i64| (min == 0 || value >= min) && (max == 0 || value <= max);
    if !within(mod_revision, request.min_mod_revision, request.max_mod_revision) {
        return Some(false);
    }

    if !has_create_filter(request) {
        return Some(true);
    }
    Some(within(create_revision?, request.min_create_revision, request.max_create_revision))
}

fn has_create_filter(request: &RangeRequest) -> bool {
    request.min_create_revision != 0 || request.max_create_revision != 0
}
