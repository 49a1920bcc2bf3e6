//! The roles of the keys below the root, for readers that handle several recipes. docs/reference/key-layout.md
//! describes the keys.

use crate::key::ROOT;

pub use crate::election::keys::{KeyRole as ElectionKey, Timer};
pub use crate::lock::keys::Part as LockKey;
pub use crate::registry::keys::{InstanceKey, ParsedKey as RegistryKey, ServiceKey};

/// A key with the name of its lock, election or service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InternalKey {
    Session,
    /// Finds a session by its client key.
    Opened,
    /// The end of a closed or killed session.
    Ended,
    Revocation,
    Lock(String, LockKey),
    Election(String, ElectionKey),
    ElectionPolicy(String),
    Registry(RegistryKey),
    ServicePolicy(String),
    /// A service, and the id of an instance that has left it.
    Departure(String, String),
    /// The failed instances of a service, as version 0.4.0 stores them.
    Losses(String),
    HostDrain,
    /// A service that has had instances, and keeps its DNS name.
    FormerService(String),
    /// The time at which an instance of a service was last stopped.
    Stop(String),
    JobSchedule(String),
    JobRunner(String),
}

impl InternalKey {
    /// Returns `None` for other keys, and for those whose recipe is their only reader.
    pub fn parse(key: &[u8]) -> Option<InternalKey> {
        ROOT.parse(key, InternalKey::from_segments)
    }

    fn from_segments(segments: &[&str]) -> Option<InternalKey> {
        Some(match *segments {
            ["session", _] => InternalKey::Session,
            ["opened", _] => InternalKey::Opened,
            ["ended", _] => InternalKey::Ended,
            ["revoked", ..] => InternalKey::Revocation,
            ["lock", name, ref role @ ..] => InternalKey::Lock(name.into(), LockKey::parse(role)?),
            ["election", name, ref role @ ..] => {
                InternalKey::Election(name.into(), ElectionKey::parse(role)?)
            }
            ["elections", name] => InternalKey::ElectionPolicy(name.into()),
            ["registry", name, ref role @ ..] => InternalKey::Registry(RegistryKey::parse(name, role)?),
            ["services", name] => InternalKey::ServicePolicy(name.into()),
            ["departures", name, id] => InternalKey::Departure(name.into(), id.into()),
            ["losses", name] => InternalKey::Losses(name.into()),
            ["former", name] => InternalKey::FormerService(name.into()),
            ["stopped", name] => InternalKey::Stop(name.into()),
            ["job", name, "schedule"] => InternalKey::JobSchedule(name.into()),
            ["job", name, "runner", _] => InternalKey::JobRunner(name.into()),
            ["hosts", ..] => InternalKey::HostDrain,
            _ => return None,
        })
    }

    /// Returns whether the key's lease is a session, or a plain lease that serves as one.
    pub fn is_on_session(&self) -> bool {
        matches!(
            self,
            InternalKey::Session
                | InternalKey::Lock(_, LockKey::Holder { .. } | LockKey::Queued { .. } | LockKey::Broken(_))
                | InternalKey::Election(
                    _,
                    ElectionKey::Leader(_) | ElectionKey::Candidate { .. } | ElectionKey::Deposed
                )
        )
    }

    /// Returns whether this is a holder key, whose creation revision is a fencing token.
    pub fn is_holder(&self) -> bool {
        matches!(
            self,
            InternalKey::Lock(_, LockKey::Holder { .. }) | InternalKey::Election(_, ElectionKey::Leader(_))
        )
    }
}
