//! Members that have applied the same entries are equal: they gave the same responses and effects
//! and made the same writes. It does not matter what they keep in memory, when they sweep, and how
//! often they were restarted.

use proptest::prelude::*;
use tenure_harness::commands;
use tenure_proto::internal::Command;
use tenure_state::solo::Memory;
use tenure_state::{Applied, Change, Effect, Event, Machine, Member, Position, Previous, Records, Revision};

/// Work that a member does between two entries, independently of others.
#[derive(Clone, Debug)]
enum Maintenance {
    Nothing,
    Sweep { keys: usize },
    Restart,
}

fn maintenance() -> impl Strategy<Value = Maintenance> {
    prop_oneof![
        4 => Just(Maintenance::Nothing),
        2 => (1..4usize).prop_map(|keys| Maintenance::Sweep { keys }),
        1 => Just(Maintenance::Restart),
    ]
}

struct Replica {
    machine: Machine,
    memory: Memory,
    record_bytes_max: usize,
}

impl Replica {
    fn new(record_bytes_max: usize) -> Replica {
        let mut machine = Machine::new(record_bytes_max);
        let mut memory = Memory::default();
        let member = |id| Member { id, peer_urls: vec![format!("http://{id}")], ..Member::default() };
        memory.write(machine.set_members(vec![member(1), member(2)]));
        Replica { machine, memory, record_bytes_max }
    }

    fn apply(&mut self, position: Position, command: &Command) -> Applied {
        let mut applied = self.machine.apply(position, command, &self.memory).unwrap();
        for effect in &mut applied.effects {
            self.load_previous(effect);
        }
        self.memory.write(applied.writes.iter().cloned());
        self.memory.set_applied(position, self.machine.revision(), self.machine.compacted());
        applied
    }

    /// Reads the records that events replaced. One member has them in memory and another must read
    /// them, but they are equal.
    fn load_previous(&self, effect: &mut Effect) {
        let Effect::Changed(change) = effect else { return };
        let event = |event: &Event| {
            let previous = match &event.previous {
                Previous::At(record_id) => Previous::Record(self.memory.record(*record_id).unwrap().unwrap()),
                loaded => loaded.clone(),
            };
            Event { previous, ..event.clone() }
        };

        let events = change.events.iter().map(event).collect();
        *change = Change { revision: change.revision, events }.into();
    }

    fn maintain(&mut self, task: &Maintenance) {
        match task {
            Maintenance::Nothing => {}
            Maintenance::Sweep { keys } => {
                self.memory.write(self.machine.sweep(None, *keys).0);
            }
            Maintenance::Restart => self.machine = self.memory.load(self.record_bytes_max).unwrap(),
        }
    }

    fn sweep_all(&mut self) {
        let mut after = None;
        loop {
            let (writes, next) = self.machine.sweep(after.as_ref(), 2);
            self.memory.write(writes);
            match next {
                Some(next) => after = Some(next),
                None => return,
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(tenure_harness::size(32, 256)))]

    #[test]
    fn replicas_agree_despite_caches_sweeps_and_restarts(
        entries in prop::collection::vec(
            (prop_oneof![4 => commands::well_formed().boxed(), 1 => commands::hostile().boxed()],
             prop::bool::weighted(0.1), maintenance(), maintenance()),
            1..60),
        budget in 0..600usize,
    ) {
        let mut all_in_memory = Replica::new(usize::MAX);
        let mut nothing_in_memory = Replica::new(0);
        let mut some_in_memory = Replica::new(budget);
        let mut position = Position { term: 1, index: 0 };

        for (command, new_term, first_task, second_task) in &entries {
            position = Position { term: position.term + u64::from(*new_term), index: position.index + 1 };
            let applied = all_in_memory.apply(position, command);
            prop_assert_eq!(&applied, &nothing_in_memory.apply(position, command));
            prop_assert_eq!(&applied, &some_in_memory.apply(position, command));
            nothing_in_memory.maintain(first_task);
            some_in_memory.maintain(second_task);
        }

        for replica in [&mut all_in_memory, &mut nothing_in_memory, &mut some_in_memory] {
            replica.sweep_all();
        }
        prop_assert_eq!(&all_in_memory.memory, &nothing_in_memory.memory);
        prop_assert_eq!(&all_in_memory.memory, &some_in_memory.memory);
        prop_assert_eq!(&all_in_memory.memory.load(usize::MAX).unwrap(), &all_in_memory.machine);
    }

    /// A record that the machine no longer refers to has been dropped by a sweep, or will be
    /// dropped by the next one.
    #[test]
    fn sweep_keeps_exactly_the_referenced_records(entries in prop::collection::vec(commands::well_formed(), 1..60)) {
        let mut replica = Replica::new(0);
        for (index, command) in (1..).zip(&entries) {
            replica.apply(Position { term: 1, index }, command);
        }

        let kept = |replica: &Replica| {
            let decode = |record: &bytes::Bytes| -> bytes::Bytes {
                let kv: tenure_proto::mvccpb::KeyValue = prost::Message::decode(record.clone()).unwrap();
                kv.key
            };
            let kept = replica.memory.records().filter(|(record_id, record)| {
                replica.machine.keeps(&decode(record), *record_id)
            });
            kept.map(|(record_id, _)| record_id).collect::<Vec<_>>()
        };

        let expected = kept(&replica);
        replica.sweep_all();
        let remaining: Vec<_> = replica.memory.records().map(|(record_id, _)| record_id).collect();
        prop_assert_eq!(&expected, &remaining);
        prop_assert_eq!(expected, kept(&replica));
        prop_assert!(replica.machine.revision() >= Revision::EMPTY);
    }
}
