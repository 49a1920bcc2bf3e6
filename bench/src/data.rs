//! The keys and values of a run. They have fixed lengths, all keys are different, and values do not
//! compress.

use bytes::Bytes;
use clap::Args;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt};
use tenure_proto::range::prefix_end;

pub(crate) const KEY_BYTES: usize = 24;
/// Size of the random data from which values are taken. A value is a slice of it, so creating one
/// copies nothing.
const POOL_BYTES: usize = 1 << 20;

/// Keys and values of a run.
#[derive(Args, Clone, Debug)]
pub(crate) struct DataFlags {
    /// Number of different keys
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    pub(crate) keys: u64,

    /// Value size in bytes
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(0..=100_000_000))]
    pub(crate) value_size: u32,
}

impl DataFlags {
    pub(crate) fn key_space(&self) -> Result<Keys, String> {
        Keys::new("bench/", KEY_BYTES, self.keys)
    }
}

/// Numbered keys of one length: a prefix, followed by the number in decimal digits.
#[derive(Clone, Debug)]
pub(crate) struct Keys {
    prefix: String,
    digits: usize,
    pub(crate) count: u64,
}

impl Keys {
    /// Creates `count` keys of `size` bytes. Returns an error if the size is too small.
    pub(crate) fn new(prefix: &str, size: usize, count: u64) -> Result<Self, String> {
        // The highest key number is `count - 1`, and `ilog10` requires at least 1.
        let min_digits = (count.max(2) - 1).ilog10() as usize + 1;
        match size.checked_sub(prefix.len()) {
            Some(digits) if digits >= min_digits => Ok(Self { prefix: prefix.to_owned(), digits, count }),
            _ => Err(format!("{count} keys with prefix {prefix:?} do not fit in {size} bytes")),
        }
    }

    /// Returns key number `number`. Numbers beyond the last key wrap around.
    pub(crate) fn key(&self, number: u64) -> Bytes {
        self.numbered(number % self.count)
    }

    pub(crate) fn random(&self, rng: &mut SmallRng) -> Bytes {
        self.numbered(rng.random_range(0..self.count))
    }

    /// Returns the first key and the range end that covers all keys.
    pub(crate) fn all(&self) -> (Bytes, Bytes) {
        (self.numbered(0), prefix_end(self.prefix.as_bytes()).into())
    }

    /// Returns the start key and range end of `span` consecutive keys. The range starts at a random
    /// multiple of `span`.
    pub(crate) fn random_span(&self, span: u64, rng: &mut SmallRng) -> (Bytes, Bytes) {
        let first = rng.random_range(0..(self.count / span).max(1)) * span;
        let last = (first + span).min(self.count) - 1;

        // The end is exclusive. The last key followed by a zero byte is the next possible key.
        let mut end = self.numbered(last).to_vec();
        end.push(0);
        (self.numbered(first), end.into())
    }

    /// Returns the prefix followed by `number`, padded with zeros to the key length.
    fn numbered(&self, number: u64) -> Bytes {
        let mut key = Vec::with_capacity(self.prefix.len() + self.digits);
        key.extend_from_slice(self.prefix.as_bytes());
        key.resize(self.prefix.len() + self.digits, b'0');

        let mut rest = number;
        for digit in key.iter_mut().rev().take(self.digits) {
            *digit = b'0' + (rest % 10) as u8;
            rest /= 10;
        }
        key.into()
    }
}

/// Random values of one length.
#[derive(Clone, Debug)]
pub(crate) struct Values {
    pool: Bytes,
    size: usize,
}

impl Values {
    pub(crate) fn new(size: usize, rng: &mut SmallRng) -> Self {
        let mut pool = vec![0; POOL_BYTES + size];
        rng.fill_bytes(&mut pool);
        Self { pool: pool.into(), size }
    }

    pub(crate) fn random(&self, rng: &mut SmallRng) -> Bytes {
        let offset = rng.random_range(0..POOL_BYTES);
        self.pool.slice(offset..offset + self.size)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use rand::SeedableRng;

    #[test]
    fn keys_have_fixed_length() {
        let keys = Keys::new("bench/", 16, 1000).unwrap();
        assert_eq!(keys.key(7), "bench/0000000007");
        assert_eq!(keys.key(1007), "bench/0000000007");
        assert_eq!(keys.all(), ("bench/0000000000".into(), "bench0".into()));

        assert!(Keys::new("bench/", 9, 1000).is_ok());
        assert!(Keys::new("bench/", 8, 1000).is_err());
        assert!(Keys::new("bench/", 3, 1).is_err());
    }

    #[test]
    fn random_span_covers_the_requested_key_count() {
        let keys = Keys::new("k", 5, 1000).unwrap();
        let mut rng = SmallRng::seed_from_u64(1);
        for _ in 0..100 {
            let (first, end) = keys.random_span(10, &mut rng);
            let inside =
                (0..1000).map(|index| keys.key(index)).filter(|key| (&first..&end).contains(&key)).count();
            assert_eq!(inside, 10);
        }

        let (first, _) = keys.random_span(5000, &mut rng);
        assert_eq!(first, "k0000");
    }

    #[test]
    fn values_have_the_requested_size_and_differ() {
        let mut rng = SmallRng::seed_from_u64(1);
        let values = Values::new(256, &mut rng);
        let first = values.random(&mut rng);
        let second = values.random(&mut rng);

        assert_eq!((first.len(), second.len()), (256, 256));
        assert_ne!(first, second);
        assert_eq!(Values::new(0, &mut rng).random(&mut rng).len(), 0);
    }
}
