//! Completes what follows from the loss of a holder, on the leader. For example, the next waiter is
//! granted the lock at once even if no waiter has a call open. The reconciler only detects such
//! events. Each recipe knows what to do, and doing it twice has no effect. If a leader dies and
//! misses something, its successor checks all keys when it takes over.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use smallvec::SmallVec;
use tenure_proto::etcdserverpb::RangeRequest;
use tenure_recipes::pager::Pager;
use tenure_recipes::{Failure, ROOT, lock};
use tenure_state::{Delivery, Event, Interval, Key, Piece, Revision, WatchSpec};
use tokio::sync::watch;

use super::primitives::LocalStore;
use super::watches::{Next, WatchStream};
use crate::metrics::Duties;
use crate::raft::Leadership;
use crate::runtime::offload::{self, Lane, Large};
use crate::runtime::simulation;

/// The reconciler's hooks for one recipe.
pub struct Recipe {
    /// First segment of the recipe's keys.
    pub kind: &'static str,
    /// Returns the items to reconcile after a revision with these events, as strings that only
    /// `reconcile` interprets. Runs for every revision on the leader, so it must be fast.
    pub items_for_events: fn(&LocalStore, &[&Event]) -> BTreeSet<String>,
    /// Returns the item to reconcile for an existing key when a new leader takes over, or `None` if
    /// the key requires nothing. It also assigns changed keys to their items.
    pub item_for_key: fn(&[u8]) -> Option<String>,
    /// Checks an item and does what is due. Doing it twice has no effect.
    pub reconcile: fn(LocalStore, String, ChangedKeys) -> BoxFuture<'static, Result<(), Failure>>,
}

/// An item's keys in the revisions that made it due, so that the recipe need not read all its other
/// keys. `None` if any key may have changed.
pub type ChangedKeys = Option<Vec<Key>>;

pub type Recipes = &'static [Recipe];

/// What the reconciler does, for the problem that reports its failure.
const TASK: &str = "replace lost holders and instances";
/// Prefix of the keys of the server's recipes.
const PREFIX: &[u8] = b"/_tenure/";
/// Maximum number of items reconciled at the same time.
const IN_FLIGHT_MAX: usize = 32;
/// Maximum number of events that are examined on the runtime thread between two yields, and the
/// number of events that cost as much as an item.
const EVENTS_PER_YIELD: usize = 512;
const EVENTS_PER_ITEM: usize = 32;
/// Maximum number of waiting sets of items. Beyond it, all keys are checked again.
const BACKLOG_MAX: usize = 4_096;
/// Maximum number of changed keys that are kept for one item.
const CHANGED_KEYS_MAX: usize = 512;
/// Keys per page when all keys are read.
const PAGE_SIZE: i64 = 1_000;
/// Delay before a retry when the cluster did not respond.
const RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Clone)]
pub struct Reconciler {
    pub store: LocalStore,
    pub leadership: watch::Receiver<Leadership>,
    pub recipes: Recipes,
    pub duties: Duties,
}

/// An item to reconcile: the recipe's kind, and the string for `reconcile`.
type WorkItem = (&'static str, String);

/// Items to reconcile, with their changed keys.
#[derive(Default)]
struct WorkItems(BTreeMap<WorkItem, ChangedKeys>);

impl Extend<(WorkItem, ChangedKeys)> for WorkItems {
    /// Adds items, and merges the changed keys of equal ones.
    fn extend<I: IntoIterator<Item = (WorkItem, ChangedKeys)>>(&mut self, items: I) {
        for (item, added) in items {
            let keys = self.0.entry(item).or_insert(Some(Vec::new()));
            match (keys.as_mut(), added) {
                (Some(known), Some(added)) if known.len() + added.len() <= CHANGED_KEYS_MAX => {
                    known.extend(added)
                }
                _ => *keys = None,
            }
        }
    }
}

/// The items that wait to be reconciled.
#[derive(Default)]
struct WorkQueue {
    /// From small changes. They go first, so that a lock's next waiter does not wait for the
    /// backlog.
    recent: WorkItems,
    /// From the check of all keys and from large changes.
    backlog: VecDeque<WorkItems>,
}

impl WorkQueue {
    /// Removes the next item that is not being reconciled. Recent items come before the backlog.
    /// Returns `None` if no item is ready.
    fn pop_ready(&mut self, running: &BTreeSet<WorkItem>) -> Option<(WorkItem, ChangedKeys)> {
        loop {
            if let Some(item) = self.recent.0.keys().find(|item| !running.contains(*item)).cloned() {
                return self.recent.0.remove_entry(&item);
            }
            // Backlog items pass through `recent`, where they wait if they are running.
            match self.backlog.front_mut()?.0.pop_first() {
                Some(entry) => self.recent.extend([entry]),
                None => {
                    self.backlog.pop_front();
                }
            }
        }
    }
}

impl Reconciler {
    /// Reconciles whenever this member is the leader, until Raft stops.
    pub async fn run(self) {
        if self.recipes.is_empty() {
            return;
        }

        let mut leadership = self.leadership.clone();
        while leadership.wait_for(|state| state.is_leader).await.is_ok() {
            tokio::select! {
                () = self.serve() => {}
                _ = leadership.wait_for(|state| !state.is_leader) => {}
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Reconciles all existing keys, then follows their changes. Returns if the watch fails or the
    /// backlog overflows; the caller then starts over with a full scan.
    async fn serve(&self) {
        let reconciler = self.clone();
        let scan = offload::run(Lane::Urgent, async move { reconciler.scan_and_watch().await });
        let Ok((stream, existing)) = self.duties.attempt(TASK, "", scan).await else { return };

        let mut queue = Large::new(WorkQueue { backlog: [existing].into(), ..WorkQueue::default() });
        let queue = queue.get_mut();
        let mut running = BTreeSet::new();
        let mut jobs = FuturesUnordered::new();
        let mut work_since_yield = 0;

        while queue.backlog.len() <= BACKLOG_MAX {
            while jobs.len() < IN_FLIGHT_MAX
                && let Some((item, keys)) = queue.pop_ready(&running)
            {
                running.insert(item.clone());
                jobs.push(self.reconcile(item, keys));
            }

            debug_assert_eq!(jobs.len(), running.len(), "an item is reconciled by one job at a time");
            tokio::select! {
                Some((item, is_done)) = jobs.next() => {
                    work_since_yield += EVENTS_PER_ITEM;
                    running.remove(&item);
                    if !is_done {
                        queue.recent.extend([(item, None)]);
                    }
                }
                next = stream.next() => match next {
                    Ok(Next::Events(delivery)) if delivery.count() <= EVENTS_PER_YIELD => {
                        work_since_yield += delivery.count();
                        queue.recent.extend(self.items_for_delivery(&delivery).0);
                    }
                    Ok(Next::Events(delivery)) => {
                        // Too many events to examine on the runtime thread.
                        let reconciler = self.clone();
                        let items = simulation::blocking(move || reconciler.items_for_delivery(&delivery));
                        let Ok(items) = items.await else { return };
                        queue.backlog.push_back(items);
                    }
                    Ok(Next::Progress { .. }) => {}
                    Ok(Next::Canceled { .. } | Next::Denied { .. } | Next::Stopping) | Err(_) => return,
                }
            }

            // A plain yield suffices: this is a single task, so it need not queue behind bulk jobs.
            if work_since_yield >= EVENTS_PER_YIELD {
                work_since_yield = 0;
                tokio::task::yield_now().await;
            }
        }
    }

    /// Scans all recipe keys, and opens a watch for later changes. Returns the watch and the work
    /// items for the scanned keys.
    async fn scan_and_watch(&self) -> Result<(WatchStream, WorkItems), String> {
        let (key, end) = ROOT.below(&[]);
        let mut pager = Pager::latest(RangeRequest {
            key: key.clone().into(),
            range_end: end.clone().into(),
            limit: PAGE_SIZE,
            keys_only: true,
            ..RangeRequest::default()
        });
        let mut items = WorkItems::default();
        while let Some(page) = pager.next(&self.store).await.map_err(|failure| failure.to_string())? {
            items.extend(page.iter().filter_map(|kv| Some((self.item_for_key(&kv.key)?, None))));
        }

        // Watch from the revision of the first page, so that no change during the scan is missed.
        let (author, class) = (None, None);
        let stream = self.store.node.watches.open(author, class);
        let spec = WatchSpec::new(Interval::new(&key, &end), Revision(pager.revision() + 1));
        stream.create(&spec).map_err(|error| format!("cannot watch their keys: {error:?}"))?;
        Ok((stream, items))
    }

    fn items_for_delivery(&self, delivery: &Delivery) -> WorkItems {
        let mut items = WorkItems::default();
        for piece in delivery.pieces.iter() {
            self.add_items_for_revision(piece, &mut items);
        }
        items
    }

    /// Adds the items to reconcile after a revision.
    fn add_items_for_revision(&self, piece: &Piece, items: &mut WorkItems) {
        let mut events: SmallVec<(usize, &Event), 8> =
            piece.events().filter_map(|event| Some((self.recipe_index(&event.key)?, event))).collect();
        events.sort_by_key(|(index, _)| *index);

        for group in events.chunk_by(|(one, _), (other, _)| one == other) {
            let recipe = &self.recipes[group[0].0];
            let recipe_events: SmallVec<&Event, 8> = group.iter().map(|(_, event)| *event).collect();
            let names = (recipe.items_for_events)(&self.store, &recipe_events);
            if names.is_empty() {
                continue;
            }

            items.extend(recipe_events.iter().filter_map(|event| {
                let name = (recipe.item_for_key)(&event.key).filter(|name| names.contains(name))?;
                Some(((recipe.kind, name), Some(vec![event.key.clone()])))
            }));
            // An item may be due although no key is assigned to it.
            items.extend(names.into_iter().map(|name| ((recipe.kind, name), Some(Vec::new()))));
        }
    }

    fn item_for_key(&self, key: &[u8]) -> Option<WorkItem> {
        let recipe = &self.recipes[self.recipe_index(key)?];
        Some((recipe.kind, (recipe.item_for_key)(key)?))
    }

    fn recipe_index(&self, key: &[u8]) -> Option<usize> {
        let kind = kind(key)?;
        self.recipes.iter().position(|recipe| recipe.kind.as_bytes() == kind)
    }

    /// Reconciles `item`, and returns it with `true` if it is done or `false` if it needs a retry.
    /// After a failure, sleeps for [`RETRY_DELAY`] first, to pace retries.
    fn reconcile(
        &self,
        item: WorkItem,
        keys: ChangedKeys,
    ) -> impl Future<Output = (WorkItem, bool)> + Send + 'static + use<> {
        let (kind, _) = item;
        let reconcile = self.recipes.iter().find(|recipe| recipe.kind == kind).map(|recipe| recipe.reconcile);
        let store = self.store.clone();
        let duties = self.duties.clone();

        async move {
            // An item of an unknown kind needs no work, so it counts as done.
            let Some(reconcile) = reconcile else { return (item, true) };

            let (_, name) = &item;
            let attempt = offload::run(Lane::Bulk, reconcile(store, name.clone(), keys));
            match duties.attempt(TASK, &format!("{kind}/{name}"), attempt).await {
                Ok(()) => (item, true),
                Err(failure) => {
                    tracing::debug!(kind, name, %failure, "reconciliation failed; retrying");
                    tokio::time::sleep(RETRY_DELAY).await;
                    (item, false)
                }
            }
        }
    }
}

/// Returns the elections that may need a transition after `events`. Skips an election with no keys
/// left, since it has no candidates.
pub fn elections_with_deletions(store: &LocalStore, events: &[&Event]) -> BTreeSet<String> {
    let prefixes = prefixes_with_only_deletions(events).into_iter();
    prefixes.filter(|prefix| store.may_have_keys_below(prefix)).filter_map(parse_name).collect()
}

/// Returns the locks that may need a transition after `events`. These include locks with further
/// waiters to admit, because the call that admitted the first may end before the last.
pub fn due_locks(_: &LocalStore, events: &[&Event]) -> BTreeSet<String> {
    let records = events.iter().filter(|event| !event.record_id.tombstone && event.key.ends_with(b"/state"));
    let unfinished = records.filter(|event| lock::has_due_grants(&event.key_value().value));

    let mut names = locks_with_deletions(events);
    names.extend(unfinished.filter_map(|event| parse_name(&event.key)));
    names
}

/// Returns the locks that have lost a key outside a transition. Skips a lock whose record was
/// deleted, since it has neither holders nor waiters.
fn locks_with_deletions(events: &[&Event]) -> BTreeSet<String> {
    // Most revisions change one lock together with its record, and need no sets.
    if let Some(lock_prefix) = events.iter().find_map(|event| event.key.strip_suffix(b"state"))
        && name_prefix(lock_prefix) == Some(lock_prefix)
        && events.iter().all(|event| event.key.starts_with(lock_prefix))
    {
        return BTreeSet::new();
    }

    let mut prefixes = prefixes_with_only_deletions(events);
    // A revision that touched the `state` key of a remaining lock has deleted its record.
    for lock_prefix in events.iter().filter_map(|event| event.key.strip_suffix(b"state")) {
        prefixes.remove(lock_prefix);
    }
    prefixes.into_iter().filter_map(parse_name).collect()
}

/// Returns the prefixes of the names from which `events` deleted a key. Skips a name if the same
/// revision also put one of its keys, since the recipe has then handled the deletion itself.
fn prefixes_with_only_deletions<'a>(events: &[&'a Event]) -> BTreeSet<&'a [u8]> {
    let prefix = |event: &&'a Event| name_prefix(&event.key);
    let mut prefixes: BTreeSet<_> =
        events.iter().filter(|event| event.record_id.tombstone).filter_map(prefix).collect();

    for written in events.iter().filter(|event| !event.record_id.tombstone).filter_map(prefix) {
        prefixes.remove(written);
    }
    prefixes
}

/// Extracts the decoded `<name>` from a key of the form `/_tenure/<kind>/<name>/...`.
pub fn parse_name(key: &[u8]) -> Option<String> {
    ROOT.parse(key, |segments| Some((*segments.get(1)?).to_owned()))
}

/// Extracts the raw `<kind>` from a key of the form `/_tenure/<kind>/...`.
fn kind(key: &[u8]) -> Option<&[u8]> {
    key.strip_prefix(PREFIX)?.split(|byte| *byte == b'/').next()
}

/// Returns the `/_tenure/<kind>/<name>/` prefix of a key.
fn name_prefix(key: &[u8]) -> Option<&[u8]> {
    let suffix = key.strip_prefix(PREFIX)?;
    let end = memchr::memchr_iter(b'/', suffix).nth(1)?;
    key.get(..PREFIX.len() + end + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_prefers_recent_items_and_skips_running_ones() {
        let items =
            |names: &str| WorkItems(names.chars().map(|name| (("lock", name.to_string()), None)).collect());
        let mut queue = WorkQueue { recent: items("z"), backlog: [items("ab"), items("ac")].into() };
        let mut drain = |running| {
            let running = items(running).0.into_keys().collect();
            std::iter::from_fn(|| queue.pop_ready(&running)).map(|((_, name), _)| name).collect::<String>()
        };

        assert_eq!(drain("a"), "zbc");
        assert_eq!(drain(""), "a");
    }

    #[test]
    fn changed_keys_are_merged_unless_unknown_or_too_many() {
        let keys = |count: usize| Some(vec![Key::default(); count]);
        let merge = |parts: [ChangedKeys; 2]| {
            let mut items = WorkItems::default();
            items.extend(parts.map(|keys| (("lock", String::new()), keys)));
            items.0.into_values().collect::<Vec<_>>()
        };

        assert_eq!(merge([keys(1), keys(2)]), [keys(3)]);
        assert_eq!(merge([None, keys(1)]), [None]);
        assert_eq!(merge([keys(1), None]), [None]);
        assert_eq!(merge([keys(CHANGED_KEYS_MAX), keys(1)]), [None]);
    }

    #[test]
    fn key_is_parsed_into_kind_and_name() {
        assert_eq!(PREFIX, ROOT.as_bytes());

        let key = ROOT.key(&["lock", "jobs/nightly", "h", "1"]);
        assert_eq!(kind(&key), Some(&b"lock"[..]));
        assert_eq!(name_prefix(&key), Some(&b"/_tenure/lock/jobs%2Fnightly/"[..]));
        assert_eq!(parse_name(&key).as_deref(), Some("jobs/nightly"));
        assert_eq!((kind(b"/elsewhere"), name_prefix(b"/_tenure/locks/a")), (None, None));
    }
}
