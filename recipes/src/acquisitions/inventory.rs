//! Finds a session's acquisitions among the keys of its lease. No index is stored that
//! could disagree with them.

use std::collections::BTreeSet;
use std::future::Future;

use bytes::Bytes;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::{Candidate, LockHolding, LockQueued, UpdateCandidateRequest};

use crate::election::pending_question;
use crate::key::ROOT;
use crate::layout::{ElectionKey, InternalKey};
use crate::lock::Owner;
use crate::lock::keys::{Keys, Part};
use crate::numbers::SessionId;
use crate::primitives::{Failure, Primitives};
use crate::reads::decode;

/// A store that can read the keys of a lease.
pub trait LeaseKeys: Primitives {
    /// Reads the keys of `lease` that start with one of `prefixes`, in one linearizable read.
    /// Returns the keys and the read revision, or `None` if the lease does not exist.
    fn lease_keys(
        &self,
        lease: i64,
        prefixes: &[Vec<u8>],
    ) -> impl Future<Output = Result<Option<(Vec<KeyValue>, i64)>, Failure>> + Send;

    /// Reads like [`LeaseKeys::lease_keys`], but may omit the keys that belong to none of the
    /// acquisitions `ids`. A store that can find those directly overrides it.
    fn acquisition_keys(
        &self,
        lease: i64,
        prefixes: &[Vec<u8>],
        _ids: &BTreeSet<i64>,
    ) -> impl Future<Output = Result<Option<(Vec<KeyValue>, i64)>, Failure>> + Send {
        self.lease_keys(lease, prefixes)
    }
}

/// The acquisitions of a session at one revision.
pub(super) struct Inventory {
    pub items: Vec<Item>,
    pub revision: i64,
}

/// One key of an acquisition. An acquisition of several locks has one per lock.
pub(super) struct Item {
    pub acquisition_id: i64,
    /// Name of the lock or election.
    pub name: String,
    /// Creation revision of the key, which is the token of a grant.
    pub created: i64,
    pub key: Bytes,
    pub role: Role,
    /// The open question to a candidate or leader.
    pub question: Option<Box<UpdateCandidateRequest>>,
}

pub(super) enum Role {
    Holder(Owner, LockHolding),
    Leader,
    /// A lock waiter, or a candidate. `keys` starts with the item's own key.
    Waiter {
        keys: Vec<Vec<u8>>,
    },
}

impl Inventory {
    /// Reads a session's acquisitions: those with these `ids`, or else all. Returns `None`
    /// if the session has ended.
    pub async fn read<P: LeaseKeys>(
        primitives: &P,
        session: SessionId,
        ids: Option<&BTreeSet<i64>>,
    ) -> Result<Option<Inventory>, Failure> {
        let prefixes = [ROOT.below(&["lock"]).0, ROOT.below(&["election"]).0];
        let found = match ids {
            Some(ids) => primitives.acquisition_keys(session.lease(), &prefixes, ids).await?,
            None => primitives.lease_keys(session.lease(), &prefixes).await?,
        };
        let Some((keys, revision)) = found else { return Ok(None) };

        let mut items = Vec::with_capacity(keys.len());
        for kv in &keys {
            // A damaged value must not fail the whole session's renewals.
            items.extend(decode_item(kv).ok().flatten());
        }
        items.retain(|item| ids.is_none_or(|ids| ids.contains(&item.acquisition_id)));
        Ok(Some(Inventory { items, revision }))
    }
}

/// Decodes the key of a holder, waiter, leader or candidate. Returns `None` for any other key.
fn decode_item(kv: &KeyValue) -> Result<Option<Item>, Failure> {
    let mut question = None;
    let mut of_candidate = |name: &str| {
        let candidate: Candidate = decode(kv)?;
        let acquisition_id = candidate.acquisition_id;
        question = pending_question(name, candidate);
        Ok::<_, Failure>(acquisition_id)
    };
    let (name, acquisition_id, role) = match InternalKey::parse(&kv.key) {
        Some(InternalKey::Lock(name, Part::Holder { owner, .. })) => {
            let holding: LockHolding = decode(kv)?;
            (name, holding.acquisition_id, Role::Holder(owner, holding))
        }
        Some(InternalKey::Lock(name, Part::Queued { owner, .. })) => {
            let LockQueued { acquisition_id, .. } = decode(kv)?;
            let keys = vec![kv.key.to_vec(), Keys::new(&name).place(&owner)];
            (name, acquisition_id, Role::Waiter { keys })
        }
        Some(InternalKey::Election(name, ElectionKey::Leader(_))) => {
            let acquisition_id = of_candidate(&name)?;
            (name, acquisition_id, Role::Leader)
        }
        Some(InternalKey::Election(name, ElectionKey::Candidate { .. })) => {
            let acquisition_id = of_candidate(&name)?;
            (name, acquisition_id, Role::Waiter { keys: vec![kv.key.to_vec()] })
        }
        _ => return Ok(None),
    };

    Ok(Some(Item { acquisition_id, name, created: kv.create_revision, key: kv.key.clone(), role, question }))
}
