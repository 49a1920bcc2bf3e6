//! Follows services: a snapshot, then every change, and a reset if changes were missed.
//! The caller pulls; nothing runs between calls.

use std::collections::VecDeque;

use tenure_proto::tenure::v1::{Instance, InstanceSelector, WatchInstancesRequest};

use super::Registry;
use super::keys::Range;
use super::mirror::{Delta, Mirror};
use super::selector::selects;
use super::validate;
use crate::primitives::{Changes, Failure, Primitives};
use crate::reads::Freshness;
use crate::refusal::Error;

/// Number of instances per part of a snapshot, each some hundred bytes.
const INSTANCES_PER_PART: usize = 500;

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
        parts: VecDeque<Vec<Instance>>,
        mirror: Mirror,
    },
    Following {
        changes: P::Changes,
        mirror: Mirror,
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
                State::Begin { after } => {
                    let after = *after;
                    if let Some(reset) = self.begin(after).await? {
                        return Ok(reset);
                    }
                }
                State::Snapshot { parts, .. } => match parts.pop_front() {
                    Some(part) => return Ok(Update::Part(part)),
                    None => match self.start_watch().await {
                        Err(Failure::Compacted { at }) => return Ok(self.reset(at)),
                        result => result?,
                    },
                },
                State::Following { changes, mirror } => {
                    if let Some(update) = self.pending.take() {
                        return Ok(update);
                    }

                    match changes.next().await {
                        Ok(change) => {
                            let instance_changes = mirror.apply(&change);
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

    #[deprecated(note = "renamed to `request_progress`")]
    pub fn ask_told(&mut self) {
        self.request_progress();
    }

    /// Loads the instances at revision `after`, or at the latest revision if `after` is 0. Returns
    /// [`Update::Reset`] if the revision is not available. Otherwise enters the snapshot state and
    /// returns `None`.
    async fn begin(&mut self, after: i64) -> Result<Option<Update>, Failure> {
        let loaded = self.registry.load(&self.range, after, Freshness::Linearizable).await;
        let (mirror, revision) = match loaded {
            Ok(loaded) => loaded,
            Err(Failure::Compacted { at }) if after != 0 => return Ok(Some(self.reset(at))),
            // The revision never existed here, for example after a restore from a backup.
            Err(Failure::Invalid(_)) if after != 0 => return Ok(Some(self.reset(0))),
            Err(failure) => return Err(failure),
        };
        self.reported_revision = revision;

        // A resuming client already has these instances, so send no snapshot parts.
        if after != 0 {
            // Keep a pending `End`, which remains if `start_watch` failed after a snapshot.
            self.pending.get_or_insert(Update::Resumed(revision));
            self.state = State::Snapshot { parts: VecDeque::new(), mirror };
            return Ok(None);
        }

        self.pending = Some(Update::End(revision));
        let selected: Vec<Instance> =
            mirror.instances().filter(|instance| selects(&self.selector, instance)).collect();
        let parts = selected.chunks(INSTANCES_PER_PART).map(<[Instance]>::to_vec).collect();
        self.state = State::Snapshot { parts, mirror };
        Ok(None)
    }

    /// Switches from the snapshot to watching the changes after it.
    async fn start_watch(&mut self) -> Result<(), Failure> {
        // If the call fails or is cancelled, the next one loads the same revision again.
        let previous = std::mem::replace(&mut self.state, State::Begin { after: self.reported_revision });
        if let State::Snapshot { mirror, .. } = previous {
            let (key, range_end) = self.range.clone();
            let changes = self.registry.primitives.watch(key, range_end, self.reported_revision + 1).await?;
            self.state = State::Following { changes, mirror };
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
