//! Checks watches against the final history. A watch receives exactly the events in its range, from
//! its start revision to its end: in order, each revision once and complete, without gaps, also
//! across resumptions. A progress notification is sent only when it is true.

use prost::bytes::Bytes;
use tenure_proto::mvccpb::{Event, event::EventType};

use super::{Finding, Guarantee};
use crate::final_history::FinalHistory;
use crate::history::{Recording, Segment, Watch};

pub fn check(recording: &Recording, history: &FinalHistory) -> Vec<Finding> {
    let mut findings = Vec::new();
    for watch in &recording.watches {
        let changes: Vec<ChangeInRange> =
            history.changes().iter().filter_map(|change| filter_to_range(watch, change)).collect();
        for segment in &watch.segments {
            if let Err(message) = check_segment(segment, &changes, history) {
                let name = &watch.name;
                let member = segment.member;
                findings.push(Finding {
                    guarantee: Guarantee::Watch,
                    message: format!("{name} from {} at member {member}: {message}", segment.from),
                });
            }
        }
        findings.extend(check_resumption(watch));
    }
    findings
}

/// A revision and those of its events that are in a watch's range.
type ChangeInRange<'a> = (i64, Vec<&'a Event>);

fn filter_to_range<'a>(
    watch: &Watch,
    (revision, events): &'a (i64, Vec<Event>),
) -> Option<ChangeInRange<'a>> {
    let in_range: Vec<&Event> = events.iter().filter(|event| watch.covers(key(event))).collect();
    (!in_range.is_empty()).then_some((*revision, in_range))
}

fn key(event: &Event) -> &[u8] {
    event.kv.as_ref().map_or(&[], |kv| &kv.key)
}

fn revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Compares the responses of one connection with the history.
fn check_segment(
    segment: &Segment,
    changes: &[ChangeInRange<'_>],
    history: &FinalHistory,
) -> Result<(), String> {
    let mut next = changes.partition_point(|(revision, _)| *revision < segment.from);
    for delivery in &segment.deliveries {
        let header_revision = delivery.header.revision;
        let mut rest = &delivery.events[..];
        while let Some(first) = rest.first() {
            let received = revision(first);
            let count = rest.partition_point(|event| revision(event) == received);
            let (events, tail) = rest.split_at(count);
            rest = tail;

            let Some((expected, expected_events)) = changes.get(next) else {
                return Err(format!("received {received}, which never happened: {events:?}"));
            };
            if received < *expected {
                return Err(format!(
                    "received {received} once more, or it is not in the history: {events:?}"
                ));
            }
            if received > *expected {
                return Err(format!(
                    "received {received} when {expected} was due, which was left out: {expected_events:?}"
                ));
            }
            if events.len() != expected_events.len() {
                return Err(format!(
                    "received {} events of {received}, which has {}",
                    events.len(),
                    expected_events.len()
                ));
            }

            for (event, expected_event) in events.iter().zip(expected_events) {
                if event.kv != expected_event.kv || event.r#type != expected_event.r#type {
                    return Err(format!("received {event:?}, but the history has {expected_event:?}"));
                }
                let before = history.at(key(event), received - 1);
                if event.prev_kv.as_ref() != before {
                    return Err(format!(
                        "received {received} with the previous value {:?}, expected {before:?}",
                        event.prev_kv
                    ));
                }
            }

            if received > header_revision {
                return Err(format!("received {received} under a header of {header_revision}"));
            }
            next += 1;
        }

        // A progress notification must not pass an undelivered event.
        if delivery.events.is_empty()
            && let Some((expected, _)) = changes.get(next)
            && *expected <= header_revision
        {
            return Err(format!(
                "received progress to {header_revision}, but {expected} was never delivered"
            ));
        }
    }
    Ok(())
}

/// Checks that each connection resumed where the previous one ended. A violation is an error of the
/// recording client, not of the server.
fn check_resumption(watch: &Watch) -> Option<Finding> {
    let mut next = watch.segments.first()?.from;
    for segment in &watch.segments {
        if segment.from != next {
            let message = format!("{} resumed at {} instead of {next}", watch.name, segment.from);
            return Some(Finding { guarantee: Guarantee::Watch, message });
        }
        let last = segment.deliveries.iter().flat_map(|delivery| &delivery.events).map(revision).max();
        next = last.map_or(next, |last| last + 1);
    }
    None
}

/// Returns the last revision that a watch received, or 0 if there is none.
pub fn last_received(segments: &[Segment]) -> i64 {
    let deliveries = segments.iter().flat_map(|segment| &segment.deliveries);
    deliveries.flat_map(|delivery| &delivery.events).map(revision).max().unwrap_or(0)
}

/// Returns the first revision in the watch's range that it never received, or `None` if it received
/// all.
pub fn first_missed(watch: &Watch, history: &FinalHistory) -> Option<i64> {
    let last = last_received(&watch.segments);
    let later = history.changes().iter().filter(|(revision, _)| *revision > last);
    later.filter_map(|change| filter_to_range(watch, change)).map(|(revision, _)| revision).next()
}

/// Returns the keys that the events delete.
pub fn deleted(events: &[Event]) -> impl Iterator<Item = &Bytes> {
    let deletions = events.iter().filter(|event| event.r#type() == EventType::Delete);
    deletions.filter_map(|event| event.kv.as_ref().map(|kv| &kv.key))
}

#[cfg(test)]
mod tests {
    use super::super::scenario::{Scenario, text};
    use super::*;
    use crate::history::{Delivery, Header};

    fn base_scenario() -> Scenario {
        let mut scenario = Scenario::default();
        scenario.event(2, "a", Some("1"));
        scenario.event(3, "b", Some("1"));
        scenario.event(4, "a", None);
        scenario.event(4, "b", None);
        scenario.event(5, "a", Some("2"));
        scenario
    }

    /// Returns the correct responses of a watch, one for each revision.
    fn deliveries(scenario: &Scenario) -> Vec<Delivery> {
        let history = scenario.history();
        let deliver = |(revision, events): &(i64, Vec<Event>)| {
            let mut events = events.clone();
            for event in &mut events {
                event.prev_kv = history.at(key(event), revision - 1).cloned();
            }
            Delivery { at: 0, header: Header { revision: *revision, term: 1 }, events }
        };
        history.changes().iter().map(deliver).collect()
    }

    fn findings_after(change: impl FnOnce(&mut Vec<Delivery>)) -> Vec<String> {
        let scenario = base_scenario();
        let mut deliveries = deliveries(&scenario);
        change(&mut deliveries);
        findings_of(vec![Segment { member: 0, from: 1, deliveries }])
    }

    fn findings_of(segments: Vec<Segment>) -> Vec<String> {
        let watch = Watch { name: "all".into(), from: text("\0"), to: text("\0"), segments };
        let recording = Recording { operations: Vec::new(), watches: vec![watch] };
        check(&recording, &base_scenario().history()).into_iter().map(|finding| finding.message).collect()
    }

    fn assert_detects(findings: Vec<String>, expected: &str) {
        assert!(
            findings.iter().any(|finding| finding.contains(expected)),
            "looked for {expected:?} in {findings:#?}"
        );
    }

    #[test]
    fn complete_delivery_is_accepted() {
        assert_eq!(findings_after(|_| {}), Vec::<String>::new());

        // One response may contain several revisions.
        let merge = |deliveries: &mut Vec<Delivery>| {
            let events = deliveries.iter().flat_map(|delivery| delivery.events.clone()).collect();
            *deliveries = vec![Delivery { at: 0, header: Header { revision: 5, term: 1 }, events }];
        };
        assert_eq!(findings_after(merge), Vec::<String>::new());
    }

    #[test]
    fn dropped_event_is_detected() {
        assert_detects(findings_after(|deliveries| drop(deliveries.remove(1))), "when 3 was due");
    }

    #[test]
    fn repeated_event_is_detected() {
        assert_detects(
            findings_after(|deliveries| deliveries.insert(1, deliveries[0].clone())),
            "received 2 once more",
        );
    }

    #[test]
    fn reordered_events_are_detected() {
        assert_detects(findings_after(|deliveries| deliveries.swap(0, 1)), "when 2 was due");
    }

    #[test]
    fn split_revision_is_detected() {
        let tear = |deliveries: &mut Vec<Delivery>| {
            let mut half = deliveries[2].clone();
            half.events.remove(0);
            deliveries[2].events.truncate(1);
            deliveries.insert(3, half);
        };
        assert_detects(findings_after(tear), "1 events of 4, which has 2");
    }

    #[test]
    fn altered_event_is_detected() {
        let change_value = |deliveries: &mut Vec<Delivery>| {
            deliveries[0].events[0].kv.as_mut().unwrap().value = text("lie");
        };
        assert_detects(findings_after(change_value), "but the history has");

        let drop_prev_kv = |deliveries: &mut Vec<Delivery>| deliveries[2].events[0].prev_kv = None;
        assert_detects(findings_after(drop_prev_kv), "with the previous value None");
    }

    #[test]
    fn premature_progress_notification_is_detected() {
        let progress = |index, revision| {
            move |deliveries: &mut Vec<Delivery>| {
                let header = Header { revision, term: 1 };
                deliveries.insert(index, Delivery { at: 0, header, events: Vec::new() });
            }
        };

        assert_eq!(findings_after(progress(2, 3)), Vec::<String>::new());
        assert_detects(findings_after(progress(2, 4)), "4 was never delivered");
    }

    #[test]
    fn gap_at_resumption_is_detected() {
        let segments = |from| {
            let mut first = deliveries(&base_scenario());
            let second = first.split_off(2);
            vec![
                Segment { member: 0, from: 1, deliveries: first },
                Segment { member: 1, from, deliveries: second },
            ]
        };

        assert_eq!(findings_of(segments(4)), Vec::<String>::new());
        assert_detects(findings_of(segments(5)), "resumed at 5 instead of 4");

        let mut lost = segments(4);
        lost[1].deliveries.remove(0);
        assert_detects(findings_of(lost), "when 4 was due");
    }

    #[test]
    fn undelivered_last_revision_is_reported() {
        let scenario = base_scenario();
        let mut deliveries = deliveries(&scenario);
        deliveries.pop();
        let segments = vec![Segment { member: 0, from: 1, deliveries }];
        let watch = Watch { name: "all".into(), from: text("\0"), to: text("\0"), segments };
        assert_eq!(first_missed(&watch, &scenario.history()), Some(5));
    }
}
