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

type AuthResult = Result<(), AuthRefusal>;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Access<'a> {
    /// Everything is allowed: authentication is off, or the caller has the role `root` or is the
    /// cluster itself.
    Full,
    /// The caller is not authenticated. It may do only what needs no permission at all.
    Anonymous,
    /// A user's name and rights.
    Limited(&'a str, &'a Rights),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Need {
    Read,
    Write,
}

impl Access<'_> {
    /// Requires that the caller is authenticated.
    pub fn any_user(self) -> AuthResult {
        if self == Access::Anonymous { Err(AuthRefusal::UserEmpty) } else { Ok(()) }
    }

    /// Requires the role `root`.
    pub fn root(self) -> AuthResult {
        match self {
            Access::Full => Ok(()),
            Access::Anonymous => Err(AuthRefusal::UserEmpty),
            Access::Limited(..) => Err(AuthRefusal::PermissionDenied),
        }
    }

    /// Requires that the caller may read the whole interval.
    pub fn read(self, interval: &Interval) -> AuthResult {
        let (key, range_end) = interval.as_request();
        self.keys(Need::Read, key, range_end)
    }

    pub fn range(self, request: &RangeRequest) -> AuthResult {
        self.keys(Need::Read, &request.key, &request.range_end)
    }

    /// Checks a read-only or a writing transaction. Both branches count, whichever is taken, and
    /// nested transactions too.
    pub fn txn(self, txn: &TxnRequest, leases: &Leases) -> AuthResult {
        if self == Access::Full {
            return Ok(());
        }

        for compare in &txn.compare {
            self.keys(Need::Read, &compare.key, &compare.range_end)?;
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(Request::RequestRange(range)) => self.range(range)?,
                Some(Request::RequestPut(put)) => self.put(put, leases)?,
                Some(Request::RequestDeleteRange(delete)) => self.delete_range(delete)?,
                Some(Request::RequestTxn(nested)) => self.txn(nested, leases)?,
                None => {}
            }
        }
        Ok(())
    }

    /// Requires that the caller may renew or revoke the lease, or attach keys to it: it must be
    /// allowed to write all attached keys.
    pub fn lease(self, lease: &Lease) -> AuthResult {
        self.lease_keys(lease, Need::Write)
    }

    /// Checks a request for a lease's remaining time. Only its keys need a permission.
    pub fn time_to_live(self, id: LeaseId, with_keys: bool, leases: &Leases) -> AuthResult {
        self.any_user()?;
        match leases.get(id).filter(|_| with_keys) {
            Some(lease) => self.lease_keys(lease, Need::Read),
            None => Ok(()),
        }
    }

    /// Checks the renewal or revocation of a lease. An unknown lease needs no permission.
    pub fn renew(self, id: LeaseId, leases: &Leases) -> AuthResult {
        if self == Access::Full {
            return Ok(());
        }

        self.any_user()?;
        leases.get(id).map_or(Ok(()), |lease| self.lease(lease))
    }

    /// Checks a request to list all leases. The caller must be allowed to read their keys.
    pub fn all_leases(self, leases: &Leases) -> AuthResult {
        self.any_user()?;
        if self == Access::Full {
            return Ok(());
        }

        leases.iter().try_for_each(|(_, lease)| self.lease_keys(lease, Need::Read))
    }

    /// Checks a command of the server's own services.
    pub fn claims(self, claims: &Claims, leases: &Leases) -> AuthResult {
        self.any_user()?;
        if claims.root {
            self.root()?;
        }

        for claim in &claims.keys {
            let mode = if claim.write { Need::Write } else { Need::Read };
            self.keys(mode, &claim.key, &claim.range_end)?;
        }

        let mut claimed = claims.leases.iter().filter_map(|id| leases.get(LeaseId(*id)));
        claimed.try_for_each(|lease| self.lease(lease))
    }

    /// Checks a command with its guards.
    pub fn command(self, command: &Command, leases: &Leases) -> AuthResult {
        let Some(operation) = command.operation.as_ref().filter(|_| self != Access::Full) else {
            return Ok(());
        };

        command.guards.iter().try_for_each(|guard| self.guard(guard))?;
        // The server's own services are authorized by their claims, not by the keys they write.
        if let Some(claims) = &command.claims {
            return self.claims(claims, leases);
        }

        match operation {
            Operation::Put(put) => self.put(put, leases),
            Operation::DeleteRange(delete) => self.delete_range(delete),
            Operation::Txn(txn) => self.txn(txn, leases),
            Operation::LeaseGrant(_) => self.any_user(),
            Operation::LeaseRevoke(revoke) => self.renew(LeaseId(revoke.id), leases),
            Operation::Compact(_)
            | Operation::CompactInternal(_)
            | Operation::LeaseExpire(_)
            | Operation::LeaseCheckpoint(_)
            | Operation::Alarm(_)
            | Operation::MemberPublish(_)
            | Operation::RevisionRaise(_)
            | Operation::LevelRaise(_)
            | Operation::AuthChange(_) => self.root(),
        }
    }

    fn put(self, put: &PutRequest, leases: &Leases) -> AuthResult {
        self.keys(Need::Write, &put.key, &[])?;
        if put.prev_kv {
            self.keys(Need::Read, &put.key, &[])?;
        }

        // An unknown lease is rejected later, with its own error.
        match leases.get(LeaseId(put.lease)) {
            Some(lease) => self.lease(lease),
            None => Ok(()),
        }
    }

    fn delete_range(self, delete: &DeleteRangeRequest) -> AuthResult {
        self.keys(Need::Write, &delete.key, &delete.range_end)?;
        if delete.prev_kv { self.keys(Need::Read, &delete.key, &delete.range_end) } else { Ok(()) }
    }

    /// Checks the caller's permission for a guard. Write access to a lock also allows guarding on
    /// it.
    fn guard(self, guard: &Compare) -> AuthResult {
        let may_write =
            is_internal(&guard.key) && self.keys(Need::Write, &guard.key, &guard.range_end).is_ok();
        if may_write { Ok(()) } else { self.keys(Need::Read, &guard.key, &guard.range_end) }
    }

    /// Checks a lease by its keys. Only the lease's owner may change one that has keys of the
    /// server's own services.
    fn lease_keys(self, lease: &Lease, mode: Need) -> AuthResult {
        let Access::Limited(name, _) = self else { return self.any_user() };
        let is_owner = match &lease.owner {
            LeaseOwner::User(owner) => **owner == *name,
            // The lease was granted while authentication was off. Its holder is a user by now, and
            // must not lose it.
            LeaseOwner::Unknown => true,
            LeaseOwner::Internal => false,
        };

        // A lease may have millions of keys. Usually one permission covers all that are not
        // internal.
        let internal_keys = internal::interval();
        let (internal_start, internal_end) = internal_keys.as_request();
        self.client_keys(mode, lease, &[], Excluded(internal_start))?;
        self.client_keys(mode, lease, internal_end, Unbounded)?;

        // The owner may read all internal keys of its lease. It may write the session's records,
        // but needs a permission for the keys of locks, elections and services.
        for key in lease.keys.range::<[u8], _>(internal_keys.bounds()) {
            match mode {
                Need::Read if is_owner => {}
                Need::Write if !is_owner => return Err(AuthRefusal::PermissionDenied),
                Need::Write if is_session_record(key) => {}
                Need::Read | Need::Write => self.keys(mode, key, &[])?,
            }
        }
        Ok(())
    }

    /// Checks the keys of a lease within the bounds, with one lookup per permission that they need.
    fn client_keys(self, mode: Need, lease: &Lease, start: &[u8], end: Bound<&[u8]>) -> AuthResult {
        let Access::Limited(_, rights) = self else { return self.any_user() };
        let first_from = |start: &[u8]| {
            let key = lease.keys.range::<[u8], _>((Included(start), Unbounded)).next();
            key.filter(|key| match end {
                Excluded(end) => key[..] < *end,
                _ => true,
            })
        };

        let mut next = first_from(start);
        while let Some(key) = next {
            self.keys(mode, key, &[])?;
            // Skip the other keys that the same permission covers.
            next = rights.end_of_permission(key, mode == Need::Write).and_then(first_from);
        }
        Ok(())
    }

    fn keys(self, mode: Need, key: &[u8], range_end: &[u8]) -> AuthResult {
        let allowed = match (self, mode) {
            (Access::Full, _) => true,
            (Access::Anonymous, _) => return Err(AuthRefusal::UserEmpty),
            (Access::Limited(_, rights), Need::Read) => rights.may_read(key, range_end),
            (Access::Limited(_, rights), Need::Write) => rights.may_write(key, range_end),
        };
        if allowed { Ok(()) } else { Err(AuthRefusal::PermissionDenied) }
    }
}
