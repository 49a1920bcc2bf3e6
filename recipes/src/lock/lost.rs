//! Finds the holders of a lock that were lost: the record counts them, but they have neither a
//! holder key nor a barrier.
//!
//! Each shared holder has a mark without a lease, which outlives its holder key. The difference of
//! the numbers of these keys is therefore the number of lost holders. All holders are read only if
//! the caller's suspects do not account for it.

use std::collections::{BTreeMap, BTreeSet};

use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::{LockMark, LockMode, LockRecord};

use super::keys::{Keys, ORIGINAL, Owner, Part, UPGRADED, part};
use super::reconcile::is_overdue;
use crate::primitives::{Failure, Primitives};
use crate::reads::{Freshness, Reads, decode};

/// Maximum number of lost holders per transaction. Each takes one condition and one change, and
/// four reads as a suspect.
const LOST_HOLDERS_PER_TXN: usize = 30;
/// Number of holders up to which reading all of them is as cheap as counting them.
const FEW_HOLDERS: u32 = 8;

/// A holder whose key has disappeared without a release.
pub(super) struct LostHolder {
    pub owner: Owner,
    pub mark: LockMark,
    pub mode: LockMode,
}

/// Owners that may have been lost.
#[derive(Default)]
pub(super) struct Suspects(BTreeSet<Owner>);

impl Suspects {
    /// Suspects the owners of the holder keys and barriers among `keys`.
    pub fn from_keys(keys: &[impl AsRef<[u8]>]) -> Suspects {
        Suspects(keys.iter().filter_map(|key| holding_owner(key.as_ref())).collect())
    }

    /// Drops the holders that a transaction has removed from the lock.
    pub fn forget(&mut self, removed: &[LostHolder]) {
        for holder in removed {
            self.0.remove(&holder.owner);
        }
    }

    /// Returns the lost holders, suspected or not, up to [`LOST_HOLDERS_PER_TXN`]. Any others that
    /// it finds become the suspects of the next call.
    pub async fn find_lost<P: Primitives>(
        &mut self,
        primitives: &P,
        name: &str,
        record: &LockRecord,
        freshness: Freshness,
    ) -> Result<Vec<LostHolder>, Failure> {
        if record.holders == 0 {
            return Ok(Vec::new());
        }

        if let Some(id) = &record.exclusive {
            if !is_overdue(primitives, name, record, freshness).await? {
                return Ok(Vec::new());
            }
            let owner = Owner::from(id);
            let mark = LockMark { permits: 0, delay_s: record.delay_s, upgraded: id.upgraded };
            return Ok(vec![LostHolder { owner, mark, mode: LockMode::Exclusive }]);
        }

        let keys = Keys::new(name);
        if record.holders > FEW_HOLDERS
            && let Some(lost) = self.check(primitives, &keys, record.mode(), freshness).await?
        {
            return Ok(lost);
        }

        let reads = Reads::default()
            .full_range(keys.marks())
            .full_range(keys.holders(ORIGINAL))
            .full_range(keys.holders(UPGRADED));
        let reads = if record.revocations > 0 { reads.full_range(keys.all_revoked()) } else { reads };
        let found = reads.run(primitives, freshness).await?;

        let mut lost = lost_among(found.into_kvs(), record.mode())?;
        self.0 = lost.iter().map(|holder| holder.owner.clone()).collect();
        lost.truncate(LOST_HOLDERS_PER_TXN);
        Ok(lost)
    }

    /// Returns the lost holders among the first suspects, or `None` if the transaction has room for
    /// others that were lost too.
    async fn check<P: Primitives>(
        &self,
        primitives: &P,
        keys: &Keys<'_>,
        mode: LockMode,
        freshness: Freshness,
    ) -> Result<Option<Vec<LostHolder>>, Failure> {
        let mut reads = Reads::default()
            .count(keys.marks())
            .count(keys.holders(ORIGINAL))
            .count(keys.holders(UPGRADED))
            .count(keys.all_revoked());
        for owner in self.0.iter().take(LOST_HOLDERS_PER_TXN) {
            reads = reads.key(keys.mark(owner)).key(keys.revoked(owner));
            reads = reads.key(keys.holder(owner, ORIGINAL)).key(keys.holder(owner, UPGRADED));
        }
        let found = reads.run(primitives, freshness).await?;

        let [marks, holders, upgraded, barriers, ..] = found.counts[..] else { return Ok(None) };
        let lost_count = marks.saturating_sub(holders + upgraded + barriers);
        let lost = lost_among(found.into_kvs(), mode)?;
        Ok((lost.len() == lost_count.min(LOST_HOLDERS_PER_TXN)).then_some(lost))
    }
}

/// Returns the owners that have a mark among `kvs`, but neither a holder key nor a barrier. An
/// owner's mark must precede its other keys.
fn lost_among(kvs: impl Iterator<Item = KeyValue>, mode: LockMode) -> Result<Vec<LostHolder>, Failure> {
    let mut marks: BTreeMap<Owner, LockMark> = BTreeMap::new();
    for kv in kvs {
        match part(&kv.key) {
            Some((_, Part::Mark(owner))) => marks.insert(owner, decode(&kv)?),
            Some((_, Part::Holder { owner, .. } | Part::Revoked(owner))) => marks.remove(&owner),
            _ => None,
        };
    }
    Ok(marks.into_iter().map(|(owner, mark)| LostHolder { owner, mark, mode }).collect())
}

/// Returns the owner of a holder key or a barrier.
fn holding_owner(key: &[u8]) -> Option<Owner> {
    match part(key)? {
        (_, Part::Holder { owner, .. } | Part::Revoked(owner)) => Some(owner),
        _ => None,
    }
}
