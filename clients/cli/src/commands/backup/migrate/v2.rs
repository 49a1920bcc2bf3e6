//! Copies the v2 keys of a running source, which the v3 API does not show. It uses the v2 API on
//! both sides, so it also copies back to etcd. The keys are copied only at the cutover, because
//! nothing renews their TTLs at the target until their clients have moved.

mod http;

use std::collections::BTreeMap;
use std::time::Instant;

use futures::{StreamExt, TryStreamExt, stream};
use serde_json::Value;
use tenure_client::Client;

use super::source::Source;
use super::{Migrate, REPAIRS_MAX};
use crate::connection::login::Login;
use crate::failure::Failure;
use crate::output::{self, warn};
use http::{Member, Probe};

const CONCURRENT_WRITES: usize = 16;
/// Remaining TTL up to which a node may have expired on one side only.
const EXPIRING_S: u64 = 2;
/// Length of the name of an in-order key.
const IN_ORDER_DIGITS: usize = 20;

/// A migration's plan for the source's v2 keys.
pub enum V2Keys {
    None,
    LeftBehind,
    Copied(Box<Transfer>),
}

pub struct Transfer {
    source: Member,
    target: Member,
    prefix: String,
    keep_others: bool,
}

/// The ways in which the target differs from the source after a copy.
#[derive(Default)]
pub struct Differences {
    /// A key that the source has changed since the last of several attempts.
    changed: Option<String>,
    /// An in-order key before which the target would put new ones.
    misordered: Option<String>,
}

impl Differences {
    /// Describes the differences for the last line. A changing key is an error, unless `once` is set.
    pub fn into_omissions(self, once: bool) -> Result<Vec<String>, Failure> {
        let mut omissions = Vec::new();
        if let Some(key) = self.changed {
            if !once {
                return Err(Failure::failed(format!(
                    "the v2 keys keep changing (first key: {key:?}); stop all writers and rerun with --again"
                )));
            }
            omissions.push(format!("v2 keys that keep changing, such as {key}"));
        }

        if let Some(key) = self.misordered {
            warn(&format!(
                "the target's index is lower than the source's, so new in-order keys will sort before {key:?}, and a \
                 lock on such keys can get two holders; empty these queues and locks, and rerun with --again"
            ));
            omissions.push("the order of future in-order v2 keys".to_owned());
        }
        Ok(omissions)
    }
}

/// Nodes by key. A directory precedes its descendants.
type Tree = BTreeMap<String, Node>;

struct Node {
    /// `None` for a directory.
    value: Option<String>,
    ttl_s: Option<u64>,
    /// The node or one of its ancestors is about to expire.
    is_expiring: bool,
    modified_index: u64,
}

impl Node {
    /// Ignores the length of a TTL, which changes with time and with each refresh.
    fn matches(&self, other: &Node) -> bool {
        self.value == other.value && self.ttl_s.is_some() == other.ttl_s.is_some()
    }
}

impl V2Keys {
    /// Finds out whether v2 keys can be copied, and warns if not. Fails if that would overwrite or
    /// delete keys without the user's consent.
    pub async fn plan(
        flags: &Migrate,
        source: &Source,
        source_login: &Login,
        target: &Client,
    ) -> Result<V2Keys, Failure> {
        let prefix = flags.prefix.clone();
        let is_outside = !prefix.is_empty() && !prefix.starts_with('/');
        let root = if is_outside { "" } else { listing_root(&prefix) };
        let Source::Live(source) = source else { return V2Keys::plan_for_file(flags, target, root).await };
        let source = match http::probe(source, &flags.access.certificates(), source_login.user()?, root).await
        {
            Probe::Served(_) if is_outside => {
                warn(&format!(
                    "no v2 key has this prefix, as they all start with a slash; to copy them, use --prefix /{prefix}"
                ));
                return Ok(V2Keys::None);
            }
            _ if is_outside => return Ok(V2Keys::None),
            Probe::Served(member) => member,
            Probe::Disabled => return Ok(V2Keys::None),
            Probe::Refused(reason) => {
                warn(&format!("cannot read the v2 keys of the source, so they are not copied: {reason}"));
                return Ok(V2Keys::LeftBehind);
            }
            Probe::Failed(reason) => {
                warn(&format!("cannot check whether the source has v2 keys: {reason}"));
                return Ok(V2Keys::None);
            }
        };

        let reason = match http::probe(target, &flags.certificates, flags.login.user()?, root).await {
            Probe::Served(target) => {
                let transfer = Transfer { source, target, prefix, keep_others: flags.keep_others };
                if !flags.again && !flags.keep_others {
                    transfer.check_target().await?;
                }
                return Ok(V2Keys::Copied(Box::new(transfer)));
            }
            Probe::Disabled => {
                "start the target with --enable-v2, or move their clients to the v3 API".into()
            }
            Probe::Refused(reason) | Probe::Failed(reason) => {
                format!("cannot use the target's v2 API: {reason}")
            }
        };

        let tree = read(&source, &prefix).await?;
        let Some(first) = tree.keys().next() else { return Ok(V2Keys::None) };
        warn(&format!(
            "the source has {} v2 keys and directories (first: {first:?}), which are not copied; {reason}",
            tree.len()
        ));
        Ok(V2Keys::LeftBehind)
    }

    /// Warns that a file yields no v2 keys, if the target's flags show that the user needs them.
    async fn plan_for_file(flags: &Migrate, target: &Client, root: &str) -> Result<V2Keys, Failure> {
        let probed = http::probe(target, &flags.certificates, flags.login.user()?, root).await;
        if !matches!(probed, Probe::Served(_)) {
            return Ok(V2Keys::None);
        }

        warn("v2 keys cannot be copied from a snapshot file; copy them from the running source with --from");
        Ok(V2Keys::LeftBehind)
    }
}

impl Transfer {
    async fn check_target(&self) -> Result<(), Failure> {
        let target = read(&self.target, &self.prefix).await?;
        let source = read(&self.source, &self.prefix).await?;
        let Some(key) = first_unmatched(&target, &source) else { return Ok(()) };
        Err(Failure::failed(format!(
            "the target has v2 keys that differ from the source's (first key: {key:?}); nothing was written. \
             Use --again to mirror the source, or --keep-others to keep the extra keys"
        )))
    }

    /// Copies the keys, and verifies them by reading both sides again.
    pub async fn run(&self) -> Result<Differences, Failure> {
        let mut target = read(&self.target, &self.prefix).await?;
        let mut source = read(&self.source, &self.prefix).await?;
        let mut difference = None;
        for _ in 0..=REPAIRS_MAX {
            self.copy(&source, &target).await?;

            target = read(&self.target, &self.prefix).await?;
            source = read(&self.source, &self.prefix).await?;
            let extra = first_unmatched(&target, &source).filter(|_| !self.keep_others);
            difference = first_unmatched(&source, &target).or(extra).cloned();
            if difference.is_none() {
                break;
            }
        }

        warn(
            "the v2 API does not list hidden keys, whose names start with _; if there are any, copy each with --prefix",
        );
        if source.values().all(|node| node.value.is_none()) && self.prefix.contains("/_") {
            warn(&format!(
                "the source has no visible v2 key at {:?}; a hidden key must be named in full, also within a hidden directory",
                self.prefix
            ));
        }
        let files = source.values().filter(|node| node.value.is_some()).count();
        let mut summary = format!("copied {files} v2 keys and {} directories", source.len() - files);
        if let Some(ttl_s) = target.values().filter_map(|node| node.ttl_s).min() {
            summary += &format!("; the first TTL ends in {ttl_s} s");
        }
        output::print_line(&summary)?;
        Ok(Differences { changed: difference, misordered: first_misordered(&source, &target).cloned() })
    }

    /// Makes the target equal to `source`, which must have been read just now.
    async fn copy(&self, source: &Tree, target: &Tree) -> Result<(), Failure> {
        let read_at = Instant::now();
        for (key, node) in target {
            let changes_type = source.get(key).map(|wanted| wanted.value.is_some() != node.value.is_some());
            if changes_type.unwrap_or(!self.keep_others) {
                self.target.call("DELETE", key, "recursive=true", "").await?;
            }
        }

        // Each level needs the directories of the level above.
        let mut levels: BTreeMap<usize, Vec<_>> = BTreeMap::new();
        for (key, node) in source {
            if node.ttl_s.is_some() || !target.get(key).is_some_and(|existing| existing.matches(node)) {
                levels.entry(key.matches('/').count()).or_default().push((key, node));
            }
        }

        for level in levels.into_values() {
            let write = async |(key, node): (&String, &Node)| {
                let mut form = match &node.value {
                    Some(value) => format!("value={}", http::escape(value)),
                    None => format!(
                        "dir=true&prevExist={}",
                        target.get(key).is_some_and(|old| old.value.is_none())
                    ),
                };
                if let Some(ttl_s) = node.ttl_s {
                    form += &format!("&ttl={}", ttl_s.saturating_sub(read_at.elapsed().as_secs()).max(1));
                }
                self.target.call("PUT", key, "noValueOnSuccess=true", &form).await.map(drop)
            };
            stream::iter(level).map(Ok).try_for_each_concurrent(CONCURRENT_WRITES, write).await?;
        }
        Ok(())
    }
}

/// Returns the first key of `tree` that `other` lacks or has differently.
fn first_unmatched<'a>(tree: &'a Tree, other: &Tree) -> Option<&'a String> {
    let mut nodes = tree.iter();
    nodes
        .find(|(key, node)| !other.get(*key).map_or(node.is_expiring, |found| found.matches(node)))
        .map(|(key, _)| key)
}

/// Returns the first copied in-order key whose name is above the target's index, from which the
/// target derives the next name.
fn first_misordered<'a>(source: &'a Tree, target: &Tree) -> Option<&'a String> {
    let index = target.values().map(|node| node.modified_index).max()?;
    let position =
        |key: &str| key.rsplit('/').next().filter(|name| name.len() == IN_ORDER_DIGITS)?.parse::<u64>().ok();
    source.keys().find(|key| position(key).is_some_and(|position| position > index))
}

/// Returns the node whose listing has the keys with this prefix. A hidden node must be named in full.
fn listing_root(prefix: &str) -> &str {
    match prefix.rsplit_once('/') {
        Some((directory, name)) if !name.starts_with('_') => directory,
        _ => prefix,
    }
}

/// Reads the nodes with this prefix. A directory's key counts with a final slash.
async fn read(member: &Member, prefix: &str) -> Result<Tree, Failure> {
    let root = member.call("GET", listing_root(prefix), "recursive=true&quorum=true", "").await?;

    let mut tree = Tree::new();
    let mut pending: Vec<(&Value, bool)> = vec![(&root, false)];
    while let Some((node, parent_is_expiring)) = pending.pop() {
        // An overdue node has no TTL or a negative one.
        let ttl_s = node.get("expiration").map(|_| node["ttl"].as_u64().unwrap_or(0));
        let is_expiring = parent_is_expiring || ttl_s.is_some_and(|ttl_s| ttl_s <= EXPIRING_S);
        pending.extend(node["nodes"].as_array().into_iter().flatten().map(|child| (child, is_expiring)));

        let value = node["value"].as_str().map(str::to_owned);
        if let Some(key) = node["key"].as_str()
            && (key.starts_with(prefix) || (value.is_none() && prefix.strip_suffix('/') == Some(key)))
        {
            let modified_index = node["modifiedIndex"].as_u64().unwrap_or(0);
            tree.insert(key.to_owned(), Node { value, ttl_s, is_expiring, modified_index });
        }
    }
    Ok(tree)
}
