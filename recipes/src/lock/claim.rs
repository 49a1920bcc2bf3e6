//! Reads what one owner holds or waits for.

use tenure_proto::tenure::v1::{LockGrant, LockPlace, LockSpec};

use super::keys::{Keys, ORIGINAL, Owner, UPGRADED};
use super::plan::Grant;
use super::records::QueueEntry;
use super::{ATTEMPTS_MAX, contention_error};
use crate::guard;
use crate::numbers::Token;
use crate::primitives::{Failure, Primitives};
use crate::reads::{Freshness, ReadResults, Reads, decode};

/// A waiter's position in the queue of every requested lock.
#[derive(Clone, Debug, PartialEq)]
pub struct QueuePlace {
    pub owner: Owner,
    /// Ordered by name.
    pub locks: Vec<LockSpec>,
    pub number: String,
    /// The owner was waiting at this revision.
    pub revision: i64,
}

/// An owner's grants or positions in the queues of the given locks.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Claim {
    Nothing,
    Held(Vec<Grant>),
    Waiting(QueuePlace),
    /// Partly held, partly waited for: it belongs to another acquisition.
    Mixed,
}

/// Reads the owner's grants or queue position in `locks`. Also returns the read revision.
pub(super) async fn read_claim<P: Primitives>(
    primitives: &P,
    owner: &Owner,
    locks: &[LockSpec],
    mut freshness: Freshness,
) -> Result<(Claim, i64), Failure> {
    for _ in 0..ATTEMPTS_MAX {
        let mut reads = Reads::default();
        for spec in locks {
            let keys = Keys::new(&spec.name);
            reads = reads
                .key(keys.place(owner))
                .key(keys.holder(owner, ORIGINAL))
                .key(keys.holder(owner, UPGRADED));
        }
        let mut found = reads.run(primitives, freshness).await?;

        // Each lock has three results: the queue position, then both holder keys.
        let mut held: Vec<Grant> = Vec::new();
        let mut positions: Vec<(&str, LockPlace)> = Vec::new();
        for spec in locks {
            if let Some(kv) = found.take_one() {
                positions.push((&spec.name, decode(&kv)?));
            }
            held.extend(take_grant(owner, &mut found)?);
        }

        let revision = found.revision;
        // One acquisition holds all its locks or waits for all of them.
        match (held.len(), positions.first()) {
            (0, None) => return Ok((Claim::Nothing, revision)),
            (count, None) if count == locks.len() => return Ok((Claim::Held(held), revision)),
            (0, Some((name, position))) if positions.len() == locks.len() => {
                let waiter = read_queue_place(primitives, name, owner, &position.number, revision).await?;
                if let Some(waiter) = waiter {
                    let revision = waiter.revision;
                    return Ok((Claim::Waiting(waiter), revision));
                }

                // The waiter was granted the lock or left between the two reads.
                freshness = Freshness::Linearizable;
            }
            _ => return Ok((Claim::Mixed, revision)),
        }
    }
    Err(contention_error(&locks[0].name))
}

/// Reads the owner's entry at position `number` in the queue of lock `name`, at `min_revision` or
/// later. The entry lists all locks that the waiter requested. Returns `None` if it is gone.
async fn read_queue_place<P: Primitives>(
    primitives: &P,
    name: &str,
    owner: &Owner,
    number: &str,
    min_revision: i64,
) -> Result<Option<QueuePlace>, Failure> {
    let key = Keys::new(name).queued(number, owner);
    let mut found = Reads::default().key(key).run(primitives, Freshness::AtLeast(min_revision)).await?;
    let Some(kv) = found.take_one() else { return Ok(None) };

    let QueueEntry { number, queued, .. } = QueueEntry::decode(&kv)?;
    Ok(Some(QueuePlace { owner: owner.clone(), locks: queued.locks, number, revision: found.revision }))
}

/// Decodes a grant from the next two results: the owner's original and upgraded holder keys.
fn take_grant(owner: &Owner, found: &mut ReadResults) -> Result<Option<Grant>, Failure> {
    let mut held = None;
    for upgraded in [ORIGINAL, UPGRADED] {
        if let Some(kv) = found.take_one() {
            held =
                Some(Grant { owner: owner.clone(), upgraded, token: Token::of(&kv), holding: decode(&kv)? });
        }
    }
    Ok(held)
}

/// Builds the API message for a grant. `upgraded` selects the holder key that the guard refers to.
pub(super) fn grant_message(owner: &Owner, spec: &LockSpec, upgraded: bool, token: Token) -> LockGrant {
    let key = Keys::new(&spec.name).holder(owner, upgraded);
    LockGrant {
        name: spec.name.clone(),
        mode: spec.mode,
        permits: spec.permits,
        token: token.0,
        guard: Some(guard::of(&key, token)),
    }
}

/// Builds the API messages for the grants in `held`. Mode and permits come from the stored grants,
/// because a conversion may have changed them since the request.
pub(super) fn grant_messages(locks: &[LockSpec], held: &[Grant]) -> Vec<LockGrant> {
    debug_assert_eq!(held.len(), locks.len());
    let grant = |(spec, held): (&LockSpec, &Grant)| {
        let spec = LockSpec { mode: held.holding.mode, permits: held.holding.permits, ..spec.clone() };
        grant_message(&held.owner, &spec, held.upgraded, held.token)
    };
    locks.iter().zip(held).map(grant).collect()
}

/// Returns the waiter's entry in the queue of its first lock, or `None` if it has left.
pub(super) async fn queue_entry<P: Primitives>(
    primitives: &P,
    waiter: &QueuePlace,
) -> Result<Option<QueueEntry>, Failure> {
    let key = Keys::new(&waiter.locks[0].name).queued(&waiter.number, &waiter.owner);
    let mut found = Reads::default().key(key).run(primitives, Freshness::AtLeast(waiter.revision)).await?;
    found.take_one().map(|kv| QueueEntry::decode(&kv)).transpose()
}
