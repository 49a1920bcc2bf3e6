//! Notices that sessions are renewed, from their remaining times. A renewal is the only sign of life
//! of a candidate that answers no questions.

use std::collections::BTreeMap;
use std::time::Duration;

use tenure_recipes::{Failure, Primitives, SessionId};

use crate::api::header::Headers;
use crate::node::LocalStore;

/// Allowance for the time that a query takes.
const MARGIN: Duration = Duration::from_millis(100);
/// Time for which a renewal shows that its client is alive.
const FRESH: Duration = Duration::from_secs(1);

pub(super) struct Renewals {
    headers: Headers,
    store: LocalStore,
    /// The latest time at which each session expires unless it is renewed, by the Raft term in which
    /// that was seen: a new leader extends all leases.
    expiries: BTreeMap<(SessionId, u64), Duration>,
    seen_at: BTreeMap<SessionId, Duration>,
}

pub(super) struct Renewal {
    /// The usual time between two renewals.
    pub interval: Duration,
    /// The session was renewed since its first check.
    pub is_seen: bool,
    /// A client that works would have renewed it by now.
    pub is_late: bool,
}

impl Renewals {
    pub fn new(headers: Headers, store: LocalStore) -> Renewals {
        Renewals { headers, store, expiries: BTreeMap::new(), seen_at: BTreeMap::new() }
    }

    /// Starts again, but keeps the renewals of the last moment.
    pub fn forget_old(&mut self) {
        let now = self.store.now();
        self.expiries.clear();
        self.seen_at.retain(|_, seen_at| now < *seen_at + FRESH);
    }

    /// Looks at a session, and returns `None` if it has ended. Frequent checks notice renewals sooner.
    pub async fn check(&mut self, session: SessionId) -> Result<Option<Renewal>, Failure> {
        let seconds = |count: i64| Duration::from_secs(count.try_into().unwrap_or(0));
        let asked_at = self.store.now();
        let Some(left) = self.store.time_to_live(session.lease()).await? else { return Ok(None) };

        // The remaining time is rounded down to whole seconds.
        let latest = self.store.now() + seconds(left.remaining_s + 1);
        let expiry = self.expiries.entry((session, self.headers.leadership().term)).or_insert(latest);
        if left.remaining_s > 0 && asked_at + seconds(left.remaining_s) > *expiry + MARGIN {
            self.seen_at.entry(session).or_insert(asked_at);
        }
        *expiry = latest.min(*expiry);

        Ok(Some(Renewal {
            interval: seconds(left.granted_s) / 3,
            is_seen: self.seen_at.contains_key(&session),
            is_late: 2 * (left.remaining_s + 1) < left.granted_s,
        }))
    }
}
