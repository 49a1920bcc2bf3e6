//! Looks up a node, and lists directories.

use std::iter::Peekable;

use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::mvccpb::KeyValue;

use super::node::{Action, Event, NODE_BYTES, Node, Stored};
use super::path::{NODES, Path, TIMERS};
use super::{Conflict, Error};
use tenure_recipes::reads::{Freshness, Reads};
use tenure_recipes::{Failure, Primitives};

/// Pages of a listing start small, and grow while their values are small.
const FIRST_PAGE_KEYS: usize = 8;
const PAGE_KEYS_MAX: usize = 256;
const PAGE_BYTES: usize = 1 << 20;

/// The state of a path at one revision.
pub(super) struct Lookup {
    pub index: i64,
    /// The node at the path or, if there is none, its nearest ancestor.
    pub nearest: Stored,
    /// The paths below `nearest`, down to the requested one.
    pub missing: Vec<Path>,
    pub timer: Option<KeyValue>,
}

impl Lookup {
    /// Reads a path linearizably. Fails if it leads through a file.
    pub async fn read(store: &impl Primitives, path: &Path) -> Result<Lookup, Error> {
        let mut lineage = path.lineage();
        let keys = [path.key(TIMERS)].into_iter().chain(lineage.iter().map(|path| path.key(NODES)));
        let found = Reads::default().keys(keys).run(store, Freshness::Linearizable).await?;

        let index = found.revision;
        let mut found = found.into_singles();
        let timer = found.next().flatten();
        let existing: Vec<KeyValue> = found.map_while(|kv| kv).collect();
        let nearest = existing.last().map_or_else(|| Ok(Stored::root()), Stored::decode)?;
        let missing = lineage.split_off(existing.len());

        if !missing.is_empty() && !nearest.record.dir {
            return Err(Conflict::NotDirectory.at(&nearest.path, index));
        }
        Ok(Lookup { index, nearest, missing, timer })
    }

    /// Returns the node at the path, or an error that names the first missing segment.
    pub fn node(&self) -> Result<&Stored, Error> {
        self.missing.first().map_or(Ok(&self.nearest), |path| Err(Conflict::NotFound.at(path, self.index)))
    }
}

/// Reads a node with its children in sorted order, or with all descendants if `recursive` is set.
/// Fails if they need more than `bytes_max` of memory.
pub async fn get(
    store: &impl Primitives,
    path: &Path,
    recursive: bool,
    bytes_max: usize,
    now_ms: i64,
) -> Result<Event, Error> {
    let lookup = Lookup::read(store, path).await?;
    let stored = lookup.node()?;
    let mut bytes = stored.value.len();

    let mut listed = Vec::new();
    let mut from = path.first_below();
    let mut limit = FIRST_PAGE_KEYS;
    let mut has_more = stored.record.dir;
    while has_more && bytes <= bytes_max {
        let page = store.range(page(path, from.clone(), limit, lookup.index)).await?;
        for kv in &page.kvs {
            if kv.key[..] < from[..] {
                continue;
            }

            let child = Stored::decode(kv)?;
            let is_hidden = child.path.is_hidden_from(path);
            from = if recursive && !is_hidden { child.path.first_below() } else { child.path.end(NODES) };
            if !is_hidden {
                bytes += NODE_BYTES + kv.key.len() + kv.value.len();
                listed.push(child.show(now_ms));
            }
        }

        let largest = page.kvs.iter().map(|kv| kv.value.len()).max().unwrap_or(0);
        limit = (PAGE_BYTES / largest.max(1)).clamp(1, PAGE_KEYS_MAX.min(2 * limit));
        has_more = page.more;
    }
    if bytes > bytes_max {
        return Err(Error::TooLarge);
    }

    let node = with_children(stored.show(now_ms), &mut listed.into_iter().peekable());
    Ok(Event { action: Action::Get, node, prev_node: None, index: lookup.index })
}

/// Takes the descendants of `parent` from the front of a list in depth-first order.
fn with_children(mut parent: Node, listed: &mut Peekable<impl Iterator<Item = Node>>) -> Node {
    while let Some(child) = listed.next_if(|node| node.key.below(&parent.key).is_some()) {
        parent.nodes.push(with_children(child, listed));
    }

    // Sort by path. The store's order differs, because its keys end with a slash.
    parent.nodes.sort_by(|left, right| left.key.cmp(&right.key));
    parent
}

/// Returns a request for descendants of `path` at a revision that this member has applied.
pub(super) fn page(path: &Path, from: Vec<u8>, limit: usize, revision: i64) -> RangeRequest {
    let range_end = path.end(NODES).into();
    RangeRequest { range_end, limit: limit as i64, revision, serializable: true, ..single(from) }
}

/// Reads a key at a revision that this member has applied.
pub(super) async fn key_at(
    store: &impl Primitives,
    key: Vec<u8>,
    revision: i64,
) -> Result<Option<KeyValue>, Failure> {
    Ok(store.range(RangeRequest { revision, serializable: true, ..single(key) }).await?.kvs.pop())
}

/// Reads a key linearizably, and returns it with the store's revision.
pub(super) async fn latest(
    store: &impl Primitives,
    key: Vec<u8>,
) -> Result<(Option<KeyValue>, i64), Failure> {
    let mut response = store.range(single(key)).await?;
    Ok((response.kvs.pop(), response.header.map_or(0, |header| header.revision)))
}

fn single(key: Vec<u8>) -> RangeRequest {
    RangeRequest { key: key.into(), ..RangeRequest::default() }
}
