//! Lists one side's v2 keys, and compares listings.
//!
//! The v2 API omits hidden nodes, whose names start with `_`, unless a request names them. Tenure
//! reveals those names through the v3 API; etcd does not.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use futures::{StreamExt, TryStreamExt, stream};
use serde_json::Value;
use tenure_client::Client;

use super::super::source::{KeyRange, ScanError, Source};
use super::http::Member;
use crate::failure::Failure;

/// Number of v2 requests in flight.
pub const CONCURRENCY: usize = 16;
/// Prefix of the v3 keys in which Tenure stores v2 nodes.
const STORED: &str = "/_tenure/v2/keys";
/// Remaining TTL up to which a node may have expired on one side only.
const EXPIRING_S: u64 = 2;
/// Length of the name of an in-order key.
const IN_ORDER_DIGITS: usize = 20;
/// etcd's counters of successful writes. Unlike its index, they do not count expiries.
const WRITE_COUNTERS: [&str; 6] =
    ["sets", "create", "update", "delete", "compareAndSwap", "compareAndDelete"];

pub struct Listing {
    /// Nodes by key. A directory precedes its descendants.
    pub nodes: BTreeMap<String, Node>,
    pub index: i64,
    pub read_at: Instant,
    /// Number of all writes, also of hidden keys. Known only for an etcd that is listed completely.
    writes: Option<u64>,
}

pub struct Node {
    /// `None` for a directory.
    pub value: Option<String>,
    pub ttl_s: Option<u64>,
    /// Time until the node or one of its ancestors expires.
    lifetime_s: u64,
    modified_index: u64,
    /// The only field that a refresh of a directory changes.
    expiration: Option<String>,
}

impl Node {
    /// Ignores the length of a TTL, which changes with time and with each refresh.
    pub fn matches(&self, other: &Node) -> bool {
        self.value == other.value && self.ttl_s.is_some() == other.ttl_s.is_some()
    }
}

impl Listing {
    /// Reads the nodes with this prefix, including those of `hidden` that exist. A directory's key
    /// counts with a final slash.
    pub async fn read(member: &Member, prefix: &str, hidden: &BTreeSet<String>) -> Result<Listing, Failure> {
        let read_at = Instant::now();
        let roots = [root(prefix)].into_iter().chain(hidden.iter().map(String::as_str));
        let reads = stream::iter(roots).map(|key| member.call("GET", key, "recursive=true&quorum=true", ""));
        let responses: Vec<_> = reads.buffered(CONCURRENCY).try_collect().await?;

        let mut nodes: BTreeMap<String, Node> = BTreeMap::new();
        let mut pending: Vec<_> = responses.iter().rev().map(|read| (&read.body["node"], u64::MAX)).collect();
        while let Some((node, inherited_s)) = pending.pop() {
            let key = node["key"].as_str().unwrap_or_default();
            let expiration = node["expiration"].as_str().map(str::to_owned);
            // An overdue node has no TTL or a negative one.
            let ttl_s = expiration.as_ref().map(|_| node["ttl"].as_u64().unwrap_or(0));

            // The parent of a hidden node comes from an earlier response.
            let parent = key.rsplit_once('/').and_then(|(parent, _)| nodes.get(parent));
            let lifetime_s =
                parent.map_or(inherited_s, |parent| parent.lifetime_s).min(ttl_s.unwrap_or(u64::MAX));
            pending.extend(node["nodes"].as_array().into_iter().flatten().map(|child| (child, lifetime_s)));

            let value = node["value"].as_str().map(str::to_owned);
            let is_selected =
                key.starts_with(prefix) || (value.is_none() && prefix.strip_suffix('/') == Some(key));
            if is_selected && !key.is_empty() {
                let modified_index = node["modifiedIndex"].as_u64().unwrap_or(0);
                nodes.insert(key.to_owned(), Node { value, ttl_s, lifetime_s, modified_index, expiration });
            }
        }

        let counters =
            if matches!(prefix, "" | "/") { member.get("/v2/stats/store").await? } else { Value::Null };
        let writes = WRITE_COUNTERS.iter().map(|name| counters[format!("{name}Success")].as_u64()).sum();
        let index = responses.iter().map(|response| response.index).max().unwrap_or(0);
        Ok(Listing { nodes, index, read_at, writes })
    }

    /// Returns the first key that `other` lacks or has differently.
    pub fn first_unmatched(&self, other: &Listing) -> Option<&String> {
        let is_matched =
            |key, node| other.nodes.get(key).map_or(self.may_have_expired(node), |found| found.matches(node));
        self.nodes.iter().find(|(key, node)| !is_matched(*key, node)).map(|(key, _)| key)
    }

    /// Returns a key that was written, refreshed or deleted since an `earlier` listing of this side.
    pub fn first_written_since(&self, earlier: &Listing) -> Option<String> {
        let written = self.nodes.iter().find(|(key, node)| {
            let old = earlier.nodes.get(*key);
            old.is_none_or(|old| {
                old.modified_index != node.modified_index || old.expiration != node.expiration
            })
        });

        let key = written.map(|(key, _)| key).or_else(|| earlier.first_unmatched(self)).cloned();
        key.or_else(|| (self.writes != earlier.writes).then(|| "a hidden or short-lived v2 key".to_owned()))
    }

    /// Returns the first in-order key whose name is above the index, from which the next name follows.
    pub fn first_misordered(&self) -> Option<&String> {
        let position = |key: &str| {
            key.rsplit('/').next().filter(|name| name.len() == IN_ORDER_DIGITS)?.parse::<i64>().ok()
        };
        self.nodes.keys().find(|key| position(key).is_some_and(|position| position > self.index))
    }

    fn may_have_expired(&self, node: &Node) -> bool {
        node.lifetime_s <= self.read_at.elapsed().as_secs() + EXPIRING_S
    }
}

/// Returns the node whose listing has the keys with this prefix. A hidden node must be named in full.
pub fn root(prefix: &str) -> &str {
    match prefix.rsplit_once('/') {
        Some((directory, name)) if !name.starts_with('_') => directory,
        _ => prefix,
    }
}

/// Returns the v2 keys with this prefix that a Tenure cluster stores, even without `--enable-v2`.
/// Returns none for etcd, or if the user may not read them.
pub async fn stored_keys(cluster: &Client, prefix: &str) -> Result<Vec<String>, Failure> {
    let range = KeyRange::from_prefix(&format!("{STORED}{prefix}"));
    let mut scan = Source::Live(cluster.clone()).scan(&range, 0).keys_only().with_reserved();
    let mut keys = Vec::new();

    loop {
        match scan.fill().await {
            Ok(()) => {}
            Err(ScanError::Failed(failure)) if failure.is_denied() => return Ok(keys),
            Err(ScanError::Failed(failure)) => return Err(failure),
            Err(ScanError::Compacted) => {
                return Err(Failure::failed("a compaction ended the listing; retry"));
            }
        }

        let Some(pair) = scan.buffered.pop_front() else { return Ok(keys) };
        let stored = String::from_utf8_lossy(&pair.key);
        keys.extend(stored.strip_circumfix(STORED, '/').map(str::to_owned));
    }
}
