//! Streams the state of many locks: all current ones first, then each lock that changes, after
//! every revision. If history is lost, the stream starts again and says so.

use tenure_proto::tenure::v1::LockSummary;

use super::inspect_many::Overview;
use super::keys::KIND;
use crate::check;
use crate::key::{Root, end_of_prefix};
use crate::primitives::{Changes, Failure, Primitives};
use crate::refusal::Error;

/// Maximum number of locks per message of the initial state.
const LOCKS_PER_MESSAGE: usize = 500;

pub struct LocksWatch<P: Primitives> {
    primitives: P,
    root: Root,
    range: (Vec<u8>, Vec<u8>),
    view: Option<(Overview, P::Changes)>,
    /// Initial state still to be sent, in reverse order.
    initial: Vec<LockSummary>,
    complete: bool,
    reset: bool,
    revision: i64,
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
pub fn watch<P: Primitives>(
    primitives: &P,
    root: &Root,
    name: &str,
    prefix: bool,
) -> Result<LocksWatch<P>, Error> {
    let range = if prefix {
        let from = root.key(&[KIND, name]);
        (from.clone(), end_of_prefix(from))
    } else {
        check::name("lock", name)?;
        root.below(&[KIND, name])
    };

    let primitives = primitives.clone();
    let root = root.clone();
    Ok(LocksWatch {
        primitives,
        root,
        range,
        view: None,
        initial: Vec::new(),
        // No initial state is pending until `start` has read it.
        complete: true,
        reset: false,
        revision: 0,
    })
}

impl<P: Primitives> LocksWatch<P> {
    /// Returns the next message. Cancel-safe. After a compaction, sends the whole state again, with
    /// `reset` set in the first batch.
    pub async fn next(&mut self) -> Result<LockUpdate, Failure> {
        loop {
            // Send the initial state first, in batches.
            if !self.complete {
                // `initial` is in reverse order, so the next batch is at its end.
                let remaining = self.initial.len().saturating_sub(LOCKS_PER_MESSAGE);
                let locks = self.initial.split_off(remaining).into_iter().rev().collect();
                self.complete = self.initial.is_empty();
                let reset = std::mem::take(&mut self.reset);
                return Ok(LockUpdate { locks, complete: self.complete, reset, revision: self.revision });
            }

            let Some((overview, changes)) = &mut self.view else {
                self.start().await?;
                continue;
            };
            match changes.next().await {
                Ok(change) => {
                    let names = overview.follow(&self.root, &change)?;
                    if !names.is_empty() {
                        let locks = names.iter().map(|name| overview.summary(name)).collect();
                        return Ok(LockUpdate { locks, revision: change.revision, ..LockUpdate::default() });
                    }
                }
                Err(Failure::Compacted { .. }) => {
                    self.view = None;
                    self.reset = true;
                }
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Reads and queues the initial state, and watches the changes after it.
    async fn start(&mut self) -> Result<(), Failure> {
        let (overview, revision) = Overview::begin(&self.primitives, &self.root, self.range.clone()).await?;
        let (from, to) = self.range.clone();
        let changes = self.primitives.watch(from, to, revision + 1).await?;

        self.initial = overview.names().map(|name| overview.summary(name)).collect();
        self.initial.reverse();
        self.complete = false;
        self.revision = revision;
        self.view = Some((overview, changes));
        Ok(())
    }
}
