//! Lets each acquisition id start one acquisition at most. The id is recorded in the transaction
//! that starts the acquisition, so every way of ending it is final without further bookkeeping.

use crate::key::{Root, hexadecimal};
use crate::primitives::{Failure, Primitives, has_space};
use crate::reads::{Freshness, ReadResults, Reads, decode};
use crate::refusal::{Error, Reason, Refusal};
use crate::session;
use crate::step::{Step, TxnOutcome};

/// Number of low bits of an id that hold the sequence number. The others hold the slot.
const SEQUENCE_BITS: u32 = 40;
/// Greatest id, which allows for 2^20 slots per session.
const ID_MAX: i64 = (1 << 60) - 1;
const ATTEMPTS_MAX: usize = 64;
/// Number of slots per session that [`retire`] creates even in a full store.
const RESERVED_SLOTS: i64 = 256;

/// The slot of one acquisition id, as it was read.
pub struct Slot {
    session: i64,
    id: i64,
    greatest_used: i64,
    mod_revision: i64,
    /// The session is being closed or killed.
    session_ending: bool,
}

impl Slot {
    /// Reads the slot of an acquisition id. A slot stores the greatest id used in it so far.
    /// Returns `None` for id 0, the id of untracked acquisitions.
    pub async fn read<P: Primitives>(
        primitives: &P,
        root: &Root,
        session: i64,
        id: i64,
        freshness: Freshness,
    ) -> Result<Option<Slot>, Error> {
        if id == 0 {
            return Ok(None);
        }

        let reads = Slot::add_reads(Reads::default(), root, session, id)?;
        let mut found = reads.run(primitives, freshness).await?;
        Ok(Slot::take(&mut found, session, id)?)
    }

    /// Adds the keys of an acquisition id's slot to a larger read. Adds none for id 0.
    pub fn add_reads(reads: Reads, root: &Root, session: i64, id: i64) -> Result<Reads, Refusal> {
        if id == 0 {
            return Ok(reads);
        }

        check_id(id)?;
        Ok(reads.key(key(root, session, id)).key(session::ended_key(root, session)))
    }

    /// Takes the results of [`Slot::add_reads`], which must be the next ones in `found`. Returns
    /// `None` and takes nothing for id 0, the id of untracked acquisitions.
    pub fn take(found: &mut ReadResults, session: i64, id: i64) -> Result<Option<Slot>, Failure> {
        if id == 0 {
            return Ok(None);
        }

        // A slot without a key has never been used.
        let slot_kv = found.take_one();
        let greatest_used: i64 = slot_kv.as_ref().map(decode).transpose()?.unwrap_or(0);
        let mod_revision = slot_kv.map_or(0, |kv| kv.mod_revision);

        let session_ending = found.take_one().is_some();
        Ok(Some(Slot { session, id, greatest_used, mod_revision, session_ending }))
    }

    /// Fails if the acquisition id has been used or the session is ending. Both conditions are
    /// permanent, so the error is correct even after a stale read.
    pub fn check_unused(&self) -> Result<(), Refusal> {
        if self.session_ending {
            return Err(Refusal::session_gone(self.session));
        }
        if self.id <= self.greatest_used {
            return Err(Refusal::acquisition_ended());
        }
        Ok(())
    }

    /// Adds a write to `step` that marks the acquisition id as used. The transaction fails if the
    /// slot has changed or the session is ending.
    pub fn consume(&self, step: &mut Step, root: &Root) {
        let key = key(root, self.session, self.id);
        step.require_absent(session::ended_key(root, self.session));
        step.require_unchanged(key.clone(), self.mod_revision);
        step.put(key, &self.id, self.session);
    }
}

pub fn check_id(id: i64) -> Result<(), Refusal> {
    if (1..=ID_MAX).contains(&id) {
        return Ok(());
    }
    Err(Refusal::new(Reason::IdInvalid, format!("acquisition id must be between 1 and {ID_MAX}, got {id}")))
}

/// Marks an acquisition id as used, so that a delayed request with that id cannot start an
/// acquisition.
pub async fn retire<P: Primitives>(primitives: &P, root: &Root, session: i64, id: i64) -> Result<(), Error> {
    // A stale read only makes the write conflict, so try this member's state first.
    let mut freshness = Freshness::Serializable;
    for _ in 0..ATTEMPTS_MAX {
        let slot = Slot::read(primitives, root, session, id, freshness).await?;
        // Nothing is left to do if the id is untracked or used, or the session is ending.
        let Some(slot) = slot.filter(|slot| slot.check_unused().is_ok()) else { return Ok(()) };

        // Unused ids must not let a full store grow without bound. It refuses a delayed request
        // anyway, and one that arrives after the alarm shows up in the session's reports.
        let needs_space = slot.mod_revision == 0 && id >> SEQUENCE_BITS >= RESERVED_SLOTS;
        if needs_space && !has_space(primitives).await? {
            return Ok(());
        }

        let mut step = Step::default();
        slot.consume(&mut step, root);
        match step.run(primitives).await {
            // A session that has ended cannot start an acquisition either.
            Ok(TxnOutcome::Committed(_)) | Err(Failure::LeaseUnknown) => return Ok(()),
            Ok(TxnOutcome::Conflict | TxnOutcome::Unknown) => freshness = Freshness::Linearizable,
            Err(failure) => return Err(failure.into()),
        }
    }
    Err(Failure::contended(format!("too many concurrent changes to the slot of acquisition {id}; retry"))
        .into())
}

/// Returns the key of an acquisition id's slot. The high bits of the id are the slot number.
fn key(root: &Root, session: i64, id: i64) -> Vec<u8> {
    root.key(&["slot", &hexadecimal(session), &hexadecimal(id >> SEQUENCE_BITS)])
}
