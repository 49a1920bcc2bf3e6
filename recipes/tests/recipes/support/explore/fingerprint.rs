//! Fingerprints of states that do not depend on absolute revisions. Recipes depend on the order of
//! revisions and on whether one directly follows another (`revision - 1`, `revision + 1`). They do
//! not depend on how large revisions are or how many unrelated ones lie between. States that differ
//! only in that have the same future, so only one of them is explored. For the fingerprint, each
//! revision is replaced by its rank in the order of all revisions in the state, and gaps larger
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
pub struct Digest {
    shape: u64,
    revisions: Vec<i64>,
}

/// Fingerprint of a state, composed of digests.
#[derive(Default)]
pub struct Fingerprint {
    hasher: DefaultHasher,
    revisions: Vec<i64>,
}

impl Digest {
    pub fn of(bytes: &[u8]) -> Digest {
        let mut hasher = DefaultHasher::new();
        let mut revisions = Vec::new();
        let mut literal_start = 0;
        let mut offset = 0;

        while offset < bytes.len() {
            let Some((revision, len)) = revision_at(&bytes[offset..]) else {
                offset += 1;
                continue;
            };
            bytes[literal_start..offset].hash(&mut hasher);
            revisions.push(revision);
            offset += len;
            literal_start = offset;
        }

        bytes[literal_start..].hash(&mut hasher);
        Digest { shape: hasher.finish(), revisions }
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

impl Fingerprint {
    pub fn add(&mut self, digest: &Digest) {
        (digest.shape, digest.revisions.len()).hash(&mut self.hasher);
        self.revisions.extend(&digest.revisions);
    }

    pub fn add_value(&mut self, value: &impl Hash) {
        value.hash(&mut self.hasher);
    }

    /// Returns the fingerprint as a number. `now` is the store's revision, which the next write
    /// will follow.
    pub fn finish(mut self, now: i64) -> u64 {
        assert!(now - FIRST_REVISION < REVISIONS_MAX, "the path has too many revisions");

        self.revisions.push(now);
        let mut order = self.revisions.clone();
        order.sort_unstable();
        order.dedup();

        let mut ranks = vec![0; order.len()];
        for (index, pair) in order.windows(2).enumerate() {
            ranks[index + 1] = ranks[index] + (pair[1] - pair[0]).min(GAP_MAX);
        }

        for revision in &self.revisions {
            let index = order.binary_search(revision).expect("every revision is in the sorted list");
            ranks[index].hash(&mut self.hasher);
        }
        self.hasher.finish()
    }
}

#[test]
fn fingerprint_depends_only_on_revision_order() {
    let text = |revision: i64| {
        let mut bytes = format!("k/{revision:016x}/{revision}=").into_bytes();
        prost::encoding::encode_varint(revision as u64, &mut bytes);
        bytes
    };
    let fingerprint = |revisions: &[i64], now: i64| {
        let mut fingerprint = Fingerprint::default();
        for revision in revisions {
            fingerprint.add(&Digest::of(&text(*revision)));
        }
        fingerprint.finish(now)
    };

    let first = FIRST_REVISION;
    assert_eq!(Digest::of(&text(first + 7)).revisions, [first + 7; 3]);
    assert_eq!(
        fingerprint(&[first, first + 9], first + 30),
        fingerprint(&[first + 2, first + 7], first + 11)
    );
    assert_ne!(fingerprint(&[first, first + 9], first + 30), fingerprint(&[first + 9, first], first + 30));
    assert_ne!(
        fingerprint(&[first, first + 9], first + 30),
        fingerprint(&[first + 8, first + 9], first + 30)
    );
    assert_ne!(fingerprint(&[first], first), fingerprint(&[first], first + 1));
}
