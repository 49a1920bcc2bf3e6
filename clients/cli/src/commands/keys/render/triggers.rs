//! Detects when the files must be rendered again: a value, a template or an output file has
//! changed, or SIGHUP has arrived.

use std::cmp::Reverse;
use std::path::PathBuf;
use std::time::Duration;

use futures::FutureExt;
use futures::future::select_all;
use tenure_client::Client;
use tenure_recipes::ROOT;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::source::{FileVersion, file_version};
use super::values::{Dependency, Values};
use crate::failure::Failure;

/// Interval at which the local files are compared with their last state.
const FILE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval of reads that detect an outage, through which watches wait silently.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// Interval of unconditional passes. They cover changes without events.
const REFRESH_INTERVAL: Duration = Duration::from_mins(1);
/// Pause before a failed watch causes a pass, so that a permanent failure degrades to polling.
const WATCH_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of watches. Beyond it, a single watch covers all dependencies.
const WATCHES_MAX: usize = 64;

/// The first key of a range, and the key after it. An empty end means that there is no end.
type KeyRange = (Vec<u8>, Vec<u8>);

pub struct Triggers {
    client: Client,
    hangup: Signal,
    /// The templates, as they were before the last pass.
    templates: Vec<(PathBuf, FileVersion)>,
    /// The output files, as they were after the last pass and its reload.
    outputs: Vec<(PathBuf, FileVersion)>,
    /// The ranges that the last pass depended on, and the revision at which it read them.
    ranges: Vec<KeyRange>,
    revision: i64,
}

impl Triggers {
    pub fn new(client: Client, templates: Vec<PathBuf>, outputs: Vec<PathBuf>) -> Result<Triggers, Failure> {
        let hangup = signal(SignalKind::hangup())
            .map_err(|error| Failure::failed(format!("cannot install a handler for SIGHUP: {error}")))?;
        let templates = templates.into_iter().map(|path| (path, None)).collect();
        let outputs = outputs.into_iter().map(|path| (path, None)).collect();
        Ok(Triggers { client, hangup, templates, outputs, ranges: Vec::new(), revision: 0 })
    }

    /// Records the templates before they are read, so that a change during the pass is noticed.
    pub fn start_pass(&mut self) {
        record_versions(&mut self.templates);
    }

    /// Records the output files and the dependencies of the pass that has ended.
    pub fn finish_pass(&mut self, values: &Values) {
        record_versions(&mut self.outputs);

        let (dependencies, revision) = values.dependencies();
        self.ranges = outermost(dependencies.iter().flat_map(key_ranges).collect());
        self.revision = revision;
    }

    /// Waits until another pass is due. Fails if the cluster has stopped responding.
    pub async fn next(&mut self) -> Result<(), Failure> {
        let files = self.templates.iter().chain(&self.outputs);
        let file_changed = async {
            while files.clone().all(|(path, version)| file_version(path) == *version) {
                tokio::time::sleep(FILE_POLL_INTERVAL).await;
            }
        };

        tokio::select! {
            () = wait_for_change(&self.client, &self.ranges, self.revision) => Ok(()),
            failure = wait_for_outage(&self.client, self.ranges.first()) => Err(failure),
            () = file_changed => Ok(()),
            _ = self.hangup.recv() => Ok(()),
            () = tokio::time::sleep(REFRESH_INTERVAL) => Ok(()),
        }
    }
}

fn record_versions(files: &mut [(PathBuf, FileVersion)]) {
    for (path, version) in files {
        *version = file_version(path);
    }
}

/// Returns the ranges of keys whose changes can affect a dependency.
fn key_ranges(dependency: &Dependency) -> Vec<KeyRange> {
    let below = |segments: &[&str]| prefix_range(ROOT.below(segments).0);
    match dependency {
        // Appending a zero byte gives the next possible key, so the range has only `key`.
        Dependency::Key(key) => vec![(key.clone(), [key, &[0][..]].concat())],
        Dependency::Keys(prefix) => vec![prefix_range(prefix.clone())],
        Dependency::Service { name, .. } => vec![below(&["registry", name])],
        Dependency::Services(_) => vec![below(&["registry"]), below(&["services"])],
        Dependency::Leader(name) => vec![below(&["election", name, "term"])],
    }
}

/// Returns the range of the keys with this prefix. An empty end means no upper bound.
fn prefix_range(prefix: Vec<u8>) -> KeyRange {
    let mut end = prefix.clone();
    while end.pop_if(|byte| *byte == u8::MAX).is_some() {}
    if let Some(last) = end.last_mut() {
        *last += 1;
    }

    // The protocol rejects an empty key; `\0` is the smallest valid one.
    (if prefix.is_empty() { vec![0] } else { prefix }, end)
}

/// Sorts ranges of keys and of prefixes, and removes those that lie within another.
fn outermost(mut ranges: Vec<KeyRange>) -> Vec<KeyRange> {
    // Of the ranges with the same first key, the widest comes first.
    ranges.sort_by_cached_key(|(key, end)| (key.clone(), Reverse((end.is_empty(), end.clone()))));
    ranges.dedup_by(|(key, _), outer| contains(std::slice::from_ref(outer), key));
    ranges
}

/// Returns whether `key` is in one of the [`outermost`] ranges.
fn contains(ranges: &[KeyRange], key: &[u8]) -> bool {
    let started = &ranges[..ranges.partition_point(|(first, _)| first.as_slice() <= key)];
    started.last().is_some_and(|(_, end)| end.is_empty() || key < end.as_slice())
}

/// Waits for a change after `revision` in any of the [`outermost`] ranges, or until a watch reconnects
/// or fails. Never returns if there are no ranges.
async fn wait_for_change(client: &Client, ranges: &[KeyRange], revision: i64) {
    let Some(((first_key, _), (_, last_end))) = ranges.first().zip(ranges.last()) else {
        return std::future::pending().await;
    };
    let is_relevant = |key: &[u8]| contains(ranges, key);

    // With more than `WATCHES_MAX` ranges, watch their whole span once and filter its events.
    let covering = [(first_key.clone(), last_end.clone())];
    let watched = if ranges.len() > WATCHES_MAX { &covering } else { ranges };

    let watches = watched.iter().map(|(key, end)| {
        // In a watch request, a zero byte as the end means no upper bound.
        let end = if end.is_empty() { &[0][..] } else { end };
        let builder = client.watch(key).to(end).from(revision + 1);
        async move { builder.await?.invalidated_by(is_relevant).await }.boxed()
    });

    // The delay keeps a failing watch from causing passes in a tight loop.
    let first_result = select_all(watches).map(|(result, ..)| result).await;
    if first_result.is_err() {
        tokio::time::sleep(WATCH_RETRY_DELAY).await;
    }
}

/// Reads the first key of `range` at intervals, until a read gets no response.
async fn wait_for_outage(client: &Client, range: Option<&KeyRange>) -> Failure {
    let Some((key, _)) = range else { return std::future::pending().await };
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;
        let failure = client.kv().get(key).count_only().await.err().map(Failure::from);
        if let Some(failure) = failure.filter(Failure::had_no_response) {
            return failure;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_ranges_are_merged_and_keys_between_ranges_are_ignored() {
        let key = |key: &str| Dependency::Key(key.into());
        let keys = |prefix: &str| Dependency::Keys(prefix.into());
        let ranges_of = |all: &[Dependency]| outermost(all.iter().flat_map(key_ranges).collect());

        let ranges = ranges_of(&[key("d"), key("b/"), keys("b/1"), keys("b/"), key("b/2"), key("d")]);
        assert_eq!(ranges, ranges_of(&[keys("b/"), key("d")]));
        let found = ["a", "b/", "b/9", "c", "d", "d1"].map(|key| contains(&ranges, key.as_bytes()));
        assert_eq!(found, [false, true, true, false, true, false]);

        assert_eq!(ranges_of(&[key("a"), keys("")]), [(vec![0], Vec::new())]);
    }
}
