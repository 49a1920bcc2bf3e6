//! Access of a caller at one state, and the permissions that each request needs. Commands, reads
//! and watches all use these functions, so that no request is checked differently from another.

use std::iter;
use std::ops::Bound::{self, Excluded, Included, Unbounded};

use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{Claims, Command};
use tenure_proto::range::prefix_end;

use super::{Auth, AuthRefusal, Rights};
use crate::change::{Key, LeaseId};
use crate::internal::{self, is_internal};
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
    /// A user's name and rights, the feature level whose rules apply, and all users.
    Limited { name: &'a str, rights: &'a Rights, level: u32, auth: &'a Auth },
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

    /// Requires that the caller may write all keys of the lease, as in etcd, or has opened it as a
    /// session. In that case it loses the keys that it may not write; see [`Self::forfeited_keys`].
    fn check_lease(self, lease: &Lease) -> AuthResult {
        if self.has_opened(lease) {
            return Ok(());
        }
        self.check_lease_keys(lease, AccessMode::Write)
    }

    /// Checks that the caller may attach keys of this range to the lease. They must neither give it
    /// control of another user's lease, nor keep that user from renewing it.
    fn check_attach(self, lease: &Lease, key: &[u8], range_end: &[u8]) -> AuthResult {
        self.check_lease(lease)?;
        let Access::Limited { level: level::OWNER_RIGHTS.., auth, .. } = self else { return Ok(()) };

        match &lease.owner {
            _ if lease.keys.is_empty() => self.require_owner(lease),
            LeaseOwner::User(owner)
                if !lease.keys.contains(key) && auth.denies_write(owner, key, range_end) =>
            {
                Err(AuthRefusal::PermissionDenied)
            }
            _ => Ok(()),
        }
    }

    /// Returns the keys that the caller may not write and that do not keep it from renewing its
    /// lease. A member that renews the lease must remove them, or the caller would keep its locks
    /// without a permission.
    pub fn forfeited_keys(self, lease: &Lease) -> impl Iterator<Item = &Key> {
        let denied = self.has_granted(lease).then(|| self.denied_keys(lease, AccessMode::Write));
        denied.into_iter().flatten().filter(|key| is_internal(key) || lease.is_session())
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
        if claims.root && !self.has_built_in_role(&claims.or_role) {
            self.require_root()?;
        }

        for claim in &claims.keys {
            let mode = if claim.write { AccessMode::Write } else { AccessMode::Read };
            self.check_keys(mode, &claim.key, &claim.range_end)?;
        }

        // etcd's Lock and Election services attach clients' keys, under the rules of a put. The
        // server's own services need a session of the caller.
        let client_keys = claims.keys.iter().find(|claim| !is_internal(&claim.key));
        for lease in claims.leases.iter().filter_map(|id| leases.get(LeaseId(*id))) {
            match client_keys {
                _ if claims.root => self.check_kill(lease)?,
                Some(claim) => self.check_attach(lease, &claim.key, &claim.range_end)?,
                None => self.require_owner(lease).and_then(|()| self.check_lease(lease))?,
            }
        }
        Ok(())
    }

    /// Returns whether the caller is a limited user with this one of the built-in roles.
    pub fn has_built_in_role(self, role: &str) -> bool {
        let Access::Limited { name, auth, .. } = self else { return false };
        auth.is_built_in(role) && auth.user(name).is_some_and(|user| user.roles.contains(role))
    }

    /// Requires that an operator may write all keys of a client's lease. The lease of a timer is
    /// root's, because ending it would skip a delay.
    fn check_kill(self, lease: &Lease) -> AuthResult {
        let is_of_client =
            lease.is_session() || lease.owner != LeaseOwner::Internal && !lease.keys.is_empty();
        let may_write = self.denied_keys(lease, AccessMode::Write).next().is_none();
        if is_of_client && may_write { Ok(()) } else { self.require_root() }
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
            | Operation::AutoCompact(_)
            | Operation::RevisionAges(_)
            | Operation::RecordEvents(_)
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
            Some(lease) => self.check_attach(lease, &put.key, &[]),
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

    /// Returns whether the lease is a session, and the caller the limited user who opened it. Always
    /// false below [`level::OWNER_RIGHTS`].
    pub fn has_opened(self, lease: &Lease) -> bool {
        self.has_granted(lease) && lease.is_session()
    }

    /// Returns whether the caller is the user who granted the lease. Always false below
    /// [`level::OWNER_RIGHTS`].
    fn has_granted(self, lease: &Lease) -> bool {
        let Access::Limited { name, level: level::OWNER_RIGHTS.., .. } = self else { return false };
        matches!(&lease.owner, LeaseOwner::User(owner) if **owner == *name)
    }

    /// Checks that the caller has `mode` access to every key attached to the lease. A lease with
    /// internal keys may be modified only by its owner.
    fn check_lease_keys(self, lease: &Lease, mode: AccessMode) -> AuthResult {
        let Access::Limited { name, level, .. } = self else { return self.require_user() };
        let is_owner = owns(name, lease, level);
        if mode == AccessMode::Write && !is_owner && lease.has_key_below(internal::PREFIX) {
            return Err(AuthRefusal::PermissionDenied);
        }

        // The owner may read all internal keys of its lease. A lease without a known owner is
        // protected only by the permissions for what it holds.
        let is_exempt = |key: &Key| match mode {
            _ if !is_internal(key) => false,
            AccessMode::Read => is_owner,
            AccessMode::Write => {
                self.has_granted(lease) || level >= level::OWNER_RIGHTS && internal::is_ended_grant(key)
            }
        };
        if self.denied_keys(lease, mode).all(is_exempt) { Ok(()) } else { Err(AuthRefusal::PermissionDenied) }
    }

    /// Returns the lease's keys to which a limited user has no `mode` access. Writing the records of
    /// a session needs no permission. A lease may have millions of keys, so this takes one lookup
    /// per permitted range rather than one per key.
    fn denied_keys(self, lease: &Lease, mode: AccessMode) -> impl Iterator<Item = &Key> {
        let first_from = |start: Bound<&[u8]>| lease.keys.range::<[u8], _>((start, Unbounded)).next();
        let for_write = mode == AccessMode::Write;

        let mut next = lease.keys.first();
        iter::from_fn(move || {
            let Access::Limited { rights, .. } = self else { return None };
            loop {
                let key = next?;
                if self.check_keys(mode, key, &[]).is_ok() {
                    next = rights.end_of_permission(key, for_write).and_then(|end| first_from(Included(end)));
                } else if for_write && let Some(prefix) = internal::session_record_prefix(key) {
                    next = first_from(Included(&prefix_end(prefix)));
                } else {
                    next = first_from(Excluded(key));
                    return Some(key);
                }
            }
        })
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
        LeaseOwner::Internal => level >= level::LEASE_OWNERS && lease.is_session(),
    }
}
