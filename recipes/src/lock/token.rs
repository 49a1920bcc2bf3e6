//! Checks tokens for services that receive them from holders, and forwards requests to release to
//! the holder.

use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use tenure_proto::tenure::v1::lock_event::ReleaseRequested;
use tenure_proto::tenure::v1::{LockHolding, LockMode};

use super::keys::{Keys, ORIGINAL, Owner, UPGRADED};
use super::leave::{find, find_by_token};
use super::records::StoredRecord;
use super::{ATTEMPTS_MAX, contention_error};
use crate::numbers::Token;
use crate::primitives::{Changes, Failure, Primitives};
use crate::reads::{Freshness, Reads, decode};
use crate::refusal::{Error, Reason, Refusal};
use crate::step::{Step, TxnOutcome};
use crate::tracking;

/// Result of checking a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checked {
    pub current: bool,
    pub floor: Token,
    pub revision: i64,
}

/// Follows the smallest valid token of one lock.
pub struct Floor<P: Primitives> {
    primitives: P,
    name: String,
    changes: Option<P::Changes>,
    last_reported: Token,
}

/// Returns whether the token belongs to a current holder. Linearizable.
pub async fn check<P: Primitives>(
    primitives: &P,
    name: &str,
    token: Token,
    owner: Option<&Owner>,
) -> Result<Checked, Error> {
    crate::check::name("lock", name)?;

    let (floor, revision) = min_valid_token(primitives, name, Freshness::Linearizable).await?;
    if token < floor {
        return Ok(Checked { current: false, floor, revision });
    }

    // A token at or above the floor may have been released, or never granted.
    let holders = find(primitives, name, Some(token), owner, Freshness::AtLeast(revision)).await?;
    Ok(Checked { current: !holders.is_empty(), floor, revision })
}

/// Returns the holder with this token, or `None` if its grant has ended or it does not match `owner`.
pub async fn holder<P: Primitives>(
    primitives: &P,
    name: &str,
    token: Token,
    owner: Option<&Owner>,
) -> Result<Option<Owner>, Error> {
    crate::check::name("lock", name)?;
    let found = find_by_token(primitives, name, token, owner, Freshness::Linearizable).await?;
    Ok(found.map(|held| held.owner))
}

/// Returns a transaction that succeeds only while the grant with this token lasts. Fails unless
/// that grant is current and exclusive.
pub(crate) async fn require_exclusive<P: Primitives>(
    primitives: &P,
    name: &str,
    token: Token,
) -> Result<Step, Error> {
    let found = find_by_token(primitives, name, token, None, Freshness::Linearizable).await?;
    let held = found.ok_or_else(|| Refusal::stale_token(name, token))?;
    if held.holding.mode() != LockMode::Exclusive {
        let text = format!("token {token} of {name:?} is not exclusive; acquire the lock exclusively");
        return Err(Refusal::new(Reason::WrongMode, text).into());
    }

    let mut step = Step::default();
    step.require_created(Keys::new(name).holder(&held.owner, held.upgraded), token.revision());
    Ok(step)
}

/// Follows the smallest valid token of a lock. The watch starts with the first [`Floor::next`].
pub fn floor<P: Primitives>(primitives: &P, name: &str) -> Result<Floor<P>, Error> {
    crate::check::name("lock", name)?;

    let primitives = primitives.clone();
    let name = name.to_owned();
    Ok(Floor { primitives, name, changes: None, last_reported: Token::NONE })
}

impl<P: Primitives> Floor<P> {
    /// Waits until the smallest valid token increases, and returns that token and the read
    /// revision. The first call returns the current value immediately.
    pub async fn next(&mut self) -> Result<(Token, i64), Failure> {
        loop {
            let freshness = match &mut self.changes {
                None => Freshness::Linearizable,
                Some(changes) => match changes.next().await {
                    Ok(change) => Freshness::AtLeast(change.revision),
                    Err(Failure::Compacted { .. }) => Freshness::Linearizable,
                    Err(failure) => return Err(failure),
                },
            };

            let (floor, revision) = min_valid_token(&self.primitives, &self.name, freshness).await?;
            // Start the watch on the first call, and again after a compaction.
            if freshness == Freshness::Linearizable {
                let state = Keys::new(&self.name).state();
                self.changes = Some(self.primitives.watch(state, Vec::new(), revision + 1).await?);
            }

            if floor > self.last_reported {
                self.last_reported = floor;
                return Ok((floor, revision));
            }
        }
    }
}

/// Returns the smallest token that is valid or may become valid, and the revision of the read.
/// Without a holder, that token is the next revision.
async fn min_valid_token<P: Primitives>(
    primitives: &P,
    name: &str,
    freshness: Freshness,
) -> Result<(Token, i64), Failure> {
    let keys = Keys::new(name);
    let (stored, revision) = StoredRecord::read(primitives, &keys, freshness).await?;

    let reads = match &stored.record.exclusive {
        Some(id) => {
            let owner = Owner::from(id);
            // A conversion since the first read may have moved the grant to the other key.
            Reads::default().key(keys.holder(&owner, id.upgraded)).key(keys.holder(&owner, !id.upgraded))
        }
        None if stored.record.holders == 0 => return Ok((Token(revision + 1), revision)),
        None => {
            // The store finds the oldest key in its index, without loading any holder.
            let oldest = RangeRequest {
                sort_target: SortTarget::Create.into(),
                sort_order: SortOrder::Ascend.into(),
                limit: 1,
                keys_only: true,
                ..RangeRequest::default()
            };
            Reads::default()
                .range_with(keys.holders(ORIGINAL), oldest.clone())
                .range_with(keys.holders(UPGRADED), oldest)
        }
    };

    let found = reads.run(primitives, Freshness::AtLeast(revision)).await?;
    let tokens = found.into_kvs().map(|kv| Token::of(&kv));
    // The second read may be newer than `revision` and miss holders that have left. That is safe,
    // because their tokens are no longer valid.
    Ok((tokens.min().unwrap_or(Token(revision + 1)), revision))
}

/// Asks a holder to release the lock. Returns whether there is such a holder.
pub async fn request_release<P: Primitives>(
    primitives: &P,
    name: &str,
    token: Token,
    owner: Option<&Owner>,
    request: &ReleaseRequested,
) -> Result<bool, Error> {
    crate::check::name("lock", name)?;
    crate::check::note(&request.reason)?;
    crate::check::optional_id("requester", &request.by)?;

    for _ in 0..ATTEMPTS_MAX {
        let grant = find_by_token(primitives, name, token, owner, Freshness::Linearizable).await?;
        let Some(held) = grant else { return Ok(false) };

        // Read the key again for its modification revision, which the transaction compares.
        let key = Keys::new(name).holder(&held.owner, held.upgraded);
        let mut found = Reads::default().key(key.clone()).run(primitives, Freshness::Linearizable).await?;
        let Some(kv) = found.take_one().filter(|kv| Token::of(kv) == token) else { continue };

        let holding = LockHolding { release_requested: Some(request.clone()), ..decode(&kv)? };
        let mut step = Step::default();
        // Fails if the holder converts its grant at the same time.
        step.require_unchanged(key.clone(), kv.mod_revision);
        step.rewrite(key, &holding);
        let is_tracked = holding.acquisition_id != 0;
        if is_tracked {
            tracking::notify(&mut step, held.owner.session);
        }

        let outcome = step.run(primitives).await?;
        if let TxnOutcome::Committed(_) = outcome {
            return Ok(true);
        }
    }
    Err(contention_error(name).into())
}
