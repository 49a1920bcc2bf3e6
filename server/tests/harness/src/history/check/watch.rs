//! Checks watches against the final history. A watch receives exactly the events in its range, from
//! its start revision to its end: in order, each revision once and complete, without gaps, also
//! across resumptions. A progress notification is sent only when it is true, and the revision in
//! the headers of one connection never decreases.

use std::iter::Peekable;

use super::{Finding, Guarantee};
use crate::history::{Change, Event, FinalHistory, Segment, Watch};

/// Returns the first error in a watch's responses.
pub fn check(watch: &Watch, history: &FinalHistory) -> Option<Finding> {
    let mut due = changes_in_range(watch, history, watch.from).peekable();

    watch.segments.iter().find_map(|segment| {
        let error = check_segment(segment, &mut due, watch.prev_kv, history).err()?;
        let Watch { key, from, .. } = watch;
        let member = segment.member;
        let message = format!("a watch of {key:?} from {from}, at the member with index {member}: {error}");
        Some(Guarantee::Watch.finding(message))
    })
}

/// Returns the first revision in the watch's range that follows those that it received, if any.
pub fn first_missed(watch: &Watch, history: &FinalHistory) -> Option<i64> {
    changes_in_range(watch, history, watch.next_revision()).next().map(|change| change.revision)
}

/// Returns the changes from revision `from` on, reduced to the events in the watch's range.
fn changes_in_range(watch: &Watch, history: &FinalHistory, from: i64) -> impl Iterator<Item = Change> {
    let interval = watch.interval();
    let changes = history.changes().iter().filter(move |change| change.revision >= from);

    changes.filter_map(move |change| {
        let in_range = change.events.iter().filter(|event| interval.contains(&event.kv.key));
        let events: Vec<Event> = in_range.cloned().collect();
        (!events.is_empty()).then_some(Change { revision: change.revision, events })
    })
}

/// Compares the responses of one connection with the changes that are `due`, and consumes those.
fn check_segment(
    segment: &Segment,
    due: &mut Peekable<impl Iterator<Item = Change>>,
    prev_kv: bool,
    history: &FinalHistory,
) -> Result<(), String> {
    let mut last_header = 0;
    for delivery in &segment.deliveries {
        let header = delivery.header.revision;

        for events in delivery.events.chunk_by(|left, right| left.revision() == right.revision()) {
            check_revision(events, due.next())?;
            if prev_kv {
                events.iter().try_for_each(|event| check_prev_kv(event, history))?;
            }
            if events[0].revision() > header {
                return Err(format!("received {} under a header of {header}", events[0].revision()));
            }
        }

        if delivery.events.is_empty()
            && let Some(Change { revision, .. }) = due.peek()
            && *revision <= header
        {
            return Err(format!("received progress to {header}, but {revision} was never delivered"));
        }

        if header < last_header {
            return Err(format!("the header's revision decreased from {last_header} to {header}"));
        }
        last_header = header;
    }
    Ok(())
}

/// Compares the received events of one revision with the change that was due.
fn check_revision(events: &[Event], due: Option<Change>) -> Result<(), String> {
    let received = events[0].revision();
    let Some(Change { revision, events: expected }) = due else {
        return Err(format!("received {received} after the last revision in the history: {events:?}"));
    };

    if received < revision {
        return Err(format!("received {received} once more, or it is not in the history: {events:?}"));
    }
    if received > revision {
        return Err(format!("received {received} when {revision} was due, which was left out: {expected:?}"));
    }
    if events.len() != expected.len() {
        return Err(format!("received {} events of {received}, which has {}", events.len(), expected.len()));
    }

    match events.iter().zip(&expected).find(|(event, expected)| event.without_prev_kv() != **expected) {
        Some((event, expected)) => Err(format!("received {event:?}, but the history has {expected:?}")),
        None => Ok(()),
    }
}

fn check_prev_kv(event: &Event, history: &FinalHistory) -> Result<(), String> {
    let revision = event.revision();
    let received = event.prev_kv.as_ref();
    let expected = history.at(&event.kv.key, revision - 1);

    if received == expected {
        return Ok(());
    }
    Err(format!("received {revision} with the previous value {received:?}, expected {expected:?}"))
}

#[cfg(test)]
mod tests {
    use super::super::scenario::{Scenario, text};
    use super::super::unfinished;
    use super::*;
    use crate::history::{Delivery, Header, Moment, Recording};

    fn history() -> FinalHistory {
        let mut scenario = Scenario::default();
        scenario.change(2, &[("a", Some("1"))]);
        scenario.change(3, &[("b", Some("1"))]);
        scenario.change(4, &[("a", None), ("b", None)]);
        scenario.change(5, &[("a", Some("2"))]);
        scenario.history()
    }

    fn delivery(revision: i64, events: Vec<Event>) -> Delivery {
        Delivery { at: Moment::default(), header: Header { revision, term: 1 }, events }
    }

    /// Returns the correct responses of a watch of all keys, one for each revision.
    fn deliveries() -> Vec<Delivery> {
        let history = history();
        let deliver = |change: &Change| {
            let mut events = change.events.clone();
            for event in &mut events {
                event.prev_kv = history.at(&event.kv.key, change.revision - 1).cloned();
            }
            delivery(change.revision, events)
        };
        history.changes().iter().map(deliver).collect()
    }

    /// Returns a watch of all keys, with one connection for each list of responses.
    fn watch_of(segments: Vec<Vec<Delivery>>) -> Watch {
        let segments = segments.into_iter().map(|deliveries| Segment { member: 0, deliveries }).collect();
        Watch { segments, ..Watch::new(b"\0", b"\0", 1) }
    }

    fn watch_after(change: impl FnOnce(&mut Vec<Delivery>)) -> Watch {
        let mut deliveries = deliveries();
        change(&mut deliveries);
        watch_of(vec![deliveries])
    }

    #[track_caller]
    fn assert_accepted(watch: Watch) {
        let finding = check(&watch, &history());
        assert!(finding.is_none(), "{finding:?}");
    }

    #[track_caller]
    fn assert_detects(watch: Watch, expected: &str) {
        let finding = check(&watch, &history()).expect("the watch is wrong");
        assert!(finding.message.contains(expected), "looked for {expected:?} in {finding}");
    }

    #[test]
    fn complete_delivery_is_accepted() {
        assert_accepted(watch_after(|_| {}));

        // One response may contain several revisions.
        let events = deliveries().into_iter().flat_map(|delivery| delivery.events).collect();
        assert_accepted(watch_of(vec![vec![delivery(5, events)]]));
    }

    #[test]
    fn only_events_in_range_and_from_the_start_revision_are_due() {
        let mut deletion = deliveries().remove(2);
        deletion.events.remove(0);
        let Watch { segments, .. } = watch_of(vec![vec![deletion]]);

        assert_accepted(Watch { segments: segments.clone(), ..Watch::new(b"b", b"", 4) });
        assert_detects(Watch { segments, ..Watch::new(b"b", b"", 3) }, "when 3 was due");
    }

    #[test]
    fn dropped_event_is_detected() {
        assert_detects(watch_after(|deliveries| drop(deliveries.remove(1))), "when 3 was due");
    }

    #[test]
    fn repeated_event_is_detected() {
        let repeating = |index: usize| watch_after(|all| all.insert(index, all[index].clone()));
        assert_detects(repeating(0), "received 2 once more");
        assert_detects(repeating(3), "received 5 after the last revision");
    }

    #[test]
    fn reordered_events_are_detected() {
        assert_detects(watch_after(|deliveries| deliveries.swap(0, 1)), "when 2 was due");
    }

    #[test]
    fn split_revision_is_detected() {
        let tear = |deliveries: &mut Vec<Delivery>| {
            let second_half = deliveries[2].events.split_off(1);
            deliveries.insert(3, delivery(4, second_half));
        };
        assert_detects(watch_after(tear), "1 events of 4, which has 2");
    }

    #[test]
    fn altered_event_is_detected() {
        let watch = watch_after(|deliveries| deliveries[0].events[0].kv.value = text("lie"));
        assert_detects(watch, "but the history has");
    }

    #[test]
    fn missing_previous_value_is_detected_if_it_was_requested() {
        let watch = watch_after(|deliveries| deliveries[2].events[0].prev_kv = None);
        assert_detects(watch.clone(), "with the previous value None");
        assert_accepted(Watch { prev_kv: false, ..watch });
    }

    #[test]
    fn premature_progress_notification_is_detected() {
        let progress = |revision| watch_after(|all| all.insert(2, delivery(revision, Vec::new())));
        assert_accepted(progress(3));
        assert_detects(progress(4), "4 was never delivered");
    }

    #[test]
    fn event_above_its_header_is_detected() {
        let watch = watch_after(|deliveries| deliveries[1].header.revision = 2);
        assert_detects(watch, "received 3 under a header of 2");
    }

    #[test]
    fn header_may_decrease_only_on_a_new_connection() {
        let mut first = deliveries();
        first[0].header.revision = 5;
        assert_detects(watch_of(vec![first.clone()]), "decreased from 5 to 3");

        let second = first.split_off(1);
        assert_accepted(watch_of(vec![first, second]));
    }

    #[test]
    fn gap_or_repetition_at_resumption_is_detected() {
        let resuming_at =
            |index: usize| watch_of(vec![deliveries()[..2].to_vec(), deliveries().split_off(index)]);
        assert_accepted(resuming_at(2));
        assert_detects(resuming_at(3), "when 4 was due");
        assert_detects(resuming_at(1), "received 3 once more");
    }

    #[test]
    fn undelivered_last_revision_is_reported() {
        let watch = watch_after(|deliveries| drop(deliveries.pop()));
        let findings = unfinished(&Recording { operations: Vec::new(), watches: vec![watch] }, &history());
        assert!(findings[0].message.contains("never received revision 5"), "{findings:?}");
    }
}
