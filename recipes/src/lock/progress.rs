//! Follows one acquisition through its states until it ends. States that were missed are skipped;
//! the current one is always reported.

use tenure_proto::mvccpb::Event;
use tenure_proto::mvccpb::event::EventType;
use tenure_proto::tenure::v1::lock_event::{End, Ended, ReleaseRequested};
use tenure_proto::tenure::v1::{LockBroken, LockGrant, LockHolding, LockSpec, ended};

use super::claim::{Claim, QueuePlace, grant_messages, read_claim};
use super::keys::{Keys, Owner};
use super::plan::Grant;
use crate::check;
use crate::numbers::{HasToken, Token};
use crate::primitives::{Changes, Failure, Primitives};
use crate::reads::{Freshness, Reads, decode};
use crate::refusal::Error;
use crate::session;

/// A state of an acquisition.
#[derive(Clone, Debug, PartialEq)]
pub enum AcquireState {
    Queued(QueuePlace),
    Granted(LockGrant),
    ReleaseRequested(ReleaseRequested),
    /// The last state.
    Ended(Ended),
}

pub struct AcquireProgress<P: Primitives> {
    primitives: P,
    spec: [LockSpec; 1],
    owner: Owner,
    state: State<P>,
    /// A request to release that was found with the grant and is reported next.
    pending: Option<(AcquireState, i64)>,
}

enum State<P: Primitives> {
    /// The state must be read before the next report.
    Unread(Freshness),
    Waiting {
        number: String,
        changes: P::Changes,
    },
    Holding {
        held: Grant,
        changes: P::Changes,
    },
    Finished,
}

/// Follows the owner's acquisition of one lock, starting with its current state.
pub fn follow<P: Primitives>(primitives: &P, name: &str, owner: &Owner) -> Result<AcquireProgress<P>, Error> {
    check::name("lock", name)?;
    owner.check()?;

    let spec = [LockSpec { name: name.to_owned(), ..LockSpec::default() }];
    let primitives = primitives.clone();
    let owner = owner.clone();
    Ok(AcquireProgress {
        primitives,
        spec,
        owner,
        state: State::Unread(Freshness::Linearizable),
        pending: None,
    })
}

impl<P: Primitives> AcquireProgress<P> {
    /// Returns the next state and its revision, or `None` after the last. Cancel-safe.
    pub async fn next(&mut self) -> Result<Option<(AcquireState, i64)>, Failure> {
        if let Some(pending) = self.pending.take() {
            return Ok(Some(pending));
        }

        loop {
            let change = match &mut self.state {
                State::Finished => return Ok(None),
                State::Unread(freshness) => {
                    let freshness = *freshness;
                    if let Some(update) = self.refresh(freshness, None).await? {
                        return Ok(Some(update));
                    }
                    continue;
                }
                State::Waiting { changes, .. } | State::Holding { changes, .. } => changes.next().await,
            };
            let change = match change {
                Ok(change) => change,
                Err(Failure::Compacted { .. }) => {
                    self.state = State::Unread(Freshness::Linearizable);
                    continue;
                }
                Err(failure) => return Err(failure),
            };

            for event in &change.events {
                if let Some(request) = self.apply_holder_event(event)? {
                    return Ok(Some((AcquireState::ReleaseRequested(request), change.revision)));
                }

                // The watched key is deleted when the acquisition is granted, upgraded or ended.
                // Read the state to find out which happened.
                if event.r#type() == EventType::Delete {
                    let freshness = Freshness::AtLeast(change.revision);
                    let previous = std::mem::replace(&mut self.state, State::Unread(freshness));
                    if let Some(update) = self.refresh(freshness, Some(previous)).await? {
                        return Ok(Some(update));
                    }
                }
            }
        }
    }

    /// Updates the cached grant from a write to the holder key. Returns the release request if the
    /// write added or changed one.
    fn apply_holder_event(&mut self, event: &Event) -> Result<Option<ReleaseRequested>, Failure> {
        let State::Holding { held, .. } = &mut self.state else { return Ok(None) };
        let Some(kv) = &event.kv else { return Ok(None) };
        if event.r#type() != EventType::Put {
            return Ok(None);
        }

        let holding: LockHolding = decode(kv)?;
        let previous = held.holding.release_requested.take();
        held.holding = holding;

        // Report each release request only once.
        Ok(held.holding.release_requested.clone().filter(|request| previous.as_ref() != Some(request)))
    }

    /// Reads the acquisition's current state and restarts the watch. Returns the state and the read
    /// revision, or `None` if the owner still waits at the same position as in `previous`.
    async fn refresh(
        &mut self,
        freshness: Freshness,
        previous: Option<State<P>>,
    ) -> Result<Option<(AcquireState, i64)>, Failure> {
        let (claim, revision) = read_claim(&self.primitives, &self.owner, &self.spec, freshness).await?;
        let keys = Keys::new(&self.spec[0].name);

        let update = match claim {
            Claim::Held(grants) => {
                // `spec` names one lock, so there is one grant.
                let grant = grant_messages(&self.spec, &grants).remove(0);
                let held = grants
                    .into_iter()
                    .next()
                    .ok_or_else(|| Failure::Invalid("the grant has no holder".into()))?;
                let key = keys.holder(&held.owner, held.upgraded);
                let changes = self.primitives.watch(key, Vec::new(), revision + 1).await?;

                // An existing release request is reported directly after the grant.
                let request = held.holding.release_requested.clone();
                self.pending = request.map(|request| (AcquireState::ReleaseRequested(request), revision));
                self.state = State::Holding { held, changes };
                AcquireState::Granted(grant)
            }
            Claim::Waiting(waiter) => {
                let key = keys.queued(&waiter.number, &self.owner);
                let changes = self.primitives.watch(key, Vec::new(), revision + 1).await?;
                let unchanged =
                    matches!(&previous, Some(State::Waiting { number, .. }) if *number == waiter.number);
                self.state = State::Waiting { number: waiter.number.clone(), changes };
                if unchanged {
                    return Ok(None);
                }
                AcquireState::Queued(waiter)
            }
            Claim::Nothing | Claim::Mixed => {
                let ended = self.determine_end(previous, Freshness::AtLeast(revision)).await?;
                self.state = State::Finished;
                AcquireState::Ended(ended)
            }
        };

        Ok(Some((update, revision)))
    }

    /// Determines why the acquisition ended: an operator broke it, the session ended, or it was
    /// released. `previous` is the last known state, if any.
    async fn determine_end(
        &self,
        previous: Option<State<P>>,
        freshness: Freshness,
    ) -> Result<Ended, Failure> {
        let token = match previous {
            None | Some(State::Unread(_) | State::Waiting { .. } | State::Finished) => Token::NONE,
            Some(State::Holding { ref held, .. }) => held.token,
        };
        let ended_as = |how: End| Ended { how: how.into(), token: token.0, ..Ended::default() };

        let key = Keys::new(&self.spec[0].name).broken(&self.owner);
        let mut found = Reads::default().key(key).run(&self.primitives, freshness).await?;
        if let Some(kv) = found.take_one() {
            let broken: LockBroken = decode(&kv)?;
            // The record may belong to an earlier grant of the same owner. Without a previous
            // state there is no token to compare, so the record is reported in any case.
            if broken.token() == token || previous.is_none() {
                let LockBroken { token, reason, by, .. } = broken;
                return Ok(Ended { how: End::Broken.into(), token, reason, by });
            }
        }

        if let Some(ended) = session::ended(&self.primitives, self.owner.session).await? {
            let closed = ended.how() == ended::How::Closed;
            let end = ended_as(if closed { End::Closed } else { End::Killed });
            return Ok(Ended { reason: ended.reason, by: ended.by, ..end });
        }

        // An expired session leaves no record.
        if self.primitives.time_to_live(self.owner.session.lease()).await?.is_none() {
            return Ok(ended_as(End::Expired));
        }
        Ok(ended_as(if previous.is_some() { End::Released } else { End::Nothing }))
    }
}
