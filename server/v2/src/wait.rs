//! Converts the changes of keys to v2 events. It needs only the history, so all members agree.

use tenure_proto::mvccpb::event::EventType;

use super::node::{Event, Removal, Stored, undecodable};
use super::path::{NODES, Path, REMOVAL};
use super::read::{key_at, latest};
use super::{Conflict, Error};
use tenure_recipes::{Changes, Failure, Primitives};

pub struct Watcher<P: Primitives> {
    /// The store's revision when the watch began.
    pub start_index: i64,
    store: P,
    changes: P::Changes,
    path: Path,
    recursive: bool,
}

impl<P: Primitives> Watcher<P> {
    /// Watches a path from the index `from`, or from now if that is 0.
    pub async fn start(store: P, path: Path, recursive: bool, from: i64) -> Result<Watcher<P>, Error> {
        let (_, start_index) = latest(&store, REMOVAL.into()).await?;
        let from = if from == 0 { start_index + 1 } else { from };

        // Read at `from` to detect a compaction now, so that the error can carry the current index.
        let probe = key_at(&store, REMOVAL.into(), from.min(start_index).max(1)).await;
        if let Err(Failure::Compacted { at }) = probe {
            let cause = format!("the requested history has been cleared [{at}/{from}]");
            return Err(Conflict::HistoryCleared.at(cause, start_index));
        }
        probe?;

        let (key, range_end) = path.subtree();
        let changes = store.watch(key, range_end, from).await?;
        Ok(Watcher { start_index, store, changes, path, recursive })
    }

    /// Waits for the next change at or below the path. Returns `None` if it is not reported, such as
    /// a refresh. `now_ms` returns the wall-clock time.
    pub async fn next(&mut self, now_ms: impl Fn() -> i64) -> Result<Option<Event>, Failure> {
        let mut change = self.changes.next().await?;
        let revision = change.revision;
        // Report only the last event, because a write puts its node after the parents that it creates.
        let Some(last) = change.events.pop() else { return Ok(None) };

        if last.r#type() == EventType::Put {
            let stored = Stored::decode(&last.kv.unwrap_or_default())?;
            if stored.record.refresh || !self.reports(&stored.path) {
                return Ok(None);
            }
            let previous = node_before(&self.store, &stored.path, revision).await?;
            return Ok(Some(Event::written(&stored, previous.as_ref(), now_ms())));
        }

        let removal = key_at(&self.store, REMOVAL.into(), revision).await?.unwrap_or_default();
        let Removal { action, path } =
            serde_json::from_slice(&removal.value).map_err(|_| undecodable(REMOVAL.as_bytes()))?;
        if !self.reports(&path) {
            return Ok(None);
        }

        Ok(Some(match node_before(&self.store, &path, revision).await? {
            Some(previous) => Event::removed(action, &previous, revision, now_ms()),
            None => {
                let unknown = Stored { path, ..Stored::default() };
                Event { prev_node: None, ..Event::removed(action, &unknown, revision, now_ms()) }
            }
        }))
    }

    /// Returns whether to report an event of the watched node, an ancestor or a descendant.
    fn reports(&self, path: &Path) -> bool {
        path.below(&self.path).is_none() || (self.recursive && !path.is_hidden_from(&self.path))
    }
}

/// Returns the node that the event at `revision` replaced. Returns `None` if there was none, or if
/// the history is compacted at exactly that event.
async fn node_before(store: &impl Primitives, path: &Path, revision: i64) -> Result<Option<Stored>, Failure> {
    match key_at(store, path.key(NODES), revision - 1).await {
        Err(Failure::Compacted { at }) if at == revision => Ok(None),
        found => found?.as_ref().map(Stored::decode).transpose(),
    }
}
