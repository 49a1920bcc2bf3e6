//! Work that is done in steps has the same results as work done at once, is invisible until its
//! end, and takes no more effort than it should.

use proptest::prelude::*;
use tenure_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::*;
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{Command, LeaseGrant, LeaseRevoke};
use tenure_state::solo::Memory;
use tenure_state::{Comparison, Effort, Execution, Finished, Machine, Position, Refusal, Scan, txn};

use tenure_harness::commands;

const POSITION: Position = Position { term: 1, index: 1 };

/// Completes a scan in steps. Also returns the effort of its selection.
pub fn read(mut scan: Scan, machine: &Machine, memory: &Memory, step: Effort) -> (RangeResponse, usize) {
    let mut spent = 0;
    for _pass in ["measure", "select"] {
        loop {
            let mut effort = step;
            let is_done = scan.select(machine.index(), &mut effort);
            spent += step.0 - effort.0;
            if is_done {
                break;
            }
        }
        scan.mark_memory_reserved();
    }

    while !scan.load(memory, &mut { step }, &mut drop).unwrap() {}
    (scan.finish(), spent)
}

pub fn read_txn(request: &TxnRequest, machine: &Machine, memory: &Memory) -> Result<TxnResponse, Refusal> {
    let revision = machine.revision();
    let mut comparison = Comparison::at(revision);
    let step = || comparison.step(&request.compare, machine.index(), memory, &mut Effort(1)).unwrap();
    let succeeded = std::iter::repeat_with(step).flatten().next().unwrap();

    let scans = txn::scans(machine, request, succeeded, revision)?;
    let ranges = scans.into_iter().map(|scan| read(scan, machine, memory, Effort(1)).0).collect();
    Ok(txn::response(succeeded, ranges, revision))
}

struct Replica {
    machine: Machine,
    memory: Memory,
}

impl Replica {
    /// Creates keys in scattered order, all attached to lease 1.
    fn with_keys(count: usize) -> Replica {
        let mut replica = Replica { machine: Machine::new(0), memory: Memory::default() };
        replica.apply(Operation::LeaseGrant(LeaseGrant { id: 1, ttl: 60, ends_with_keys: false }));
        for number in 0..count {
            replica.put(key(number * 7_919 % count));
        }
        replica
    }

    fn apply(&mut self, operation: Operation) {
        let applied = self.machine.apply(POSITION, &command(operation), &self.memory).unwrap();
        applied.result.unwrap();
        self.memory.write(applied.writes);
    }

    fn put(&mut self, key: String) {
        let value = key.chars().rev().collect::<String>().into();
        self.apply(Operation::Put(PutRequest { key: key.into(), value, lease: 1, ..Default::default() }));
    }

    fn range(&self, request: &RangeRequest) -> (RangeResponse, usize) {
        read(Scan::new(request, &self.machine).unwrap(), &self.machine, &self.memory, Effort::STEP)
    }

    /// Applies a command in steps and compares that with applying it at once. Returns the number of
    /// steps.
    fn apply_in_steps(&mut self, position: Position, command: &Command, step: Effort) -> usize {
        let mut reference = self.machine.clone();
        let expected = reference.apply(position, command, &self.memory).unwrap();
        let before = self.range(&everything()).0;

        let mut execution = Execution::new(position, command.clone());
        let mut steps = 1;
        while !execution.step(&mut self.machine, &self.memory, &mut { step }).unwrap() {
            assert_eq!(self.range(&everything()).0, before);
            assert_eq!(self.range(&RangeRequest { count_only: true, ..everything() }).0.count, before.count);
            steps += 1;
        }

        let Finished { mut applied, mut deferred, commit } = execution.finish();
        self.machine.commit(commit);
        self.memory.write(applied.writes.clone());
        let ranges =
            deferred.scans.drain(..).map(|scan| read(scan, &self.machine, &self.memory, step).0).collect();
        if let Ok(response) = &mut applied.result {
            deferred.fill(response, ranges);
        }

        assert_eq!(applied, expected);
        assert_eq!(self.machine, reference);
        steps
    }
}

fn command(operation: Operation) -> Command {
    Command { operation: Some(operation), ..Command::default() }
}

fn key(number: usize) -> String {
    format!("k{number:06}")
}

fn everything() -> RangeRequest {
    RangeRequest { key: "\0".into(), range_end: "\0".into(), ..RangeRequest::default() }
}

fn delete(from: usize, to: usize) -> Operation {
    Operation::DeleteRange(DeleteRangeRequest {
        key: key(from).into(),
        range_end: key(to).into(),
        prev_kv: true,
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(tenure_harness::size(32, 256)))]

    #[test]
    fn results_do_not_depend_on_step_size(
        entries in prop::collection::vec(
            (prop_oneof![4 => commands::well_formed().boxed(), 1 => commands::hostile().boxed()], 1..100usize),
            1..40),
    ) {
        let mut replica = Replica::with_keys(0);
        for (index, (command, step)) in (2..).zip(&entries) {
            replica.apply_in_steps(Position { term: 1, index }, command, Effort(*step));
        }
    }
}

#[test]
#[ignore = "takes too long for the default run"]
fn large_deletions_take_many_steps() {
    for operation in [delete(0, 9_000), Operation::LeaseRevoke(LeaseRevoke { id: 1, if_unused: false })] {
        let mut replica = Replica::with_keys(9_000);

        assert!(replica.apply_in_steps(POSITION, &command(operation), Effort::STEP) > 10);
        assert_eq!(replica.machine.index().live_keys(), 0);
    }
}

/// Pages through all keys at one revision while others are created, and returns the effort.
fn page_through(count: usize, order: SortOrder) -> usize {
    let mut replica = Replica::with_keys(count);
    let revision = replica.machine.revision().0;
    let mut request = RangeRequest { limit: 500, revision, sort_order: order.into(), ..everything() };
    let mut total = 0;

    for remaining in (1..=count).rev().step_by(500) {
        for other in 0..20 {
            replica.put(key((remaining + other) * 7_919 % count) + "-new");
        }
        let (page, effort) = replica.range(&request);
        assert_eq!((page.count, page.more), (remaining as i64, remaining > 500));
        total += effort;

        let last = page.kvs[499].key.clone();
        match order {
            SortOrder::Descend => request.range_end = last,
            _ => request.key = [&last[..], &[0]].concat().into(),
        }
    }
    total
}

#[test]
fn paging_takes_linear_effort_and_counts_exactly() {
    for order in [SortOrder::None, SortOrder::Ascend, SortOrder::Descend] {
        let keys = tenure_harness::size(1_000, 4_000);
        let small = page_through(keys, order);
        let large = page_through(10 * keys, order);
        assert!(large < 15 * small, "{order:?}: {small}, then {large}");
    }
}

#[test]
fn range_counts_stay_exact_through_deletions_and_sweeps() {
    let mut replica = Replica::with_keys(6_000);

    for round in 0..12 {
        let earlier = replica.machine.revision().0;
        let from = round * 1_777 % 6_000;
        replica.apply(delete(from, from + 1_300));
        for number in 0..300 {
            replica.put(key((round + number * 37) % 6_000));
        }
        replica.apply(Operation::Compact(CompactionRequest { revision: earlier, physical: false }));
        replica.memory.write(replica.machine.sweep(None, usize::MAX).0);

        for revision in [0, earlier, earlier + 100] {
            let range = RangeRequest { key: key(round * 100).into(), revision, ..everything() };
            let count =
                Scan::new(&RangeRequest { count_only: true, ..range.clone() }, &replica.machine).unwrap();
            let count = read(count, &replica.machine, &replica.memory, Effort(3)).0.count;
            assert_eq!(count as usize, replica.range(&range).0.kvs.len());
        }
    }
}

#[test]
fn sorted_range_with_limit_returns_prefix_of_full_result() {
    let mut replica = Replica::with_keys(3_000);
    let earlier = replica.machine.revision().0;
    for number in 0..1_500 {
        replica.put(key(number * 2));
    }

    for target in
        [SortTarget::Key, SortTarget::Version, SortTarget::Create, SortTarget::Mod, SortTarget::Value]
    {
        for (order, revision) in
            [(SortOrder::Ascend, 0), (SortOrder::Descend, 0), (SortOrder::Descend, earlier)]
        {
            let whole = RangeRequest {
                sort_target: target.into(),
                sort_order: order.into(),
                revision,
                ..everything()
            };
            let expected = replica.range(&whole).0.kvs;

            for limit in [1, 700, 2_000] {
                let page = replica.range(&RangeRequest { limit, ..whole.clone() }).0;
                assert!(page.more && page.kvs == expected[..limit as usize], "{whole:?} {limit}");
            }
        }
    }
}

#[test]
fn long_history_of_one_key_is_swept_in_steps() {
    let mut replica = Replica::with_keys(0);
    for _ in 0..1_000 {
        replica.put(key(0));
    }
    replica.apply(Operation::Compact(CompactionRequest { revision: 1_001, physical: false }));

    let mut from = None;
    loop {
        let (writes, next) = replica.machine.sweep(from.as_ref(), 10);
        assert!(writes.len() <= 100);
        replica.memory.write(writes);
        from = next;
        if from.is_none() {
            break;
        }
    }
    assert_eq!(replica.memory.records().count(), 1);
}

#[test]
fn cached_reads_show_only_committed_values() {
    let mut replica = Replica { machine: Machine::new(1 << 20), memory: Memory::default() };
    replica.apply(Operation::LeaseGrant(LeaseGrant { id: 1, ttl: 60, ends_with_keys: false }));
    (0..3).for_each(|number| replica.put(key(number)));
    let before = replica.range(&everything()).0.kvs;
    let get = |machine: &Machine, number| machine.get_cached(key(number).as_bytes());

    // Overwrites key 0, deletes key 1 and creates key 3.
    let put = |number| PutRequest { key: key(number).into(), value: "new".into(), ..Default::default() };
    let delete = DeleteRangeRequest { key: key(1).into(), ..Default::default() };
    let requests =
        [Request::RequestPut(put(0)), Request::RequestDeleteRange(delete), Request::RequestPut(put(3))];
    let success = requests.map(|request| RequestOp { request: Some(request) }).into();
    let txn = Operation::Txn(TxnRequest { success, ..Default::default() });

    let mut execution = Execution::new(POSITION, command(txn));
    while !execution.step(&mut replica.machine, &replica.memory, &mut Effort(1)).unwrap() {}
    assert_eq!(
        [0, 1, 2, 3].map(|number| get(&replica.machine, number)),
        [None, None, Some(Some(before[2].clone())), Some(None)]
    );

    let Finished { applied, commit, .. } = execution.finish();
    replica.machine.commit(commit);
    replica.memory.write(applied.writes);
    let after = replica.range(&everything()).0.kvs;
    assert_eq!(
        [0, 1, 2, 3].map(|number| get(&replica.machine, number).unwrap()),
        [Some(after[0].clone()), None, Some(after[1].clone()), Some(after[2].clone())]
    );

    // Without a cache, only the store has the value.
    assert_eq!(get(&Replica::with_keys(1).machine, 0), None);
}
