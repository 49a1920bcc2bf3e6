//! The cluster's feature level, which decides which replicated behavior is active. During an
//! upgrade, members of different versions apply the same log and must reach the same state. New
//! behavior therefore waits until every member knows it.
//!
//! # Changing replicated behavior
//!
//! - Add a constant below, with the level of the coming release as its value. Raise [`LATEST`] if
//!   that level was released before.
//! - In apply, take the new path only if `machine.level() >= THE_CONSTANT`, otherwise the old one.
//! - Write stored state that earlier versions do not know only under the same condition.
//! - Give new commands and fields their level in [`required`]. The server proposes no command above
//!   the cluster's level.
//!
//! The leader raises the level with a log entry once all started members have answered that they
//! know it. A new cluster reaches it within moments, an upgraded one when its last member is
//! replaced.

use bytes::Bytes;
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::{
    AlarmRequest, CompactionRequest, DeleteRangeRequest, PutRequest, TxnRequest,
};
use tenure_proto::internal::auth_change::Change;
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{
    AuthChange, AutoCompact, Command, CompactInternal, LeaseCheckpoint, LeaseExpire, LeaseGrant, LeaseRevoke,
    LevelRaise, MemberPublish, RecordEvents, RevisionAges, RevisionRaise,
};

use crate::change::Write;
use crate::records::Fatal;
use crate::stored;

/// The highest level that this version can apply.
pub const LATEST: u32 = 9;

/// Minimum level at which a proposal that reaches the log twice is applied only once: see
/// [`crate::Machine::deduplicate_proposal`].
pub const PROPOSALS_ONCE: u32 = 1;

/// Minimum level at which the server removes the history of its own keys by itself, and at which
/// its own entries are applied although the store is out of space: see [`crate::internal`].
pub const INTERNAL_HISTORY: u32 = 1;

/// Minimum level at which users and roles can be changed, and at which leases of the server's own
/// services are marked as such.
pub const AUTH: u32 = 2;

/// Minimum level at which the record of a change has the user who made it: see
/// [`crate::changed_by`].
pub const CHANGED_BY: u32 = 3;

/// Minimum level at which instances can be registered as remote, and policies can have a check.
/// Earlier versions drop both when they write such a record.
pub const REMOTE_INSTANCES: u32 = 4;

/// Minimum level at which acquisitions can be tracked. Earlier versions would grant a lock or start
/// a term while a revoked holder is still working.
pub const TRACKED_ACQUISITIONS: u32 = 5;

/// Minimum level at which a log entry can raise the revision after a recovery.
pub const REVISION_RAISE: u32 = 5;

/// Minimum level at which a lease without keys belongs to the user who granted it, and at which
/// sessions that earlier versions opened without authentication remain usable with it.
pub const LEASE_OWNERS: u32 = 5;

/// Minimum level at which the terms of elections have times. Earlier versions drop them when they
/// write a term again.
pub const TERM_TIMES: u32 = 5;

/// Minimum level at which drains can be persistent, and an operator's settings are saved for an
/// absent instance. Earlier versions drop the flag, and leave the saved settings outdated.
pub const INSTANCE_OVERRIDES: u32 = 5;

/// Minimum level at which a policy's health check can have a port, a server name, headers or TLS.
/// Earlier versions would run the check without them.
pub const CHECK_OPTIONS: u32 = 5;

/// Minimum level at which the key that signs tokens can be stored without enabling authentication.
pub const SIGNING_KEY_CHANGE: u32 = 5;

/// Minimum level at which only its owner can attach the first key to a lease, and at which the
/// owner of a session needs no permission for the keys that it already has.
pub const OWNER_RIGHTS: u32 = 6;

/// Minimum level at which the age of the history is replicated, and at which automatic compactions
/// keep the latest events of the v2 tree.
pub const RETENTION: u32 = 7;

/// Minimum level at which the drain of a host can be kept. Earlier versions would register its
/// instances without the drain.
pub const HOST_DRAINS: u32 = 7;

/// Minimum level at which the event history is recorded: see [`crate::events`].
pub const EVENT_HISTORY: u32 = 7;

/// Minimum level at which a lease can end with its last key: see [`crate::Lease::ends_with_keys`].
pub const LEASES_END_WITH_KEYS: u32 = 7;

/// Minimum level at which an election can have a quorum. Earlier versions would start a term
/// without it.
pub const ELECTION_QUORUM: u32 = 8;

/// Minimum level at which an election can list its replicas. Earlier versions would count and elect
/// any candidate.
pub const ELECTION_REPLICAS: u32 = 9;

/// Prefixes of the keys of tracked acquisitions. Earlier versions ignore revocations, and decide
/// differently who may revoke a lease that has the other two.
const TRACKING_KEYS: [&[u8]; 3] = [b"/_tenure/revoked/", b"/_tenure/slot/", b"/_tenure/notice/"];

/// Returns the minimum feature level at which a command may be proposed.
///
/// The patterns name every field, so that adding a field fails to compile until it is assigned a
/// level.
pub fn required(command: &Command) -> u32 {
    // The author needs no level here, because apply checks the level before using it.
    let Command { author: _, guards: _, claims, operation } = command;
    let for_claims = if claims.is_some() { AUTH } else { 0 };

    // No version can apply a command without an operation.
    operation.as_ref().map_or(u32::MAX, required_by_operation).max(for_claims)
}

fn required_by_operation(operation: &Operation) -> u32 {
    match operation {
        Operation::Put(put) => required_by_put(put),
        Operation::Txn(txn) => required_by_txn(txn),
        Operation::LeaseGrant(LeaseGrant { ends_with_keys: true, .. })
        | Operation::LeaseRevoke(LeaseRevoke { if_unused: true, .. }) => LEASES_END_WITH_KEYS,
        Operation::DeleteRange(DeleteRangeRequest { key: _, range_end: _, prev_kv: _ })
        | Operation::Compact(CompactionRequest { revision: _, physical: _ })
        | Operation::LeaseGrant(LeaseGrant { id: _, ttl: _, ends_with_keys: false })
        | Operation::LeaseRevoke(LeaseRevoke { id: _, if_unused: false })
        | Operation::LeaseExpire(LeaseExpire { term: _, leases: _ })
        | Operation::LeaseCheckpoint(LeaseCheckpoint { term: _, leases: _ })
        | Operation::Alarm(AlarmRequest { action: _, member_id: _, alarm: _ })
        | Operation::MemberPublish(MemberPublish { id: _, name: _, client_urls: _ }) => 0,
        // The proposer has checked that all members support the level. An earlier version that
        // joins later is meant to stop at this entry.
        Operation::LevelRaise(LevelRaise { level: _, members: _ }) => 0,
        Operation::CompactInternal(CompactInternal { revision: _ }) => INTERNAL_HISTORY,
        Operation::AutoCompact(AutoCompact { revision: _, internal_only: _, v2_revision: _ })
        | Operation::RevisionAges(RevisionAges { unix_ms: _, samples: _ }) => RETENTION,
        Operation::RecordEvents(RecordEvents {
            events: _,
            gaps: _,
            cursor: _,
            unix_ms: _,
            class_bytes_max: _,
            paused: _,
        }) => EVENT_HISTORY,
        Operation::RevisionRaise(RevisionRaise { revision: _, compact: _, completes_restore: _ }) => {
            REVISION_RAISE
        }
        Operation::AuthChange(AuthChange { change }) => match change {
            None
            | Some(
                Change::Enable(_)
                | Change::Disable(_)
                | Change::UserAdd(_)
                | Change::UserDelete(_)
                | Change::PasswordChange(_)
                | Change::UserGrantRole(_)
                | Change::UserRevokeRole(_)
                | Change::RoleAdd(_)
                | Change::RoleDelete(_)
                | Change::RoleGrantPermission(_)
                | Change::RoleRevokePermission(_),
            ) => AUTH,
            Some(Change::SigningKey(_)) => SIGNING_KEY_CHANGE,
        },
    }
}

fn required_by_put(put: &PutRequest) -> u32 {
    let PutRequest { key, value: _, lease: _, prev_kv: _, ignore_value: _, ignore_lease: _ } = put;
    if TRACKING_KEYS.iter().any(|prefix| key.starts_with(prefix)) { TRACKED_ACQUISITIONS } else { 0 }
}

fn required_by_txn(txn: &TxnRequest) -> u32 {
    let TxnRequest { compare: _, success, failure } = txn;
    let levels = success.iter().chain(failure).map(|operation| match &operation.request {
        Some(Request::RequestPut(put)) => required_by_put(put),
        Some(Request::RequestTxn(nested)) => required_by_txn(nested),
        Some(Request::RequestRange(_) | Request::RequestDeleteRange(_)) | None => 0,
    });
    levels.max().unwrap_or(0)
}

/// Returns an error if this version does not support the feature level. Applying entries at an
/// unsupported level would make this member diverge.
pub(crate) fn check(level: u32) -> Result<u32, Fatal> {
    if level <= LATEST {
        return Ok(level);
    }
    Err(Fatal(format!(
        "the cluster has feature level {level}, but this version supports only up to {LATEST}; upgrade this member"
    )))
}

/// Returns the write that persists the feature level.
pub(crate) fn write(level: u32) -> Write {
    Write::Meta {
        key: Bytes::from_static(stored::LEVEL),
        value: Some(Bytes::copy_from_slice(&level.to_be_bytes())),
    }
}

/// Decodes the stored feature level, and checks that this version supports it.
pub(crate) fn read(stored: &[u8]) -> Result<u32, Fatal> {
    let level = stored.try_into().map_err(|_| Fatal("the stored feature level is damaged".into()))?;
    check(u32::from_be_bytes(level))
}
