//! Ids of leases, and random numbers. This is the only module that draws random numbers; everything
//! else receives a [`Rng`].

use std::cell::RefCell;
use std::sync::atomic::{AtomicU64, Ordering};

use rand::rngs::StdRng;
use rand::{Rng as _, RngExt, SeedableRng, TryRng};
use tenure_data::ids::MemberId;
use tenure_state::LeaseId;

/// Generates lease ids for clients that do not choose one: 2 bytes of the member's id, 5 of the
/// start time in milliseconds, and a counter of 1 byte that overflows into the time. Unique among
/// members, and across restarts unless a member granted more than 256 leases per millisecond on
/// average. A collision is refused when the grant is applied.
#[derive(Debug)]
pub struct LeaseIds {
    member: u64,
    sequence: AtomicU64,
}

impl LeaseIds {
    const SEQUENCE_BITS: u32 = 48;

    pub fn new(member: MemberId, unix_ms: u64) -> LeaseIds {
        LeaseIds { member: member.0 << Self::SEQUENCE_BITS, sequence: AtomicU64::new(unix_ms << 8) }
    }

    /// Returns a positive id: 0 means "no lease", and etcd's clients print ids as unsigned.
    pub fn next(&self) -> LeaseId {
        loop {
            let sequence = self.sequence.fetch_add(1, Ordering::Relaxed) + 1;
            let sequence_mask = (1 << Self::SEQUENCE_BITS) - 1;
            // Masking with `i64::MAX` clears the sign bit.
            let id = (self.member | (sequence & sequence_mask)) & (i64::MAX as u64);
            if id != 0 {
                return LeaseId(id as i64);
            }
        }
    }
}

/// Random numbers, suitable for secrets. A simulation provides the seed and gets the same numbers
/// again.
#[derive(Debug)]
pub struct Rng(StdRng);

impl Rng {
    /// Seeds the generator from the operating system. Panics if that fails, because no secret could
    /// be generated.
    pub fn from_system() -> Rng {
        Rng(rand::make_rng())
    }

    pub fn seeded(seed: u64) -> Rng {
        Rng(StdRng::seed_from_u64(seed))
    }

    pub fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a uniform number in `0..bound`, or 0 if the bound is 0. Used for jitter.
    pub fn below(&mut self, bound: u64) -> u64 {
        if bound == 0 { 0 } else { self.0.random_range(0..bound) }
    }

    /// Returns random bytes for salts and keys.
    pub fn bytes<const N: usize>(&mut self) -> [u8; N] {
        let mut bytes = [0; N];
        self.0.fill_bytes(&mut bytes);
        bytes
    }

    /// Returns `len` Latin letters, for tokens in headers.
    pub fn letters(&mut self, len: usize) -> String {
        const LETTERS: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
        (0..len).map(|_| char::from(LETTERS[self.0.random_range(0..LETTERS.len())])).collect()
    }
}

thread_local! {
    static SEEDED: RefCell<Option<StdRng>> = const { RefCell::new(None) };
}

/// Makes [`ThreadRng`] on this thread deterministic, for simulations.
pub fn seed_thread(seed: u64) {
    SEEDED.set(Some(StdRng::seed_from_u64(seed)));
}

/// The thread's own generator, seeded by the operating system, for libraries that cannot receive
/// one.
#[derive(Clone, Copy, Debug)]
pub struct ThreadRng;

impl TryRng for ThreadRng {
    type Error = !;

    fn try_next_u32(&mut self) -> Result<u32, !> {
        Ok(self.with_rng(|rng| rng.next_u32()))
    }

    fn try_next_u64(&mut self) -> Result<u64, !> {
        Ok(self.with_rng(|rng| rng.next_u64()))
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), !> {
        self.with_rng(|rng| rng.fill_bytes(bytes));
        Ok(())
    }
}

impl ThreadRng {
    fn with_rng<T>(self, generate: impl FnOnce(&mut dyn rand::Rng) -> T) -> T {
        SEEDED.with_borrow_mut(|seeded| match seeded {
            Some(seeded) => generate(seeded),
            None => generate(&mut rand::rng()),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn lease_ids_are_positive_and_never_repeat() {
        for member in [0, 1, 0x8e9e05c52164694d, u64::MAX] {
            // With this start time, the sequence wraps around during the test.
            let ids = LeaseIds::new(MemberId(member), (1 << 40) - 2);
            let seen: HashSet<i64> = (0..2000).map(|_| ids.next().0).collect();
            assert_eq!(seen.len(), 2000);
            assert!(seen.iter().all(|id| *id > 0));
        }
    }

    #[test]
    fn lease_ids_differ_between_members_and_restarts() {
        let first_id = |member, unix_ms| LeaseIds::new(MemberId(member), unix_ms).next();
        assert_ne!(first_id(1, 1000), first_id(2, 1000));
        assert_ne!(first_id(1, 1000), first_id(1, 1001));
    }

    #[test]
    fn only_seeded_rng_is_reproducible() {
        assert_eq!(Rng::seeded(7).bytes::<16>(), Rng::seeded(7).bytes::<16>());
        assert_ne!(Rng::from_system().bytes::<16>(), Rng::from_system().bytes::<16>());

        let mut rng = Rng::seeded(1);
        assert!(rng.letters(64).bytes().all(|letter| letter.is_ascii_alphabetic()));
        assert_eq!(rng.below(0), 0);
        assert!((0..100).all(|_| rng.below(3) < 3));
        assert_ne!(rng.next_u64(), rng.next_u64());
    }

    #[test]
    fn seed_thread_affects_only_the_calling_thread() {
        let sample = || [ThreadRng.next_u64(), ThreadRng.next_u64()];
        let seeded = || {
            seed_thread(7);
            sample()
        };
        let on_new_thread = |sample: fn() -> [u64; 2]| std::thread::spawn(sample).join().ok();

        assert_eq!(seeded(), seeded());
        assert_ne!(Some(sample()), on_new_thread(sample));
    }
}
