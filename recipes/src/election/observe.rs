//! Reports terms to observers: every start and end exactly once and in order, published values,
//! vacancies, and a gap for terms that are no longer on record. The tracker is pure and handles
//! records and changes alike. It is fed by one watch that candidates do not trigger.

use std::collections::VecDeque;

use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::tenure::v1::election_event::{Event, Gap, Proclaimed, Vacant};
use tenure_proto::tenure::v1::election_term::End;
use tenure_proto::tenure::v1::{ElectionObserveRequest, ElectionTerm};

use super::Elections;
use super::campaign::changed_keys;
use super::keys::{KeyRole, Keys};
use super::state;
use super::validate;
use crate::numbers::{Epoch, HasEpoch, HasToken};
use crate::pager::Pager;
use crate::primitives::{Change, Changes, Failure, Primitives};
use crate::reads::{Freshness, Reads, range_request};
use crate::refusal::Error;

/// Number of past terms to read at once.
const TERMS_PER_READ: i64 = 64;

/// An election being observed.
#[derive(Debug)]
pub struct Observation<P: Primitives> {
    elections: Elections<P>,
    keys: Keys,
    tracker: TermTracker,
    changes: Option<P::Changes>,
    /// Events still to be returned, with their revisions.
    ready: VecDeque<(i64, Event)>,
    revision: i64,
}

/// Progress of an observer: the events that it has reported so far.
#[derive(Debug, Default)]
pub(super) struct TermTracker {
    /// The last epoch whose start was reported, or skipped as not of interest.
    epoch: Epoch,
    /// The term of that epoch until its end has been reported.
    running: Option<ElectionTerm>,
    /// Start with the current state instead of a given epoch.
    from_now: bool,
    has_replayed: bool,
}

impl<P: Primitives> Elections<P> {
    /// Observes the election from an epoch on, or from the current state.
    pub async fn observe(&self, request: &ElectionObserveRequest) -> Result<Observation<P>, Error> {
        validate::name(&request.name)?;
        let mut observation = Observation {
            elections: self.clone(),
            keys: self.keys(&request.name),
            tracker: TermTracker::starting_at(Epoch(request.from_epoch)),
            changes: None,
            ready: VecDeque::new(),
            revision: 0,
        };

        observation.catch_up().await?;
        Ok(observation)
    }
}

impl<P: Primitives> Observation<P> {
    /// Returns the revision up to which no event was missed.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the next event and its revision. Cancel-safe.
    pub async fn next(&mut self) -> Result<(i64, Event), Failure> {
        loop {
            if let Some(event) = self.ready.pop_front() {
                return Ok(event);
            }

            let Some(changes) = &mut self.changes else {
                self.catch_up().await?;
                continue;
            };
            match changes.next().await {
                Ok(change) => {
                    self.revision = change.revision;
                    let events = self.tracker.apply(&self.keys, &change)?;
                    self.ready.extend(events.into_iter().map(|event| (change.revision, event)));
                }
                Err(Failure::Compacted { .. }) => self.changes = None,
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Queues the events of missed terms from the election's history, then restarts the watch.
    async fn catch_up(&mut self) -> Result<(), Failure> {
        let primitives = &self.elections.primitives;
        loop {
            let reads = Reads::default().key(self.keys.latest_term()).full_range(self.keys.leaders());
            let mut found = reads.run(primitives, Freshness::Linearizable).await?;
            let revision = found.revision;
            let latest = found.take().first().map(state::decode_term).transpose()?.map(|term| term.value);
            let has_leader = !found.take().is_empty();

            let from_epoch = self.tracker.next_epoch(latest.as_ref());
            let past = match self.read_past_terms(from_epoch, revision).await {
                // The records were compacted while being read. Read the current ones.
                Err(Failure::Compacted { .. }) => continue,
                past => past?,
            };

            let (from, to) = self.keys.terms();
            self.changes = Some(primitives.watch(from, to, revision + 1).await?);
            self.revision = revision;
            let events = self.tracker.replay(&past, latest.as_ref(), has_leader);
            self.ready.extend(events.into_iter().map(|event| (revision, event)));
            return Ok(());
        }
    }

    /// Returns the recorded terms from this epoch on, at this revision.
    async fn read_past_terms(&self, from_epoch: Epoch, revision: i64) -> Result<Vec<ElectionTerm>, Failure> {
        let mut terms = Vec::new();
        let (_, to) = self.keys.past_terms();
        let all = range_request((self.keys.past_term(from_epoch), to));

        let mut pager = Pager::new(RangeRequest { revision, limit: TERMS_PER_READ, ..all });
        while let Some(page) = pager.next(&self.elections.primitives).await? {
            for kv in &page {
                terms.push(state::decode_past_term(kv)?);
            }
        }
        Ok(terms)
    }
}

impl TermTracker {
    /// Creates a tracker that reports terms from `epoch` on, or from the current term if `epoch` is
    /// 0.
    pub(super) fn starting_at(epoch: Epoch) -> TermTracker {
        TermTracker { epoch: epoch.back(1), from_now: epoch <= Epoch::NONE, ..TermTracker::default() }
    }

    /// Returns the first epoch whose record is still to be reported.
    fn next_epoch(&self, latest: Option<&ElectionTerm>) -> Epoch {
        if self.running.is_some() {
            // The end of this term has not been reported yet.
            return self.epoch;
        }
        match latest {
            Some(latest) if self.from_now => latest.epoch(),
            _ => self.epoch.next(),
        }
    }

    /// Returns the events that have not been reported yet, given a snapshot of the election: the
    /// `past` terms in epoch order, the `latest` term, and whether a leader key exists. Records the
    /// returned events as reported.
    pub(super) fn replay(
        &mut self,
        past: &[ElectionTerm],
        latest: Option<&ElectionTerm>,
        has_leader: bool,
    ) -> Vec<Event> {
        let mut events = Vec::new();
        let is_first_replay = !self.has_replayed;
        let latest_epoch = latest.map_or(Epoch::NONE, ElectionTerm::epoch);

        if self.from_now {
            self.from_now = false;
            // For an observer that starts during a vacancy, report the vacancy and not the previous
            // term.
            self.epoch = if has_leader { latest_epoch.back(1) } else { latest_epoch };
        }

        // Report the ended terms, and any vacancy after each.
        for (index, term) in past.iter().enumerate() {
            self.report_start(term, &mut events);
            let latest_if_next = latest.filter(|latest| latest.epoch() == term.epoch().next());
            let successor = past.get(index + 1).or(latest_if_next);
            let is_new_end = self.report_end(term, &mut events);
            if is_new_end && left_vacancy(term, successor) {
                events.push(Event::Vacant(Vacant { epoch: term.epoch }));
            }
        }

        // Report the term whose end is not recorded. Without a leader key, its session has expired.
        if let Some(latest) = latest.filter(|latest| latest.end() == End::Running) {
            self.report_start(latest, &mut events);
            self.report_value(latest, &mut events);
            if !has_leader {
                let is_new_end = self.report_end(&expired_term(latest), &mut events);
                if is_new_end {
                    events.push(Event::Vacant(Vacant { epoch: latest.epoch }));
                }
            }
        }

        // A new observer of a vacant election always receives an initial event.
        if is_first_replay && events.is_empty() && !has_leader && latest_epoch == self.epoch {
            events.push(Event::Vacant(Vacant { epoch: latest_epoch.0 }));
        }
        self.has_replayed = true;
        events
    }

    /// Applies the changes of one revision and returns the resulting events. The end of a term
    /// precedes the start of the next term.
    pub(super) fn apply(&mut self, keys: &Keys, change: &Change) -> Result<Vec<Event>, Failure> {
        let mut record = None;
        let mut latest = None;
        let mut deleted_epoch = None;
        for (role, put) in changed_keys(keys, change) {
            match (role, put) {
                (KeyRole::PastTerm(_), Some(kv)) => record = Some(state::decode_past_term(kv)?),
                (KeyRole::LatestTerm, Some(kv)) => latest = Some(state::decode_term(kv)?.value),
                // Epochs restart. A client that reconnects notices this, as it does after a restore.
                (KeyRole::LatestTerm, None) => {
                    return Err(Failure::contended(format!(
                        "election {:?} was deleted; observe it again",
                        keys.name()
                    )));
                }
                (KeyRole::Leader(epoch), None) => deleted_epoch = Some(epoch),
                _ => {}
            }
        }

        let mut events = Vec::new();
        let mut ended = false;
        if let Some(running) = &self.running
            && deleted_epoch == Some(running.epoch())
        {
            // A leader key that is deleted without a term record means that the session expired.
            let record = record.unwrap_or_else(|| expired_term(running));
            ended = self.report_end(&record, &mut events);
        }

        let mut started = false;
        if let Some(term) = &latest
            && term.end() == End::Running
        {
            started = self.report_start(term, &mut events);
            self.report_value(term, &mut events);
        }

        if ended && !started {
            events.push(Event::Vacant(Vacant { epoch: self.epoch.0 }));
        }
        Ok(events)
    }

    /// Appends a `Started` event for `term`, preceded by a `Gap` if terms were missed. Returns
    /// false if the start has been reported already.
    fn report_start(&mut self, term: &ElectionTerm, events: &mut Vec<Event>) -> bool {
        if term.epoch() <= self.epoch {
            return false;
        }

        // If the previous term's end was missed, it is part of the gap.
        let first_missed = if self.running.is_some() { self.epoch } else { self.epoch.next() };
        if first_missed < term.epoch() {
            events.push(Event::Gap(Gap { from: first_missed.0, to: term.epoch().back(1).0 }));
        }

        self.epoch = term.epoch();
        // The record may be of an ended term, so clear the fields that describe its end.
        let started = ElectionTerm {
            end: End::Running.into(),
            end_revision: 0,
            end_unix_ms: 0,
            note: String::new(),
            transfer_id: String::new(),
            failed: false,
            ..term.clone()
        };
        self.running = Some(started.clone());
        events.push(Event::Started(started));
        true
    }

    /// Appends an `Ended` event if `term` is the running term. Returns whether the event was
    /// appended.
    fn report_end(&mut self, term: &ElectionTerm, events: &mut Vec<Event>) -> bool {
        if self.running.as_ref().is_none_or(|running| running.epoch() != term.epoch()) {
            return false;
        }
        debug_assert_eq!(term.epoch(), self.epoch);
        self.running = None;
        events.push(Event::Ended(term.clone()));
        true
    }

    /// Reports the running term's published value if it is newer than the last reported one.
    fn report_value(&mut self, term: &ElectionTerm, events: &mut Vec<Event>) {
        let Some(running) = self.running.as_mut().filter(|running| running.epoch() == term.epoch()) else {
            return;
        };
        if term.seq <= running.seq {
            return;
        }

        running.seq = term.seq;
        running.value.clone_from(&term.value);
        events.push(Event::Proclaimed(Proclaimed {
            epoch: term.epoch,
            seq: term.seq,
            value: term.value.clone(),
        }));
    }
}

/// Returns a copy of `term` that is marked as ended by session expiry.
fn expired_term(term: &ElectionTerm) -> ElectionTerm {
    ElectionTerm { end: End::SessionExpired.into(), ..term.clone() }
}

/// Returns whether the election was vacant after the ended `term`. `successor` is the next term, if
/// there is one.
fn left_vacancy(term: &ElectionTerm, successor: Option<&ElectionTerm>) -> bool {
    // A direct successor's token is the revision that ended this term.
    let has_direct_successor =
        successor.is_some_and(|successor| successor.token().revision() == term.end_revision);
    term.end() == End::SessionExpired || !has_direct_successor
}
