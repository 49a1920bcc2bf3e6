//! Revisions, and the id of a single change within one.

use std::fmt;

/// A point in the store's history. An empty store is at 1, and every command that changes something
/// takes the next revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision(pub i64);

impl Revision {
    /// Revision of an empty store.
    pub const EMPTY: Revision = Revision(1);

    pub fn next(self) -> Revision {
        Revision(self.0 + 1)
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Identifies one change: its revision, its position within it, and whether it deleted the key.
/// Ids sort in the order of events, as values and as bytes; the bytes are the record's key in
/// the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RecordId {
    pub main: i64,
    pub sub: u32,
    pub tombstone: bool,
}

impl RecordId {
    pub const ENCODED_LEN: usize = 13;

    pub fn revision(self) -> Revision {
        Revision(self.main)
    }

    pub fn encode(self) -> [u8; Self::ENCODED_LEN] {
        let mut bytes = [0; Self::ENCODED_LEN];
        bytes[..8].copy_from_slice(&self.main.to_be_bytes());
        bytes[8..12].copy_from_slice(&self.sub.to_be_bytes());
        bytes[12] = u8::from(self.tombstone);
        bytes
    }

    /// Decodes an id written by [`RecordId::encode`]. Returns `None` if the bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Option<RecordId> {
        let bytes: &[u8; Self::ENCODED_LEN] = bytes.try_into().ok()?;
        let main = i64::from_be_bytes(bytes[..8].try_into().ok()?);
        let sub = u32::from_be_bytes(bytes[8..12].try_into().ok()?);
        let tombstone = match bytes[12] {
            0 => false,
            1 => true,
            _ => return None,
        };

        (main > 0).then_some(RecordId { main, sub, tombstone })
    }

    /// Returns the first id of a revision.
    pub fn first_of(revision: Revision) -> RecordId {
        RecordId { main: revision.0, sub: 0, tombstone: false }
    }
}
