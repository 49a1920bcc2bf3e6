//! Puts the changes of the recipes' keys (docs/reference/key-layout.md) into words. Keys that only
//! serve the bookkeeping get no line.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::mvccpb::event::EventType;
use tenure_proto::tenure::v1::{
    Candidate, ElectionTerm, Ended, EndedTransfer, Handover, LockHolding, LockQueued, RevocationRecord,
    Session,
};
use tenure_recipes::layout::{ElectionKey, InternalKey, LockKey, Timer};
use tenure_recipes::lock::Owner;
use tenure_recipes::{Change, Primitives};

use super::elections::{describe_end, describe_merits, describe_phase};
use super::inbox::{remark, words};
use super::locks::describe_mode;
use super::runner::{Script, complete};

/// The change of one key.
pub struct Edit {
    role: InternalKey,
    kind: EditKind,
    /// The new state of the key or, if it was deleted, the last one.
    kv: KeyValue,
}

#[derive(PartialEq)]
enum EditKind {
    Created,
    Updated { previous: KeyValue },
    Deleted,
}

/// Orders the lines of one revision, so that causes come before their effects.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Session,
    End,
    RecordOfEnd,
    TimerEnd,
    Start,
    Consequence,
}

type Line = (Stage, String);

impl Edit {
    /// Applies a revision to `keys`, and returns its changes to the keys that have a known role.
    pub fn apply(change: &Change, keys: &mut BTreeMap<Bytes, KeyValue>) -> Vec<Edit> {
        let mut edits = Vec::new();
        for event in &change.events {
            let kv = event.kv.clone().unwrap();
            let Some(role) = InternalKey::parse(&kv.key) else { continue };

            edits.push(match event.r#type() {
                EventType::Delete => {
                    Edit { role, kind: EditKind::Deleted, kv: keys.remove(&kv.key).unwrap() }
                }
                EventType::Put => match keys.insert(kv.key.clone(), kv.clone()) {
                    Some(previous) => Edit { role, kind: EditKind::Updated { previous }, kv },
                    None => Edit { role, kind: EditKind::Created, kv },
                },
            });
        }
        edits
    }

    pub fn deleted_key(&self) -> Option<Bytes> {
        (self.kind == EditKind::Deleted).then(|| self.kv.key.clone())
    }

    fn value<M: Message + Default>(&self) -> M {
        decode(&self.kv)
    }
}

fn decode<M: Message + Default>(kv: &KeyValue) -> M {
    M::decode(kv.value.clone()).unwrap()
}

impl Script {
    pub fn describe_revision(&self, edits: &[Edit]) -> Vec<String> {
        let grants: Vec<(String, String)> = edits.iter().filter_map(|edit| self.new_grant(edit)).collect();
        // A grant implies that its client no longer waits.
        let is_implied = |edit: &Edit| {
            edit.kind == EditKind::Deleted && self.waiter(edit).is_some_and(|waiter| grants.contains(&waiter))
        };

        let mut lines: Vec<Line> = edits
            .iter()
            .filter(|edit| !is_implied(edit))
            .filter_map(|edit| self.describe_edit(edit))
            .collect();
        lines.sort();
        lines.into_iter().map(|(_, text)| text).collect()
    }

    pub fn remember_tokens(&mut self, edits: &[Edit]) {
        for edit in edits {
            if let Some(grant) = self.new_grant(edit) {
                self.tokens.entry(grant).or_default().push(edit.kv.create_revision);
            }
        }
    }

    /// Returns the names of the client and of its lock or election, if `edit` creates a holder key.
    fn new_grant(&self, edit: &Edit) -> Option<(String, String)> {
        match &edit.role {
            _ if edit.kind != EditKind::Created => None,
            InternalKey::Lock(name, LockKey::Holder { owner, .. }) => {
                Some((self.owner_name(owner), name.clone()))
            }
            InternalKey::Election(name, ElectionKey::Leader(_)) => {
                Some((self.candidate_name(edit), name.clone()))
            }
            _ => None,
        }
    }

    /// Returns the names of the client and of its lock or election, if `edit` changes a waiter's key.
    fn waiter(&self, edit: &Edit) -> Option<(String, String)> {
        match &edit.role {
            InternalKey::Lock(name, LockKey::Queued { owner, .. }) => {
                Some((self.owner_name(owner), name.clone()))
            }
            InternalKey::Election(name, ElectionKey::Candidate { .. }) => {
                Some((self.candidate_name(edit), name.clone()))
            }
            _ => None,
        }
    }

    fn owner_name(&self, owner: &Owner) -> String {
        self.client_name(&owner.id, owner.session.0)
    }

    fn candidate_name(&self, edit: &Edit) -> String {
        self.client_name(&edit.value::<Candidate>().id, edit.kv.lease)
    }

    fn describe_edit(&self, edit: &Edit) -> Option<Line> {
        match (&edit.role, &edit.kind) {
            (InternalKey::Lock(name, role), _) => self.describe_lock_key(name, role, edit),
            (InternalKey::Election(name, role), _) => self.describe_election_key(name, role, edit),

            (InternalKey::Session, EditKind::Created) => {
                let name = self.session_name(edit.kv.lease);
                Some((
                    Stage::Session,
                    format!("{name} opens a session, TTL {}s", edit.value::<Session>().ttl),
                ))
            }
            (InternalKey::Session, EditKind::Deleted) => {
                Some((Stage::Session, format!("the session of {} ends", self.session_name(edit.kv.lease))))
            }
            (InternalKey::Ended, EditKind::Created) => {
                let ended: Ended = edit.value();
                let name = self.session_name(ended.session);
                Some((
                    Stage::Session,
                    format!("the session of {name} is being {}", words(ended.how().as_str_name())),
                ))
            }
            (InternalKey::Revocation, EditKind::Created) => {
                let revocation = edit.value::<RevocationRecord>().revocation?;
                let cause = words(revocation.cause().as_str_name());
                Some((Stage::RecordOfEnd, format!("token {} is revoked ({cause})", revocation.token)))
            }
            _ => None,
        }
    }

    fn describe_lock_key(&self, name: &str, role: &LockKey, edit: &Edit) -> Option<Line> {
        match (role, &edit.kind) {
            (LockKey::Holder { owner, .. }, _) => Some(describe_holder(&self.owner_name(owner), name, edit)),
            (LockKey::Queued { owner, .. }, EditKind::Created) => {
                let spec = edit.value::<LockQueued>().locks.into_iter().find(|spec| spec.name == name)?;
                let mode = describe_mode(spec.mode(), spec.permits);
                Some((Stage::Start, format!("{} joins the queue of {name} ({mode})", self.owner_name(owner))))
            }
            (LockKey::Queued { owner, .. }, EditKind::Deleted) => {
                Some((Stage::End, format!("{} leaves the queue of {name}", self.owner_name(owner))))
            }
            (LockKey::Revoked(owner), _) => Some(self.describe_barrier(name, &self.owner_name(owner), edit)),
            (LockKey::Delay, _) => Some(self.describe_timer(&format!("the lock delay of {name}"), edit)),
            (LockKey::State, EditKind::Deleted) => Some((Stage::Consequence, format!("{name} is free"))),
            _ => None,
        }
    }

    fn describe_election_key(&self, name: &str, role: &ElectionKey, edit: &Edit) -> Option<Line> {
        match (role, &edit.kind) {
            (ElectionKey::Candidate { .. }, kind) => {
                let candidate = self.candidate_name(edit);
                let merits = describe_merits(&edit.value());
                Some(match kind {
                    EditKind::Created => {
                        (Stage::Consequence, format!("{candidate} stands for {name}{merits}"))
                    }
                    EditKind::Updated { .. } => (Stage::Start, format!("{candidate} is updated{merits}")),
                    EditKind::Deleted => (Stage::End, format!("{candidate} no longer stands for {name}")),
                })
            }
            (ElectionKey::Leader(_), EditKind::Deleted) => {
                Some((Stage::End, format!("{} no longer leads {name}", self.candidate_name(edit))))
            }
            (ElectionKey::Leader(epoch), _) => {
                let leader = self.candidate_name(edit);
                let token = edit.kv.create_revision;
                Some((Stage::Start, format!("{leader} leads {name}: epoch {epoch}, token {token}")))
            }
            (ElectionKey::PastTerm(epoch), EditKind::Created) => Some((
                Stage::RecordOfEnd,
                format!("epoch {epoch} has ended ({})", describe_end(&edit.value())),
            )),
            (ElectionKey::LatestTerm, _) => describe_latest_term(edit),
            (ElectionKey::Handover, EditKind::Created | EditKind::Updated { .. }) => {
                let handover: Handover = edit.value();
                let target = self.client_name(&handover.to_candidate_id, handover.to_session_id);
                let force = remark(handover.force, "with force");
                Some((Stage::Start, format!("transfer {} to {target} starts{force}", handover.transfer_id)))
            }
            (ElectionKey::Transfer(id), EditKind::Created | EditKind::Updated { .. }) => {
                let ended: EndedTransfer = edit.value();
                Some((
                    Stage::Consequence,
                    format!("transfer {id} is {}", describe_phase(ended.phase(), ended.reason())),
                ))
            }
            (ElectionKey::Timer(timer), _) => self.describe_election_timer(name, *timer, edit),
            _ => None,
        }
    }

    fn describe_election_timer(&self, name: &str, timer: Timer, edit: &Edit) -> Option<Line> {
        let subject = match timer {
            Timer::Delay | Timer::Recovery => format!("the lock delay of {name}"),
            Timer::Settle => "the settling period".to_owned(),
            Timer::Tenure => "the minimum tenure".to_owned(),
            Timer::Deadline => "the transfer's deadline".to_owned(),
            Timer::Revocation => return Some(self.describe_barrier(name, "its former leader", edit)),
            Timer::DelayPending => {
                let line = (Stage::Consequence, format!("the lock delay of {name} will follow that wait"));
                return (edit.kind == EditKind::Created).then_some(line);
            }
        };
        Some(self.describe_timer(&subject, edit))
    }

    /// Describes the change of a key that lasts for a period.
    fn describe_timer(&self, subject: &str, edit: &Edit) -> Line {
        match (&edit.kind, self.granted_s(edit)) {
            (EditKind::Deleted, None) => (Stage::TimerEnd, format!("{subject} runs out")),
            (EditKind::Deleted, Some(_)) => (Stage::TimerEnd, format!("{subject} is cancelled")),
            (_, ttl_s) => (Stage::Consequence, format!("{subject} starts: {}s", ttl_s.unwrap())),
        }
    }

    /// Describes the change of a key that blocks the successors of a revoked holder. It is created
    /// without a lease, and gets one in a later revision.
    fn describe_barrier(&self, name: &str, holder: &str, edit: &Edit) -> Line {
        match (&edit.kind, self.granted_s(edit)) {
            (EditKind::Deleted, None) if edit.kv.lease != 0 => {
                (Stage::TimerEnd, format!("{name} stops waiting for {holder}: the time is up"))
            }
            (EditKind::Deleted, _) => (Stage::TimerEnd, format!("{name} stops waiting for {holder}")),
            (_, None) => (Stage::Consequence, format!("{name} waits for {holder} to stop")),
            (_, Some(ttl_s)) => {
                (Stage::Consequence, format!("{name} waits for {holder} for at most {ttl_s}s"))
            }
        }
    }

    /// Returns the TTL of the key's lease, or `None` if it has none or the lease has ended.
    fn granted_s(&self, edit: &Edit) -> Option<i64> {
        complete(self.store.time_to_live(edit.kv.lease)).unwrap().map(|ttl| ttl.granted_s)
    }
}

fn describe_holder(holder: &str, name: &str, edit: &Edit) -> Line {
    let holding: LockHolding = edit.value();
    let mode = describe_mode(holding.mode(), holding.permits);
    let token = edit.kv.create_revision;

    match &edit.kind {
        EditKind::Deleted => (Stage::End, format!("{holder} no longer holds {name}")),
        EditKind::Created => (Stage::Start, format!("{holder} holds {name} ({mode}), token {token}")),
        EditKind::Updated { previous } if decode::<LockHolding>(previous).mode == holding.mode => {
            (Stage::Start, format!("{holder} is asked to release {name}"))
        }
        EditKind::Updated { .. } => {
            (Stage::End, format!("{holder} now holds {name} ({mode}), still token {token}"))
        }
    }
}

/// Describes what only the record of the latest term shows: a published value, or skipped epochs.
fn describe_latest_term(edit: &Edit) -> Option<Line> {
    let term: ElectionTerm = edit.value();
    let Some(leader) = &term.leader else {
        return Some((Stage::Start, format!("the epochs up to {} are skipped", term.epoch)));
    };

    let EditKind::Updated { previous } = &edit.kind else { return None };
    let is_published = term.seq > decode::<ElectionTerm>(previous).seq;
    is_published.then(|| (Stage::Start, format!("{} publishes {:?}", leader.id, term.value)))
}
