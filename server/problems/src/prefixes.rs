//! Groups keys by their prefixes, and finds the largest of those in one pass with bounded memory.

use std::cmp::Reverse;

use tenure_proto::tenure::v1::LargePrefix;

/// Number of segments, and of bytes, in the longest prefix.
const DEPTH_MAX: usize = 3;
const BYTES_MAX: usize = 96;
/// Size from which a prefix is listed, and the length of that list.
pub const LISTED_BYTES_MIN: u64 = 1 << 20;
const LISTED_MAX: usize = 5;

/// Returns the prefixes of a key, the shortest first. They end with `/` or `:`. A key without those has
/// one, which ends after its first `-`, `_` or `.`, or else before its first digit.
fn prefixes(key: &[u8]) -> impl Iterator<Item = &[u8]> {
    let key = &key[..key.len().min(BYTES_MAX)];
    let mut ends = (1..key.len()).filter(|at| b"/:".contains(&key[*at])).map(|at| at + 1).peekable();
    let after_word = || key.iter().position(|byte| b"-_.".contains(byte)).map(|at| at + 1);
    let before_digit = || key.iter().position(u8::is_ascii_digit);
    let whole = ends.peek().is_none().then(|| after_word().or_else(before_digit).unwrap_or(key.len()));
    ends.take(DEPTH_MAX).chain(whole).map(|end| &key[..end])
}

/// Returns the longest prefix of a key, for a log or a list.
pub fn prefix_text(key: &[u8]) -> String {
    String::from_utf8_lossy(prefixes(key).last().unwrap_or_default()).into_owned()
}

#[derive(Default)]
struct Group {
    prefix: Vec<u8>,
    keys: u64,
    memory_bytes: u64,
    stored_bytes: u64,
    /// The size of its largest longer prefix.
    part_bytes: u64,
}

impl Group {
    fn bytes(&self) -> u64 {
        self.memory_bytes + self.stored_bytes
    }

    /// Returns the greater of the shares that the group takes of these limits, times their product.
    fn share(&self, memory_limit: u64, stored_limit: u64) -> u128 {
        let product = |bytes: u64, other_limit: u64| u128::from(bytes) * u128::from(other_limit);
        product(self.memory_bytes, stored_limit).max(product(self.stored_bytes, memory_limit))
    }
}

pub struct LargestPrefixes {
    memory_limit: u64,
    stored_limit: u64,
    /// The prefixes of the latest key, the shortest first.
    open: Vec<Group>,
    largest: Vec<Group>,
}

impl LargestPrefixes {
    /// Starts a list that ranks each prefix by the greater of its shares of these limits, in bytes.
    pub fn new(memory_limit: u64, stored_limit: u64) -> LargestPrefixes {
        LargestPrefixes { memory_limit, stored_limit, open: Vec::new(), largest: Vec::new() }
    }

    /// Adds a key, which may be a deleted one. Keys must be added in order.
    pub fn add(&mut self, key: &[u8], is_live: bool, memory_bytes: u64, stored_bytes: u64) {
        let shared =
            prefixes(key).zip(&self.open).take_while(|(prefix, open)| *prefix == open.prefix).count();
        self.close_beyond(shared);
        self.open.extend(
            prefixes(key).skip(shared).map(|prefix| Group { prefix: prefix.into(), ..Group::default() }),
        );

        for group in &mut self.open {
            group.keys += u64::from(is_live);
            group.memory_bytes += memory_bytes;
            group.stored_bytes += stored_bytes;
        }
    }

    pub fn finish(mut self) -> Vec<LargePrefix> {
        self.close_beyond(0);
        let describe = |Group { prefix, keys, memory_bytes, stored_bytes, .. }| LargePrefix {
            prefix: String::from_utf8_lossy(&prefix).into_owned(),
            keys,
            memory_bytes,
            stored_bytes,
        };
        self.largest.into_iter().map(describe).collect()
    }

    /// Ranks the open groups from this depth on. One that a longer prefix nearly fills is left to that one.
    fn close_beyond(&mut self, depth: usize) {
        while self.open.len() > depth
            && let Some(group) = self.open.pop()
        {
            if let Some(parent) = self.open.last_mut() {
                parent.part_bytes = parent.part_bytes.max(group.bytes());
            }
            if group.bytes() >= LISTED_BYTES_MIN && group.part_bytes < group.bytes() / 10 * 9 {
                self.largest.push(group);
                self.largest.sort_by_key(|group| Reverse(group.share(self.memory_limit, self.stored_limit)));
                self.largest.truncate(LISTED_MAX);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_ends_at_a_separator_or_else_before_a_number() {
        let keys =
            ["leak/17", "/registry/pods/shop/web/x", "cache:user:7", "job17", "cart-a1", "counter", "", "/"];
        let expected = ["leak/", "/registry/pods/shop/", "cache:user:", "job", "cart-", "counter", "", "/"];
        assert_eq!(keys.map(|key| prefix_text(key.as_bytes())), expected);
    }

    #[test]
    fn prefix_that_fills_a_limit_comes_first() {
        let first = |memory_limit, stored_limit| {
            let mut largest = LargestPrefixes::new(memory_limit, stored_limit);
            largest.add(b"blobs/1", true, 1_000, 80 << 20);
            largest.add(b"leak/1", true, 8 << 20, 1_000);
            largest.finish().remove(0).prefix
        };
        assert_eq!([first(8 << 20, 2 << 30), first(2 << 30, 80 << 20)], ["leak/", "blobs/"]);
    }

    #[test]
    fn prefix_is_as_long_as_its_keys_allow() {
        let mut keys = Vec::new();
        keys.extend((0..3_000).map(|number| format!("/apps/shop/carts/{number:04}")));
        keys.extend((0..10).map(|number| format!("/apps/wiki/{number}")));
        keys.extend((0..5_000).map(|number| format!("jobs/{number:04}/state")));
        keys.push("small/1".to_owned());

        let mut largest = LargestPrefixes::new(1 << 30, 1 << 30);
        keys.iter().for_each(|key| largest.add(key.as_bytes(), true, 1_000, 24));
        let found: Vec<_> = largest.finish().into_iter().map(|one| (one.prefix, one.keys)).collect();
        assert_eq!(found, [("jobs/".to_owned(), 5_000), ("/apps/shop/carts/".to_owned(), 3_000)]);
    }
}
