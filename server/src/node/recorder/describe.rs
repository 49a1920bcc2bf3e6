//! Turns the records of locks, elections, jobs and instances into entries of the history. Of the
//! labels it copies only `host` and `pid`, because `command` and others may contain secrets.
//! These functions may read from the store, so they run on blocking threads.
//!
//! A holder counts as lost when its session expires, which is up to one TTL after its failure.

use std::collections::BTreeMap;

use prost::Message;
use tenure_proto::job::{Record, RunState};
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::election_term::End;
use tenure_proto::tenure::v1::ended::How;
use tenure_proto::tenure::v1::history_entry::{Kind, State};
use tenure_proto::tenure::v1::job_gap::Cause;
use tenure_proto::tenure::v1::{
    ElectionTerm, Ended, Health, HistoryEntry, InstanceRecord, JobGap, JobScheduleRecord, LockBroken,
    LockHolding, RevocationRecord, Tombstone,
};
use tenure_recipes::job::{describe_gap, format_time};
use tenure_recipes::layout::{ElectionKey, InstanceKey, InternalKey, LockKey, RegistryKey};
use tenure_recipes::{ROOT, check};
use tenure_state::{Previous, Records, Revision};

use super::backlog::{Ending, Selected};
use crate::raft::View;

const TEXT_BYTES_MAX: usize = 256;

/// Returns the entries that a change gives: none, one, or a grant and the run that it interrupted.
pub fn change(view: &View, change: &Selected) -> Vec<HistoryEntry> {
    change.entries.get_or_init(|| read_change(view, change)).clone()
}

fn read_change(view: &View, change: &Selected) -> Vec<HistoryEntry> {
    let event = &change.event;
    let reader = Reader { view, revision: event.record_id.revision() };
    let previous = match &event.previous {
        Previous::Nothing => None,
        Previous::Record(record) => Some(record.clone()),
        Previous::At(record_id) => view.store().record(*record_id).ok().flatten(),
    };
    let previous = previous.and_then(|record| KeyValue::decode(record).ok()).unwrap_or_default();

    let entries = match &InternalKey::parse(&event.key) {
        None => Vec::from_iter(job_change(change, &previous)),
        Some(InternalKey::JobSchedule(name)) => {
            let [before, gap] = [&previous, &event.key_value()].map(|kv| decode::<JobScheduleRecord>(kv).gap);
            Vec::from_iter(gap.filter(|gap| before != Some(*gap)).map(|gap| job_gap(name, &gap)))
        }
        Some(InternalKey::Registry(RegistryKey::Instance { service, id, .. })) => {
            Vec::from_iter(reader.instance_change(service, id, change, &previous))
        }
        Some(InternalKey::Departure(service, id)) => {
            Vec::from_iter(reader.ended_failure(service, id, change, &previous))
        }
        Some(InternalKey::Lock(name, LockKey::Holder { owner, .. })) => {
            reader.ended_grant(grant(name, &owner.id, &previous), owner.session.segment().as_str(), change)
        }
        Some(InternalKey::Election(name, ElectionKey::PastTerm(_))) => vec![term(name, &event.key_value())],
        Some(_) => Vec::new(),
    };
    entries.into_iter().map(|entry| bounded(HistoryEntry { revision: reader.revision.0, ..entry })).collect()
}

/// Returns what is in progress for a holder key, an election's policy key, or an instance's record or
/// departure.
pub fn current(view: &View, key: &[u8]) -> Option<Vec<HistoryEntry>> {
    let reader = Reader { view, revision: view.machine().revision() };
    let entries = match &InternalKey::parse(key)? {
        InternalKey::Lock(name, LockKey::Holder { owner, .. }) => {
            let grant = grant(name, &owner.id, &reader.get(key)?);
            reader.unfinished_run(&grant).into_iter().chain([grant]).collect()
        }
        InternalKey::ElectionPolicy(name) => {
            let latest = term(name, &reader.get_internal(&["election", name, "term", "now"])?);
            Vec::from_iter((latest.state() == State::Leading).then_some(latest))
        }
        InternalKey::Registry(RegistryKey::Instance { service, kind: InstanceKey::Instance, id }) => {
            vec![instance(service, id, &reader.get(key)?)]
        }
        InternalKey::Departure(service, id) => {
            vec![instance(service, id, &reader.open_failure(service, id)?)]
        }
        _ => return None,
    };
    Some(entries.into_iter().map(bounded).collect())
}

/// Reads keys as they were at one revision.
struct Reader<'a> {
    view: &'a View,
    revision: Revision,
}

impl Reader<'_> {
    fn get(&self, key: &[u8]) -> Option<KeyValue> {
        let (record_id, cached) = {
            let machine = self.view.machine();
            let history = machine.index().get(key)?;
            let record_id = history.at(self.revision)?;
            (
                record_id,
                history.newest().record.get().filter(|_| history.newest().record_id() == record_id).cloned(),
            )
        };
        KeyValue::decode(cached.or_else(|| self.view.store().record(record_id).ok().flatten())?).ok()
    }

    fn get_internal(&self, segments: &[&str]) -> Option<KeyValue> {
        self.get(&ROOT.key(segments))
    }

    fn ended_grant(&self, grant: HistoryEntry, session: &str, change: &Selected) -> Vec<HistoryEntry> {
        let (state, reason) = match &change.ending {
            Ending::Released => (State::Released, String::new()),
            Ending::Revoked(write) if write.key.starts_with(b"/_tenure/lock/") => {
                let broken: LockBroken = decode(&write.key_value());
                revoked("broken", &broken.by, &broken.reason)
            }
            Ending::Revoked(write) => {
                let revocation =
                    decode::<RevocationRecord>(&write.key_value()).revocation.unwrap_or_default();
                revoked(&revocation.cause().as_str_name().to_lowercase(), &revocation.by, &revocation.reason)
            }
            Ending::WithSession => match self.get_internal(&["ended", session]).as_ref().map(decode::<Ended>)
            {
                Some(ended) if ended.how() == How::Killed => revoked("killed", &ended.by, &ended.reason),
                Some(_) => (State::Released, String::new()),
                None => (State::Lost, "the session expired".to_owned()),
            },
        };

        let end = |entry: HistoryEntry, state: State| HistoryEntry {
            state: state.into(),
            reason: reason.clone(),
            end_unix_ms: change.unix_ms,
            approximate: change.is_late,
            ..entry
        };
        let run = self.unfinished_run(&grant).map(|run| end(run, State::Interrupted));
        run.into_iter().chain([end(grant, state)]).collect()
    }

    fn unfinished_run(&self, grant: &HistoryEntry) -> Option<HistoryEntry> {
        let run = run(&grant.name, &self.get(Record::key(&grant.name).as_bytes())?)?;
        (run.state() == State::Running && run.token == grant.token).then_some(run)
    }

    fn open_failure(&self, name: &str, id: &str) -> Option<KeyValue> {
        self.get_internal(&["departures", name, id]).filter(|kv| decode::<InstanceRecord>(kv).failed)
    }

    /// Returns the end of a failed instance's outage, unless the instance has returned.
    fn ended_failure(
        &self,
        name: &str,
        id: &str,
        change: &Selected,
        previous: &KeyValue,
    ) -> Option<HistoryEntry> {
        let record_at = |revision| {
            let kv = Reader { revision, ..*self }.get_internal(&["registry", name, "instance", id]);
            kv.as_ref().map(decode::<InstanceRecord>)
        };
        let has_returned = match record_at(self.revision) {
            Some(record) => !record.lost,
            // If a later attempt is removed together with the failure, its record gives the entry.
            None => record_at(Revision(self.revision.0 - 1)).is_some_and(|record| !record.failed),
        };

        (decode::<InstanceRecord>(previous).failed && !has_returned)
            .then(|| self.removal(name, id, change, previous))
    }

    fn removal(&self, name: &str, id: &str, change: &Selected, previous: &KeyValue) -> HistoryEntry {
        let before = instance(name, id, previous);
        let tombstone = self.get_internal(&["registry", name, "tombstone", id]);
        let reason = if tombstone.is_some_and(|kv| decode::<Tombstone>(&kv).by_operator) {
            "removed by an operator"
        } else if self.get_internal(&["registry", name, "instance", id]).is_some() {
            // Only a successor ends the failure of an instance that is still listed as lost.
            "another instance has replaced it"
        } else if before.state() == State::Lost || decode::<InstanceRecord>(previous).failed {
            "it did not return"
        } else {
            ""
        };

        HistoryEntry {
            state: State::Deregistered.into(),
            previous_state: before.state,
            reason: reason.to_owned(),
            start_unix_ms: change.unix_ms,
            approximate: change.is_late,
            ..before
        }
    }

    /// Returns `None` for a change that leaves the state, the version and the process as they were.
    fn instance_change(
        &self,
        name: &str,
        id: &str,
        change: &Selected,
        previous: &KeyValue,
    ) -> Option<HistoryEntry> {
        if change.event.record_id.tombstone {
            // The outage of a failed instance ends with its departure, not with its record.
            let has_failed =
                decode::<InstanceRecord>(previous).failed || self.open_failure(name, id).is_some();
            return (!has_failed).then(|| self.removal(name, id, change, previous));
        }

        let before = instance(name, id, previous);
        let previous_state = before.state();
        let kv = change.event.key_value();
        let incarnation = |kv| decode::<InstanceRecord>(kv).registration.map(|own| own.incarnation);

        let mut entry = instance(name, id, &kv);
        let mut default_reason = "";
        if incarnation(&kv) != incarnation(previous) {
            default_reason = if kv.version == 1 { "registered" } else { "registered again" };
        } else if entry.state() == previous_state {
            if entry.version == before.version {
                return None;
            }
            default_reason = "changed its version";
        }

        if entry.reason.is_empty() {
            entry.reason = default_reason.to_owned();
        }
        entry.set_previous_state(previous_state);
        Some(HistoryEntry { start_unix_ms: change.unix_ms, approximate: change.is_late, ..entry })
    }
}

fn revoked(verb: &str, by: &str, reason: &str) -> (State, String) {
    let by = if by.is_empty() { "an operator" } else { by };
    let separator = if reason.is_empty() { "" } else { ": " };
    (State::Revoked, format!("{verb} by {by}{separator}{reason}"))
}

fn grant(name: &str, id: &str, holder: &KeyValue) -> HistoryEntry {
    let holding: LockHolding = decode(holder);
    HistoryEntry {
        token: holder.create_revision,
        revision: holder.create_revision,
        start_unix_ms: holding.since_unix_ms,
        ..entry(Kind::Lock, name, State::Held, id, &holding.labels)
    }
}

fn term(name: &str, kv: &KeyValue) -> HistoryEntry {
    let term: ElectionTerm = decode(kv);
    let (state, default_reason) = match term.end() {
        End::Running => (State::Leading, ""),
        End::Resigned | End::Closed if term.failed => (State::Failed, "the leader's work failed"),
        End::Resigned | End::Closed => (State::Resigned, ""),
        End::Transferred => (State::Transferred, ""),
        End::SessionExpired => (State::Lost, "the session expired or was killed"),
        End::Deposed => (State::Revoked, "deposed"),
    };

    let leader = term.leader.unwrap_or_default();
    let token = if term.token == 0 { kv.mod_revision } else { term.token };
    HistoryEntry {
        token,
        revision: token,
        epoch: term.epoch,
        reason: if term.note.is_empty() { default_reason.to_owned() } else { term.note },
        start_unix_ms: term.start_unix_ms,
        end_unix_ms: term.end_unix_ms,
        ..entry(Kind::Election, name, state, &leader.id, &leader.labels)
    }
}

/// Returns what a change of a job's record has written for the first time: a gap, a skip or a result.
fn job_change(change: &Selected, previous: &KeyValue) -> Option<HistoryEntry> {
    let name = str::from_utf8(&change.event.key).ok()?.strip_prefix("once/")?;
    check::name("job", name).ok()?;
    let record = Record::decode(name, &change.event.key_value().value).ok()?;

    match Record::decode(name, &previous.value).ok().filter(|before| before.token == record.token) {
        None if record.state == RunState::Started => record.gap().map(|gap| job_gap(name, &gap)),
        Some(before) if before.skipped_unix_ms != record.skipped_unix_ms => {
            let unix_ms = record.skipped_unix_ms?;
            Some(HistoryEntry {
                reason: format!(
                    "the run at {} had taken the slot",
                    format_time(record.triggered_unix_ms() / 1_000)
                ),
                start_unix_ms: unix_ms,
                end_unix_ms: unix_ms,
                slot: record.slot,
                ..entry(Kind::Job, name, State::Skipped, "", &BTreeMap::new())
            })
        }
        _ => finished_run(name, change, previous),
    }
}

fn job_gap(name: &str, gap: &JobGap) -> HistoryEntry {
    let state = match gap.cause() {
        Cause::Missed => State::Missed,
        Cause::Paused => State::Paused,
        Cause::Unknown | Cause::Unspecified => State::Unknown,
    };
    HistoryEntry {
        reason: describe_gap(gap),
        start_unix_ms: gap.first_slot.saturating_mul(1_000),
        end_unix_ms: gap.unix_ms,
        slot: gap.first_slot,
        ..entry(Kind::Job, name, state, "", &BTreeMap::new())
    }
}

/// Returns the run whose result a change has written for the first time.
fn finished_run(name: &str, change: &Selected, previous: &KeyValue) -> Option<HistoryEntry> {
    let mut entry = run(name, &change.event.key_value()).filter(|run| run.state() != State::Running)?;
    if entry.end_unix_ms == 0 {
        entry.end_unix_ms = change.unix_ms;
    }

    let identity = |run: &HistoryEntry| (run.token, run.slot, run.attempt, run.state);
    run(name, previous).is_none_or(|before| identity(&before) != identity(&entry)).then_some(entry)
}

fn run(name: &str, kv: &KeyValue) -> Option<HistoryEntry> {
    let record = Record::decode(name, &kv.value).ok()?;
    let state = match record.state {
        RunState::Started => State::Running,
        RunState::Succeeded => State::Succeeded,
        RunState::Failed => State::Failed,
    };

    let exit = record.exit_code.filter(|code| *code != 0).map(|code| format!("exit code {code}"));
    let manual = record.greatest_slot.map(|_| "manual run".to_owned());
    Some(HistoryEntry {
        reason: manual.into_iter().chain(exit).chain(record.error).collect::<Vec<_>>().join(": "),
        host: record.host,
        pid: if record.pid == 0 { String::new() } else { record.pid.to_string() },
        token: record.token,
        revision: kv.mod_revision,
        start_unix_ms: record.started_unix_ms,
        end_unix_ms: record.finished_unix_ms.unwrap_or_default(),
        slot: record.slot,
        attempt: record.attempt,
        exit_code: record.exit_code,
        ..entry(Kind::Job, name, state, "", &BTreeMap::new())
    })
}

fn instance(name: &str, id: &str, kv: &KeyValue) -> HistoryEntry {
    let record: InstanceRecord = decode(kv);
    let (state, reason) = match (&record.drain, record.health()) {
        _ if record.lost => (State::Lost, "no heartbeat within the TTL"),
        _ if record.silent => (State::Silent, "no heartbeat, but kept by mass-loss protection"),
        _ if record.maintenance => (State::Maintenance, ""),
        (Some(drain), _) => (State::Drained, &*drain.reason),
        (None, Health::Starting) => (State::Starting, &*record.note),
        (None, Health::Passing) => (State::Passing, ""),
        (None, Health::Warning) => (State::Warning, &*record.note),
        (None, Health::Critical) => (State::Critical, &*record.note),
        (None, Health::Unspecified | Health::Lost) => (State::Unspecified, ""),
    };

    let registration = record.registration.unwrap_or_default();
    HistoryEntry {
        reason: reason.to_owned(),
        version: registration.version,
        revision: kv.mod_revision,
        start_unix_ms: record
            .drain
            .as_ref()
            .filter(|_| !record.silent)
            .map_or(record.health_since_unix_ms, |drain| drain.since_unix_ms),
        ..entry(Kind::Service, name, state, id, &registration.labels)
    }
}

fn entry(kind: Kind, name: &str, state: State, id: &str, labels: &BTreeMap<String, String>) -> HistoryEntry {
    HistoryEntry {
        kind: kind.into(),
        name: name.to_owned(),
        state: state.into(),
        id: id.to_owned(),
        host: labels.get("host").cloned().unwrap_or_default(),
        pid: labels.get("pid").cloned().unwrap_or_default(),
        ..HistoryEntry::default()
    }
}

fn bounded(mut entry: HistoryEntry) -> HistoryEntry {
    for text in [&mut entry.reason, &mut entry.host] {
        *text = text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned();
    }
    entry
}

/// Decodes the value of an internal key. One that has been compacted gives empty fields.
fn decode<T: Message + Default>(kv: &KeyValue) -> T {
    T::decode(&kv.value[..]).unwrap_or_default()
}
