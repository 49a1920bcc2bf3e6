//! The limits of the event history, and its stored form.

use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{EventGap, EventId, RecordEvents, StoredEvent};
use tenure_state::events::{AGE_MAX_MS, FAIR_SHARE, GAPS_MAX, PER_NAME_MAX, add_gap};
use tenure_state::level::EVENT_HISTORY;
use tenure_state::solo::Solo;
use tenure_state::{Refusal, Revision};

use crate::raise::{apply, at_level};

/// Builds a command with one event per name. Their times equal their revisions.
fn command(solo: &Solo, class: u32, names: &[&str], class_bytes_max: u64) -> RecordEvents {
    let event = |(name, revision): (&&str, i64)| {
        let id = Some(EventId { revision, sub: 0 });
        StoredEvent { class, name: name.to_string(), id, unix_ms: revision, ..StoredEvent::default() }
    };
    let events: Vec<_> = names.iter().zip(solo.machine().events().cursor().0 + 1..).map(event).collect();
    let StoredEvent { id: cursor, unix_ms, .. } = *events.last().unwrap();
    RecordEvents { events, cursor, unix_ms, class_bytes_max, ..RecordEvents::default() }
}

/// Applies a command twice, as after a lost response, and checks that a restart gives the same state.
fn record(solo: &mut Solo, class: u32, names: &[&str], class_bytes_max: u64) {
    let command = command(solo, class, names, class_bytes_max);
    for _ in 0..2 {
        let applied = apply(solo, Operation::RecordEvents(command.clone()));
        assert_eq!((applied.revision, applied.effects), (Revision::EMPTY, Vec::new()));
    }

    let restarted = Solo::restore(*solo.settings(), solo.memory().clone(), solo.now());
    assert_eq!(restarted.machine().events(), solo.machine().events());
}

fn count(solo: &Solo, class: u32, name: &str) -> usize {
    solo.machine().events().page(class, Some(name), (i64::MAX, 0), usize::MAX).len()
}

#[test]
fn full_class_shortens_long_histories_and_then_removes_its_oldest_events() {
    let mut solo = at_level(EVENT_HISTORY);
    record(&mut solo, 1, &["a"], u64::MAX);
    let (_, event_bytes) = solo.machine().events().size(1);
    let limit = 150 * event_bytes;

    record(&mut solo, 0, &["a"], limit);
    record(&mut solo, 0, &["b"; 200], limit);
    assert_eq!(["a", "b"].map(|name| count(&solo, 0, name)), [1, 149]);
    assert_eq!(["a", "b"].map(|name| solo.machine().events().removed_until(0, Some(name))), [None, Some(54)]);

    record(&mut solo, 0, &["c"; 50], limit);
    assert_eq!(["a", "b", "c"].map(|name| count(&solo, 0, name)), [0, FAIR_SHARE, 50]);
    assert_eq!(solo.machine().events().removed_until(0, Some("a")), Some(3));
    assert_eq!((solo.machine().events().size(0), count(&solo, 1, "a")), ((150, limit), 1));
}

#[test]
fn events_of_a_name_are_limited_in_number_and_age() {
    let mut solo = at_level(EVENT_HISTORY);
    record(&mut solo, 0, &["a"; PER_NAME_MAX + 5], u64::MAX);
    assert_eq!(count(&solo, 0, "a"), PER_NAME_MAX);

    let later =
        RecordEvents { unix_ms: AGE_MAX_MS + 107, class_bytes_max: u64::MAX, ..RecordEvents::default() };
    assert!(solo.machine().events().has_excess(later.unix_ms, u64::MAX));
    apply(&mut solo, Operation::RecordEvents(later));
    assert_eq!(count(&solo, 0, "a"), PER_NAME_MAX - 100);
}

#[test]
fn many_gaps_are_merged_without_forgetting_a_time_or_name() {
    let mut gaps = Vec::new();
    for minute in 0..64 {
        let unix_ms = minute * 60_000;
        add_gap(
            &mut gaps,
            &EventGap {
                class: Some(0),
                start_unix_ms: unix_ms,
                end_unix_ms: unix_ms,
                names: vec![1 << minute],
            },
        );
    }

    assert_eq!(gaps.len(), GAPS_MAX);
    assert_eq!(
        (gaps[0].start_unix_ms, gaps[0].end_unix_ms, gaps[0].names[0]),
        (0, 48 * 60_000, (1 << 49) - 1)
    );
}

#[test]
fn nothing_is_stored_below_the_feature_level() {
    let mut solo = at_level(EVENT_HISTORY - 1);
    let command = command(&solo, 0, &["a"], u64::MAX);
    let applied = apply(&mut solo, Operation::RecordEvents(command));
    assert_eq!((applied.result, applied.writes), (Err(Refusal::UnknownCommand), Vec::new()));
}
