//! Tells whether this member serves clients, and if not, why. The steps of the start set the
//! reason. The log, the health endpoints and the status show it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::watch;

pub const NOT_SERVING: &str = "this member is not serving clients yet";

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Interval at which an unchanged reason is logged again.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Number of election timeouts after which a member that waits for others counts as blocked. An
/// ordinary start, even with an election, is faster.
const BLOCKED_AFTER: u32 = 3;
/// Time after which a start counts as slow, whatever it waits for.
const SLOW_AFTER: Duration = Duration::from_secs(3);

/// Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct Readiness(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// A copy of the phase for the path of every request.
    is_serving: AtomicBool,
    state: watch::Sender<State>,
    is_slow: watch::Sender<bool>,
}

#[derive(Clone, Debug, Default)]
struct State {
    phase: Phase,
    reason: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    /// The member makes progress by itself.
    #[default]
    Working,
    /// It depends on other members, or on the operator.
    Waiting,
    /// It has waited for longer than an ordinary start takes.
    Blocked,
    /// It lets a known time pass, during which no member of its cluster serves.
    Delayed,
    Serving,
}

impl Readiness {
    /// Records a step that ends by itself, such as loading the store.
    pub fn set_working(&self, reason: impl ToString) {
        self.0.state.send_replace(State { phase: Phase::Working, reason: reason.to_string() });
    }

    /// Records what this member needs from others.
    pub fn set_waiting(&self, reason: impl ToString) {
        self.0.state.send_modify(|state| {
            state.reason = reason.to_string();
            if matches!(state.phase, Phase::Working | Phase::Delayed) {
                state.phase = Phase::Waiting;
            }
        });
    }

    /// Records a deliberate delay, after which the cluster starts.
    pub fn set_delayed(&self, reason: impl ToString) {
        self.0.state.send_replace(State { phase: Phase::Delayed, reason: reason.to_string() });
    }

    pub fn set_serving(&self) {
        self.0.is_serving.store(true, Ordering::Release);
        self.0.state.send_replace(State { phase: Phase::Serving, reason: String::new() });
    }

    pub fn is_serving(&self) -> bool {
        self.0.is_serving.load(Ordering::Acquire)
    }

    /// Returns why this member does not serve clients, or `None` if it does.
    pub fn reason(&self) -> Option<String> {
        let state = self.0.state.borrow();
        (state.phase != Phase::Serving).then(|| state.reason.clone())
    }

    /// Returns the reason as a sentence for clients.
    pub fn message(&self) -> Option<String> {
        self.reason().map(|reason| format!("tenure: {NOT_SERVING}: {reason}"))
    }

    /// Waits until this member serves clients, or will not do so soon.
    pub async fn settled(&self) {
        self.wait_for(|phase| matches!(phase, Phase::Blocked | Phase::Delayed | Phase::Serving)).await;
    }

    /// Like [`Readiness::settled`], but waits no longer than an ordinary start takes.
    pub async fn settled_or_slow(&self) {
        let mut is_slow = self.0.is_slow.subscribe();
        tokio::select! {
            biased;
            () = self.settled() => {}
            _ = is_slow.wait_for(|is_slow| *is_slow) => {}
        }
    }

    /// Waits until this member serves clients, or needs help to do so.
    pub async fn serving_or_blocked(&self) {
        self.wait_for(|phase| matches!(phase, Phase::Blocked | Phase::Serving)).await;
    }

    pub fn is_delayed(&self) -> bool {
        self.0.state.borrow().phase == Phase::Delayed
    }

    async fn wait_for(&self, condition: impl Fn(Phase) -> bool) {
        // Cannot fail, because `self` holds the sender.
        let _ = self.0.state.subscribe().wait_for(|state| condition(state.phase)).await;
    }

    /// Logs the reason if the start takes longer than `election_timeout`, and notices that the member
    /// is blocked. Returns once it serves.
    pub async fn supervise(self, election_timeout: Duration) {
        let mut elapsed = Duration::ZERO;
        let mut waited = Duration::ZERO;
        let mut logged = (String::new(), Duration::ZERO);

        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let State { phase, reason } = self.0.state.borrow().clone();
            elapsed += CHECK_INTERVAL;
            self.0.is_slow.send_replace(elapsed >= SLOW_AFTER);
            waited = match phase {
                Phase::Serving => return,
                Phase::Working | Phase::Delayed => Duration::ZERO,
                Phase::Waiting | Phase::Blocked => waited + CHECK_INTERVAL,
            };

            if phase == Phase::Waiting && waited >= BLOCKED_AFTER * election_timeout {
                self.0.state.send_modify(|state| state.phase = Phase::Blocked);
            }

            let is_due = reason != logged.0 || elapsed >= logged.1 + LOG_INTERVAL;
            if is_due && (waited >= election_timeout || phase == Phase::Delayed) {
                tracing::warn!("not serving clients yet: {reason}");
            } else if is_due && phase == Phase::Working && elapsed >= LOG_INTERVAL {
                tracing::info!("not serving clients yet: {reason}");
            } else {
                continue;
            }
            logged = (reason, elapsed);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    const ELECTION: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn only_a_long_wait_for_others_blocks_the_member() {
        let readiness = Readiness::default();
        tokio::spawn(readiness.clone().supervise(ELECTION));

        readiness.set_working("loading");
        assert!(timeout(2 * ELECTION, readiness.settled_or_slow()).await.is_err());
        assert!(timeout(2 * ELECTION, readiness.settled_or_slow()).await.is_ok());
        assert!(timeout(60 * ELECTION, readiness.settled()).await.is_err());

        readiness.set_waiting("no leader");
        assert!(timeout(2 * ELECTION, readiness.settled()).await.is_err());
        readiness.set_waiting("still no leader");
        assert!(timeout(2 * ELECTION, readiness.settled()).await.is_ok());
        assert_eq!(readiness.reason().as_deref(), Some("still no leader"));

        readiness.set_serving();
        assert!(readiness.is_serving() && readiness.reason().is_none());
    }
}
