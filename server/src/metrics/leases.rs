//! Metrics of leases: grants, renewals and ends, and how late expired leases were removed.

use std::time::Duration;

use tenure_state::Effect;

use super::{Counter, Histogram, Readable, Registry};

pub const TTL: &str = "etcd_debugging_lease_ttl_total";
pub const LATENESS: &str = "tenure_lease_expiry_lateness_seconds";

pub struct Leases {
    granted: Counter,
    ttl: Histogram,
    revoked: Counter,
    renewed: Counter,
    renewal_rounds: Counter,
    expired: Counter,
    lateness: Histogram,
    pub last_legacy_refusal: Readable,
}

impl Leases {
    pub fn new(registry: &Registry) -> Leases {
        let counter = |name, help| registry.counter((name, help), &[]);
        Leases {
            granted: counter("etcd_debugging_lease_granted_total", "Leases granted."),
            ttl: registry.histogram((TTL, "TTL of granted leases in seconds."), &[]),
            revoked: counter("etcd_debugging_lease_revoked_total", "Leases revoked or expired."),
            renewed: counter("etcd_debugging_lease_renewed_total", "Leases renewed by this member as the leader."),
            renewal_rounds: counter(
                "tenure_lease_renewal_rounds_total",
                "Batches of lease renewals processed by this member as the leader.",
            ),
            expired: counter(
                "etcd_debugging_server_lease_expired_total",
                "Expired leases removed by this member as the leader.",
            ),
            lateness: registry.histogram(
                (
                    LATENESS,
                    "Time from lease expiry to removal, measured on the leader. Includes a grace period of 0.2 s.",
                ),
                &[],
            ),
            last_legacy_refusal: registry.gauge(
                (
                    "tenure_legacy_login_refused_timestamp_seconds",
                    "Unix time at which this member last refused a renewal or the list of members to a Patroni before 4.1.1 without a valid login; 0 if never since its start.",
                ),
                &[],
            ).into(),
        }
    }

    /// Counts lease grants and removals. `overdue` is the time from a lease's expiry to its
    /// removal; it is set only on the leader, and only for a lease that expired.
    pub fn record(&self, effect: &Effect, overdue: Option<Duration>) {
        match effect {
            Effect::LeaseGranted { ttl_s, .. } => {
                self.granted.increment(1);
                self.ttl.record(*ttl_s as f64);
            }
            Effect::LeaseGone { .. } => {
                self.revoked.increment(1);
                if let Some(lateness) = overdue {
                    self.expired.increment(1);
                    self.lateness.record(lateness);
                }
            }
            Effect::LeaseCheckpointed { .. }
            | Effect::ExpiryDropped { .. }
            | Effect::Changed(_)
            | Effect::Compacted { .. }
            | Effect::RevisionRaised { .. }
            | Effect::InternalCompacted { .. }
            | Effect::AlarmRaised(_)
            | Effect::AlarmCleared(_)
            | Effect::MemberPublished { .. }
            | Effect::AuthChanged
            | Effect::MembersChanged { .. } => {}
        }
    }

    /// Counts one batch of renewals, and the leases in it.
    pub fn renewed(&self, leases: usize) {
        self.renewal_rounds.increment(1);
        self.renewed.increment(leases as u64);
    }
}
