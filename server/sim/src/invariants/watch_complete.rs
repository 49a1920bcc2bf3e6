//! A watcher receives every change of its keys exactly once and in order, up to the last reported
//! progress. Header revisions within a stream never decrease.

use bytes::Bytes;
use tenure_state::Place;

use super::{Invariant, Scene};
use crate::watching::{Stretch, Watching};

pub struct WatchComplete;

impl Invariant for WatchComplete {
    fn law(&self) -> &'static str {
        "watchers receive all events in order"
    }

    fn conclude(&mut self, context: &Scene<'_>) -> Result<(), String> {
        for (number, watcher) in context.watchers.iter().enumerate() {
            for segment in &watcher.stretches {
                check(context, watcher, &segment.lock())
                    .map_err(|error| format!("watcher {number}: {error}"))?;
            }
        }
        Ok(())
    }
}

fn check(context: &Scene<'_>, watcher: &Watching, segment: &Stretch) -> Result<(), String> {
    if let Some((before, after)) = segment.went_back {
        return Err(format!("the header revision decreased from {before} to {after}"));
    }

    let Some(from) = segment.from else { return Ok(()) };
    let last = segment.heard.last().map_or(0, |(position, ..)| position.main).max(segment.promised);
    let commits = context.truth.revisions().filter(|(revision, _)| (from..=last).contains(revision));
    let mut expected: Vec<(Place, Bytes, Bytes)> = Vec::new();
    for (_, commit) in commits {
        let matching = commit.events.iter().filter(|event| event.kv.key.starts_with(watcher.prefix()));
        expected.extend(matching.map(|event| (event.place, event.kv.key.clone(), event.kv.value.clone())));
    }
    if segment.heard == expected {
        return Ok(());
    }

    let mismatch =
        segment.heard.iter().zip(&expected).take_while(|(received, expected)| received == expected).count();
    let received = segment.heard.get(mismatch);
    let expected = expected.get(mismatch);
    Err(format!("revisions {from} to {last}: event {mismatch} is {received:?}, expected {expected:?}"))
}
