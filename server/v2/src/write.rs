//! Changes the tree. A write reads its path, decides, and commits one transaction that requires
//! what the decision depended on. It starts again if that no longer holds.

use bytes::Bytes;
use futures::future::join_all;
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::response_op::Response;
use tenure_proto::etcdserverpb::{RangeRequest, RequestOp, TxnRequest};

use super::node::{Action, DIRECTORY_RECORD, Event, Record, Removal, Stored};
use super::path::{MORTAL, NODES, Path, REMOVAL, SEQUENCE, TIMERS};
use super::read::{Lookup, key_at, latest, page};
use super::{Conflict, Error};
use tenure_recipes::primitives::NO_LEASE;
use tenure_recipes::step::Step;
use tenure_recipes::{Failure, Primitives};

const ATTEMPTS_MAX: i64 = 64;
/// Maximum number of leases that the removal of a directory revokes. The store ends the others.
const REVOCATIONS_MAX: i64 = 64;
/// Size up to which a cause quotes a value.
const QUOTED_BYTES_MAX: usize = 16 << 10;

/// A request that changes the tree.
#[derive(Clone, Debug, Default)]
pub struct Write {
    pub action: Action,
    pub path: Path,
    /// Create a child of `path` whose name sorts after all earlier ones.
    pub in_order: bool,
    pub value: Bytes,
    pub dir: bool,
    pub recursive: bool,
    pub ttl_s: Option<i64>,
    /// Keep the value, and notify no watcher.
    pub refresh: bool,
    pub condition: Condition,
}

/// The `prevValue` and `prevIndex` of a comparison.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Condition {
    pub value: Option<Bytes>,
    pub index: Option<u64>,
}

impl Condition {
    fn check(&self, node: &Stored, index: i64) -> Result<(), Error> {
        if node.record.dir {
            return Err(Conflict::NotFile.at(&node.path, index));
        }

        let quote =
            |value: &[u8]| String::from_utf8_lossy(&value[..value.len().min(QUOTED_BYTES_MAX)]).into_owned();
        let mut causes = Vec::new();
        if let Some(value) = self.value.as_ref().filter(|value| **value != node.value) {
            causes.push(format!("[{} != {}]", quote(value), quote(&node.value)));
        }
        if let Some(expected) = self.index.filter(|expected| *expected != node.revision.unsigned_abs()) {
            causes.push(format!("[{expected} != {}]", node.revision));
        }
        if causes.is_empty() { Ok(()) } else { Err(Conflict::CompareFailed.at(causes.join(" "), index)) }
    }
}

/// Executes a write atomically. `new_lease` returns an unused lease ID. A write whose outcome is
/// unknown is not repeated.
pub async fn write(
    store: &impl Primitives,
    write: &Write,
    new_lease: impl Fn() -> i64,
    now_ms: i64,
) -> Result<Event, Error> {
    for attempt in 0..ATTEMPTS_MAX {
        let mut step = Step::default();
        let path = if write.in_order {
            next_in_order(store, &write.path, attempt, &mut step).await?
        } else {
            write.path.clone()
        };

        let lookup = Lookup::read(store, &path).await?;
        if path.is_root() && write.action != Action::CompareAndDelete {
            return Err(Conflict::RootReadOnly.at("/", lookup.index));
        }

        let event = match write.action {
            Action::Delete | Action::CompareAndDelete => delete(store, write, &lookup, now_ms).await?,
            _ if write.in_order && lookup.missing.is_empty() => None,
            _ => {
                let node = decide(write, path, &lookup, now_ms)?;
                put(store, step, node, &lookup, new_lease(), now_ms).await?
            }
        };
        if let Some(event) = event {
            return Ok(event);
        }
    }

    Err(Failure::contended(format!("too many concurrent writes of {}; retry", write.path)).into())
}

/// Removes a node whose timer has ended, with its descendants. Does nothing for any other node.
pub async fn expire(store: &impl Primitives, path: &Path) -> Result<(), Failure> {
    let (Some(mortal), revision) = latest(store, path.key(MORTAL)).await? else { return Ok(()) };
    if key_at(store, path.key(TIMERS), revision).await?.is_some() {
        return Ok(());
    }

    let mut step = Step::default();
    step.require_unchanged(path.key(MORTAL), mortal.mod_revision);
    step.require_absent(path.key(TIMERS));
    remove(store, step, path, Action::Expire).await.map(drop)
}

/// Chooses the path of an in-order key, and makes `step` require that its name is the greatest yet.
async fn next_in_order(
    store: &impl Primitives,
    parent: &Path,
    attempt: i64,
    step: &mut Step,
) -> Result<Path, Failure> {
    let (sequence, revision) = latest(store, SEQUENCE.into()).await?;
    let last = sequence.as_ref().and_then(|kv| str::from_utf8(&kv.value).ok()?.parse::<i64>().ok());
    // A retry skips ahead, so that a member that is nearer to the leader cannot always win.
    let name = format!("{:020}", revision.max(last.unwrap_or(0)) + 1 + attempt * attempt);

    match sequence {
        Some(_) => step.require_value_before(SEQUENCE.into(), name.clone().into()),
        None => step.require_absent(SEQUENCE),
    }
    step.put_bytes(SEQUENCE, name.clone().into(), NO_LEASE);
    Path::parse(&format!("{parent}/{name}")).map_err(Failure::Invalid)
}

/// Returns the node that a write stores, or the reason for its refusal.
fn decide(write: &Write, path: Path, lookup: &Lookup, now_ms: i64) -> Result<Stored, Error> {
    let mut record = Record {
        dir: write.dir,
        action: write.action,
        refresh: write.refresh && write.action != Action::Create,
        created: None,
        ttl_s: write.ttl_s,
        expires_unix_ms: write.ttl_s.map(|ttl_s| now_ms.saturating_add(ttl_s.saturating_mul(1_000))),
    };

    let exists = lookup.missing.is_empty();
    let is_directory = exists && lookup.nearest.record.dir;
    match write.action {
        Action::Create if exists => return Err(Conflict::Exists.at(path, lookup.index)),
        Action::Set if is_directory => return Err(Conflict::NotFile.at(path, lookup.index)),
        Action::Update if is_directory && !write.value.is_empty() => {
            return Err(Conflict::NotFile.at(path, lookup.index));
        }
        Action::CompareAndSwap => write.condition.check(lookup.node()?, lookup.index)?,
        _ => {}
    }
    if matches!(write.action, Action::Update | Action::CompareAndSwap) {
        record.created = Some(lookup.node()?.created());
        record.dir = is_directory;
    }

    let value = if record.refresh { &lookup.node()?.value } else { &write.value };
    let value = if record.dir { Bytes::new() } else { value.clone() };
    Ok(Stored { path, record, value, revision: 0 })
}

/// Stores a node with its missing parents and its timer. Returns `None` after a concurrent change.
async fn put(
    store: &impl Primitives,
    mut step: Step,
    node: Stored,
    lookup: &Lookup,
    new_lease: i64,
    now_ms: i64,
) -> Result<Option<Event>, Failure> {
    let Lookup { nearest, missing, .. } = lookup;
    let path = &node.path;
    // A write that adds nothing continues in a full store, so that a leader keeps its key.
    if !missing.is_empty() || node.value.len() > nearest.value.len() {
        store.check_space(path.key(NODES).len() * missing.len() + node.value.len()).await?;
    }

    if missing.is_empty() && node.record.action == Action::Set && !node.record.refresh {
        // Require only that the node is still a file, so that concurrent writers of one key do not conflict.
        step.require_value_before(path.key(NODES), DIRECTORY_RECORD.into());
    } else {
        step.require_unchanged(nearest.path.key(NODES), nearest.revision);
    }
    if let Some((_, parents)) = missing.split_last() {
        step.require_absent(missing[0].key(NODES));
        for parent in parents {
            step.put_bytes(parent.key(NODES), Stored::root().record.encode(&[]), NO_LEASE);
        }
    }
    step.put_bytes(path.key(NODES), node.record.encode(&node.value), NO_LEASE);

    let lease = set_timer(store, &mut step, &node, lookup, new_lease).await?;
    let timer = RangeRequest { key: path.key(TIMERS).into(), ..RangeRequest::default() };
    let result = commit(store, step.into_txn(), path, timer, lease).await;
    if lease == new_lease && !matches!(result, Ok(Some(_)) | Err(Failure::Unknown(_))) {
        // If this fails, the lease expires unused.
        let _ = store.revoke(lease).await;
    }

    Ok(result?
        .map(|(previous, revision)| Event::written(&Stored { revision, ..node }, previous.as_ref(), now_ms)))
}

/// Starts, restarts or removes a node's timer, and returns its lease. An unchanged TTL renews the
/// existing lease, so that periodic writes accumulate no leases.
async fn set_timer(
    store: &impl Primitives,
    step: &mut Step,
    node: &Stored,
    lookup: &Lookup,
    new_lease: i64,
) -> Result<i64, Failure> {
    let path = &node.path;
    let Some(ttl_s) = node.record.ttl_s else {
        step.delete(path.key(MORTAL));
        step.delete(path.key(TIMERS));
        return Ok(NO_LEASE);
    };

    if let Some(timer) = &lookup.timer
        && lookup.nearest.record.ttl_s == Some(ttl_s)
        && store.keep_alive(timer.lease).await?.is_some()
    {
        step.require_unchanged(path.key(TIMERS), timer.mod_revision);
        return Ok(timer.lease);
    }

    store.grant_for_keys(new_lease, ttl_s.max(1)).await.map_err(|failure| match failure {
        // Report the write as not done: even if the lease was granted, the node was not written.
        Failure::Unknown(outage) => Failure::Unavailable(outage),
        failure => failure,
    })?;
    step.touch(path.key(MORTAL), NO_LEASE);
    step.touch(path.key(TIMERS), new_lease);
    Ok(new_lease)
}

/// Executes a deletion. Returns `None` after a concurrent change.
async fn delete(
    store: &impl Primitives,
    write: &Write,
    lookup: &Lookup,
    now_ms: i64,
) -> Result<Option<Event>, Error> {
    let node = lookup.node()?;
    let path = &node.path;
    let mut step = Step::default();
    if write.action == Action::Delete && !node.record.dir {
        step.require_value_before(path.key(NODES), DIRECTORY_RECORD.into());
    } else {
        step.require_unchanged(path.key(NODES), node.revision);
    }

    if write.action == Action::CompareAndDelete {
        write.condition.check(node, lookup.index)?;
    } else if node.record.dir && !write.recursive {
        if !write.dir {
            return Err(Conflict::NotFile.at(path, lookup.index));
        }
        if !store.range(page(path, path.first_below(), 1, lookup.index)).await?.kvs.is_empty() {
            return Err(Conflict::NotEmpty.at(path, lookup.index));
        }
        step.require_empty(path.first_below(), path.end(NODES));
    }

    let removed = remove(store, step, path, write.action).await?;
    Ok(removed.map(|(previous, index)| {
        Event::removed(write.action, previous.as_ref().unwrap_or(node), index, now_ms)
    }))
}

/// The previous node and the revision of a change, or `None` if a condition failed.
type Committed = Option<(Option<Stored>, i64)>;

/// Removes a node with its descendants and their timers, under the conditions of `step`.
async fn remove(
    store: &impl Primitives,
    step: Step,
    path: &Path,
    action: Action,
) -> Result<Committed, Failure> {
    let timers = RangeRequest {
        key: path.key(TIMERS).into(),
        range_end: path.end(TIMERS).into(),
        limit: REVOCATIONS_MAX,
        ..RangeRequest::default()
    };
    commit(store, removal(step, path, action), path, timers, NO_LEASE).await
}

/// Returns the transaction that removes a node as expired, whatever the state of its timer.
pub fn expiry(path: &Path) -> TxnRequest {
    removal(Step::default(), path, Action::Expire)
}

fn removal(mut step: Step, path: &Path, action: Action) -> TxnRequest {
    let removal =
        serde_json::to_vec(&Removal { action, path: path.clone() }).expect("a removal is valid JSON");
    step.put_bytes(REMOVAL, removal, NO_LEASE);
    for space in [NODES, MORTAL, TIMERS] {
        step.delete_range((path.key(space), path.end(space)));
    }
    step.into_txn()
}

/// Runs a change of `path`, then revokes the leases that `timers` had before it, except `kept_lease`.
async fn commit(
    store: &impl Primitives,
    mut txn: TxnRequest,
    path: &Path,
    timers: RangeRequest,
    kept_lease: i64,
) -> Result<Committed, Failure> {
    let node = RangeRequest { key: path.key(NODES).into(), ..RangeRequest::default() };
    txn.success
        .splice(0..0, [node, timers].map(|range| RequestOp { request: Some(Request::RequestRange(range)) }));
    let response = match store.txn(txn).await {
        Ok(response) if response.succeeded => response,
        Ok(_) | Err(Failure::LeaseUnknown) => return Ok(None),
        Err(failure) => return Err(failure),
    };

    let [nodes, timers] =
        [0, 1].map(|at| match response.responses.get(at).and_then(|op| op.response.as_ref()) {
            Some(Response::ResponseRange(range)) => &range.kvs[..],
            _ => &[],
        });
    // The change is committed, so a failure must not be reported. Such a lease expires unused.
    let unused: Vec<i64> =
        timers.iter().map(|timer| timer.lease).filter(|lease| *lease != kept_lease).collect();
    join_all(unused.into_iter().map(|lease| store.revoke(lease))).await;

    let previous = nodes.first().map(Stored::decode).transpose()?;
    Ok(Some((previous, response.header.map_or(0, |header| header.revision))))
}
