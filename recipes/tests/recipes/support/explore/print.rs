//! Fingerprints of states that do not depend on absolute revisions. Recipes depend on the order of
//! revisions and on whether one directly follows another (`looked - 1`, `revision + 1`). They do
//! not depend on how large revisions are or how many unrelated ones lie between. States that differ
//! only in that have the same future, so only one of them is explored. For the fingerprint, each
//! revision is replaced by its place in the order of all revisions in the state, and gaps larger
//! than two count as three.
//!
//! Revisions are recognised by their size, in each notation that recipes use for numbers: protobuf
//! varints, sixteen hexadecimal digits (in queue keys) and decimal digits (in guards and Rust's
//! debug output). Only the limit of a queue depends on more than the order: it uses every 64th
//! revision, and no path reaches one.

use std::hash::{DefaultHasher, Hash, Hasher};

/// First revision of a store. No other number in a test is close to it.
pub const FIRST_REVISION: i64 = (1 << 40) + 1;
/// Maximum number of revisions on a path, so that none is a multiple of 64.
const REVISIONS_MAX: i64 = 62;
/// Larger gaps between revisions count as this one.
const GAP_MAX: i64 = 3;

/// Hash of some bytes without the revisions in them, and these revisions.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Print {
    shape: u64,
    revisions: Vec<i64>,
}

/// Fingerprint of a state, composed of prints.
#[derive(Default)]
pub struct Portrait {
    hasher: DefaultHasher,
    revisions: Vec<i64>,
}

impl Print {
    pub fn of(bytes: &[u8]) -> Print {
        let mut hasher = DefaultHasher::new();
        let mut revisions = Vec::new();
        let mut plain = 0;
        let mut at = 0;
        while at < bytes.len() {
            let Some((revision, len)) = revision_at(&bytes[at..]) else {
                at += 1;
                continue;
            };
            bytes[plain..at].hash(&mut hasher);
            revisions.push(revision);
            at += len;
            plain = at;
        }
        bytes[plain..].hash(&mut hasher);
        Print { shape: hasher.finish(), revisions }
    }
}

/// Returns the revision at the start of `bytes` and its encoded length.
fn revision_at(bytes: &[u8]) -> Option<(i64, usize)> {
    const ZERO: i64 = 1 << 40;
    const VARINT: [u8; 5] = [0x80, 0x80, 0x80, 0x80, 0x20];
    match bytes {
        [low, rest @ ..] if low & 0x80 != 0 && rest.starts_with(&VARINT) => {
            Some((ZERO + i64::from(low & 0x7f), 6))
        }
        [b'0', ..] if bytes.starts_with(b"00000100000000") => {
            let digits = std::str::from_utf8(bytes.get(..16)?).ok()?;
            Some((i64::from_str_radix(digits, 16).ok()?, 16))
        }
        [b'1', ..] if bytes.starts_with(b"1099511627") => {
            let digits = std::str::from_utf8(bytes.get(..13)?).ok()?;
            Some((digits.parse().ok()?, 13))
        }
        _ => None,
    }
}

impl Portrait {
    pub fn add(&mut self, print: &Print) {
        (print.shape, print.revisions.len()).hash(&mut self.hasher);
        self.revisions.extend(&print.revisions);
    }

    pub fn say(&mut self, what: &impl Hash) {
        what.hash(&mut self.hasher);
    }

    /// Returns the fingerprint as a number. `now` is the store's revision, which the next write
    /// will follow.
    pub fn finish(mut self, now: i64) -> u64 {
        assert!(now - FIRST_REVISION < REVISIONS_MAX, "a path of few clients has so many revisions");
        self.revisions.push(now);
        let mut order = self.revisions.clone();
        order.sort_unstable();
        order.dedup();
        let mut places = vec![0; order.len()];
        for (at, pair) in order.windows(2).enumerate() {
            places[at + 1] = places[at] + (pair[1] - pair[0]).min(GAP_MAX);
        }
        for revision in &self.revisions {
            let at = order.binary_search(revision).expect("all are in order");
            places[at].hash(&mut self.hasher);
        }
        self.hasher.finish()
    }
}

#[test]
fn revisions_are_known_by_sight_and_only_their_order_counts() {
    let text = |revision: i64| {
        let mut bytes = format!("k/{revision:016x}/{revision}=").into_bytes();
        prost::encoding::encode_varint(revision as u64, &mut bytes);
        bytes
    };
    let portrait = |revisions: &[i64], now: i64| {
        let mut portrait = Portrait::default();
        revisions.iter().for_each(|revision| portrait.add(&Print::of(&text(*revision))));
        portrait.finish(now)
    };
    let first = FIRST_REVISION;
    assert_eq!(Print::of(&text(first + 7)).revisions, [first + 7; 3]);
    assert_eq!(portrait(&[first, first + 9], first + 30), portrait(&[first + 2, first + 7], first + 11));
    assert_ne!(portrait(&[first, first + 9], first + 30), portrait(&[first + 9, first], first + 30));
    assert_ne!(portrait(&[first, first + 9], first + 30), portrait(&[first + 8, first + 9], first + 30));
    assert_ne!(portrait(&[first], first), portrait(&[first], first + 1));
}
