//! Lets each acquisition id start one acquisition at most. The id is recorded in the transaction
//! that starts the acquisition, so every way of ending it is final without further bookkeeping.

use crate::key::{Root, hexadecimal};
use crate::primitives::{Failure, Primitives};
use crate::reads::{Fresh, Reads, decode};
use crate::refusal::{Error, Reason, Refusal};
use crate::session;
use crate::step::{Step, TxnOutcome};

/// Number of low bits of an id that hold the sequence number. The others hold the slot.
const SEQUENCE_BITS: u32 = 40;
/// Greatest id, which allows for 2^20 slots per session.
const ID_MAX: i64 = (1 << 60) - 1;
const ATTEMPTS_MAX: usize = 64;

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
    /// Reads the slot of an id. Returns `None` for the id 0, which means untracked.
    pub async fn read<P: Primitives>(
        primitives: &P,
        root: &Root,
        session: i64,
        id: i64,
        fresh: Fresh,
    ) -> Result<Option<Slot>, Error> {
        if id == 0 {
            return Ok(None);
        }
        check_id(id)?;

        let reads = Reads::default().key(key(root, session, id)).key(session::ended_key(root, session));
        let mut found = reads.run(primitives, fresh).await?;
        let stored = found.take_one();
        Ok(Some(Slot {
            session,
            id,
            greatest_used: stored.as_ref().map(decode).transpose()?.unwrap_or(0),
            mod_revision: stored.map_or(0, |kv| kv.mod_revision),
            session_ending: found.take_one().is_some(),
        }))
    }

    /// Fails if the id cannot start an acquisition. This is final, however old the read was.
    pub fn check_unused(&self) -> Result<(), Refusal> {
        if self.session_ending {
            return Err(Refusal::session_gone(self.session));
        }
        if self.id <= self.greatest_used {
            return Err(Refusal::acquisition_ended());
        }
        Ok(())
    }

    /// Makes the transaction record the id, provided that the slot is still as it was read.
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

/// Prevents a request with this id that is still in flight from starting an acquisition.
pub async fn retire<P: Primitives>(primitives: &P, root: &Root, session: i64, id: i64) -> Result<(), Error> {
    let mut fresh = Fresh::Any;
    for _ in 0..ATTEMPTS_MAX {
        let slot = Slot::read(primitives, root, session, id, fresh).await?;
        let Some(slot) = slot.filter(|slot| slot.check_unused().is_ok()) else { return Ok(()) };

        let mut step = Step::default();
        slot.consume(&mut step, root);
        match step.run(primitives).await {
            // A session that has ended cannot start an acquisition either.
            Ok(TxnOutcome::Committed(_)) | Err(Failure::LeaseUnknown) => return Ok(()),
            Ok(TxnOutcome::Conflict | TxnOutcome::Unknown) => fresh = Fresh::Now,
            Err(failure) => return Err(failure.into()),
        }
    }
    Err(Failure::contended(format!("too many concurrent changes to the slot of acquisition {id}; retry"))
        .into())
}

/// Returns the key of the id's slot, which the bits above the sequence number select.
fn key(root: &Root, session: i64, id: i64) -> Vec<u8> {
    root.key(&["slot", &hexadecimal(session), &hexadecimal(id >> SEQUENCE_BITS)])
}
