//! Validates a request to acquire, and decides which holders can share a lock.

use std::collections::BTreeMap;

use tenure_proto::tenure::v1::{LockMode, LockPolicy, LockRecord, LockSpec};

use super::keys::Owner;
use crate::check;
use crate::refusal::{Reason, Refusal};

/// Maximum number of locks per acquisition. All their conditions and changes must fit into one
/// transaction.
pub const LOCKS_MAX: usize = 8;
/// Maximum number of waiters per lock, unless its policy sets a smaller one.
pub const QUEUE_MAX: u32 = 100_000;
pub const PERMITS_MAX: u32 = 1_000_000;
/// Maximum lock delay in seconds.
pub const DELAY_S_MAX: i64 = 3_600;

/// A request to acquire locks, all of them or none.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LockRequest {
    pub locks: Vec<LockSpec>,
    pub owner: Owner,
    /// `None`: the locks' policies decide.
    pub delay_s: Option<i64>,
    pub labels: BTreeMap<String, String>,
    /// For display only.
    pub unix_ms: i64,
    /// 0: untracked.
    pub acquisition_id: i64,
    /// Notify the session when a tracked request leaves the queue.
    pub notify: bool,
    /// The caller will not wait for ever. For the list of problems only.
    pub has_deadline: bool,
}

impl LockRequest {
    /// Validates the request and returns it normalised, with the locks ordered by name.
    pub fn checked(mut self) -> Result<LockRequest, Refusal> {
        self.owner.check()?;
        check::printable(Reason::IdInvalid, "the owner id", &self.owner.id)?;
        check::labels(&self.labels)?;
        check::printable_labels(&self.labels)?;
        if let Some(delay_s) = self.delay_s {
            delay(delay_s)?;
        }

        if self.locks.is_empty() || self.locks.len() > LOCKS_MAX {
            let text =
                format!("a request must name between 1 and {LOCKS_MAX} locks, got {}", self.locks.len());
            return Err(Refusal::new(Reason::Invalid, text));
        }

        self.locks.iter_mut().try_for_each(normalize_spec)?;
        self.locks.sort_by(|a, b| a.name.cmp(&b.name));
        if self.locks.windows(2).any(|pair| pair[0].name == pair[1].name) {
            return Err(Refusal::new(
                Reason::Invalid,
                "the request names a lock twice; remove the duplicate",
            ));
        }

        Ok(self)
    }
}

impl Owner {
    pub fn check(&self) -> Result<(), Refusal> {
        check::session(self.session)?;
        check::id("owner", &self.id)
    }
}

/// Validates a lock delay in seconds.
pub fn delay(delay_s: i64) -> Result<(), Refusal> {
    if (0..=DELAY_S_MAX).contains(&delay_s) {
        return Ok(());
    }
    let text = format!("lock delay must be between 0 and {DELAY_S_MAX} seconds, got {delay_s}");
    Err(Refusal::new(Reason::Invalid, text))
}

/// Validates a lock's policy.
pub fn policy(policy: &LockPolicy) -> Result<(), Refusal> {
    delay(policy.delay_s)?;
    if policy.capacity > PERMITS_MAX || policy.queue_max > QUEUE_MAX {
        let text = format!(
            "capacity must be at most {PERMITS_MAX} and queue_max at most {QUEUE_MAX}, got {} and {}",
            policy.capacity, policy.queue_max
        );
        return Err(Refusal::new(Reason::Invalid, text));
    }
    Ok(())
}

/// Validates a lock's mode and permits, and fills in defaults.
fn normalize_spec(spec: &mut LockSpec) -> Result<(), Refusal> {
    check::name("lock", &spec.name)?;
    check::printable(Reason::NameInvalid, "the lock name", &spec.name)?;
    let Ok(mode) = LockMode::try_from(spec.mode) else {
        return Err(Refusal::new(Reason::Invalid, format!("invalid lock mode {}", spec.mode)));
    };

    if mode != LockMode::Permits {
        if spec.permits > 0 || spec.capacity > 0 {
            let text = "permits and capacity require mode PERMITS; omit them or set the mode";
            return Err(Refusal::new(Reason::Invalid, text));
        }
        return Ok(());
    }

    spec.permits = spec.permits.max(1);
    if spec.permits > PERMITS_MAX || spec.capacity > PERMITS_MAX {
        let text = format!(
            "permits and capacity must be at most {PERMITS_MAX}, got {} and {}",
            spec.permits, spec.capacity
        );
        return Err(Refusal::new(Reason::Invalid, text));
    }
    Ok(())
}

/// Sets `spec.capacity` from the policy, else from the lock's record, else from the request. Fails
/// if the request names another capacity, or wants more permits than there are.
pub fn settle_capacity(spec: &mut LockSpec, policy: &LockPolicy, record: &LockRecord) -> Result<(), Refusal> {
    if spec.mode() != LockMode::Permits {
        return Ok(());
    }

    let configured = if policy.capacity > 0 { policy.capacity } else { record.capacity };
    if configured > 0 && spec.capacity > 0 && spec.capacity != configured {
        let text = format!(
            "lock {:?} has {configured} permits, not {}; request that capacity or change the lock's policy",
            spec.name, spec.capacity
        );
        return Err(Refusal::new(Reason::CapacityMismatch, text).with("capacity", configured));
    }

    spec.capacity = if configured > 0 { configured } else { spec.capacity };
    if spec.capacity == 0 {
        let text = format!("lock {:?} has no capacity in the request or in its policy", spec.name);
        return Err(Refusal::new(Reason::CapacityMismatch, text).with("capacity", 0));
    }
    if spec.permits > spec.capacity {
        let text = format!(
            "requested {} permits, which exceeds the capacity ({}) of lock {:?}",
            spec.permits, spec.capacity, spec.name
        );
        return Err(Refusal::new(Reason::CapacityMismatch, text).with("capacity", spec.capacity));
    }
    Ok(())
}

/// Returns whether the lock can be granted in this mode beside its current holders, ignoring the
/// queue.
pub fn admits(record: &LockRecord, spec: &LockSpec) -> bool {
    if record.delay_lease != 0 {
        return false;
    }

    match spec.mode() {
        LockMode::Exclusive => record.holders == 0,
        LockMode::Shared => record.holders == 0 || record.mode() == LockMode::Shared,
        LockMode::Permits => {
            let capacity = if record.capacity > 0 { record.capacity } else { spec.capacity };
            (record.holders == 0 || record.mode() == LockMode::Permits)
                && spec.permits <= capacity.saturating_sub(record.permits_used)
        }
    }
}

/// Returns whether `locks` requests more permits of lock `name` than its capacity. This can happen
/// to a waiter after the capacity was reduced.
pub(super) fn exceeds_capacity(name: &str, record: &LockRecord, locks: &[LockSpec]) -> bool {
    record.capacity > 0 && locks.iter().any(|spec| spec.name == name && spec.permits > record.capacity)
}
