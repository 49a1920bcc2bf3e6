//! A service's policy with its defaults filled in.

use prost::Message;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::registry::DEFAULT_TTL_S;
use tenure_proto::tenure::v1::ServicePolicy;

use super::remote;
use crate::check;
use crate::refusal::{Reason, Refusal};

/// The effective policy, in which unset fields have been replaced by their defaults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    pub ttl_s: i64,
    pub up: u32,
    pub down: u32,
    pub deregister_after_s: i64,
    pub min_available: u32,
    pub max_loss_percent: u32,
    pub protect_min: u32,
    pub window_s: i64,
    pub max_protect_s: i64,
    /// The policy sets no `max_loss_percent`, so one live instance rules out a protection.
    pub(super) prefers_live: bool,
    /// The policy sets no `window_s`, so an instance with a longer TTL extends it.
    pub(super) extends_window: bool,
}

const DEFAULT_UP: u32 = 1;
const DEFAULT_DOWN: u32 = 2;
/// Multiple of the TTL.
const DEFAULT_DEREGISTER_AFTER_TTLS: i64 = 10;
const DEFAULT_MAX_LOSS_PERCENT: u32 = 40;
const DEFAULT_PROTECT_MIN: u32 = 3;
const DEFAULT_MAX_PROTECT_S: i64 = 600;

const REPORTS_MAX: u32 = 100;
const DEREGISTER_AFTER_S_MAX: i64 = 30 * 86_400;

impl Policy {
    /// Builds the effective policy, in which a field of 0 selects its default.
    pub fn from_message(policy: &ServicePolicy) -> Policy {
        let i64_or = |value: i64, default: i64| if value > 0 { value } else { default };
        let u32_or = |value: u32, default: u32| if value > 0 { value } else { default };

        let ttl_s = i64_or(policy.ttl_s, DEFAULT_TTL_S);
        Policy {
            ttl_s,
            up: u32_or(policy.up, DEFAULT_UP),
            down: u32_or(policy.down, DEFAULT_DOWN),
            deregister_after_s: i64_or(policy.deregister_after_s, DEFAULT_DEREGISTER_AFTER_TTLS * ttl_s),
            min_available: policy.min_available,
            max_loss_percent: u32_or(policy.max_loss_percent, DEFAULT_MAX_LOSS_PERCENT),
            protect_min: u32_or(policy.protect_min, DEFAULT_PROTECT_MIN),
            window_s: i64_or(policy.window_s, ttl_s),
            max_protect_s: i64_or(policy.max_protect_s, DEFAULT_MAX_PROTECT_S),
            prefers_live: policy.max_loss_percent == 0,
            extends_window: policy.window_s == 0,
        }
    }

    /// Decodes a stored policy and fills in the defaults. A missing or malformed value gives the
    /// default policy.
    pub fn from_stored(kv: Option<&KeyValue>) -> Policy {
        Policy::from_message(&decode(kv))
    }
}

/// Decodes a stored policy without filling in defaults. A missing or malformed value gives an empty
/// policy.
pub fn decode(kv: Option<&KeyValue>) -> ServicePolicy {
    kv.and_then(|kv| ServicePolicy::decode(kv.value.clone()).ok()).unwrap_or_default()
}

/// Validates a policy's durations, report counts and health check. Each of these numbers may be 0,
/// which selects its default.
pub fn validate(policy: &ServicePolicy) -> Result<(), Refusal> {
    let seconds = [
        ("ttl_s", policy.ttl_s, check::TTL_S_MAX),
        ("deregister_after_s", policy.deregister_after_s, DEREGISTER_AFTER_S_MAX),
        ("window_s", policy.window_s, check::TTL_S_MAX),
        ("max_protect_s", policy.max_protect_s, check::TTL_S_MAX),
    ];
    for (name, value, max) in seconds {
        if !(0..=max).contains(&value) {
            let text = format!("policy field {name} must be between 0 and {max}, got {value}");
            return Err(Refusal::new(Reason::TtlOutOfRange, text));
        }
    }

    for (name, value) in [("up", policy.up), ("down", policy.down)] {
        if value > REPORTS_MAX {
            let text = format!("policy field {name} must be between 0 and {REPORTS_MAX}, got {value}");
            return Err(Refusal::new(Reason::Invalid, text));
        }
    }

    policy.check.as_ref().map_or(Ok(()), remote::validate)
}
