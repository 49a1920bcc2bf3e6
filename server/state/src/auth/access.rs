//! Access of a caller at one state, and the permissions that each request needs. Commands, reads
//! and watches all use these functions, so that no request is checked differently from another.

use std::ops::Bound::{self, Excluded, Included, Unbounded};

use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{Claims, Command};

use super::{AuthRefusal, Rights};
use crate::change::LeaseId;
use crate::internal::{self, is_internal, is_session_record};
use crate::interval::Interval;
use crate::lease::{Lease, LeaseOwner, Leases};
use crate::level;

type AuthResult = Result<(), AuthRefusal>;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Access<'a> {
    /// Everything is allowed: authentication is off, or the caller has the role `root` or is the
    /// cluster itself.
    Full,
    /// The caller is not authenticated. It may do only what needs no permission at all.
    Anonymous,
    /// A user's name and rights, and the feature level whose rules apply.
    Limited { name: &'a str, rights: &'a Rights, level: u32 },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AccessMode {
    Read,
    Write,
}

impl Access<'_> {
    /// Requires that the caller is authenticated.
    pub fn require_user(self) -> AuthResult {
        if self == Access::Anonymous { Err(AuthRefusal::UserEmpty) } else { Ok(()) }
    }

    /// Requires the role `root`.
    pub fn require_root(self) -> AuthResult {
        match self {
            Access::Full => Ok(()),
            Access::Anonymous => Err(AuthRefusal::UserEmpty),
            Access::Limited { .. } => Err(AuthRefusal::PermissionDenied),
        }
    }

    /// Requires that the caller may read the whole interval.
    pub fn check_read(self, interval: &Interval) -> AuthResult {
        let (key, range_end) = interval.as_request();
        self.check_keys(AccessMode::Read, key, range_end)
    }

    pub fn check_range(self, request: &RangeRequest) -> AuthResult {
        self.check_keys(AccessMode::Read, &request.key, &request.range_end)
    }

    /// Checks the caller's permissions for a transaction: the compares, both branches (whichever is
    /// taken) and all nested transactions.
    pub fn check_txn(self, txn: &TxnRequest, leases: &Leases) -> AuthResult {
        if self == Access::Full {
            return Ok(());
        }

        for compare in &txn.compare {
            self.check_keys(AccessMode::Read, &compare.key, &compare.range_end)?;
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(Request::RequestRange(range)) => self.check_range(range)?,
                Some(Request::RequestPut(put)) => self.check_put(put, leases)?,
                Some(Request::RequestDeleteRange(delete)) => self.check_delete_range(delete)?,
                Some(Request::RequestTxn(nested)) => self.check_txn(nested, leases)?,
                None => {}
            }
        }
        Ok(())
    }

    /// Requires that the caller may write all keys of the lease. As in etcd, that is enough to attach
    /// further keys.
    fn check_lease(self, lease: &Lease) -> AuthResult {
        self.check_lease_keys(lease, AccessMode::Write)
    }

    /// Authorizes a `LeaseTimeToLive` request. Any authenticated user may read the TTL; listing the
    /// attached keys requires read permission on them.
    pub fn check_time_to_live(self, id: LeaseId, with_keys: bool, leases: &Leases) -> AuthResult {
        self.require_user()?;
        // An unknown lease has no keys to protect.
        match leases.get(id).filter(|_| with_keys) {
            Some(lease) => self.check_lease_keys(lease, AccessMode::Read),
            None => Ok(()),
        }
    }

    /// Checks the renewal or revocation of a lease. The caller must be allowed to write all its keys,
    /// or own it if it has none. An unknown lease needs no permission.
    pub fn check_lease_id(self, id: LeaseId, leases: &Leases) -> AuthResult {
        if self == Access::Full {
            return Ok(());
        }

        self.require_user()?;
        match leases.get(id) {
            Some(lease) if lease.keys.is_empty() => self.require_owner(lease),
            Some(lease) => self.check_lease(lease),
            None => Ok(()),
        }
    }

    /// Checks a request to list all leases. The caller must be allowed to read their keys.
    pub fn check_lease_list(self, leases: &Leases) -> AuthResult {
        self.require_user()?;
        if self == Access::Full {
            return Ok(());
        }

        leases.iter().try_for_each(|(_, lease)| self.check_lease_keys(lease, AccessMode::Read))
    }

    /// Checks that the caller has the permissions in `claims`. The lock, election and registry
    /// services use claims to declare the keys and leases that a command requires.
    pub fn check_claims(self, claims: &Claims, leases: &Leases) -> AuthResult {
        self.require_user()?;
        if claims.root {
            self.require_root()?;
        }

        for claim in &claims.keys {
            let mode = if claim.write { AccessMode::Write } else { AccessMode::Read };
            self.check_keys(mode, &claim.key, &claim.range_end)?;
        }

        // etcd's Lock and Election services attach clients' keys, under the rules of a put. The
        // server's own services need a session of the caller.
        let needs_owner = claims.keys.iter().all(|claim| is_internal(&claim.key));
        for lease in claims.leases.iter().filter_map(|id| leases.get(LeaseId(*id))) {
            if needs_owner {
                self.require_owner(lease)?;
            }
            self.check_lease(lease)?;
        }
        Ok(())
    }

    /// Checks the caller's permissions for a command's guards and operation.
    pub fn check_command(self, command: &Command, leases: &Leases) -> AuthResult {
        if self == Access::Full {
            return Ok(());
        }
        let Some(operation) = &command.operation else { return Ok(()) };

        command.guards.iter().try_for_each(|guard| self.check_guard(guard))?;
        // The server's own services are authorized by their claims, not by the keys they write.
        if let Some(claims) = &command.claims {
            return self.check_claims(claims, leases);
        }

        match operation {
            Operation::Put(put) => self.check_put(put, leases),
            Operation::DeleteRange(delete) => self.check_delete_range(delete),
            Operation::Txn(txn) => self.check_txn(txn, leases),
            Operation::LeaseGrant(_) => self.require_user(),
            Operation::LeaseRevoke(revoke) => self.check_lease_id(LeaseId(revoke.id), leases),
            Operation::Compact(_)
            | Operation::CompactInternal(_)
            | Operation::LeaseExpire(_)
            | Operation::LeaseCheckpoint(_)
            | Operation::Alarm(_)
            | Operation::MemberPublish(_)
            | Operation::RevisionRaise(_)
            | Operation::LevelRaise(_)
            | Operation::AuthChange(_) => self.require_root(),
        }
    }

    fn check_put(self, put: &PutRequest, leases: &Leases) -> AuthResult {
        self.check_keys(AccessMode::Write, &put.key, &[])?;
        if put.prev_kv {
            self.check_keys(AccessMode::Read, &put.key, &[])?;
        }

        // An unknown lease is rejected later, with its own error.
        match leases.get(LeaseId(put.lease)) {
            Some(lease) => self.check_lease(lease),
            None => Ok(()),
        }
    }

    fn check_delete_range(self, delete: &DeleteRangeRequest) -> AuthResult {
        self.check_keys(AccessMode::Write, &delete.key, &delete.range_end)?;
        if delete.prev_kv {
            self.check_keys(AccessMode::Read, &delete.key, &delete.range_end)
        } else {
            Ok(())
        }
    }

    /// Checks that the caller may read the keys that a guard compares. For internal keys, such as
    /// those of a lock, write permission is also sufficient.
    fn check_guard(self, guard: &Compare) -> AuthResult {
        let may_write = is_internal(&guard.key)
            && self.check_keys(AccessMode::Write, &guard.key, &guard.range_end).is_ok();
        if may_write { Ok(()) } else { self.check_keys(AccessMode::Read, &guard.key, &guard.range_end) }
    }

    /// Requires that the caller owns the lease. Requires nothing below [`level::LEASE_OWNERS`].
    fn require_owner(self, lease: &Lease) -> AuthResult {
        match self {
            Access::Limited { name, level, .. }
                if level >= level::LEASE_OWNERS && !owns(name, lease, level) =>
            {
                Err(AuthRefusal::PermissionDenied)
            }
            _ => self.require_user(),
        }
    }

    /// Checks that the caller has `mode` access to every key attached to the lease. A lease with
    /// internal keys may be modified only by its owner.
    fn check_lease_keys(self, lease: &Lease, mode: AccessMode) -> AuthResult {
        let Access::Limited { name, level, .. } = self else { return self.require_user() };
        let is_owner = owns(name, lease, level);

        // A lease may have millions of keys. Usually one permission covers all that are not
        // internal.
        let internal_keys = internal::interval();
        let (internal_start, internal_end) = internal_keys.as_request();
        self.check_client_keys(mode, lease, &[], Excluded(internal_start))?;
        self.check_client_keys(mode, lease, internal_end, Unbounded)?;

        // The owner may read all internal keys of its lease. It may write the session's records,
        // but needs a permission for the keys of locks, elections and services.
        for key in lease.keys.range::<[u8], _>(internal_keys.bounds()) {
            match mode {
                AccessMode::Read if is_owner => {}
                AccessMode::Write if !is_owner => return Err(AuthRefusal::PermissionDenied),
                AccessMode::Write if is_session_record(key) => {}
                AccessMode::Read | AccessMode::Write => self.check_keys(mode, key, &[])?,
            }
        }
        Ok(())
    }

    /// Checks access to the lease's keys from `start` to `end`. Needs one lookup per permitted
    /// range rather than one per key.
    fn check_client_keys(
        self,
        mode: AccessMode,
        lease: &Lease,
        start: &[u8],
        end: Bound<&[u8]>,
    ) -> AuthResult {
        let Access::Limited { rights, .. } = self else { return self.require_user() };
        let first_from = |start: &[u8]| {
            let key = lease.keys.range::<[u8], _>((Included(start), Unbounded)).next();
            key.filter(|key| match end {
                Excluded(end) => key[..] < *end,
                _ => true,
            })
        };

        let mut next = first_from(start);
        while let Some(key) = next {
            self.check_keys(mode, key, &[])?;
            // Skip the other keys that the same permission covers.
            next = rights.end_of_permission(key, mode == AccessMode::Write).and_then(first_from);
        }
        Ok(())
    }

    fn check_keys(self, mode: AccessMode, key: &[u8], range_end: &[u8]) -> AuthResult {
        let allowed = match (self, mode) {
            (Access::Full, _) => true,
            (Access::Anonymous, _) => return Err(AuthRefusal::UserEmpty),
            (Access::Limited { rights, .. }, AccessMode::Read) => rights.may_read(key, range_end),
            (Access::Limited { rights, .. }, AccessMode::Write) => rights.may_write(key, range_end),
        };
        if allowed { Ok(()) } else { Err(AuthRefusal::PermissionDenied) }
    }
}

/// Returns whether `user` counts as the owner of the lease. Every user does if the lease was
/// granted before authentication was enabled, so that its holder can still renew it.
fn owns(user: &str, lease: &Lease, level: u32) -> bool {
    match &lease.owner {
        LeaseOwner::User(owner) => **owner == *user,
        LeaseOwner::Unknown => true,
        // Earlier versions marked a session as internal if authentication was off.
        LeaseOwner::Internal => level >= level::LEASE_OWNERS && is_session(lease),
    }
}

fn is_session(lease: &Lease) -> bool {
    let mut keys = lease.keys.range::<[u8], _>((Included(internal::SESSION_KEYS), Unbounded));
    keys.next().is_some_and(|key| key.starts_with(internal::SESSION_KEYS))
}
