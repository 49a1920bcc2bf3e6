//! Follows services: a snapshot, then every change, and a reset if changes were missed.
//! The caller pulls; nothing runs between calls.

use std::sync::Arc;

use prost::Message;
use tenure_proto::tenure::v1::{Instance, InstanceSelector, WatchInstancesRequest};

use super::Registry;
use super::keys::Range;
use super::mirror::{Delta, Mirror, Place};
use super::selector::selects;
use super::validate;
use crate::cached_reads::CachedRead;
use crate::primitives::{Changes, Failure, Primitives};
use crate::range_cache::CachedRange;
use crate::reads::Freshness;
use crate::refusal::Error;

/// Size at which a part of a snapshot is full, in bytes.
const PART_BYTES: usize = 32 << 10;
/// Maximum number of instances that are examined for one part.
const EXAMINED_PER_PART: usize = 1_000;

/// A message to a follower.
#[derive(Clone, Debug, PartialEq)]
pub enum Update {
    Part(Vec<Instance>),
    /// The snapshot is complete and has this revision.
    End(i64),
    /// Nothing was missed: the changes continue from the follower's state.
    Resumed(i64),
    /// Never empty.
    Delta(Delta),
    /// Changes were missed, as history starts at this revision. A snapshot follows.
    Reset(i64),
}

pub struct Follow<P: Primitives> {
    registry: Registry<P>,
    range: Range,
    selector: InstanceSelector,
    state: State<P>,
    /// Everything up to this revision was reported.
    reported_revision: i64,
    /// Message to return once the changes are being watched.
    pending: Option<Update>,
}

enum State<P: Primitives> {
    /// Continue after this revision, whose state the follower has; 0: start with a snapshot.
    Begin {
        after: i64,
    },
    Snapshot {
        cached: Arc<CachedRange<Mirror>>,
        /// The place after which the next part starts, or `None` after the last part.
        cursor: Option<Place>,
    },
    Following {
        cached: Arc<CachedRange<Mirror>>,
        changes: P::Changes,
    },
}

impl<P: Primitives> Registry<P> {
    /// Follows the selected instances, from a snapshot or after the requested revision.
    pub fn follow(&self, request: WatchInstancesRequest) -> Result<Follow<P>, Error> {
        validate::watch(&request)?;
        Ok(Follow {
            registry: self.clone(),
            range: self.range_of(request.services.as_ref()),
            selector: request.selector.unwrap_or_default(),
            state: State::Begin { after: request.after_revision },
            reported_revision: request.after_revision,
            pending: None,
        })
    }
}

impl<P: Primitives> Follow<P> {
    /// Returns the next update.
    ///
    /// Cancel-safe. Cancelling before [`Follow::is_current`] is true may cause the snapshot to be
    /// read again.
    pub async fn next(&mut self) -> Result<Update, Failure> {
        loop {
            match &mut self.state {
                State::Begin { .. } => {
                    if let Some(reset) = self.load().await? {
                        return Ok(reset);
                    }
                }
                State::Snapshot { .. } => match self.next_part() {
                    Some(part) if part.is_empty() => {}
                    Some(part) => {
                        return Ok(Update::Part(part.into_iter().map(Arc::unwrap_or_clone).collect()));
                    }
                    None => match self.start_watch().await {
                        Err(Failure::Compacted { at }) => return Ok(self.reset(at)),
                        result => result?,
                    },
                },
                State::Following { cached, changes } => {
                    if let Some(update) = self.pending.take() {
                        return Ok(update);
                    }

                    match changes.next().await {
                        Ok(change) => {
                            let Ok(next) = cached.advance(change.revision, |mirror| {
                                mirror.update(&change);
                                Ok::<(), !>(())
                            });
                            let instance_changes = cached.state.differences(&next.state, &change);
                            *cached = next;

                            self.reported_revision = change.revision;
                            let delta = Delta::of(change.revision, instance_changes, &self.selector);
                            if !delta.is_empty() {
                                return Ok(Update::Delta(delta));
                            }
                        }
                        Err(Failure::Compacted { at }) => return Ok(self.reset(at)),
                        Err(failure) => return Err(failure),
                    }
                }
            }
        }
    }

    /// Returns whether the snapshot is complete and changes follow.
    pub fn is_current(&self) -> bool {
        matches!(self.state, State::Following { .. })
    }

    /// Returns the revision up to which everything was reported.
    pub fn reported(&self) -> i64 {
        match &self.state {
            State::Following { changes, .. } => self.reported_revision.max(changes.reached()),
            State::Begin { .. } | State::Snapshot { .. } => self.reported_revision,
        }
    }

    /// Requests a progress notification, so that [`Follow::reported`] advances even without
    /// changes.
    pub fn request_progress(&mut self) {
        if let State::Following { changes, .. } = &mut self.state {
            changes.ask_reached();
        }
    }

    /// Reads the instances from which the updates start, if that is due. Returns [`Update::Reset`] if
    /// their revision is not available. [`Follow::next`] does this by itself.
    pub async fn load(&mut self) -> Result<Option<Update>, Failure> {
        let State::Begin { after } = self.state else { return Ok(None) };
        let (registry, range) = (&self.registry, &self.range);

        let read = CachedRead {
            primitives: &registry.primitives,
            range,
            revision: after,
            freshness: Freshness::Linearizable,
        };
        let loaded = read.run_serially(|freshness| registry.load(range, after, freshness)).await;
        let cached = match loaded {
            Ok(cached) => cached,
            Err(Failure::Compacted { at }) if after != 0 => return Ok(Some(self.reset(at))),
            // The revision never existed here, for example after a restore from a backup.
            Err(Failure::Invalid(_)) if after != 0 => return Ok(Some(self.reset(0))),
            Err(failure) => return Err(failure),
        };
        let revision = cached.revision;
        self.reported_revision = revision;

        // A resuming client already has these instances, so send no snapshot parts.
        if after != 0 {
            // Keep a pending `End`, which remains if `start_watch` failed after a snapshot.
            self.pending.get_or_insert(Update::Resumed(revision));
            self.state = State::Snapshot { cached, cursor: None };
            return Ok(None);
        }

        self.pending = Some(Update::End(revision));
        self.state = State::Snapshot { cached, cursor: Some(Place::default()) };
        Ok(None)
    }

    /// Takes the next part of a loaded snapshot without copying its instances, or returns `None` if
    /// no part is due. A part may be empty. [`Follow::next`] returns the parts that are not taken.
    pub fn next_part(&mut self) -> Option<Vec<Arc<Instance>>> {
        let State::Snapshot { cached, cursor } = &mut self.state else { return None };

        let mut part = Vec::new();
        let mut bytes = 0;
        for (index, (place, instance)) in cached.state.after(cursor.take()?).enumerate() {
            if selects(&self.selector, instance) {
                bytes += instance.encoded_len();
                part.push(instance.clone());
            }
            if bytes >= PART_BYTES || index + 1 == EXAMINED_PER_PART {
                *cursor = Some(place.clone());
                break;
            }
        }
        Some(part)
    }

    /// Switches from the snapshot to watching the changes after it.
    async fn start_watch(&mut self) -> Result<(), Failure> {
        // If the call fails or is cancelled, the next one loads the same revision again.
        let previous = std::mem::replace(&mut self.state, State::Begin { after: self.reported_revision });
        if let State::Snapshot { cached, .. } = previous {
            let (key, range_end) = self.range.clone();
            let changes = self.registry.primitives.watch(key, range_end, self.reported_revision + 1).await?;
            self.state = State::Following { cached, changes };
        }
        Ok(())
    }

    /// Discards the state so that a new snapshot follows, and returns the [`Update::Reset`] to
    /// send.
    fn reset(&mut self, at: i64) -> Update {
        self.pending = None;
        self.state = State::Begin { after: 0 };
        Update::Reset(at)
    }
}
