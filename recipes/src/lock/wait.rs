//! Waits for a grant by watching the waiter's own key in the queue. The key disappears when the
//! lock is granted and when the session ends; one read tells which. Each grant therefore wakes one
//! waiter.

use tenure_proto::tenure::v1::{LockGrant, LockQueued};

use super::claim::{Claim, QueuePlace, claim, grants_of};
use super::keys::Keys;
use crate::key::Root;
use crate::primitives::{Changes, Failure, Primitives};
use crate::reads::{Fresh, decode};
use crate::refusal::{Error, Refusal};

/// Result of waiting.
#[derive(Clone, Debug, PartialEq)]
pub enum Waited {
    Granted {
        grants: Vec<LockGrant>,
        revision: i64,
    },
    /// The place is gone without a grant: the session has ended, or another call gave up the place.
    Gone {
        revision: i64,
    },
}

/// Waits until the lock is granted or the place is gone. Cancel-safe: call it again with the same
/// place.
pub async fn wait<P: Primitives>(primitives: &P, root: &Root, place: &QueuePlace) -> Result<Waited, Failure> {
    Ok(watch_place(primitives, root, place).await?.0)
}

/// Like [`wait`], but fails if [`super::leave()`] has ended the acquisition.
pub async fn wait_unless_left<P: Primitives>(
    primitives: &P,
    root: &Root,
    place: &QueuePlace,
) -> Result<Waited, Error> {
    match watch_place(primitives, root, place).await? {
        (_, true) => Err(Refusal::acquisition_ended().into()),
        (waited, false) => Ok(waited),
    }
}

/// Returns the result of waiting, and whether the owner has announced that it leaves.
async fn watch_place<P: Primitives>(
    primitives: &P,
    root: &Root,
    place: &QueuePlace,
) -> Result<(Waited, bool), Failure> {
    let key = Keys::new(root, &place.locks[0].name).queued(&place.number, &place.owner);
    let mut since = place.revision;
    let mut left = false;

    loop {
        let mut changes = primitives.watch(key.clone(), Vec::new(), since + 1).await?;
        let fresh = match changes.next().await {
            Ok(change) => {
                for kv in change.events.iter().filter_map(|event| event.kv.as_ref()) {
                    left |= decode::<LockQueued>(kv)?.leaving;
                }
                Fresh::Since(change.revision)
            }
            Err(Failure::Compacted { .. }) => Fresh::Now,
            Err(failure) => return Err(failure),
        };

        let (claimed, revision) = claim(primitives, root, &place.owner, &place.locks, fresh).await?;
        match claimed {
            Claim::Held(held) => {
                return Ok((
                    Waited::Granted { grants: grants_of(root, &place.locks, &held), revision },
                    left,
                ));
            }
            Claim::Waiting(now) if now.number == place.number => since = revision,
            Claim::Nothing | Claim::Waiting(_) | Claim::Mixed => {
                return Ok((Waited::Gone { revision }, left));
            }
        }
    }
}
