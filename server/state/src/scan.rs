//! Reads a range of keys at one point of history, in steps. [`Scan::select`] chooses the records
//! from the index alone, which gives the response's size before any value is read. [`Scan::load`]
//! then reads them, without the machine.
//!
//! The caller must keep the history from being swept until the scan has finished.

mod order;

use std::cmp::Reverse;
use std::collections::VecDeque;

use bytes::Bytes;
use prost::Message;
use tenure_proto::etcdserverpb::{RangeRequest, RangeResponse};
use tenure_proto::mvccpb::KeyValue;

use crate::change::Key;
use crate::effort::{self, Effort};
use crate::index::{History, Index, Newest};
use crate::internal;
use crate::interval::{Interval, Span};
use crate::key_order::Direction;
use crate::machine::Machine;
use crate::outcome::Refusal;
use crate::records::{Fatal, Records, require_record};
use crate::revision::{RecordId, Revision};
use order::{Order, Ranking};

/// Memory per key of a response besides its record.
const KEY_OVERHEAD: usize = size_of::<KeyValue>() + size_of::<Candidate>();
/// Number of candidates beyond which a scan only measures, until [`Scan::mark_memory_reserved`] is called.
const CANDIDATES_MAX: usize = 1_024;

/// A range read in progress.
#[derive(Debug)]
pub struct Scan {
    request: RangeRequest,
    order: Order,
    /// The scan sees the changes before this record id.
    until: RecordId,
    /// Leaves out internal keys, because their history at this revision was compacted.
    without_internal: bool,
    /// The caller has reserved memory, so the number of candidates is not limited.
    is_memory_reserved: bool,
    selection: Selection,
    /// Indexes of the candidates to read ahead from the store, the next one last.
    read_ahead: Vec<u32>,
    loaded: Vec<KeyValue>,
}

/// Progress and result of the walk through the index.
#[derive(Debug, Default)]
struct Selection {
    /// The keys that are neither walked nor counted yet, the next span last. `None` at the start.
    spans: Option<Vec<Span>>,
    /// Number of keys in the range, whatever the limit and the filters.
    count: usize,
    /// Number of candidates that are known to pass the filters.
    passed: usize,
    ranking: Ranking,
    candidates: VecDeque<Candidate>,
    /// Candidates were measured but not kept.
    has_overflowed: bool,
    measured: usize,
    bytes: usize,
    largest_bytes: usize,
}

/// A record that may be part of the response.
#[derive(Debug)]
struct Candidate {
    record_id: RecordId,
    size: u32,
    /// Position in the requested order; [`i64::MIN`] if the index does not know it.
    rank: i64,
    /// The record, if it is available without the store.
    record: Option<Bytes>,
}

/// A record that was read from the store, for [`Index::cache`].
pub struct Fetched {
    pub(crate) key: Bytes,
    pub(crate) record_id: RecordId,
    pub(crate) record: Bytes,
}

impl Scan {
    /// Starts a read of a validated request. A revision of 0 or below means the latest.
    pub fn new(request: &RangeRequest, machine: &Machine) -> Result<Scan, Refusal> {
        if request.revision > 0 {
            check_revision(request, machine)?;
        }
        Ok(Scan::until(request.clone(), RecordId::first_of(machine.revision().next()), machine))
    }

    /// Starts a scan without checking that the requested revision is available. If the request has
    /// no revision, the scan sees all changes before `latest`.
    pub(crate) fn until(request: RangeRequest, latest: RecordId, machine: &Machine) -> Scan {
        let revision = (request.revision > 0).then_some(Revision(request.revision));
        let lacks_internal =
            |revision| machine.lacks_internal(&Interval::new(&request.key, &request.range_end), revision);

        Scan {
            order: Order::of(&request),
            until: revision.map_or(latest, |revision| RecordId::first_of(revision.next())),
            without_internal: revision.is_some_and(lacks_internal),
            is_memory_reserved: false,
            selection: Selection::default(),
            read_ahead: Vec::new(),
            loaded: Vec::new(),
            request,
        }
    }

    /// Tries to select and load all records within the `effort` budget. Returns false if the budget
    /// is too small or a record must be loaded first; the scan can then be resumed in steps.
    pub fn try_complete(
        &mut self,
        index: &Index,
        records: &dyn Records,
        effort: &mut Effort,
    ) -> Result<bool, Fatal> {
        let is_selected = self.select(index, effort);
        if !is_selected || self.load_cost() > effort.0 {
            return Ok(false);
        }
        if !self.uncached().all(|record_id| records.request(record_id)) {
            return Ok(false);
        }

        self.load(records, effort, &mut |fetched| index.cache(&fetched))
    }

    /// Reads the whole range in one call.
    pub fn complete(mut self, index: &Index, records: &dyn Records) -> Result<RangeResponse, Fatal> {
        self.mark_memory_reserved();
        let mut effort = Effort::UNLIMITED;
        self.try_complete(index, records, &mut effort)?;
        Ok(self.finish())
    }

    /// Selects matching records from the index until the `effort` budget runs out. Returns true
    /// once the whole range has been processed.
    pub fn select(&mut self, index: &Index, effort: &mut Effort) -> bool {
        let mut spans = match self.selection.spans.take() {
            Some(spans) => spans,
            None => self.initial_spans(index, effort),
        };

        while let Some(span) = spans.pop_if(|_| !effort.is_spent()) {
            let rest = self.select_span(index, span, effort);
            spans.extend(rest);
        }

        let is_done = spans.is_empty();
        // A larger selection is pruned by `load`, which does not need the machine.
        if is_done && self.selection.candidates.len() <= CANDIDATES_MAX {
            self.selection.drop_outranked();
        }
        self.selection.spans = Some(spans);
        is_done
    }

    /// Processes `span` until the effort is spent or the response becomes full. Returns the part of
    /// the span that remains, if any.
    fn select_span(&mut self, index: &Index, span: Span, effort: &mut Effort) -> Option<Span> {
        if self.is_response_full() {
            // The remaining keys only add to the count.
            let (count, rest) = index.count(&span, self.until, effort);
            self.selection.count += count;
            return rest;
        }

        if self.order.walks_backward {
            let next_key = self.walk(index.span(&span, self.until, Direction::Backward), effort)?;
            // The end is exclusive, so append a zero byte to include the next key.
            let end = Bytes::from([&next_key[..], &[0][..]].concat());
            Span::new(span.start, Some(end))
        } else {
            let next_key = self.walk(index.span(&span, self.until, Direction::Forward), effort)?;
            Span::new(next_key.to_vec().into(), span.end)
        }
    }

    /// Returns the key ranges to scan. For a single-key request, selects the key directly and
    /// returns no ranges.
    fn initial_spans(&mut self, index: &Index, effort: &mut Effort) -> Vec<Span> {
        let RangeRequest { key, range_end, .. } = &self.request;
        if range_end.is_empty() {
            effort.spend(effort::VISIT);
            if let Some((key, history)) = index.entry(key) {
                self.visit(key, history);
            }
            return Vec::new();
        }

        // A single zero byte means no upper bound.
        let end = (**range_end != [0]).then(|| range_end.clone());
        let Some(span) = Span::new(key.clone(), end) else { return Vec::new() };
        let mut spans = if self.without_internal { internal::outside(&span) } else { vec![span] };
        // Spans are taken from the back.
        if !self.order.walks_backward {
            spans.reverse();
        }
        spans
    }

    /// Visits keys until the effort is spent or the response is full. Returns the next key.
    fn walk<'a>(
        &mut self,
        keys: impl Iterator<Item = (&'a Key, &'a History)>,
        effort: &mut Effort,
    ) -> Option<Key> {
        for (key, history) in keys {
            if effort.is_spent() || self.is_response_full() {
                return Some(key.clone());
            }
            effort.spend(effort::VISIT + effort::of_bytes(key.len()));
            self.visit(key, history);
        }
        None
    }

    /// Returns whether no further key can enter the response.
    fn is_response_full(&self) -> bool {
        self.request.count_only || self.order.stops_early && self.selection.passed >= self.order.wanted
    }

    /// Counts a key, and makes it a candidate unless the filters or the limit rule it out.
    fn visit(&mut self, key: &[u8], history: &History) {
        let Some((record_id, size)) = history.value_before(self.until) else { return };
        self.selection.count += 1;

        // For a superseded value, the index has `mod_revision` but not `create_revision`.
        let newest = Some(history.newest()).filter(|newest| newest.record_id() == record_id);
        let create_revision = newest.map(|newest| newest.create);
        // `None` means that only the record itself can tell, so `load` decides.
        let passes_filters = order::passes_filters(&self.request, record_id.main, create_revision);
        if self.request.count_only || passes_filters == Some(false) {
            return;
        }

        // Only a key that is known to pass the filters may outrank others.
        let is_known_to_pass = passes_filters == Some(true);
        let rank = if is_known_to_pass { self.order.rank(record_id, newest) } else { None };
        if let Some(rank) = rank {
            let is_within_limit = self.selection.ranking.try_insert(rank, self.order.wanted);
            if !is_within_limit {
                return;
            }
        }

        self.selection.passed += usize::from(is_known_to_pass);
        if self.order.is_by_key() && self.selection.passed == self.order.wanted {
            // This key is beyond the limit. It only sets `more`, so it need not be loaded.
            return;
        }
        self.add_candidate(key, record_id, size, rank, newest);
    }

    /// Adds a record to the measured size of the response, and keeps it as a candidate if there is
    /// room. `newest` is the record's entry in the index, unless the record was superseded.
    fn add_candidate(
        &mut self,
        key: &[u8],
        record_id: RecordId,
        size: u32,
        rank: Option<i64>,
        newest: Option<&Newest>,
    ) {
        let selection = &mut self.selection;
        let bytes = if self.order.needs_values { size as usize } else { key.len() };
        selection.measured += 1;
        selection.bytes += bytes;
        selection.largest_bytes = selection.largest_bytes.max(bytes);
        let has_room = selection.try_reserve(self.is_memory_reserved);
        if !has_room {
            return;
        }

        // Take the record from the index if possible. Otherwise `load` reads it from the store.
        let record = if self.order.needs_values {
            newest.and_then(|newest| newest.record.get().cloned())
        } else {
            newest.map(|newest| newest.without_value(key).encode_to_vec().into())
        };
        // A candidate without a rank gets the best one, so that it is never outranked.
        selection.candidates.push_back(Candidate { record_id, size, rank: rank.unwrap_or(i64::MIN), record });
    }

    /// Returns the memory that the records selected so far will need, in bytes.
    pub fn bytes(&self) -> usize {
        let Selection { measured, bytes, largest_bytes, has_overflowed, ref candidates, .. } = self.selection;
        let selected = if has_overflowed { measured } else { candidates.len() + self.loaded.len() };
        let kept = selected.min(self.order.loaded_max());

        // Candidates beyond `kept` are dropped while loading, so their records do not add up.
        let discarded_bytes = (selected - kept) * size_of::<Candidate>();
        bytes.min(kept.saturating_mul(largest_bytes)) + kept * KEY_OVERHEAD + discarded_bytes
    }

    /// Returns an upper bound on the memory that any scan of `index` needs, in constant time.
    pub fn bytes_max(index: &Index) -> usize {
        index.record_bytes() as usize + index.live_keys() * KEY_OVERHEAD
    }

    /// Lifts the limit on the number of selected records, once the caller has reserved
    /// [`Scan::bytes`] of memory. Call [`Scan::select`] again afterwards.
    pub fn mark_memory_reserved(&mut self) {
        self.is_memory_reserved = true;
        if self.selection.has_overflowed {
            // The candidates were only measured, so the selection starts over.
            let candidates = VecDeque::with_capacity(self.selection.measured);
            self.selection = Selection { candidates, ..Selection::default() };
        }
    }

    /// Returns the cost of loading the selected records, or [`usize::MAX`] if the selection
    /// exceeded the candidate limit.
    pub fn load_cost(&self) -> usize {
        if self.selection.has_overflowed {
            return usize::MAX;
        }
        self.selection.candidates.iter().map(Candidate::cost).sum()
    }

    /// Returns the selected records that [`Scan::load`] will read from the store.
    pub fn uncached(&self) -> impl Iterator<Item = RecordId> {
        let uncached = self.selection.candidates.iter().filter(|candidate| candidate.record.is_none());
        uncached.map(|candidate| candidate.record_id)
    }

    /// Loads the selected records until the `effort` budget runs out. Records read from the store
    /// are passed to `on_fetch` for caching. Returns true once all records are loaded.
    pub fn load(
        &mut self,
        records: &dyn Records,
        effort: &mut Effort,
        on_fetch: &mut dyn FnMut(Fetched),
    ) -> Result<bool, Fatal> {
        debug_assert!(self.selection.spans.as_ref().is_some_and(Vec::is_empty), "`select` has not finished");
        debug_assert!(!self.selection.has_overflowed, "the candidates were only measured");
        let is_first_call = self.loaded.capacity() == 0;
        if is_first_call {
            self.selection.drop_outranked();
            self.loaded.reserve_exact(self.selection.candidates.len().min(self.order.loaded_max()));
            self.plan_read_ahead();
        }

        self.fetch_read_ahead(records, effort, on_fetch)?;

        // Decode the candidates in scan order, and apply the filters that the index could not.
        while let Some(candidate) = self.selection.candidates.pop_front_if(|_| !effort.is_spent()) {
            effort.spend(candidate.cost());
            let kv = match candidate.record {
                Some(record) => decode(record)?,
                None => self.fetch(candidate.record_id, records, on_fetch)?,
            };

            let passes_filters =
                order::passes_filters(&self.request, kv.mod_revision, Some(kv.create_revision));
            if passes_filters == Some(true) {
                self.loaded.push(kv);
            }
            // Bound the memory by dropping the records that sort beyond the limit.
            if self.loaded.len() >= self.order.loaded_max() {
                self.order.sort(&mut self.loaded);
                self.loaded.truncate(self.order.wanted);
            }
        }
        Ok(self.selection.candidates.is_empty())
    }

    /// Schedules the uncached records of a large response to be read in storage order, so that each
    /// disk block is read once. Skipped if the scan discards values, because no memory is reserved
    /// to hold them all.
    fn plan_read_ahead(&mut self) {
        let candidates = &self.selection.candidates;
        let keeps_all = self.order.needs_values && candidates.len() <= self.order.loaded_max();
        if !keeps_all || candidates.len() <= CANDIDATES_MAX {
            return;
        }

        let missing = (0..).zip(candidates).filter(|(_, candidate)| candidate.record.is_none());
        self.read_ahead = missing.map(|(index, _)| index).collect();
        // In descending order, because `load` pops from the back.
        self.read_ahead.sort_unstable_by_key(|index| Reverse(candidates[*index as usize].record_id));
    }

    /// Fetches the records that [`Scan::plan_read_ahead`] has put into storage order, until the
    /// effort is spent. Stores each in its candidate and passes it to `on_fetch`.
    fn fetch_read_ahead(
        &mut self,
        records: &dyn Records,
        effort: &mut Effort,
        on_fetch: &mut dyn FnMut(Fetched),
    ) -> Result<(), Fatal> {
        while let Some(index) = self.read_ahead.pop_if(|_| !effort.is_spent()) {
            let candidate = &mut self.selection.candidates[index as usize];
            effort.spend(candidate.cost());

            let record = require_record(records, candidate.record_id)?;
            candidate.record = Some(record.clone());
            on_fetch(Fetched { key: decode(record.clone())?.key, record_id: candidate.record_id, record });
        }
        Ok(())
    }

    /// Reads a record from the store, and drops its value if the scan does not need it.
    fn fetch(
        &self,
        record_id: RecordId,
        records: &dyn Records,
        on_fetch: &mut dyn FnMut(Fetched),
    ) -> Result<KeyValue, Fatal> {
        let record = require_record(records, record_id)?;
        let kv = decode(record.clone())?;
        if !self.order.needs_values {
            // The decoded key would keep the whole record in memory.
            return Ok(KeyValue { key: kv.key.to_vec().into(), value: Bytes::new(), ..kv });
        }

        on_fetch(Fetched { key: kv.key.clone(), record_id, record });
        Ok(kv)
    }

    /// Returns the response once everything is loaded. The caller fills in the header.
    pub fn finish(self) -> RangeResponse {
        let mut kvs = self.loaded;
        self.order.sort(&mut kvs);

        // `wanted` is one more than the limit.
        let more = kvs.len().max(self.selection.passed) >= self.order.wanted;
        kvs.truncate(self.order.wanted - 1);
        if self.request.keys_only {
            for kv in &mut kvs {
                kv.value = Bytes::new();
            }
        }

        RangeResponse { header: None, kvs, more, count: self.selection.count as i64 }
    }
}

impl Selection {
    /// Returns whether another candidate may be stored.
    ///
    /// Until memory is reserved, at most [`CANDIDATES_MAX`] candidates are stored. If pruning at
    /// that limit frees less than half, all candidates are dropped and the scan only measures the
    /// response size.
    fn try_reserve(&mut self, is_memory_reserved: bool) -> bool {
        if !is_memory_reserved && self.candidates.len() == CANDIDATES_MAX {
            self.drop_outranked();
            if self.candidates.len() > CANDIDATES_MAX / 2 {
                self.candidates = VecDeque::new();
                self.has_overflowed = true;
            }
        }
        !self.has_overflowed
    }

    /// Drops the candidates that better-ranked ones have pushed beyond the limit.
    fn drop_outranked(&mut self) {
        if let Some(worst) = self.ranking.worst() {
            self.candidates.retain(|candidate| candidate.rank <= worst);
        }
    }
}

impl Candidate {
    fn cost(&self) -> usize {
        let bytes = self.record.as_ref().map_or(self.size as usize, Bytes::len);
        effort::of_record(bytes, self.record.is_some())
    }
}

/// Checks that the history of a request's revision is available.
pub(crate) fn check_revision(request: &RangeRequest, machine: &Machine) -> Result<(), Refusal> {
    let floor = || machine.floor(&Interval::new(&request.key, &request.range_end));
    match request.revision {
        // Revision 0 means the current revision.
        0 => Ok(()),
        revision if revision > machine.revision().0 => Err(Refusal::FutureRevision),
        revision if revision < floor().0 => Err(Refusal::Compacted),
        _ => Ok(()),
    }
}

pub(crate) fn decode(record: Bytes) -> Result<KeyValue, Fatal> {
    KeyValue::decode(record).map_err(|error| Fatal(format!("cannot decode a record in the store: {error}")))
}
