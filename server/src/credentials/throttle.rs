//! Limits the rate at which passwords can be guessed, without locking out clients that know theirs.
//!
//! A *guess* is a password that has not been tried against a user's current hash. Each one closes
//! its queue for a while. That happens before the comparison, so parallel and cancelled attempts
//! gain nothing. A user has a queue for each [`Standing`], and an address has one place in them.
//! The queues are those of tokio's mutexes, which are fair and meant to be held while waiting.

use std::hash::Hash;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use moka::policy::EvictionPolicy;
use moka::sync::Cache;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::PasswordError;

/// Number of entries in each table. Beyond it, the least recently used one is dropped.
const ENTRIES_MAX: u64 = 10_000;
/// Idle time after which counts start anew, and after which everything else is forgotten.
const COUNT_IDLE: Duration = Duration::from_mins(1);
const ENTRY_IDLE: Duration = Duration::from_hours(7 * 24);
/// Number of guesses that cause no delay. The delay doubles with each further one.
const FREE_ATTEMPTS: u32 = 5;
const INITIAL_DELAY: Duration = Duration::from_millis(50);
/// Longest pause of a queue.
const DELAY_MAX: Duration = Duration::from_secs(1);
/// Delay of every refusal.
const REFUSAL_DELAY: Duration = Duration::from_millis(100);
// etcdctl has 2 s to try all endpoints, here seven, and then reports an outage instead of the wrong
// password. The pauses of the members' queues overlap, but the delays of their refusals add up.
const _: () = assert!(DELAY_MAX.as_millis() + 7 * REFUSAL_DELAY.as_millis() < 2_000);
const WAIT_MAX: Duration = Duration::from_secs(30);

pub type Digest = [u8; 32];
/// Whether a password is correct, once it has been compared.
type Verdict = Arc<OnceLock<bool>>;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Attempt {
    /// `None` for a Unix socket.
    pub address: Option<IpAddr>,
    pub user: Digest,
    /// Covers the user, its hash and the password.
    pub password: Digest,
}

/// The result of an address's latest queued attempt for a user.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Standing {
    #[default]
    Unknown,
    Right,
    Wrong,
}

pub struct Throttle {
    accepted: Cache<Attempt, ()>,
    verdicts: Cache<Digest, Verdict>,
    standings: Cache<(Digest, Option<IpAddr>), Arc<Mutex<Standing>>>,
    /// Each queue counts its guesses.
    queues: Cache<(Digest, Standing), Arc<Mutex<u32>>>,
    /// One comparison per address at a time, so that trying many users cannot occupy the threads.
    comparing: Cache<Option<IpAddr>, Arc<Mutex<()>>>,
}

impl Default for Throttle {
    fn default() -> Throttle {
        Throttle {
            accepted: table(ENTRY_IDLE),
            verdicts: table(ENTRY_IDLE),
            standings: table(ENTRY_IDLE),
            queues: table(COUNT_IDLE),
            comparing: table(COUNT_IDLE),
        }
    }
}

impl Throttle {
    /// Returns whether the password is correct. If that is not known, `compare` must set the verdict.
    pub async fn check<F>(
        &self,
        attempt: Attempt,
        compare: impl FnOnce(Verdict) -> F,
    ) -> Result<bool, PasswordError>
    where
        F: Future<Output = Result<bool, PasswordError>>,
    {
        // Other addresses must queue even with this password. Otherwise the lack of an immediate
        // response would tell them that a guess is wrong.
        if self.accepted.get(&attempt).is_some() {
            return Ok(true);
        }

        let is_repeated_failure =
            self.verdicts.get(&attempt.password).is_some_and(|known| known.get() == Some(&false));
        if !is_repeated_failure
            && timeout(WAIT_MAX, self.check_queued(attempt, compare))
                .await
                .map_err(|_| PasswordError::Busy)??
        {
            self.accepted.insert(attempt, ());
            return Ok(true);
        }

        // This only slows a client that retries in a loop. The queues limit the guesses.
        sleep(REFUSAL_DELAY).await;
        Ok(false)
    }

    async fn check_queued<F>(
        &self,
        attempt: Attempt,
        compare: impl FnOnce(Verdict) -> F,
    ) -> Result<bool, PasswordError>
    where
        F: Future<Output = Result<bool, PasswordError>>,
    {
        let Attempt { address, user, password } = attempt;
        let mut standing = self.standings.get_with((user, address), Arc::default).lock_owned().await;
        let mut guesses = self.queues.get_with((user, *standing), Arc::default).lock_owned().await;

        let verdict = self.verdicts.entry(password).or_default();
        if verdict.is_fresh() {
            // Set now, because the client may not wait for the result.
            *standing = Standing::Wrong;
            tokio::spawn(async move {
                sleep(delay(*guesses)).await;
                *guesses = guesses.saturating_add(1);
            });
        } else {
            drop(guesses);
        }

        let is_correct = match verdict.value().get() {
            Some(is_correct) => *is_correct,
            None => {
                let _guard = self.comparing.get_with(address, Arc::default).lock_owned().await;
                compare(verdict.into_value()).await?
            }
        };
        if is_correct {
            *standing = Standing::Right;
        }
        Ok(is_correct)
    }
}

fn table<K: Hash + Eq + Send + Sync + 'static, V: Clone + Send + Sync + 'static>(
    idle: Duration,
) -> Cache<K, V> {
    // The default policy may refuse a new entry, which would leave its user without a limit.
    Cache::builder()
        .max_capacity(ENTRIES_MAX)
        .eviction_policy(EvictionPolicy::lru())
        .time_to_idle(idle)
        .build()
}

fn delay(attempts: u32) -> Duration {
    let Some(excess) = attempts.checked_sub(FREE_ATTEMPTS) else { return Duration::ZERO };
    INITIAL_DELAY.saturating_mul(2_u32.saturating_pow(excess)).min(DELAY_MAX)
}
