//! Hashes and compares passwords with bcrypt, which takes 50 to 100 ms on purpose. It runs on
//! half of the cores with a bounded queue, so that many logins do not delay other requests. The
//! result of a comparison is remembered by a keyed digest. Clients that log in for each call then
//! cost little.

use std::mem::DropGuard;
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};

use aws_lc_rs::hmac;
use bytes::Bytes;
use tokio::sync::OnceCell;

use super::throttle::{Attempt, Digest, Throttle};
use crate::config::PASSWORD_BYTES_MAX;
use crate::runtime::background::{Background, Priority};
use crate::runtime::ids::Rng;

/// Maximum number of passwords that wait to be hashed or compared.
const WAITING_MAX: usize = 4_000;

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
    throttle: Throttle,
}

impl Passwords {
    /// Creates a password hasher. `cost` is the base-2 logarithm of bcrypt's rounds.
    pub fn new(cost: u32, rng: &mut Rng) -> Passwords {
        Passwords {
            cost,
            threads: OnceCell::new(),
            waiting: AtomicUsize::new(0),
            digest_key: hmac::Key::new(hmac::HMAC_SHA256, &rng.bytes::<32>()),
            throttle: Throttle::default(),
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

    /// Checks `password` against the bcrypt `hash` of `user`. `address` is that of the client.
    ///
    /// `hash` is `None` for an unknown user. The check then fails, but takes the usual time.
    pub async fn verify(
        &self,
        user: &str,
        password: String,
        hash: Option<Bytes>,
        address: Option<IpAddr>,
    ) -> Result<bool, PasswordError> {
        let hash = hash.unwrap_or_default();
        let attempt = Attempt {
            address: address.map(|address| address.to_canonical()),
            user: self.digest(&[user.as_bytes()]),
            password: self.digest(&[user.as_bytes(), &hash, password.as_bytes()]),
        };

        let cost = self.cost;
        let compare = move || {
            bcrypt::verify(&password, &String::from_utf8_lossy(&hash)).unwrap_or_else(|_| {
                // The user is unknown or has no usable hash. Hash anyway, so that the timing does
                // not reveal this.
                let _ = std::hint::black_box(bcrypt::hash_with_salt(&password, cost, [0; 16]));
                false
            })
        };

        // The thread records the result, so that it is kept if the client stops waiting.
        self.throttle
            .check(attempt, |verdict| self.run_in_background(move || *verdict.get_or_init(compare)))
            .await
    }

    /// Returns a cache key. It is an HMAC, so no password is cached.
    fn digest(&self, parts: &[&[u8]]) -> Digest {
        let mut context = hmac::Context::with_key(&self.digest_key);
        for part in parts {
            // The length makes the boundaries unambiguous.
            context.update(&part.len().to_be_bytes());
            context.update(part);
        }

        let tag = context.sign();
        std::array::from_fn(|index| tag.as_ref()[index])
    }

    /// Runs `work` on a hashing thread, starting the threads if needed. Fails if the queue is full.
    /// A failure of the threads is reported as `Busy` too.
    async fn run_in_background<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, PasswordError> {
        let position = self.waiting.fetch_add(1, Ordering::Relaxed);
        let _leave = DropGuard::new(&self.waiting, |waiting| _ = waiting.fetch_sub(1, Ordering::Relaxed));
        if position >= WAITING_MAX {
            return Err(PasswordError::Busy);
        }

        let threads = self.threads.get_or_try_init(start_threads).await;
        let threads = threads.map_err(|error| {
            tracing::warn!(%error, "cannot start the password hashing threads");
            PasswordError::Busy
        })?;

        let result = threads[position % threads.len()].run(work).await;
        result.map_err(|_| PasswordError::Busy)
    }
}

/// Starts one thread for every two cores.
async fn start_threads() -> std::io::Result<Vec<Background>> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    (0..cores.div_ceil(2)).map(|_| Background::start("passwords", Priority::Normal)).collect()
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
            assert_eq!(passwords.verify("u", "secret".to_owned(), Some(hash.clone()), None).await, Ok(true));
            assert_eq!(passwords.verify("u", "Secret".to_owned(), Some(hash.clone()), None).await, Ok(false));
            assert_eq!(passwords.verify("u", "secret".to_owned(), None, None).await, Ok(false));
        }

        let other = passwords.hash("secret".to_owned()).await.unwrap();
        assert_ne!(hash, other, "the salt is random");
        assert_eq!(passwords.verify("u", String::new(), Some("no hash".into()), None).await, Ok(false));
    }

    #[tokio::test]
    async fn hashing_has_the_priority_of_requests() {
        let priority = || rustix::process::getpriority_process(None).unwrap();
        assert_eq!(passwords().run_in_background(priority).await, Ok(priority()));
    }

    #[tokio::test]
    async fn password_limit_is_72_significant_bytes() {
        let passwords = passwords();
        let hash = passwords.hash("x".repeat(72)).await.unwrap();
        assert_eq!(passwords.verify("u", "x".repeat(71) + "y", Some(hash), None).await, Ok(false));
        assert_eq!(passwords.hash("x".repeat(73)).await, Err(PasswordError::TooLong));
    }
}
