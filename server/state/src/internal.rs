//! Keys of the server's own services, all under one prefix. The server removes their history by
//! itself, up to a floor that is set through the log, so that the remains of locks and sessions
//! need no operator. The history of clients' keys is never affected:
//!
//! - A read or watch of internal keys only is refused below this floor, as after a compaction.
//! - A read or watch that includes clients' keys continues, and omits internal keys below the
//!   floor.
//! - A read or watch of the v2 tree only has a floor of its own, which may be lower than both others.

use bytes::Bytes;

use crate::change::{Effect, Key, Write};
use crate::interval::{Interval, Span};
use crate::machine::Machine;
use crate::outcome::{Applied, Refusal, Response};
use crate::records::Fatal;
use crate::revision::Revision;
use crate::stored;

/// Prefix of every internal key, and of no other.
pub const PREFIX: &[u8] = b"/_tenure/";
/// End of the range of internal keys, exclusive.
const END: &[u8] = b"/_tenure0";
/// Prefix of the keys of the v2 tree, and of its nodes among them.
pub const V2_PREFIX: &[u8] = b"/_tenure/v2/";
pub(crate) const V2_NODES: &[u8] = b"/_tenure/v2/keys";

/// Revisions below which history was removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Floors {
    /// Revision of the last compaction, which applies to all keys.
    pub all: Revision,
    /// Floor of internal keys, if it is higher than `all`.
    pub internal: Revision,
    /// Floor of the v2 tree, if it is lower than that of the other internal keys.
    pub v2: Revision,
}

impl Floors {
    /// Returns the first revision at which the key's history is complete.
    pub fn of(self, key: &[u8]) -> Revision {
        if !is_internal(key) {
            return self.all;
        }

        let internal = self.all.max(self.internal);
        if key.starts_with(V2_PREFIX) { internal.min(self.v2) } else { internal }
    }
}

pub fn is_internal(key: &[u8]) -> bool {
    key.starts_with(PREFIX)
}

/// Prefixes of the records of sessions, which belong to the session's owner alone.
const SESSIONS: [&[u8]; 4] = [SESSION_KEYS, b"/_tenure/opened/", b"/_tenure/slot/", NOTICES];
/// Prefix of the key that describes a session. It is attached to the session's lease.
pub(crate) const SESSION_KEYS: &[u8] = b"/_tenure/session/";
/// Prefix of the keys that are written, with a session's lease, when its owner must learn of a
/// change.
pub const NOTICES: &[u8] = b"/_tenure/notice/";

/// Returns the key's prefix if the key belongs to a session itself, as opposed to a lock, election
/// or service that uses the session's lease.
pub(crate) fn session_record_prefix(key: &[u8]) -> Option<&'static [u8]> {
    SESSIONS.into_iter().find(|prefix| key.starts_with(prefix))
}

/// Returns whether an internal key only records that a lock was broken or a leader deposed.
pub(crate) fn is_ended_grant(key: &[u8]) -> bool {
    let mut segments = key.strip_prefix(PREFIX).unwrap_or_default().split(|byte| *byte == b'/');
    // The segments are the kind, the name and the role.
    matches!(
        (segments.next(), segments.nth(1)),
        (Some(b"lock"), Some(b"ended")) | (Some(b"election"), Some(b"deposed"))
    )
}

/// Returns the interval that holds all internal keys.
pub fn interval() -> Interval {
    Interval::new(PREFIX, END)
}

/// Returns the parts of a span before and after the internal keys.
pub(crate) fn outside(span: &Span) -> Vec<Span> {
    let end = span.end.clone().filter(|end| **end < *PREFIX).unwrap_or(Bytes::from_static(PREFIX));
    let before = Span::new(span.start.clone(), Some(end));
    let after = Span::new(span.start.clone().max(Bytes::from_static(END)), span.end.clone());
    before.into_iter().chain(after).collect()
}

/// Returns true if the interval contains internal keys and no others.
fn is_all_internal(interval: &Interval) -> bool {
    match interval {
        Interval::Key(key) => is_internal(key),
        Interval::Range(start, end) => is_internal(start) && **end <= *END,
        Interval::From(_) => false,
    }
}

/// Returns true if the interval contains only keys of the v2 tree.
pub(crate) fn is_v2(interval: &Interval) -> bool {
    bounds_start_with(interval, V2_PREFIX)
}

/// Returns true if the interval contains only nodes of the v2 tree.
pub fn is_v2_nodes(interval: &Interval) -> bool {
    bounds_start_with(interval, V2_NODES)
}

fn bounds_start_with(interval: &Interval, prefix: &[u8]) -> bool {
    match interval {
        Interval::Key(key) => key.starts_with(prefix),
        Interval::Range(start, end) => start.starts_with(prefix) && end.starts_with(prefix),
        Interval::From(_) => false,
    }
}

/// Returns true if the interval can contain internal keys.
fn overlaps_internal(interval: &Interval) -> bool {
    match interval {
        Interval::Key(key) => is_internal(key),
        Interval::Range(start, end) => **start < *END && **end > *PREFIX,
        Interval::From(start) => **start < *END,
    }
}

/// Returns the write that persists the compaction revision of internal keys.
pub(crate) fn floor_write(floor: Revision) -> Write {
    let value = Some(Bytes::copy_from_slice(&floor.0.to_be_bytes()));
    Write::Meta { key: Bytes::from_static(stored::INTERNAL_FLOOR), value }
}

pub(crate) fn decode_floor(stored: &[u8]) -> Result<Revision, Fatal> {
    let bytes = stored
        .try_into()
        .map_err(|_| Fatal("the stored compaction revision of the internal keys is damaged".into()))?;
    Ok(Revision(i64::from_be_bytes(bytes)))
}

impl Machine {
    /// Returns the first revision from which the interval can be read and watched.
    pub fn floor(&self, interval: &Interval) -> Revision {
        let Floors { all, internal, v2 } = self.floors();
        if is_v2(interval) {
            v2
        } else if is_all_internal(interval) {
            all.max(internal)
        } else {
            all
        }
    }

    /// Returns true if a read at this revision must omit internal keys, because their history was
    /// removed.
    pub fn lacks_internal(&self, interval: &Interval, at: Revision) -> bool {
        at < self.floors().internal && overlaps_internal(interval) && !is_v2(interval)
    }

    /// Removes the compacted records of up to `keys_max` keys, starting at `from`. Returns the
    /// store writes, and the key to resume from if more remain.
    pub fn sweep(&mut self, from: Option<&Key>, keys_max: usize) -> (Vec<Write>, Option<Key>) {
        let all_keys = Interval::new(&[], &[0]);
        self.sweep_below(self.floors(), &all_keys, from, keys_max)
    }

    /// Removes the compacted records of up to `keys_max` keys in `interval`, starting at `from`.
    /// Returns the store writes, and the key to resume from if more remain.
    ///
    /// Records visible at the revisions in `floors` are kept even after a later compaction, so that
    /// reads in progress can finish.
    pub fn sweep_below(
        &mut self,
        floors: Floors,
        interval: &Interval,
        from: Option<&Key>,
        keys_max: usize,
    ) -> (Vec<Write>, Option<Key>) {
        let Floors { all, internal, v2 } = self.floors();
        let floors = Floors {
            all: floors.all.min(all),
            internal: floors.internal.min(internal),
            v2: floors.v2.min(v2),
        };

        let (dropped, next_key) = self.index_mut().sweep(floors, interval, from, keys_max);
        (dropped.into_iter().map(|at| Write::DropRecord { at }).collect(), next_key)
    }

    /// Removes the history of internal keys before `revision`.
    pub(crate) fn compact_internal(&mut self, revision: Revision) -> Applied {
        if revision <= self.floors().internal {
            return self.refused(Refusal::Compacted);
        }
        if revision > self.revision() {
            return self.refused(Refusal::FutureRevision);
        }

        self.set_internal_floor(revision);
        let effects = vec![Effect::InternalCompacted { revision }];
        self.succeeded(Response::Compacted { physical: false }, effects, vec![floor_write(revision)])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenure_proto::range::prefix_end;

    #[test]
    fn intervals_are_classified_by_internal_keys() {
        assert_eq!(prefix_end(PREFIX), END);

        let classify = |key: &[u8], end: &[u8]| {
            let interval = Interval::new(key, end);
            (is_all_internal(&interval), overlaps_internal(&interval))
        };

        assert_eq!(classify(b"/_tenure/lock/a", b""), (true, true));
        assert_eq!(classify(PREFIX, END), (true, true));
        assert_eq!(classify(b"/_tenure/lock/", b"/_tenure/lock0"), (true, true));
        assert_eq!(classify(b"/", b"0"), (false, true));
        assert_eq!(classify(b"", b"\0"), (false, true));
        assert_eq!(classify(b"/_tenure/z", b"\0"), (false, true));
        assert_eq!(classify(b"a", b"b"), (false, false));
        assert_eq!(classify(b"0", b"\0"), (false, false));
        assert_eq!(classify(b"/", PREFIX), (false, false));
        assert_eq!(classify(END, b"z"), (false, false));
        assert_eq!(classify(b"/_tenure", b""), (false, false));
    }
}
