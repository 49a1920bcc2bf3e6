//! Remembers the certificates of recent callers, so that their expiry is announced.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

/// Time for which a certificate counts after its last connection has ended.
const RETENTION_MS: u64 = 3_600_000;
/// Number of certificates that are kept. Those that expire last are forgotten first.
const CERTIFICATES_MAX: usize = 1_024;

/// Keeps a certificate recent for as long as its connection holds this value.
pub type InUse = Arc<()>;

/// A certificate's expiry in Unix seconds, its common name, and the caller's address.
type Key = (i64, String, Option<IpAddr>);

#[derive(Default)]
pub struct RecentCallers(Mutex<BTreeMap<Key, Caller>>);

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
    /// Records a new connection. It replaces the user's older certificates from that address, unless
    /// they are in use.
    pub fn record(&self, name: String, address: Option<IpAddr>, expiry_s: i64) -> InUse {
        let mut callers = self.0.lock();
        callers.retain(|(other_expiry_s, other_name, other_address), caller| {
            (other_name, *other_address) != (&name, address)
                || *other_expiry_s >= expiry_s
                || caller.is_connected()
        });

        let caller = callers.entry((expiry_s, name, address)).or_default();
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
        callers.keys().next().map(|(expiry_s, name, _)| (*expiry_s, name.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_counts_while_it_is_connected_and_for_an_hour_afterwards() {
        let callers = RecentCallers::default();
        let connection = callers.record("patroni".into(), None, 100);
        assert_eq!(callers.earliest(0), Some((100, "patroni".into())));
        assert!(callers.earliest(2 * RETENTION_MS).is_some());

        drop(connection);
        assert!(callers.earliest(3 * RETENTION_MS - 1).is_some());
        assert_eq!(callers.earliest(3 * RETENTION_MS), None);
    }

    #[test]
    fn renewed_certificate_replaces_only_one_that_is_not_in_use() {
        let callers = RecentCallers::default();
        let forgotten_process = callers.record("patroni".into(), None, 100);
        callers.record("app".into(), None, 150);
        callers.record("patroni".into(), None, 200);
        assert_eq!(callers.earliest(0), Some((100, "patroni".into())));

        drop(forgotten_process);
        callers.record("patroni".into(), None, 200);
        assert_eq!(callers.earliest(0), Some((150, "app".into())));

        callers.record("app".into(), Some([10, 0, 0, 2].into()), 300);
        assert_eq!(callers.earliest(0), Some((150, "app".into())), "another host was renewed");
    }
}
