//! The registry of services and their instances. An instance is a permanent record plus an `alive`
//! key on a lease that heartbeats renew. A heartbeat therefore writes nothing, and the end of the
//! lease is an event that everyone sees.
//!
//! ```text
//!  register ─► alive ──lease ends──► stale ─► lost ──deregister_after──► removed
//!                ▲                     │        │
//!                └─────heartbeat───────┴────────┘      many at once: protected, they stay stale (loss.rs)
//! ```
//!
//! Every transition is one transaction that compares what was read. Windows, deadlines and the
//! removal of lost instances are leases. Nothing here reads a clock; callers pass timestamps, which
//! are for display, and tell replacements from survivors in `departures.rs`.

mod checks;
mod control;
mod damping;
mod departures;
mod deregister;
mod detail;
mod drain;
mod follow;
mod former;
mod heartbeat;
mod host_drains;
mod hosts;
mod instance;
mod instance_state;
mod inventory;
pub(crate) mod keys;
mod limited_policy;
mod lookup;
mod loss;
mod mirror;
mod overrides;
mod policy;
mod projecting;
mod projection;
mod reconcile;
mod register;
mod remote;
mod retire;
mod selector;
mod standby;
mod stops;
mod validate;

use std::sync::{Arc, Mutex};

use crate::primitives::{Failure, Primitives};
use damping::Damping;

pub use checks::{KeyChange, ServiceCheck, affected};
pub use departures::DEPARTURES_MAX;
pub use follow::{Follow, Update};
pub use former::{NAME_RETENTION_S, seniority};
pub use hosts::{HostIndex, host_names};
pub use instance::FAILURES_KEPT;
pub use instance::StoredInstance;
pub use instance::{first_pass_unix_ms, is_starting};
pub use lookup::CachedService;
pub use mirror::{Delta, InstanceChange, Mirror};
pub use policy::Policy as EffectivePolicy;
pub use projection::prefix as projection_prefix;
pub use remote::{CheckedServices, interval_ms, timeout_ms, validate as validate_check};
pub use selector::{has_tag, selects};
pub use stops::{STOP_RETENTION_S, STOPS_MAX};
pub use validate::register as validate_registration;

/// Maximum number of heartbeats per message.
pub const HEARTBEATS_MAX: usize = 10_000;

/// Maximum number of attempts of one call after conflicts or lost responses.
const ATTEMPTS_MAX: usize = 32;

/// Functions that the registry's caller must supply.
#[derive(Clone)]
pub struct Dependencies {
    /// Returns an unused lease id.
    pub lease: Arc<dyn Fn() -> i64 + Send + Sync>,
    /// Returns the time as Unix milliseconds, for display.
    pub unix_ms: Arc<dyn Fn() -> i64 + Send + Sync>,
}

/// The registry. Clones share the reports counted for damping.
#[derive(Clone)]
pub struct Registry<P> {
    primitives: P,
    dependencies: Dependencies,
    damping: Arc<Mutex<Damping>>,
    /// The caller may not read the headers of health checks.
    is_limited: bool,
}

impl<P: Primitives> Registry<P> {
    pub fn new(primitives: P, dependencies: Dependencies) -> Registry<P> {
        Registry { primitives, dependencies, damping: Arc::default(), is_limited: false }
    }

    /// Returns a clone of the registry that accesses the store through `primitives`. The clone
    /// shares the health damping counters.
    pub fn on(&self, primitives: P) -> Registry<P> {
        Registry { primitives, ..self.clone() }
    }

    /// Sets whether the caller lacks the role `root`.
    pub fn limited(self, is_limited: bool) -> Registry<P> {
        Registry { is_limited, ..self }
    }

    fn now_unix_ms(&self) -> i64 {
        (self.dependencies.unix_ms)()
    }

    /// Grants a lease and returns its id and TTL in seconds.
    async fn grant_lease(&self, ttl_s: i64) -> Result<(i64, i64), Failure> {
        let mut attempts = Attempts::default();
        loop {
            let lease = (self.dependencies.lease)();
            match self.primitives.grant_for_keys(lease, ttl_s).await {
                Ok(ttl_s) => return Ok((lease, ttl_s)),
                // Retry with a new id. If a grant with a lost response succeeded, that lease simply
                // expires.
                Err(failure @ (Failure::LeaseExists | Failure::Unknown(_))) => {
                    attempts.record_failure(failure)?
                }
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Revokes an unused lease. Errors are ignored, because the lease expires anyway.
    async fn discard_lease(&self, lease: Option<i64>) {
        if let Some(lease) = lease {
            let _ = self.primitives.revoke(lease).await;
        }
    }
}

/// Counts the attempts of one call.
#[derive(Default)]
struct Attempts(usize);

impl Attempts {
    /// Counts an attempt that conflicted. Returns an error once no attempts are left.
    fn record_conflict(&mut self) -> Result<(), Failure> {
        self.record_failure(Failure::contended("too many concurrent changes to the instance; retry"))
    }

    /// Counts a failed attempt. Returns the failure once no attempts are left.
    fn record_failure(&mut self, failure: Failure) -> Result<(), Failure> {
        self.0 += 1;
        if self.0 >= ATTEMPTS_MAX { Err(failure) } else { Ok(()) }
    }
}
