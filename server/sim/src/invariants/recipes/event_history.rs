//! The event history of every member lists each ended grant, term and run, and each change of an
//! instance's state, once and with its true outcome. It omits only what ended in a gap that it shows.

use std::collections::BTreeMap;

use tenure_proto::job::RunState;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::ended::How;
use tenure_proto::tenure::v1::history_entry::{Kind, State};
use tenure_proto::tenure::v1::job_gap::Cause;
use tenure_proto::tenure::v1::{
    ElectionTerm, Ended, Health, HistoryGap, InstanceRecord, ListHistoryResponse,
};

use super::replay::{Change, INTERNAL, Replay, below, decode, held_name, segments};
use super::{CheckContext, Invariant, slots};
use crate::applications::SCHEDULED;
use crate::system::START_UNIX_TIME;

/// Maximum difference between the simulated time and a member's wall clock.
const DRIFT_MS: i64 = 500;

pub struct EventHistory;

/// The kind, the name, the token or else the revision, and the id of an instance.
type Subject = (Kind, String, i64, String);

#[derive(Debug)]
struct Outcome {
    /// The history may show any of these.
    states: Vec<State>,
    /// The history need not show it.
    is_optional: bool,
    revision: i64,
    ms: u64,
}

#[derive(Default)]
struct Outcomes(BTreeMap<Subject, Outcome>);

impl Invariant for EventHistory {
    fn name(&self) -> &'static str {
        "the history matches what happened, or shows a gap"
    }

    fn check_final(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        let mut outcomes = Outcomes::default();
        Replay::default().advance(context.history, |change| {
            outcomes.add_grants(change);
            outcomes.add_runs(change);
            outcomes.add_instances(change);
            Ok(())
        })?;

        for (member, inspection) in &context.applications.inspections {
            let listed = inspection.history.as_ref().ok_or("a member's history was not read")?;
            outcomes.compare(listed).map_err(|error| format!("on member {}, {error}", member + 1))?;
        }
        Ok(())
    }
}

impl Outcomes {
    fn add(&mut self, change: &Change<'_>, subject: Subject, states: &[State], is_optional: bool) {
        let Change { revision, ms, .. } = *change;
        self.0.insert(subject, Outcome { states: states.to_vec(), is_optional, revision, ms });
    }

    fn add_grants(&mut self, change: &Change<'_>) {
        for (key, holder) in &change.deleted {
            let Some(name) = held_name(key) else { continue };
            let kind = if segments(key)[0] == "lock" { Kind::Lock } else { Kind::Election };
            let subject = |kind| (kind, name.to_owned(), holder.create_revision, String::new());
            self.add(change, subject(kind), ending(change, kind, holder), false);

            let run = change.before.get(&format!("once/{name}")).map(slots::run);
            if run.is_some_and(|run| run.token == holder.create_revision && run.state == RunState::Started) {
                self.add(change, subject(Kind::Job), &[State::Interrupted], false);
            }
        }

        // A lost term is recorded when its election notices the loss.
        for (key, term) in change.created() {
            let ["election", name, "term", "past", _] = segments(key)[..] else { continue };
            let is_term = |(kind, other, token, _): &Subject| {
                (*kind, &**other) == (Kind::Election, name) && *token < change.revision
            };
            if let Some((_, latest)) = self.0.iter_mut().rfind(|(subject, _)| is_term(subject)) {
                latest.ms = change.ms;

                // The session may have expired while its owner's request to close it was being written.
                let leader = decode::<ElectionTerm>(term).leader.unwrap_or_default();
                if recorded_end(change, leader.session_id) == Some(How::Closed)
                    && latest.states == [State::Lost]
                {
                    latest.states.extend([State::Resigned, State::Failed]);
                }
            }
        }
    }

    fn add_runs(&mut self, change: &Change<'_>) {
        if let Some(gap) = slots::new_gap(change) {
            let state = if gap.cause() == Cause::Paused { State::Paused } else { State::Missed };
            self.add(
                change,
                (Kind::Job, SCHEDULED.to_owned(), change.revision, String::new()),
                &[state],
                false,
            );
        }
        for (key, kv) in below(&change.puts, "once/") {
            let run = slots::run(kv);
            let state = match run.state {
                RunState::Started => continue,
                RunState::Succeeded => State::Succeeded,
                RunState::Failed => State::Failed,
            };
            self.add(
                change,
                (Kind::Job, key["once/".len()..].to_owned(), run.token, String::new()),
                &[state],
                false,
            );
        }
    }

    fn add_instances(&mut self, change: &Change<'_>) {
        for (key, kv) in change.deleted.iter().chain(&change.puts) {
            let (["registry", service, "instance", id] | ["departures", service, id]) = segments(key)[..]
            else {
                continue;
            };
            let subject = (Kind::Service, service.to_owned(), change.revision, id.to_owned());
            let is_record = segments(key)[0] == "registry";

            // The removal of a failed instance is listed when its departure ends.
            if change.deleted.contains_key(key) && !self.0.contains_key(&subject) {
                self.add(change, subject, &[State::Deregistered], true);
            } else if is_record && change.puts.contains_key(key) {
                let state = instance_state(kv);
                self.add(
                    change,
                    subject,
                    &[state],
                    change.before.get(key).map(instance_state) == Some(state),
                );
            }
        }
    }

    fn compare(&self, listed: &ListHistoryResponse) -> Result<(), String> {
        let mut missing: BTreeMap<&Subject, &Outcome> = self.0.iter().collect();

        for entry in &listed.entries {
            let subject = match entry.kind() {
                Kind::Service => (Kind::Service, entry.name.clone(), entry.revision, entry.id.clone()),
                Kind::Job if entry.token == 0 => {
                    (Kind::Job, entry.name.clone(), entry.revision, String::new())
                }
                kind => (kind, entry.name.clone(), entry.token, String::new()),
            };
            match missing.remove(&subject) {
                Some(outcome) if outcome.states.contains(&entry.state()) => {}
                Some(outcome) => return Err(format!("{entry:?} should be {outcome:?}")),
                None => return Err(format!("{entry:?} is listed twice, or never happened")),
            }
        }

        let is_in_gap = |kind: Kind, ms: u64| listed.gaps.iter().any(|gap| covers(gap, kind, ms));
        match missing
            .iter()
            .find(|(subject, outcome)| !outcome.is_optional && !is_in_gap(subject.0, outcome.ms))
        {
            None => Ok(()),
            Some((subject, Outcome { states, revision, ms, .. })) => Err(format!(
                "{subject:?} became {states:?} at revision {revision} and {ms} ms, but is neither listed nor in {:?}",
                listed.gaps
            )),
        }
    }
}

/// Returns the states that describe how a revision has ended a grant.
fn ending(change: &Change<'_>, kind: Kind, holder: &KeyValue) -> &'static [State] {
    let session = format!("{:016x}", holder.lease);
    let how = recorded_end(change, holder.lease);
    let has_expired = how.is_none() && change.deleted.contains_key(&format!("{INTERNAL}session/{session}"));
    let is_revoked = below(&change.puts, &format!("{INTERNAL}revoked/{session}/")).next().is_some();

    match kind {
        _ if has_expired => &[State::Lost],
        Kind::Lock if is_revoked => &[State::Revoked],
        // The holder may have been quicker than the operator.
        Kind::Lock if how == Some(How::Killed) => &[State::Revoked, State::Released],
        Kind::Lock => &[State::Released],
        _ if how == Some(How::Killed) => {
            &[State::Lost, State::Revoked, State::Resigned, State::Failed, State::Transferred]
        }
        _ if is_revoked => &[State::Revoked],
        _ => &[State::Resigned, State::Failed, State::Transferred],
    }
}

/// Returns how a session was asked to end before this revision.
fn recorded_end(change: &Change<'_>, session: i64) -> Option<How> {
    change.before.get(&format!("{INTERNAL}ended/{session:016x}")).map(|kv| decode::<Ended>(kv).how())
}

pub fn instance_state(kv: &KeyValue) -> State {
    let record: InstanceRecord = decode(kv);
    match record.health() {
        _ if record.lost => State::Lost,
        _ if record.silent => State::Silent,
        _ if record.drain.is_some() => State::Drained,
        Health::Passing => State::Passing,
        Health::Warning => State::Warning,
        Health::Critical => State::Critical,
        Health::Starting | Health::Unspecified | Health::Lost => State::Starting,
    }
}

fn covers(gap: &HistoryGap, kind: Kind, ms: u64) -> bool {
    let unix_ms = (START_UNIX_TIME.as_millis() as u64 + ms) as i64;
    let has_begun = gap.start_unix_ms <= unix_ms + DRIFT_MS;
    let has_ended = gap.end_unix_ms != 0 && gap.end_unix_ms < unix_ms - DRIFT_MS;
    [Kind::Unspecified, kind].contains(&gap.kind()) && has_begun && !has_ended
}
