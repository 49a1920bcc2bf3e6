//! The store gives the same responses as the naive one, for the current revision and for every one
//! that is not compacted. Its events lead from each revision to the next.

use bytes::Bytes;
use proptest::prelude::*;
use tenure_harness::commands;
use tenure_proto::etcdserverpb::{AlarmType, RangeRequest};
use tenure_proto::internal::Command;
use tenure_proto::internal::command::Operation;
use tenure_proto::mvccpb::KeyValue;
use tenure_state::solo::Memory;
use tenure_state::{Applied, Effect, LeaseId, Machine, Position, Previous, Records, Refusal, Response};

use super::model::{Keys, Model};

/// Term of all log entries. Commands name this term, the previous one or the next one.
const TERM: u64 = 2;

struct Harness {
    machine: Machine,
    memory: Memory,
    model: Model,
    index: u64,
}

impl Harness {
    fn new() -> Harness {
        let machine = Machine::new(300);
        let memory = Memory::default();
        Harness { machine, memory, model: Model::default(), index: 0 }
    }

    fn apply(&mut self, command: &Command) -> Result<(), TestCaseError> {
        self.index += 1;
        let command = &self.with_current_epochs(command);
        let checkpointed = self.expect_checkpoints(command);
        let expected = self.expect(command);

        let position = Position { term: TERM, index: self.index };
        let applied = self.machine.apply(position, command, &self.memory).unwrap();
        prop_assert_eq!(&applied.result, &expected);
        prop_assert_eq!(applied.revision.0, self.model.revision());
        self.check_events(&applied)?;
        if let Some(checkpointed) = checkpointed {
            prop_assert_eq!(&applied.effects, &checkpointed);
        }
        if expected.is_err() {
            prop_assert!(applied.effects.is_empty() && applied.writes.is_empty());
        }

        self.memory.write(applied.writes);
        self.check_leases()
    }

    /// Gives every other expiry and checkpoint the current epoch of its lease.
    fn with_current_epochs(&self, command: &Command) -> Command {
        let set_epoch = |id: i64, epoch: &mut u64| {
            let lease = self.machine.leases().get(LeaseId(id)).filter(|_| epoch.is_multiple_of(2));
            *epoch = lease.map_or(*epoch, |lease| lease.epoch);
        };

        let mut command = command.clone();
        match &mut command.operation {
            Some(Operation::LeaseExpire(expire)) => {
                for lease in &mut expire.leases {
                    set_epoch(lease.id, &mut lease.epoch);
                }
            }
            Some(Operation::LeaseCheckpoint(checkpoint)) => {
                for lease in &mut checkpoint.leases {
                    set_epoch(lease.id, &mut lease.epoch);
                }
            }
            _ => {}
        }
        command
    }

    /// Returns the expected effects of a checkpoint: one for each lease that it names with its
    /// current epoch. The lease's new epoch is the index of this entry.
    fn expect_checkpoints(&self, command: &Command) -> Option<Vec<Effect>> {
        let Some(Operation::LeaseCheckpoint(checkpoint)) = &command.operation else { return None };
        let mut accepted = Vec::new();
        let is_valid = checkpoint.term == TERM && self.model.holds(&command.guards);
        for lease in checkpoint.leases.iter().filter(|_| is_valid) {
            let id = LeaseId(lease.id);
            let known = self.machine.leases().get(id).is_some_and(|stored| stored.epoch == lease.epoch);
            let duplicate = accepted.iter().any(|(accepted, _)| *accepted == id);
            if known && !duplicate {
                accepted.push((id, lease.remaining_ttl));
            }
        }

        let epoch = self.index;
        let effect = |(id, remaining_s)| Effect::LeaseCheckpointed { id, remaining_s, epoch };
        Some(accepted.into_iter().map(effect).collect())
    }

    /// Applies the command to the naive store and returns the expected response.
    fn expect(&mut self, command: &Command) -> Result<Response, Refusal> {
        let model = &mut self.model;
        if !model.holds(&command.guards) {
            return Err(Refusal::GuardFailed);
        }

        match command.operation.as_ref().unwrap() {
            Operation::Put(put) => model.put(put).map(Response::Put),
            Operation::DeleteRange(delete) => Ok(Response::DeleteRange(model.delete(delete))),
            Operation::Txn(txn) => model.txn(txn).map(Response::Txn),
            Operation::Compact(compact) => {
                model.compact(compact.revision).map(|()| Response::Compacted { physical: compact.physical })
            }
            Operation::LeaseGrant(grant) if grant.id == 0 => Err(Refusal::LeaseNotFound),
            Operation::LeaseGrant(grant) if !model.leases.insert(grant.id) => Err(Refusal::LeaseExists),
            Operation::LeaseGrant(grant) => Ok(Response::LeaseGranted { id: grant.id, ttl_s: grant.ttl }),
            Operation::LeaseRevoke(revoke) if !model.leases.contains(&revoke.id) => {
                Err(Refusal::LeaseNotFound)
            }
            Operation::LeaseRevoke(revoke) => {
                model.end_leases(&[revoke.id]);
                Ok(Response::LeaseRevoked)
            }
            Operation::LeaseExpire(expire) => {
                let epoch_of = |id| self.machine.leases().get(LeaseId(id)).map(|lease| lease.epoch);
                let stale = |id, epoch| expire.term != TERM || epoch_of(id) != Some(epoch);
                let mut ended: Vec<i64> = Vec::new();
                for lease in &expire.leases {
                    if !stale(lease.id, lease.epoch) && !ended.contains(&lease.id) {
                        ended.push(lease.id);
                    }
                }
                model.end_leases(&ended);
                Ok(Response::LeasesExpired { removed: ended.len() })
            }
            Operation::LeaseCheckpoint(_) => Ok(Response::LeasesCheckpointed),
            // These tests raise no alarms and have no members.
            Operation::Alarm(_) => Ok(Response::Alarm(Vec::new())),
            Operation::MemberPublish(_) => Err(Refusal::MemberNotFound),
            Operation::CompactInternal(_)
            | Operation::AutoCompact(_)
            | Operation::RevisionAges(_)
            | Operation::RecordEvents(_)
            | Operation::RevisionRaise(_)
            | Operation::AuthChange(_) => {
                unreachable!("not among the random commands")
            }
            Operation::LevelRaise(raise) => Ok(Response::Level(raise.level.max(self.machine.level()))),
        }
    }

    /// Checks that the events lead from the previous keys to the current ones, and contain the
    /// previous records.
    fn check_events(&self, applied: &Applied) -> Result<(), TestCaseError> {
        let changes: Vec<_> = applied
            .effects
            .iter()
            .filter_map(|effect| if let Effect::Changed(change) = effect { Some(change) } else { None })
            .collect();
        let Some(change) = changes.first() else { return Ok(()) };
        prop_assert_eq!(changes.len(), 1);
        prop_assert_eq!(change.revision, applied.revision);

        let before = self.model.keys_at(applied.revision.0 - 1);
        let mut keys: Keys = before.clone();
        for event in &change.events {
            let key = Bytes::copy_from_slice(&event.key);
            let previous = match &event.previous {
                Previous::Nothing => None,
                Previous::Record(record) => Some(record.clone()),
                Previous::At(record_id) => Some(self.memory.record(*record_id).unwrap().unwrap()),
            };
            let previous: Option<KeyValue> = previous.map(|record| prost::Message::decode(record).unwrap());
            let is_create = !event.record_id.tombstone && event.key_value().version == 1;
            prop_assert_eq!(previous.as_ref(), before.get(&key).filter(|_| !is_create));

            if event.record_id.tombstone {
                prop_assert!(keys.remove(&key).is_some());
            } else {
                keys.insert(key, event.key_value());
            }
        }

        prop_assert_eq!(&keys, self.model.current_keys());
        Ok(())
    }

    fn check_leases(&self) -> Result<(), TestCaseError> {
        let ids: Vec<i64> = self.machine.leases().iter().map(|(id, _)| id.0).collect();
        prop_assert_eq!(ids, self.model.leases.iter().copied().collect::<Vec<_>>());

        for (id, lease) in self.machine.leases().iter() {
            let attached = self.model.current_keys().values().filter(|kv| kv.lease == id.0);
            let attached: Vec<&[u8]> = attached.map(|kv| &kv.key[..]).collect();
            prop_assert_eq!(lease.keys.iter().map(|key| &key[..]).collect::<Vec<_>>(), attached);
        }
        Ok(())
    }

    /// Checks that every revision that is not compacted can be read unchanged.
    fn check_history(&self) -> Result<(), TestCaseError> {
        let everything = Bytes::from_static(&[0]);
        for revision in self.model.compacted.max(1)..=self.model.revision() {
            let request = RangeRequest {
                key: everything.clone(),
                range_end: everything.clone(),
                revision,
                ..Default::default()
            };
            let read = self.machine.range(&request, &self.memory).unwrap().unwrap();
            let expected: Vec<KeyValue> = self.model.keys_at(revision).values().cloned().collect();
            prop_assert_eq!(read.kvs, expected, "at revision {}", revision);
        }

        prop_assert_eq!(self.machine.index().live_keys(), self.model.current_keys().len());
        prop_assert!(!self.machine.alarms().is_raised(AlarmType::Nospace));
        Ok(())
    }
}

/// Returns random commands without alarms, which forbid writes in a way that the naive store does
/// not know.
fn commands() -> impl Strategy<Value = Command> {
    commands::well_formed()
        .prop_filter("no alarms", |command| !matches!(command.operation, Some(Operation::Alarm(_))))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(tenure_harness::size(32, 256)))]

    #[test]
    fn store_matches_model(
        steps in prop::collection::vec((commands(), prop::option::weighted(0.3, 1..4usize)), 1..60),
        ranges in prop::collection::vec(commands::ranges(), 0..20),
    ) {
        let mut harness = Harness::new();
        let mut after = None;
        for (command, sweep) in &steps {
            harness.apply(command)?;
            if let Some(keys) = sweep {
                let (writes, next) = harness.machine.sweep(after.as_ref(), *keys);
                harness.memory.write(writes);
                after = next;
            }
        }

        harness.check_history()?;
        for range in &ranges {
            let read = harness.machine.range(range, &harness.memory).unwrap();
            prop_assert_eq!(read, harness.model.range(range), "{:?}", range);
        }
    }
}
