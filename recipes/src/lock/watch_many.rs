//! Streams the state of many locks: all current ones first, then each lock that changes, after
//! every revision. If history is lost, the stream starts again and says so.

use std::sync::Arc;

use tenure_proto::range::prefix_end;
use tenure_proto::tenure::v1::LockSummary;

use super::inspect_many::Overview;
use super::keys::KIND;
use crate::cached_reads::{CachedRead, LATEST};
use crate::check;
use crate::key::ROOT;
use crate::primitives::{Changes, Failure, Primitives};
use crate::range_cache::CachedRange;
use crate::reads::Freshness;
use crate::refusal::Error;

/// Maximum number of locks per message of the initial state.
const LOCKS_PER_MESSAGE: usize = 500;

pub struct LocksWatch<P: Primitives> {
    primitives: P,
    range: (Vec<u8>, Vec<u8>),
    cached: Option<(Arc<CachedRange<Overview>>, P::Changes)>,
    /// The name after which the initial state continues, or `None` once that is complete.
    cursor: Option<String>,
    reset: bool,
}

/// One message of the stream.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LockUpdate {
    pub locks: Vec<LockSummary>,
    /// The initial state is complete with this message.
    pub complete: bool,
    /// Discard everything received so far.
    pub reset: bool,
    pub revision: i64,
}

/// Watches the lock `name` or, if `prefix` is set, all locks whose names start with `name`.
pub fn watch<P: Primitives>(primitives: &P, name: &str, prefix: bool) -> Result<LocksWatch<P>, Error> {
    let range = if prefix {
        let from = ROOT.key(&[KIND, name]);
        (from.clone(), prefix_end(&from))
    } else {
        check::name("lock", name)?;
        ROOT.below(&[KIND, name])
    };

    let primitives = primitives.clone();
    Ok(LocksWatch { primitives, range, cached: None, cursor: None, reset: false })
}

impl<P: Primitives> LocksWatch<P> {
    /// Returns the next message. Cancel-safe. After a compaction, sends the whole state again, with
    /// `reset` set in the first batch.
    pub async fn next(&mut self) -> Result<LockUpdate, Failure> {
        loop {
            let Some((cached, changes)) = &mut self.cached else {
                self.start().await?;
                continue;
            };

            // Send the initial state first, in batches.
            if let Some(cursor) = self.cursor.take() {
                let mut names = cached.state.names_after(cursor);
                let locks: Vec<_> =
                    names.by_ref().take(LOCKS_PER_MESSAGE).map(|name| cached.state.summary(name)).collect();
                self.cursor = names.next().and(locks.last()).map(|last| last.name.clone());

                let reset = std::mem::take(&mut self.reset);
                return Ok(LockUpdate {
                    locks,
                    complete: self.cursor.is_none(),
                    reset,
                    revision: cached.revision,
                });
            }

            match changes.next().await {
                Ok(change) => {
                    let names = cached.state.affected(&change);
                    *cached =
                        cached.advance(change.revision, |overview| overview.follow(&change).map(drop))?;
                    if !names.is_empty() {
                        let locks = names.iter().map(|name| cached.state.summary(name)).collect();
                        return Ok(LockUpdate { locks, revision: change.revision, ..LockUpdate::default() });
                    }
                }
                Err(Failure::Compacted { .. }) => {
                    self.cached = None;
                    self.reset = true;
                }
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Reads the initial state, and watches the changes after it.
    async fn start(&mut self) -> Result<(), Failure> {
        let (primitives, range) = (&self.primitives, &self.range);
        let read = CachedRead { primitives, range, revision: LATEST, freshness: Freshness::Linearizable };
        let cached =
            read.run_serially(|freshness| Overview::load(primitives, range.clone(), freshness)).await?;

        let (from, to) = range.clone();
        let changes = primitives.watch(from, to, cached.revision + 1).await?;
        self.cached = Some((cached, changes));
        self.cursor = Some(String::new());
        Ok(())
    }
}
