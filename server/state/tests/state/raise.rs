//! Raising the revision: the choice of the new one, and its effect on watchers and stored state.

use tenure_proto::etcdserverpb::watch_request::RequestUnion;
use tenure_proto::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest};
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{Command, LevelRaise, RevisionRaise};
use tenure_state::level::{CLOCK_TOKENS, REVISION_RAISE};
use tenure_state::raise::{Skip, target};
use tenure_state::solo::Solo;
use tenure_state::{Applied, Revision, StreamId};

const NOW_MS: u64 = 1_800_000_000_000;
const NOW: i64 = 1_800_000_000_000_000;
const BILLION: i64 = 1_000_000_000;

pub fn apply(solo: &mut Solo, operation: Operation) -> Applied {
    solo.apply(&Command { operation: Some(operation), ..Command::default() })
}

pub fn at_level(level: u32) -> Solo {
    let mut solo = Solo::default();
    apply(&mut solo, Operation::LevelRaise(LevelRaise { level, members: Vec::new() }));
    solo
}

fn raise(solo: &mut Solo, revision: i64, compact: bool) -> i64 {
    let raise = RevisionRaise { revision, compact, completes_restore: false };
    apply(solo, Operation::RevisionRaise(raise)).revision.0
}

fn put(solo: &mut Solo) {
    solo.put(&PutRequest { key: "key".into(), ..PutRequest::default() }).unwrap();
}

fn watch(solo: &mut Solo, start_revision: i64) -> StreamId {
    let stream = solo.open_stream();
    let create = WatchCreateRequest { key: "key".into(), start_revision, ..WatchCreateRequest::default() };
    solo.watch(stream, &WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
    stream
}

/// Returns the revisions of a stream's events, or the compaction that cancelled it.
fn events(solo: &mut Solo, stream: StreamId) -> Result<Vec<i64>, i64> {
    let responses = solo.pull(stream);
    if let Some(canceled) = responses.iter().find(|response| response.canceled) {
        return Err(canceled.compact_revision);
    }
    let events = responses.into_iter().flat_map(|response| response.events);
    Ok(events.map(|event| event.kv.unwrap().mod_revision).collect())
}

#[test]
fn target_revision_follows_wall_clock_if_plausible() {
    const TICK: i64 = 3_277_440_000_000;
    const AUGUST_2057_MS: u64 = 2_765_000_000_000;
    const YEAR_2058_MS: u64 = 2_777_100_000_000;

    for (known, unix_ms, skip, expected) in [
        (7, NOW_MS, Skip::Clock, (TICK, true)),
        (TICK - 100, NOW_MS, Skip::Clock, (TICK, true)),
        (TICK, NOW_MS - 5_000, Skip::Clock, (TICK + BILLION, false)),
        (7, AUGUST_2057_MS, Skip::Clock, (99_777_440_000_000, true)),
        (7, YEAR_2058_MS, Skip::Clock, (7 + BILLION, false)),
        (7, 60_000, Skip::Clock, (7 + BILLION, false)),
        (7, u64::MAX, Skip::Clock, (7 + BILLION, false)),
        (NOW - 1_000, NOW_MS, Skip::Clock, (NOW, true)),
        (NOW, NOW_MS - 5_000, Skip::Clock, (NOW + BILLION, false)),
        (7, NOW_MS, Skip::Microseconds, (NOW, true)),
        (7, (1 << 53) / 1_000, Skip::Microseconds, (7 + BILLION, false)),
        (7, NOW_MS, Skip::By(100), (107, false)),
    ] {
        let target = target(Revision(known), unix_ms, skip);
        assert_eq!((target.revision.0, target.from_clock), expected, "{known} at {unix_ms} with {skip}");
    }
}

#[test]
fn revision_skip_accepts_two_words_and_positive_numbers() {
    for text in ["clock", "microseconds", "1", "100000000"] {
        assert_eq!(text.parse::<Skip>().unwrap().to_string(), text);
    }
    for text in ["", "0", "-1", "1e8", "100000000000000", "Clock"] {
        assert!(text.parse::<Skip>().is_err(), "{text}");
    }
}

#[test]
fn revision_raise_requires_feature_level_and_is_monotonic() {
    assert_eq!(raise(&mut at_level(REVISION_RAISE - 1), NOW, true), 1);

    let mut solo = at_level(REVISION_RAISE);
    assert_eq!(raise(&mut solo, NOW, false), NOW);
    assert_eq!(raise(&mut solo, 5, false), NOW);
}

#[test]
fn restore_is_completed_once_even_across_a_restart() {
    let complete = |revision| {
        Operation::RevisionRaise(RevisionRaise { revision, compact: true, completes_restore: true })
    };
    let mut solo = at_level(REVISION_RAISE);
    apply(&mut solo, complete(NOW));
    put(&mut solo);

    let mut solo = Solo::restore(*solo.settings(), solo.memory().clone(), solo.now());
    apply(&mut solo, complete(NOW + BILLION));
    assert_eq!((solo.revision().0, solo.machine().compacted().0), (NOW + 1, NOW));
}

#[test]
fn revision_raise_cancels_only_watchers_of_compacted_history() {
    for compact in [false, true] {
        let mut solo = at_level(REVISION_RAISE);
        let slow = watch(&mut solo, 0);
        put(&mut solo);
        let current = watch(&mut solo, 0);
        let foreign = watch(&mut solo, 500);

        raise(&mut solo, NOW, compact);
        put(&mut solo);

        let unless_compacted = |revisions| if compact { Err(NOW) } else { Ok(revisions) };
        assert_eq!(events(&mut solo, current), Ok(vec![NOW + 1]));
        assert_eq!(events(&mut solo, slow), unless_compacted(vec![2, NOW + 1]));
        assert_eq!(events(&mut solo, foreign), unless_compacted(vec![NOW + 1]));
    }
}

#[test]
fn skipped_revisions_do_not_count_as_changes() {
    let mut solo = at_level(CLOCK_TOKENS);
    for revision in [100, 200, 150] {
        put(&mut solo);
        raise(&mut solo, revision, false);
    }
    put(&mut solo);

    // The changes have the revisions 2, 101, 201 and 202.
    let machine = solo.machine();
    assert_eq!([0, 1, 2, 3, 4].map(|changes| machine.revision_before(changes).0), [202, 201, 200, 100, 1]);
    assert_eq!(
        [202, 200, 150, 100, 50, 1].map(|revision| machine.changes_after(Revision(revision))),
        [0, 2, 2, 3, 3, 4]
    );
}

#[test]
fn many_skips_are_joined_so_that_a_retention_keeps_more() {
    let mut solo = at_level(CLOCK_TOKENS);
    for round in 1..=300 {
        put(&mut solo);
        raise(&mut solo, round * 1_000, false);
    }

    let machine = solo.machine();
    assert_eq!(machine.skipped().len(), 256);
    assert_eq!([machine.revision_before(10), machine.revision_before(256)], [Revision(290_000), Revision(1)]);
}
