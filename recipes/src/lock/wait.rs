//! Waits for a grant by watching the waiter's own key in the queue. The key disappears when the
//! lock is granted and when the session ends; one read tells which. Each grant therefore wakes one
//! waiter.

use tenure_proto::tenure::v1::{LockGrant, LockQueued};

use super::claim::{Claim, QueuePlace, grant_messages, read_claim};
use super::keys::Keys;
use crate::primitives::{Changes, Failure, Primitives};
use crate::reads::{Freshness, decode};
use crate::refusal::{Error, Refusal};

/// Result of waiting.
#[derive(Clone, Debug, PartialEq)]
pub enum Waited {
    Granted {
        grants: Vec<LockGrant>,
        revision: i64,
    },
    /// The waiter was removed without a grant, by the end of its session or by another call.
    Gone {
        revision: i64,
    },
}

/// Waits until the lock is granted or the waiter is removed. Returns an error if the acquisition was
/// ended by [`super::leave()`]. Cancel-safe: call it again with the same waiter.
pub async fn wait<P: Primitives>(primitives: &P, waiter: &QueuePlace) -> Result<Waited, Error> {
    // One queue suffices, because a waiter leaves all its queues in one revision.
    let key = Keys::new(&waiter.locks[0].name).queued(&waiter.number, &waiter.owner);
    let mut since = waiter.revision;
    let mut leaving = false;

    loop {
        let mut changes = primitives.watch(key.clone(), Vec::new(), since + 1).await?;
        let freshness = match changes.next().await {
            Ok(change) => {
                // `leave` flags the entry before removing it, unlike `abandon`.
                for kv in change.events.iter().filter_map(|event| event.kv.as_ref()) {
                    leaving |= decode::<LockQueued>(kv)?.leaving;
                }
                Freshness::AtLeast(change.revision)
            }
            Err(Failure::Compacted { .. }) => Freshness::Linearizable,
            Err(failure) => return Err(failure.into()),
        };

        let (claim, revision) = read_claim(primitives, &waiter.owner, &waiter.locks, freshness).await?;
        match claim {
            Claim::Waiting(current) if current.number == waiter.number => since = revision,
            _ if leaving => return Err(Refusal::acquisition_ended().into()),
            Claim::Held(held) => {
                return Ok(Waited::Granted { grants: grant_messages(&waiter.locks, &held), revision });
            }
            Claim::Nothing | Claim::Waiting(_) | Claim::Mixed => return Ok(Waited::Gone { revision }),
        }
    }
}
