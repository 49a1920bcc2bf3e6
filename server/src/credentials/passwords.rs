//! Hashes and compares passwords with bcrypt, which takes 50 to 100 ms on purpose. It runs on
//! low-priority threads with a bounded queue, so that many logins do not delay other requests. A
//! pair of password and hash that matched once is remembered by a keyed digest. Clients that log in
//! for each call then cost little.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use moka::sync::Cache;
use ring::hmac;
use tokio::sync::OnceCell;

use crate::runtime::background::Background;
use crate::runtime::ids::Rng;

/// Maximum length of a password in bytes. bcrypt ignores the rest of a longer one.
pub const PASSWORD_BYTES_MAX: usize = 72;
/// Maximum number of passwords that wait to be hashed or compared.
const WAITING_MAX: usize = 4_000;
/// Number of pairs that are remembered as matching.
const MATCHES_MAX: u64 = 10_000;
/// Time for which wrong passwords of a user count, and how many cause no delay.
const FAILURE_WINDOW: Duration = Duration::from_secs(60);
const FAILURES_BEFORE_DELAY: u32 = 5;
/// First delay after repeated wrong passwords. It doubles with each further one, up to
/// [`DELAY_MAX`].
const INITIAL_DELAY: Duration = Duration::from_millis(50);
const DELAY_MAX: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PasswordError {
    TooLong,
    /// Too many passwords wait to be hashed, or there is no thread for it.
    Busy,
}

pub struct Passwords {
    cost: u32,
    threads: OnceCell<Vec<Background>>,
    waiting: AtomicUsize,
    digest_key: hmac::Key,
    matches: Cache<Bytes, ()>,
    failures: Cache<String, u32>,
}

impl Passwords {
    /// Creates a password hasher. `cost` is the base-2 logarithm of bcrypt's rounds.
    pub fn new(cost: u32, rng: &mut Rng) -> Passwords {
        Passwords {
            cost,
            threads: OnceCell::new(),
            waiting: AtomicUsize::new(0),
            digest_key: hmac::Key::new(hmac::HMAC_SHA256, &rng.bytes::<32>()),
            matches: Cache::new(MATCHES_MAX),
            failures: Cache::builder().max_capacity(MATCHES_MAX).time_to_live(FAILURE_WINDOW).build(),
        }
    }

    /// Returns the bcrypt hash of a password.
    pub async fn hash(&self, password: String) -> Result<Bytes, PasswordError> {
        if password.len() > PASSWORD_BYTES_MAX {
            return Err(PasswordError::TooLong);
        }

        let cost = self.cost;
        let salt = Rng::from_system().bytes();
        let hashed = self.run_in_background(move || bcrypt::hash_with_salt(password, cost, salt)).await?;
        // Hashing fails only for an invalid cost, which is rejected at startup.
        hashed.map(|parts| parts.to_string().into()).map_err(|_| PasswordError::Busy)
    }

    /// Checks `password` against the bcrypt `hash` of `user`. Successful matches are cached, and
    /// repeated failures for the same user are delayed with exponential backoff.
    ///
    /// `hash` is `None` for an unknown user. The check then fails, but takes the usual time.
    pub async fn verify(
        &self,
        user: &str,
        password: String,
        hash: Option<Bytes>,
    ) -> Result<bool, PasswordError> {
        let digest = self.digest(&password, hash.as_deref().unwrap_or_default());
        if hash.is_some() && self.matches.contains_key(&digest) {
            return Ok(true);
        }

        let failures = self.failures.get(user).unwrap_or(0);
        if let Some(delay) = backoff_delay(failures) {
            tokio::time::sleep(delay).await;
        }

        let cost = self.cost;
        let matches = self.matches.clone();
        let compare = move || match hash.as_deref().map(std::str::from_utf8) {
            // Check the cache again: a concurrent login may have filled it while this job was
            // queued.
            Some(Ok(_)) if matches.contains_key(&digest) => true,
            Some(Ok(hash)) => {
                let is_correct = bcrypt::verify(password, hash).unwrap_or(false);
                if is_correct {
                    matches.insert(digest, ());
                }
                is_correct
            }
            // The user is unknown or has no usable hash. Hash anyway, so that the timing does not
            // reveal this.
            None | Some(Err(_)) => {
                let _ = std::hint::black_box(bcrypt::hash_with_salt(password, cost, [0; 16]));
                false
            }
        };
        let is_correct = self.run_in_background(compare).await?;

        if is_correct {
            self.failures.invalidate(user);
        } else {
            self.failures.insert(user.to_owned(), failures + 1);
        }
        Ok(is_correct)
    }

    /// Returns the cache key for a password and its hash. It is an HMAC, so no password is cached.
    fn digest(&self, password: &str, hash: &[u8]) -> Bytes {
        let mut digest = hmac::Context::with_key(&self.digest_key);
        // The length makes the boundary between hash and password unambiguous.
        digest.update(&hash.len().to_be_bytes());
        digest.update(hash);
        digest.update(password.as_bytes());
        Bytes::copy_from_slice(digest.sign().as_ref())
    }

    /// Runs `work` on a hashing thread, starting the threads if needed. Fails if the queue is full.
    /// A failure of the threads is reported as `Busy` too.
    async fn run_in_background<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, PasswordError> {
        let slot = QueueSlot::acquire(&self.waiting)?;
        let threads = self.threads.get_or_try_init(start_threads).await;
        let threads = threads.map_err(|error| {
            tracing::warn!(%error, "cannot start the password hashing threads");
            PasswordError::Busy
        })?;

        let result = threads[slot.index % threads.len()].run(work).await;
        result.map_err(|_| PasswordError::Busy)
    }
}

/// Returns the delay of a login after `failures` wrong passwords, or `None` if there were too few.
fn backoff_delay(failures: u32) -> Option<Duration> {
    let doublings = failures.checked_sub(FAILURES_BEFORE_DELAY)?;
    // The exponent is capped so that the shift cannot overflow.
    Some(INITIAL_DELAY.saturating_mul(1 << doublings.min(10)).min(DELAY_MAX))
}

/// Starts one thread for every two cores.
async fn start_threads() -> std::io::Result<Vec<Background>> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    (0..cores.div_ceil(2)).map(|_| Background::start("passwords")).collect()
}

/// A slot in the queue, released on drop.
struct QueueSlot<'a> {
    waiting: &'a AtomicUsize,
    index: usize,
}

impl QueueSlot<'_> {
    fn acquire(waiting: &AtomicUsize) -> Result<QueueSlot<'_>, PasswordError> {
        // Create the slot first, so that dropping it undoes the increment if the queue is full.
        let slot = QueueSlot { waiting, index: waiting.fetch_add(1, Ordering::Relaxed) };
        if slot.index >= WAITING_MAX { Err(PasswordError::Busy) } else { Ok(slot) }
    }
}

impl Drop for QueueSlot<'_> {
    fn drop(&mut self) {
        self.waiting.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn passwords() -> Passwords {
        Passwords::new(4, &mut Rng::seeded(1))
    }

    #[tokio::test]
    async fn password_matches_only_its_own_hash() {
        let passwords = passwords();
        let hash = passwords.hash("secret".to_owned()).await.unwrap();
        assert!(hash.starts_with(b"$2"));

        // The second round hits the cache.
        for _ in 0..2 {
            assert_eq!(passwords.verify("u", "secret".to_owned(), Some(hash.clone())).await, Ok(true));
            assert_eq!(passwords.verify("u", "Secret".to_owned(), Some(hash.clone())).await, Ok(false));
            assert_eq!(passwords.verify("u", "secret".to_owned(), None).await, Ok(false));
        }

        let other = passwords.hash("secret".to_owned()).await.unwrap();
        assert_ne!(hash, other, "the salt is random");
        assert_eq!(passwords.verify("u", String::new(), Some("no hash".into())).await, Ok(false));
    }

    #[tokio::test]
    async fn password_limit_is_72_significant_bytes() {
        let passwords = passwords();
        let hash = passwords.hash("x".repeat(72)).await.unwrap();
        assert_eq!(passwords.verify("u", "x".repeat(71) + "y", Some(hash)).await, Ok(false));
        assert_eq!(passwords.hash("x".repeat(73)).await, Err(PasswordError::TooLong));
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_wrong_passwords_delay_only_that_user() {
        let passwords = passwords();
        let hash = passwords.hash("secret".to_owned()).await.unwrap();
        let attempt = async |user: &str, password: &str| {
            let started = tokio::time::Instant::now();
            let outcome = passwords.verify(user, password.to_owned(), Some(hash.clone())).await;
            (outcome, started.elapsed())
        };

        for guess in 0..100 {
            assert_eq!(attempt("u", &guess.to_string()).await.0, Ok(false));
        }

        assert!(attempt("u", "another").await.1 >= DELAY_MAX);
        assert!(attempt("other", "wrong").await.1 < DELAY_MAX);
        assert_eq!(attempt("other", "secret").await.0, Ok(true));
    }
}
