//! Follows a candidate from its entry until its candidacy or term has ended. A pure tracker turns
//! changes into events. It is fed by a watch that starts at the revision of the candidacy, so no
//! event is missed. A waiting candidate watches only its own key, so that a change wakes only the
//! campaigns that it concerns.

use std::collections::VecDeque;

use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::mvccpb::event::EventType;
use tenure_proto::tenure::v1::campaign_event::ended::Reason;
use tenure_proto::tenure::v1::campaign_event::{Elected, Ended, Event, HandoverEnded, Waiting};
use tenure_proto::tenure::v1::election_term::End;
use tenure_proto::tenure::v1::{CampaignRequest, Candidate, ElectionTerm, Handover};

use super::Elections;
use super::candidacy::{Enqueued, IfDeposed};
use super::keys::{KeyRole, Keys};
use super::state::{self, Candidates, State};
use crate::guard;
use crate::numbers::{Epoch, HasEpoch, HasSession, HasToken, SessionId, Token};
use crate::primitives::{Change, Changes, Failure, Primitives};
use crate::reads::range_request;
use crate::refusal::Error;

/// Number of recorded terms to search for the candidate's own one after events were compacted.
const TERMS_SEARCHED: i64 = 64;

/// A candidacy being followed. Dropping it does not end the candidacy.
#[derive(Debug)]
pub struct Campaign<P: Primitives> {
    elections: Elections<P>,
    keys: Keys,
    tracker: CandidateTracker,
    changes: P::Changes,
    /// `changes` covers all keys of the election, not only the candidate's.
    watches_all: bool,
    /// The candidate's key was deleted in the revision after `revision`.
    is_key_deleted: bool,
    /// Events still to be returned, with their revisions.
    ready: VecDeque<(i64, Event)>,
    /// No event up to this revision was missed.
    revision: i64,
    /// The watch has ended because the next events were compacted.
    needs_resync: bool,
}

/// State of the candidate, built from its changes.
#[derive(Debug)]
struct CandidateTracker {
    id: String,
    session: SessionId,
    /// Revision of the candidacy; distinguishes it from others with the same identity.
    since_revision: i64,
    phase: Phase,
    /// The last reported switchover.
    handover: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Waiting,
    Leading(Epoch),
    /// The candidate's key disappeared without an election; the reason is still to be found.
    Gone,
    Finished,
}

impl<P: Primitives> Elections<P> {
    /// Enters the candidate into the election, unless it has entered already, and returns the
    /// stream of campaign events.
    pub async fn campaign(&self, request: &CampaignRequest) -> Result<Campaign<P>, Error> {
        let keys = self.keys(&request.name);
        let Enqueued { state, deposed_term } = self.enqueue(&keys, request, IfDeposed::Report).await?;
        let key = keys.candidate(&request.candidate_id, request.session());
        let changes = self.primitives.watch(key, Vec::new(), state.revision + 1).await?;

        let mut tracker = CandidateTracker::new(&request.candidate_id, request.session());
        let events = match deposed_term {
            Some(term) => {
                tracker.phase = Phase::Finished;
                vec![Event::Ended(term_ended(&term))]
            }
            None => tracker.reset(&keys, &state),
        };

        let ready = events.into_iter().map(|event| (state.revision, event)).collect();
        Ok(Campaign {
            elections: self.clone(),
            keys,
            tracker,
            changes,
            watches_all: false,
            is_key_deleted: false,
            ready,
            revision: state.revision,
            needs_resync: false,
        })
    }
}

impl<P: Primitives> Campaign<P> {
    /// Returns the revision up to which no event was missed.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the next event and its revision, or `None` after [`Event::Ended`]. Cancel-safe.
    /// Before it reports a deposition, deletes the key that records it.
    pub async fn next(&mut self) -> Result<Option<(i64, Event)>, Failure> {
        loop {
            // The event is removed from the queue only after this await, for cancel safety.
            if let Some((_, Event::Ended(ended))) = self.ready.front()
                && ended.end() == End::Deposed
            {
                // Deliver the event even if the marker cannot be cleared. At worst, the leader's
                // next campaign reports the deposition again.
                let _ =
                    self.elections.clear_deposed(&self.keys, &self.tracker.id, self.tracker.session).await;
            }
            if let Some(event) = self.ready.pop_front() {
                return Ok(Some(event));
            }

            match self.tracker.phase {
                Phase::Finished => return Ok(None),
                Phase::Gone => self.determine_end().await?,
                Phase::Waiting | Phase::Leading(_) if self.needs_resync => self.resync().await?,
                Phase::Waiting | Phase::Leading(_) if self.needs_all_keys() => match self.watch_all().await {
                    Err(Failure::Compacted { .. }) => self.needs_resync = true,
                    result => result?,
                },
                Phase::Waiting | Phase::Leading(_) => match self.changes.next().await {
                    Ok(change) => self.apply(&change),
                    Err(Failure::Compacted { .. }) => self.needs_resync = true,
                    Err(failure) => return Err(failure),
                },
            }
        }
    }

    /// Returns whether the watch of the candidate's key no longer suffices.
    fn needs_all_keys(&self) -> bool {
        !self.watches_all && (self.is_key_deleted || self.tracker.phase != Phase::Waiting)
    }

    /// Replaces the watch by one of all the election's keys, after the last revision applied.
    async fn watch_all(&mut self) -> Result<(), Failure> {
        let (from, to) = self.keys.all();
        self.changes = self.elections.primitives.watch(from, to, self.revision + 1).await?;
        self.watches_all = true;
        Ok(())
    }

    /// Applies a watched change and queues the resulting campaign event, if any.
    fn apply(&mut self, change: &Change) {
        let has_deletion = change.events.iter().any(|event| event.r#type() == EventType::Delete);
        if has_deletion && !self.watches_all {
            // Only the other keys of this revision show whether the candidate was elected.
            self.revision = change.revision - 1;
            self.is_key_deleted = true;
            return;
        }

        self.revision = change.revision;
        let next_event = self.tracker.apply(&self.keys, change);
        self.ready.extend(next_event.map(|event| (change.revision, event)));
    }

    /// Determines why the candidate's key is gone, and queues the final event.
    async fn determine_end(&mut self) -> Result<(), Failure> {
        let past_term = self.elections.find_past_term(&self.keys, &self.tracker).await?;
        let ended = match past_term {
            Some(term) => term_ended(&term),
            None => {
                let session_ttl =
                    self.elections.primitives.time_to_live(self.tracker.session.lease()).await?;
                let reason = if session_ttl.is_none() { Reason::SessionLost } else { Reason::Withdrawn };
                Ended { reason: reason.into(), ..Ended::default() }
            }
        };

        self.tracker.phase = Phase::Finished;
        self.ready.push_back((self.revision, Event::Ended(ended)));
        Ok(())
    }

    /// Recovers from a compacted watch: reads the current state and restarts the watch from there.
    async fn resync(&mut self) -> Result<(), Failure> {
        let state = self.elections.read(&self.keys, Candidates::All).await?;
        let (from, to) = self.keys.all();
        self.changes = self.elections.primitives.watch(from, to, state.revision + 1).await?;
        self.watches_all = true;
        self.needs_resync = false;
        self.revision = state.revision;

        let previous_phase = self.tracker.phase;
        let mut events = self.tracker.reset(&self.keys, &state);
        if previous_phase == self.tracker.phase {
            // The candidate's state has been reported already, but a switchover may be new.
            events.retain(|event| matches!(event, Event::HandoverRequested(_)));
        }
        self.ready.extend(events.into_iter().map(|event| (state.revision, event)));
        Ok(())
    }
}

impl<P: Primitives> Elections<P> {
    /// Searches the election's history for an ended term that the tracked candidacy won.
    async fn find_past_term(
        &self,
        keys: &Keys,
        tracker: &CandidateTracker,
    ) -> Result<Option<ElectionTerm>, Failure> {
        let range = RangeRequest {
            min_mod_revision: tracker.since_revision,
            limit: TERMS_SEARCHED,
            ..range_request(keys.past_terms())
        };

        let response = self.primitives.range(range).await?;
        let is_this_candidacy =
            |leader: &Candidate| tracker.matches(leader) && leader.since_revision == tracker.since_revision;
        for kv in &response.kvs {
            let term = state::decode_past_term(kv)?;
            if term.leader.as_ref().is_some_and(is_this_candidacy) {
                return Ok(Some(term));
            }
        }
        Ok(None)
    }
}

impl CandidateTracker {
    fn new(id: &str, session: SessionId) -> CandidateTracker {
        CandidateTracker { id: id.to_owned(), session, since_revision: 0, phase: Phase::Gone, handover: None }
    }

    fn matches(&self, candidate: &Candidate) -> bool {
        candidate.id == self.id && candidate.session() == self.session
    }

    /// Sets the phase from `state`, and returns the events that describe it.
    fn reset(&mut self, keys: &Keys, state: &State) -> Vec<Event> {
        if let Some(term) = state.led_by(&self.id, self.session) {
            self.phase = Phase::Leading(term.epoch());
            self.since_revision = term.leader.as_ref().map_or(0, |leader| leader.since_revision);
            let mut events = vec![elected_event(keys, term.epoch(), term.token())];
            let handover = state.handover.as_ref().map(|handover| &handover.value);
            events.extend(handover.and_then(|handover| self.on_handover(handover)));
            return events;
        }

        let Some(index) = state.position(&self.id, self.session) else {
            self.phase = Phase::Gone;
            return Vec::new();
        };
        self.phase = Phase::Waiting;
        self.since_revision = state.candidates[index].value.since_revision;
        let ahead = i64::try_from(index).unwrap_or(i64::MAX);
        vec![Event::Waiting(Waiting { ahead, term: state.leading().cloned() })]
    }

    fn apply(&mut self, keys: &Keys, change: &Change) -> Option<Event> {
        match self.phase {
            Phase::Waiting => self.apply_while_waiting(keys, change),
            Phase::Leading(epoch) => self.apply_while_leading(keys, epoch, change),
            Phase::Gone | Phase::Finished => None,
        }
    }

    /// Applies a change to a waiting candidate. Returns an event if the change elects the
    /// candidate. If its key was deleted without an election, sets the phase to `Gone`.
    fn apply_while_waiting(&mut self, keys: &Keys, change: &Change) -> Option<Event> {
        let candidate_role = KeyRole::Candidate { id: self.id.clone(), session: self.session };
        let candidate_deleted =
            changed_keys(keys, change).any(|(role, put)| role == candidate_role && put.is_none());
        if !candidate_deleted {
            return None;
        }

        // The candidate's key was deleted. If it was elected, the same revision has its leader key.
        for (role, put) in changed_keys(keys, change) {
            if let (KeyRole::Leader(epoch), Some(kv)) = (role, put)
                && state::decode::<Candidate>(kv).is_ok_and(|leader| self.matches(&leader))
            {
                self.phase = Phase::Leading(epoch);
                return Some(elected_event(keys, epoch, Token::of(kv)));
            }
        }

        self.phase = Phase::Gone;
        None
    }

    /// Applies a change to the leader of `epoch`. Returns an event if the change ends the term, or
    /// starts or ends a switchover.
    fn apply_while_leading(&mut self, keys: &Keys, epoch: Epoch, change: &Change) -> Option<Event> {
        let mut handover = None;
        let mut handover_changed = false;
        let mut record = None;
        let mut leader_deleted = false;
        for (role, put) in changed_keys(keys, change) {
            match (role, put) {
                (KeyRole::Leader(key_epoch), None) => leader_deleted |= key_epoch == epoch,
                (KeyRole::PastTerm(key_epoch), Some(kv)) if key_epoch == epoch => {
                    record = state::decode_past_term(kv).ok()
                }
                (KeyRole::Handover, put) => {
                    handover_changed = true;
                    handover = put.and_then(|kv| state::decode::<Handover>(kv).ok());
                }
                _ => {}
            }
        }

        if leader_deleted {
            self.phase = Phase::Finished;
            // Only an ended session deletes the leader key without recording the term.
            let lost = Ended { reason: Reason::SessionLost.into(), epoch: epoch.0, ..Ended::default() };
            return Some(Event::Ended(record.as_ref().map_or(lost, term_ended)));
        }

        if !handover_changed {
            return None;
        }
        match handover {
            Some(handover) => self.on_handover(&handover),
            None => {
                let transfer_id = self.handover.take()?;
                Some(Event::HandoverEnded(HandoverEnded { transfer_id }))
            }
        }
    }

    /// Returns the event for a switchover, unless it has been reported already.
    fn on_handover(&mut self, handover: &Handover) -> Option<Event> {
        let is_new = self.handover.as_ref() != Some(&handover.transfer_id);
        self.handover = Some(handover.transfer_id.clone());
        is_new.then(|| Event::HandoverRequested(handover.clone()))
    }
}

fn elected_event(keys: &Keys, epoch: Epoch, token: Token) -> Event {
    let guard = Some(guard::of(&keys.leader(epoch), token));
    Event::Elected(Elected { epoch: epoch.0, token: token.0, guard })
}

/// Converts the record of an ended term to the campaign's final event.
fn term_ended(term: &ElectionTerm) -> Ended {
    if term.end() == End::SessionExpired {
        return Ended {
            reason: Reason::SessionLost.into(),
            epoch: term.epoch,
            note: term.note.clone(),
            ..Ended::default()
        };
    }
    Ended { reason: Reason::TermEnded.into(), epoch: term.epoch, end: term.end, note: term.note.clone() }
}

/// Returns the election's keys in a change, each with its new value, or `None` if it was deleted.
pub(super) fn changed_keys<'a>(
    keys: &'a Keys,
    change: &'a Change,
) -> impl Iterator<Item = (KeyRole, Option<&'a KeyValue>)> {
    change.events.iter().filter_map(|event| {
        let kv = event.kv.as_ref()?;
        let role = keys.parse_role(&kv.key).filter(|role| *role != KeyRole::Deposed)?;
        let is_put = event.r#type() == EventType::Put;
        Some((role, is_put.then_some(kv)))
    })
}
