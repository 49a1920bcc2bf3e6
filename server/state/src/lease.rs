//! The replicated state of leases: which exist, their TTLs and their keys. The leader's lessor
//! counts their time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Included, Unbounded};

use bytes::Bytes;
use prost::Message;
use tenure_proto::internal::StoredLease;

use crate::acquisition_keys::AcquisitionKeys;
use crate::change::{Key, LeaseId, Write};
use crate::outcome::Refusal;
use crate::{internal, stored};

/// Maximum TTL in seconds, as in etcd.
pub const TTL_MAX_S: i64 = 9_000_000_000;

#[derive(Clone, Debug, PartialEq)]
pub struct Lease {
    pub ttl_s: i64,
    /// Index of the entry that last set the lease's time. An expiry with another epoch is outdated.
    pub epoch: u64,
    /// Remaining seconds at the last checkpoint; 0: there was none.
    pub remaining_s: i64,
    pub keys: BTreeSet<Key>,
    pub acquisitions: AcquisitionKeys,
    pub owner: LeaseOwner,
    /// The server granted the lease only to expire keys, so no client would revoke it. It is
    /// removed once its last key is deleted or moves to another lease.
    pub ends_with_keys: bool,
}

/// Decides who may use a lease with keys of the server's own services.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum LeaseOwner {
    /// The lease was granted to a client while authentication was off.
    #[default]
    Unknown,
    User(Box<str>),
    /// The server's own services hold the lease, for example for a deadline. No client owns it.
    Internal,
}

impl Lease {
    /// Returns whether the lease was opened as a session.
    pub fn is_session(&self) -> bool {
        self.has_key_below(internal::SESSION_KEYS)
    }

    /// Returns whether the server's own services hold the lease, or have keys on it.
    pub fn is_internal(&self) -> bool {
        self.owner == LeaseOwner::Internal || self.has_key_below(internal::PREFIX)
    }

    pub(crate) fn has_key_below(&self, prefix: &[u8]) -> bool {
        self.keys
            .range::<[u8], _>((Included(prefix), Unbounded))
            .next()
            .is_some_and(|key| key.starts_with(prefix))
    }

    /// Returns the remaining TTL in seconds at the last checkpoint, or the full TTL if there is no
    /// checkpoint.
    pub fn logged_remaining_s(&self) -> i64 {
        if 0 < self.remaining_s && self.remaining_s < self.ttl_s { self.remaining_s } else { self.ttl_s }
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Leases {
    leases: BTreeMap<LeaseId, Lease>,
    /// The leases that end with their keys and have none.
    unused: BTreeSet<LeaseId>,
}

impl Leases {
    pub fn get(&self, id: LeaseId) -> Option<&Lease> {
        self.leases.get(&id)
    }

    pub fn len(&self) -> usize {
        self.leases.len()
    }

    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = (LeaseId, &Lease)> {
        self.leases.iter().map(|(id, lease)| (*id, lease))
    }

    /// Returns the leases from the id `first` on, in order.
    pub fn iter_from(&self, first: LeaseId) -> impl Iterator<Item = (LeaseId, &Lease)> {
        self.leases.range(first..).map(|(id, lease)| (*id, lease))
    }

    /// Returns the leases that end with their keys and have none, in order. Most of them are about
    /// to get their first key.
    pub fn unused(&self) -> &BTreeSet<LeaseId> {
        &self.unused
    }

    fn insert(&mut self, id: LeaseId, lease: Lease) {
        if lease.ends_with_keys {
            self.unused.insert(id);
        }
        self.leases.insert(id, lease);
    }

    pub(crate) fn grant(
        &mut self,
        id: LeaseId,
        ttl_s: i64,
        epoch: u64,
        owner: LeaseOwner,
        ends_with_keys: bool,
    ) -> Result<Write, Refusal> {
        if ttl_s > TTL_MAX_S {
            return Err(Refusal::LeaseTtlTooLarge);
        }
        // The id 0 means "no lease".
        if id.0 == 0 {
            return Err(Refusal::LeaseNotFound);
        }
        if self.leases.contains_key(&id) {
            return Err(Refusal::LeaseExists);
        }

        let lease = Lease {
            ttl_s,
            epoch,
            remaining_s: 0,
            keys: BTreeSet::new(),
            acquisitions: AcquisitionKeys::default(),
            owner,
            ends_with_keys,
        };
        let write = lease_write(id, &lease);
        self.insert(id, lease);
        Ok(write)
    }

    /// Stores a lease's remaining time. Returns `None` if the lease is gone or has another epoch.
    /// Otherwise moves the lease to `new_epoch`, which invalidates expiries and checkpoints
    /// proposed for the old one.
    pub(crate) fn checkpoint(
        &mut self,
        id: LeaseId,
        epoch: u64,
        remaining_s: i64,
        new_epoch: u64,
    ) -> Option<Write> {
        let lease = self.leases.get_mut(&id).filter(|lease| lease.epoch == epoch)?;
        // At least 1, because 0 means that there is no checkpoint.
        lease.remaining_s = remaining_s.clamp(1, lease.ttl_s.max(1));
        lease.epoch = new_epoch;
        Some(lease_write(id, lease))
    }

    pub(crate) fn remove(&mut self, id: LeaseId) -> Option<Lease> {
        debug_assert_eq!(
            self.unused.contains(&id),
            self.get(id).is_some_and(|lease| lease.ends_with_keys && lease.keys.is_empty())
        );
        self.unused.remove(&id);
        self.leases.remove(&id)
    }

    /// Moves a key between leases; 0 stands for none. `acquisition_id` is that of the key's new
    /// value, if it has one.
    pub(crate) fn move_key(&mut self, key: &Key, from: LeaseId, to: LeaseId, acquisition_id: Option<i64>) {
        if let Some(lease) = self.leases.get_mut(&from) {
            lease.keys.remove(key);
            lease.acquisitions.set(key, 0);
            if lease.ends_with_keys && lease.keys.is_empty() {
                self.unused.insert(from);
            }
        }
        if let Some(lease) = self.leases.get_mut(&to) {
            lease.keys.insert(key.clone());
            lease.acquisitions.set(key, acquisition_id.unwrap_or(0));
            self.unused.remove(&to);
        }
    }

    pub(crate) fn restore(&mut self, stored: StoredLease) {
        let StoredLease { id, ttl, epoch, remaining_ttl, owner, internal, ends_with_keys } = stored;
        let owner = if internal {
            LeaseOwner::Internal
        } else if owner.is_empty() {
            LeaseOwner::Unknown
        } else {
            LeaseOwner::User(owner.as_str().into())
        };

        let lease = Lease {
            ttl_s: ttl,
            epoch,
            remaining_s: remaining_ttl,
            keys: BTreeSet::new(),
            acquisitions: AcquisitionKeys::default(),
            owner,
            ends_with_keys,
        };
        self.insert(LeaseId(id), lease);
    }
}

/// Returns the write that persists a lease.
fn lease_write(id: LeaseId, lease: &Lease) -> Write {
    let stored = StoredLease {
        id: id.0,
        ttl: lease.ttl_s,
        epoch: lease.epoch,
        remaining_ttl: lease.remaining_s,
        owner: match &lease.owner {
            LeaseOwner::User(name) => name.to_string(),
            LeaseOwner::Unknown | LeaseOwner::Internal => String::new(),
        },
        internal: lease.owner == LeaseOwner::Internal,
        ends_with_keys: lease.ends_with_keys,
    };
    Write::Meta { key: stored::lease_key(id), value: Some(Bytes::from(stored.encode_to_vec())) }
}
