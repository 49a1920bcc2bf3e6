//! The bookkeeping of one session: its deadline, its acquisitions and the server's latest report.
//! Implements the rules of `docs/internals/holder-protocol.md` without I/O.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use tenure_proto::tenure::v1::{Acquisition, SessionReport};

use super::deadline::{Deadline, Phase};
use super::grant::Grant;
use super::state::{Loss, State};
use crate::connection::clock::Moment;
use crate::connection::error::Error;

/// An acquisition id is `slot << SEQUENCE_BITS | sequence`.
const SEQUENCE_BITS: u32 = 40;
const SLOTS_MAX: i64 = 1 << 20;

pub(crate) struct Ledger {
    pub deadline: Deadline,
    /// Election names and candidate ids that are in use.
    pub candidacies: HashSet<(String, String)>,
    /// Owner ids of released locks. With one of these, the server rewrites the same keys instead of
    /// accumulating deleted ones, which slow down the lock until the next compaction.
    pub spare_owners: Vec<String>,
    /// The greatest token or report revision received.
    pub newest_revision: i64,
    /// When closing began. The session is renewed until its work has stopped.
    pub closing_since: Option<Moment>,
    loss: Option<Loss>,
    report: SessionReport,
    /// Unfinished acquisitions, with their grants.
    live: BTreeMap<i64, Option<Grant>>,
    /// The last id of each free slot.
    finished: Vec<i64>,
    slots: i64,
}

/// A renewal that the server has confirmed.
pub(crate) struct Renewal {
    pub sent: Moment,
    /// The response time, without the time in which this process was blocked.
    pub round_trip: Duration,
    /// [`Ledger::newest_revision`] before the renewal was sent.
    pub known_revision: i64,
    pub ttl: Duration,
    pub report: Option<SessionReport>,
}

impl Ledger {
    pub fn new(deadline: Deadline) -> Ledger {
        Ledger {
            deadline,
            candidacies: HashSet::new(),
            spare_owners: Vec::new(),
            newest_revision: 0,
            closing_since: None,
            loss: None,
            report: SessionReport::default(),
            live: BTreeMap::new(),
            finished: Vec::new(),
            slots: 0,
        }
    }

    /// Returns the session's state at `now`. A recorded loss takes precedence over the deadline.
    pub fn state(&self, now: Moment) -> State {
        match (self.loss, self.deadline.phase(now)) {
            (Some(loss), _) => State::Lost(loss),
            (None, Phase::Expired) => State::Lost(Loss::NotRenewed),
            (None, Phase::Doubtful) => State::Doubtful,
            (None, Phase::Held) => State::Held,
        }
    }

    /// Marks the session as lost and ends all its grants. If the session was already lost, the
    /// original cause is kept.
    pub fn mark_lost(&mut self, loss: Loss, reason: &str, now: Moment) {
        let reason = if let State::Lost(earlier) = self.state(now) {
            earlier.to_string()
        } else {
            self.loss = Some(loss);
            reason.to_owned()
        };

        let limit = self.deadline.limit();
        for grant in self.grants() {
            grant.end(&reason, limit);
        }
    }

    /// Returns the names of the unreleased handles, and the ids of all other acquisitions.
    pub fn handles_and_others(&self) -> (Vec<String>, Vec<i64>) {
        let (mut handles, mut others) = (Vec::new(), Vec::new());
        for (id, grant) in &self.live {
            match grant.as_ref().and_then(|grant| grant.read(|status| status.handle.clone())) {
                Some(name) => handles.push(name),
                None => others.push(*id),
            }
        }
        (handles, others)
    }

    pub fn grants(&self) -> impl Iterator<Item = &Grant> {
        self.live.values().flatten()
    }

    /// Extends the session's deadline after a successful renewal. The attached report is applied
    /// first, so that revoked grants end with the old deadline. Marks the session as lost instead
    /// if the report is older than a revision that it has seen.
    pub fn renew(&mut self, renewal: Renewal, now: Moment) {
        // A loss is final, even if a late response confirms a renewal.
        if let State::Lost(_) = self.state(now) {
            return;
        }

        if let Some(report) = renewal.report {
            // Revisions only go back if the cluster was reset, for example to a backup.
            if report.revision < renewal.known_revision {
                return self.mark_lost(
                    Loss::Ended,
                    "the cluster has lost history: its revision went backwards",
                    now,
                );
            }
            self.apply(report);
        }
        self.deadline.renew(renewal.ttl, renewal.sent, renewal.sent.after(renewal.round_trip));
    }

    /// Stores a session report and ends the grants that it no longer lists as held. Ignores a
    /// report that is older than the stored one.
    pub fn apply(&mut self, report: SessionReport) {
        if report.revision < self.report.revision {
            return;
        }
        self.newest_revision = self.newest_revision.max(report.revision);
        self.report = report;

        for id in self.live.keys() {
            self.verify(*id);
        }
    }

    /// Checks the grant of acquisition `id` against the latest session report.
    fn verify(&self, id: i64) {
        if let Some(Some(grant)) = self.live.get(&id) {
            grant.verify(self.report.revision, self.reported(id), self.deadline.limit());
        }
    }

    pub fn report_revision(&self) -> i64 {
        self.report.revision
    }

    /// Returns an acquisition's entry in the latest report.
    pub fn reported(&self, id: i64) -> Option<&Acquisition> {
        let entries = &self.report.acquisitions;
        entries.binary_search_by_key(&id, |entry| entry.id).ok().map(|index| &entries[index])
    }

    /// Returns the ids of acquisitions that this client has finished but the server still reports.
    pub fn leftovers(&self) -> impl Iterator<Item = i64> {
        let ids = self.report.acquisitions.iter().map(|entry| entry.id);
        // Skip slots that this client never allocated: those ids belong to another client.
        ids.filter(|id| slot_of(*id) < self.slots && !self.live.contains_key(id))
    }

    /// Registers a new acquisition and returns its id. An id consists of a reusable slot number in
    /// the high bits and a per-slot sequence number in the low bits.
    pub fn begin(&mut self) -> Result<i64, Error> {
        // The server stores one key per slot, so free slots are reused before new ones are added.
        let last_id_of_slot = match self.finished.pop() {
            Some(id) => id,
            None if self.slots == SLOTS_MAX => {
                let text = format!(
                    "the session has reached its limit of {SLOTS_MAX} acquisitions; open another session"
                );
                return Err(Error::refused(text));
            }
            None => {
                self.slots += 1;
                (self.slots - 1) << SEQUENCE_BITS
            }
        };

        let id = last_id_of_slot + 1;
        self.live.insert(id, None);
        Ok(id)
    }

    /// Attaches a new or upgraded grant to acquisition `id`. Ends the grant immediately if a newer
    /// session report shows that it is no longer held.
    pub fn record(&mut self, id: i64, grant: &Grant) {
        self.newest_revision = self.newest_revision.max(grant.read(|status| status.token));
        if let Some(entry) = self.live.get_mut(&id) {
            *entry = Some(grant.clone());
        }
        self.verify(id);
    }

    /// Forgets a finished acquisition, and makes the slot part of its id available for reuse.
    pub fn finish(&mut self, id: i64) {
        self.live.remove(&id);

        // A slot whose sequence numbers are exhausted is never reused.
        if slot_of(id + 1) == slot_of(id) {
            self.finished.push(id);
        }
    }
}

/// Returns the slot that an acquisition id belongs to.
fn slot_of(id: i64) -> i64 {
    id >> SEQUENCE_BITS
}

#[cfg(test)]
mod tests {
    use tenure_proto::tenure::v1::acquisition::State::{self as ReportedState, Granted, Revoked, Waiting};

    use super::*;

    const TTL: Duration = Duration::from_secs(20);

    fn at(seconds: u64) -> Moment {
        Moment(Duration::from_secs(seconds))
    }

    /// Returns a session, opened at time 0, whose acquisition 1 has token 10.
    fn holding() -> (Ledger, Grant) {
        let mut ledger = Ledger::new(Deadline::confirmed(TTL, at(0), at(0)));
        let grant = Grant::new(10);
        let id = ledger.begin().unwrap();
        ledger.record(id, &grant);
        (ledger, grant)
    }

    /// Returns a report that lists acquisition 1 with this state and token, or nothing.
    fn report(revision: i64, entry: Option<(ReportedState, i64)>) -> SessionReport {
        let entry = entry.map(|(state, token)| Acquisition {
            id: 1,
            state: state.into(),
            token,
            ..Default::default()
        });
        SessionReport { revision, acquisitions: entry.into_iter().collect() }
    }

    fn renewal(report: SessionReport) -> Renewal {
        Renewal {
            sent: at(5),
            round_trip: Duration::ZERO,
            known_revision: 10,
            ttl: TTL,
            report: Some(report),
        }
    }

    #[test]
    fn renewal_does_not_extend_an_invalid_grant() {
        for entry in [None, Some((Revoked, 10)), Some((Waiting, 0)), Some((Granted, 11))] {
            let (mut ledger, grant) = holding();
            ledger.renew(renewal(report(12, entry)), at(5));
            ledger.apply(report(13, entry));

            assert_eq!(ledger.deadline.limit(), at(24));
            assert_eq!(grant.read(|status| status.end.clone()).unwrap().limit, at(19), "{entry:?}");
        }
    }

    #[test]
    fn grant_survives_older_reports_and_its_own_upgrade() {
        let (mut ledger, grant) = holding();
        ledger.apply(report(9, None));
        grant.update(|status| status.upgrade_sent = true);
        ledger.apply(report(12, Some((Granted, 11))));
        assert!(!grant.has_ended());
    }

    #[test]
    fn late_grant_is_invalid_if_a_newer_report_omits_it() {
        let (mut ledger, _) = holding();
        let id = ledger.begin().unwrap();
        ledger.apply(report(12, None));
        ledger.apply(report(9, None));

        let late = Grant::new(11);
        ledger.record(id, &late);
        assert!(late.has_ended());
    }

    #[test]
    fn session_is_lost_if_history_is_lost_or_a_renewal_is_late() {
        for (revision, now, loss) in [(9, at(5), Loss::Ended), (12, at(19), Loss::NotRenewed)] {
            let (mut ledger, _) = holding();
            ledger.renew(renewal(report(revision, None)), now);
            assert_eq!(ledger.state(now), State::Lost(loss));
        }
    }

    #[test]
    fn finished_id_frees_its_slot_and_is_swept_if_reported() {
        let (mut ledger, _) = holding();
        ledger.apply(report(10, Some((Granted, 10))));
        assert_eq!(ledger.begin(), Ok((1 << 40) + 1));
        assert_eq!(ledger.leftovers().next(), None);

        ledger.finish(1);
        assert_eq!(ledger.begin(), Ok(2));
        assert_eq!(ledger.leftovers().next(), Some(1));
    }
}
