//! Builds keys below a common root. A name is always one segment, whatever characters it contains.

use std::borrow::Cow;

use smallvec::SmallVec;
use tenure_proto::range::prefix_end;

/// The prefix of all keys of the recipes. Clients may read and watch below it, but not write.
pub static ROOT: Root = Root(Cow::Borrowed(b"/_tenure/"));

/// A prefix, below which keys consist of escaped segments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Root(Cow<'static, [u8]>);

impl Root {
    /// Returns a root with this prefix, which should end with a separator.
    pub fn at(prefix: impl Into<Vec<u8>>) -> Root {
        Root(Cow::Owned(prefix.into()))
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Joins the escaped segments with `/`.
    pub fn key(&self, segments: &[&str]) -> Vec<u8> {
        // A vector without spare capacity becomes `Bytes` without another allocation.
        let length: usize = segments.iter().map(|segment| segment.len()).sum();
        let mut escapes: usize = segments.iter().map(|segment| count_escapes(segment)).sum();
        let separators = segments.len().saturating_sub(1);
        let mut key = Vec::with_capacity(self.0.len() + length + 2 * escapes + separators);
        key.extend_from_slice(&self.0);

        for (index, segment) in segments.iter().enumerate() {
            if index > 0 {
                key.push(b'/');
            }
            if escapes == 0 {
                key.extend_from_slice(segment.as_bytes());
            } else {
                let start = key.len();
                escape(segment, &mut key);
                escapes -= (key.len() - start - segment.len()) / 2;
            }
        }
        key
    }

    /// Returns the half-open range `[start, end)` of all keys below `segments`.
    pub fn below(&self, segments: &[&str]) -> (Vec<u8>, Vec<u8>) {
        let key = self.key(segments);
        if segments.is_empty() {
            return (key.clone(), prefix_end(&key));
        }
        // `0` follows `/` in byte order.
        ([&key[..], b"/"].concat(), [&key[..], b"0"].concat())
    }

    /// Returns the range of all keys below these segments whose next segment starts with `prefix`.
    pub fn starting(&self, segments: &[&str], prefix: &str) -> (Vec<u8>, Vec<u8>) {
        let mut segments = segments.to_vec();
        segments.push(prefix);
        let from = self.key(&segments);
        let to = prefix_end(&from);
        (from, to)
    }

    /// Splits a key below this root into unescaped segments; `None` for any other key.
    pub fn segments(&self, key: &[u8]) -> Option<Vec<String>> {
        self.parse(key, |segments| Some(segments.iter().map(|segment| (*segment).to_owned()).collect()))
    }

    /// Passes the [segments](Root::segments) of `key` to `read`. Only those with an escape are copied.
    pub fn parse<T>(&self, key: &[u8], read: impl FnOnce(&[&str]) -> Option<T>) -> Option<T> {
        let rest = str::from_utf8(key.strip_prefix(&self.0[..])?).ok()?;
        let mut segments: SmallVec<Cow<'_, str>, 8> = SmallVec::new();
        let mut start = 0;
        for end in memchr::memchr_iter(b'/', rest.as_bytes()).chain([rest.len()]) {
            let segment = &rest[start..end];
            segments.push(match memchr::memchr(b'%', segment.as_bytes()) {
                Some(_) => String::from_utf8(unescape(segment.as_bytes())?).ok()?.into(),
                None => segment.into(),
            });
            start = end + 1;
        }

        let segments: SmallVec<&str, 8> = segments.iter().map(AsRef::as_ref).collect();
        read(&segments)
    }
}

/// Table of the bytes that [`escape`] replaces. Each key of a recipe is checked with it.
const SPECIAL: [bool; 256] = {
    let mut special = [false; 256];
    let mut byte = 0;
    while byte < special.len() {
        special[byte] = matches!(byte as u8, b'/' | b'%') || (byte as u8).is_ascii_control();
        byte += 1;
    }
    special
};

fn count_escapes(segment: &str) -> usize {
    segment.bytes().filter(|byte| SPECIAL[usize::from(*byte)]).count()
}

/// Escapes `/`, `%` and control characters as `%XX`, so that names stay readable and cannot reach
/// into other keys.
pub(crate) fn escape(segment: &str, key: &mut Vec<u8>) {
    const DIGITS: &[u8; 16] = b"0123456789ABCDEF";

    let mut rest = segment.as_bytes();
    while let Some(index) = rest.iter().position(|byte| SPECIAL[usize::from(*byte)]) {
        let byte = rest[index];
        key.extend_from_slice(&rest[..index]);
        key.extend([b'%', DIGITS[usize::from(byte >> 4)], DIGITS[usize::from(byte & 0xf)]]);
        rest = &rest[index + 1..];
    }
    key.extend_from_slice(rest);
}

/// Formats a number as 16 hexadecimal digits, so that text order equals numeric order.
pub fn hexadecimal(number: i64) -> String {
    Hexadecimal::of(number).as_str().to_owned()
}

/// The result of [`hexadecimal`] without an allocation. Each lock request needs several.
pub struct Hexadecimal([u8; 16]);

impl Hexadecimal {
    pub fn of(number: i64) -> Hexadecimal {
        const DIGITS: &[u8; 16] = b"0123456789abcdef";
        Hexadecimal(std::array::from_fn(|index| DIGITS[(number >> (60 - 4 * index)) as usize & 0xf]))
    }

    pub fn as_str(&self) -> &str {
        str::from_utf8(&self.0).expect("digits are ASCII")
    }
}

/// Derives a positive lease id by hashing `parts` with FNV-1a, so that independent callers agree on
/// the id.
pub(crate) fn derived_lease(parts: &[&[u8]]) -> i64 {
    const BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0000_0100_0000_01b3;

    let mut hash = BASIS;
    for part in parts {
        // The terminator distinguishes ("ab", "c") from ("a", "bc").
        for byte in part.iter().chain(&[0xff]) {
            hash = (hash ^ u64::from(*byte)).wrapping_mul(PRIME);
        }
    }

    // Clear the sign bit and avoid 0, which means no lease.
    (hash >> 1).max(1).cast_signed()
}

/// Reverses [`escape`]. Returns `None` for a bad escape.
pub(crate) fn unescape(segment: &[u8]) -> Option<Vec<u8>> {
    let mut name = Vec::with_capacity(segment.len());
    let mut bytes = segment.iter();
    while let Some(byte) = bytes.next() {
        if *byte != b'%' {
            name.push(*byte);
            continue;
        }

        let mut digit = || bytes.next().and_then(|byte| (*byte as char).to_digit(16));
        let high = digit()?;
        let low = digit()?;
        name.push((high << 4 | low) as u8);
    }
    Some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip_and_do_not_overlap() {
        for name in ["jobs/nightly", "100%", "", "ä\u{0}b\n", "%2F", "a"] {
            let key = ROOT.key(&["lock", name, "h"]);
            assert_eq!(ROOT.segments(&key).unwrap(), ["lock", name, "h"]);
            assert_eq!(key.capacity(), key.len());
            assert_eq!(key[ROOT.as_bytes().len()..].iter().filter(|byte| **byte == b'/').count(), 2);
        }

        let (from, to) = ROOT.below(&["lock", "a"]);
        assert!(from <= ROOT.key(&["lock", "a", "h"]) && ROOT.key(&["lock", "a", "z"]) < to);
        assert!(!(from..to).contains(&ROOT.key(&["lock", "a!"])));
    }

    #[test]
    fn hexadecimal_matches_standard_formatting() {
        for number in [0, 1, 0x0123_4567_89ab_cdef, i64::MAX, i64::MIN, -1] {
            assert_eq!(hexadecimal(number), format!("{number:016x}"));
        }
    }

    #[test]
    fn root_range_handles_trailing_0xff() {
        let (from, to) = Root::at([1, 0xff]).below(&[]);
        assert_eq!((from, to), (vec![1, 0xff], vec![2]));
        assert_eq!(Root::at([0xff]).below(&[]).1, [0]);
    }

    #[test]
    fn segments_rejects_foreign_and_malformed_keys() {
        assert_eq!(ROOT.segments(b"/other/key"), None);
        assert_eq!(ROOT.segments(b"/_tenure/lock/%4"), None);
    }
}
