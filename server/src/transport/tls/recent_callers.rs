//! Remembers the certificates of recent callers, so that their expiry is announced.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

/// Time for which a certificate counts after its last connection has ended.
const RETENTION_MS: u64 = 3_600_000;
/// Number of certificates that are kept. Those that expire last are forgotten first.
const CERTIFICATES_MAX: usize = 1_024;

/// Keeps a certificate recent for as long as its connection holds this value.
pub type InUse = Arc<()>;

/// The certificates by their expiry in Unix seconds, and their common name.
#[derive(Default)]
pub struct RecentCallers(Mutex<BTreeMap<(i64, String), Caller>>);

#[derive(Default)]
struct Caller {
    connections: InUse,
    /// When it was last known to be in use. `None` if that was after the last examination.
    used_ms: Option<u64>,
}

impl Caller {
    fn is_connected(&self) -> bool {
        Arc::strong_count(&self.connections) > 1
    }
}

impl RecentCallers {
    /// Records a new connection. It replaces the user's older certificates that are not in use.
    pub fn record(&self, name: String, expiry_s: i64) -> InUse {
        let mut callers = self.0.lock();
        callers.retain(|key, caller| key.1 != name || key.0 >= expiry_s || caller.is_connected());

        let caller = callers.entry((expiry_s, name)).or_default();
        caller.used_ms = None;
        let in_use = caller.connections.clone();
        if callers.len() > CERTIFICATES_MAX {
            callers.pop_last();
        }
        in_use
    }

    /// Returns the earliest expiry with its user. Must be called regularly, to notice ended connections.
    pub fn earliest(&self, now_ms: u64) -> Option<(i64, String)> {
        let mut callers = self.0.lock();
        callers.retain(|_, caller| {
            let used_ms = caller.used_ms.filter(|_| !caller.is_connected()).unwrap_or(now_ms);
            caller.used_ms = Some(used_ms);
            now_ms.saturating_sub(used_ms) < RETENTION_MS
        });
        callers.keys().next().cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_counts_while_it_is_connected_and_for_an_hour_afterwards() {
        let callers = RecentCallers::default();
        let connection = callers.record("patroni".into(), 100);
        assert_eq!(callers.earliest(0), Some((100, "patroni".into())));
        assert!(callers.earliest(2 * RETENTION_MS).is_some());

        drop(connection);
        assert!(callers.earliest(3 * RETENTION_MS - 1).is_some());
        assert_eq!(callers.earliest(3 * RETENTION_MS), None);
    }

    #[test]
    fn renewed_certificate_replaces_only_one_that_is_not_in_use() {
        let callers = RecentCallers::default();
        let forgotten_host = callers.record("patroni".into(), 100);
        callers.record("app".into(), 150);
        callers.record("patroni".into(), 200);
        assert_eq!(callers.earliest(0), Some((100, "patroni".into())));

        drop(forgotten_host);
        callers.record("patroni".into(), 200);
        assert_eq!(callers.earliest(0), Some((150, "app".into())));
    }
}
