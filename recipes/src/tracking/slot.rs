//! Lets each acquisition id start one acquisition at most. The id is recorded in the transaction
//! that starts the acquisition, so every way of ending it is final without further bookkeeping.

use bytes::Bytes;

use crate::key::{Hexadecimal, ROOT};
use crate::numbers::SessionId;
use crate::planted::{self, Bug};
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

/// The keys that decide whether an acquisition id may be used.
pub struct SlotKeys {
    session: SessionId,
    id: i64,
    /// `None` for an acquisition without an id, which needs only that the session is not ending.
    slot: Option<Bytes>,
    session_end: Bytes,
}

impl SlotKeys {
    pub fn new(session: SessionId, id: i64) -> Result<SlotKeys, Refusal> {
        let slot = (id != 0).then(|| check_id(id).map(|()| key(session, id).into())).transpose()?;
        Ok(SlotKeys { session, id, slot, session_end: session::ended_key(session).into() })
    }

    /// Adds the keys to a larger read.
    pub fn add_to(&self, reads: Reads) -> Reads {
        self.slot.iter().cloned().fold(reads, Reads::key).key(self.session_end.clone())
    }

    /// Takes the results of [`SlotKeys::add_to`], which must be the next ones in `found`.
    pub fn take(self, found: &mut ReadResults) -> Result<Slot, Failure> {
        // A slot without a key has never been used.
        let slot_kv = self.slot.as_ref().and_then(|_| found.take_one());
        let greatest_used: i64 = slot_kv.as_ref().map(decode).transpose()?.unwrap_or(0);
        let mod_revision = slot_kv.map_or(0, |kv| kv.mod_revision);

        let session_ending = found.take_one().is_some();
        Ok(Slot { keys: self, greatest_used, mod_revision, session_ending })
    }
}

/// The slot of one acquisition id, as it was read.
pub struct Slot {
    keys: SlotKeys,
    greatest_used: i64,
    mod_revision: i64,
    /// The session is being closed or killed.
    session_ending: bool,
}

impl Slot {
    /// Reads the slot of an acquisition id. A slot stores the greatest id used in it so far.
    pub async fn read<P: Primitives>(
        primitives: &P,
        session: SessionId,
        id: i64,
        freshness: Freshness,
    ) -> Result<Slot, Error> {
        let keys = SlotKeys::new(session, id)?;
        let mut found = keys.add_to(Reads::default()).run(primitives, freshness).await?;
        Ok(keys.take(&mut found)?)
    }

    /// Fails if the acquisition id has been used or the session is ending. Both conditions are
    /// permanent, so the error is correct even after a stale read.
    pub fn check_unused(&self) -> Result<(), Refusal> {
        if self.session_ending {
            return Err(Refusal::session_gone(self.keys.session));
        }
        if self.keys.slot.is_some() && self.keys.id <= self.greatest_used {
            return Err(Refusal::acquisition_ended());
        }
        Ok(())
    }

    /// Adds a write to `step` that marks the acquisition id as used. The transaction fails if the
    /// slot has changed or the session is ending.
    pub fn consume(&self, step: &mut Step) {
        let SlotKeys { session, id, slot, session_end } = &self.keys;
        step.require_absent(session_end.clone());
        if let Some(slot) = slot {
            step.require_unchanged(slot.clone(), self.mod_revision);
            step.put(slot.clone(), id, if planted::is(Bug::LeakedSlot) { 0 } else { session.lease() });
        }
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
pub async fn retire<P: Primitives>(primitives: &P, session: SessionId, id: i64) -> Result<(), Error> {
    // A stale read only makes the write conflict, so try this member's state first.
    let mut freshness = Freshness::Serializable;
    for _ in 0..ATTEMPTS_MAX {
        let slot = Slot::read(primitives, session, id, freshness).await?;
        if slot.check_unused().is_err() {
            return Ok(());
        }

        // Unused ids must not let a full store grow without bound. It refuses a delayed request
        // anyway, and one that arrives after the alarm shows up in the session's reports.
        let needs_space = slot.mod_revision == 0 && id >> SEQUENCE_BITS >= RESERVED_SLOTS;
        if needs_space && !has_space(primitives).await? {
            return Ok(());
        }

        let mut step = Step::default();
        slot.consume(&mut step);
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
fn key(session: SessionId, id: i64) -> Vec<u8> {
    debug_assert!((1..=ID_MAX).contains(&id));
    ROOT.key(&["slot", session.segment().as_str(), Hexadecimal::of(id >> SEQUENCE_BITS).as_str()])
}
