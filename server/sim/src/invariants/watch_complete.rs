//! A watcher receives every change of its keys exactly once and in order, up to the last reported
//! progress. Header revisions within a stream never decrease.

use bytes::Bytes;
use tenure_state::RecordId;

use super::{CheckContext, Invariant};
use crate::watcher::{Segment, Watcher};

pub struct WatchComplete;

impl Invariant for WatchComplete {
    fn name(&self) -> &'static str {
        "watchers receive all events in order"
    }

    fn check_final(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        for (number, watcher) in context.watchers.iter().enumerate() {
            for segment in &watcher.segments {
                check_segment(context, watcher, &segment.lock())
                    .map_err(|error| format!("watcher {number}: {error}"))?;
            }
        }
        Ok(())
    }
}

/// Checks that a segment contains exactly the history's events for the watcher's prefix.
fn check_segment(context: &CheckContext<'_>, watcher: &Watcher, segment: &Segment) -> Result<(), String> {
    if let Some((before, after)) = segment.regression {
        return Err(format!("the header revision decreased from {before} to {after}"));
    }

    // A watch that was never created has no start revision, and nothing to check.
    let Some(from) = segment.from else { return Ok(()) };
    let last_received = segment.received.last().map_or(0, |(record_id, ..)| record_id.main);
    let last = last_received.max(segment.progress);

    let commits = context.history.revisions().filter(|(revision, _)| (from..=last).contains(revision));
    let mut expected: Vec<(RecordId, Bytes, Bytes)> = Vec::new();
    for (_, commit) in commits {
        let matching = commit.events.iter().filter(|event| event.kv.key.starts_with(watcher.prefix()));
        expected
            .extend(matching.map(|event| (event.record_id, event.kv.key.clone(), event.kv.value.clone())));
    }
    if segment.received == expected {
        return Ok(());
    }

    // Report the first event that differs, or that only one side has.
    let pairs = segment.received.iter().zip(&expected);
    let mismatch = pairs.take_while(|(received, expected)| received == expected).count();
    let received = segment.received.get(mismatch);
    let expected = expected.get(mismatch);
    Err(format!("revisions {from} to {last}: event {mismatch} is {received:?}, expected {expected:?}"))
}
