//! Store keys of replicated state other than clients' keys: a byte for the kind, then the identity.
//! `load` reads them.

use bytes::Bytes;

use crate::change::LeaseId;

pub const LEASE: u8 = b'l';
pub const ALARM: u8 = b'!';
pub const MEMBER: u8 = b'm';
/// A removed member. The value is empty.
pub const REMOVED: u8 = b'r';
/// The applied proposals of a member.
pub const PROPOSALS: u8 = b'p';
pub const USER: u8 = b'u';
pub const ROLE: u8 = b'R';
/// An entry of the event history. The keys of a class sort from the oldest.
pub const EVENT: u8 = b'e';
/// The cursor and the gaps of the event history.
pub const EVENT_PROGRESS: &[u8] = b"history-progress";
/// Settings of authentication.
pub const AUTH: &[u8] = b"auth";
/// The key with which members sign tokens. Backups omit it, so that they cannot be used to forge
/// tokens.
pub const SIGNING_KEY: &[u8] = b"auth-signing-key";
/// The cluster's feature level as a big-endian `u32`. 0 if absent.
pub const LEVEL: &[u8] = b"feature-level";
/// Revision up to which the history of internal keys was removed, as a big-endian `i64`. 0 if
/// absent.
pub const INTERNAL_FLOOR: &[u8] = b"internal-floor";
/// Floor of the v2 tree. If absent, that of internal keys applies.
pub const V2_FLOOR: &[u8] = b"v2-floor";
/// The age of the history. Restores omit it.
pub const REVISION_AGES: &[u8] = b"history-ages";
/// The revisions that raises have skipped. Restores omit them.
pub const SKIPS: &[u8] = b"skipped-revisions";
/// Present once a restored cluster has raised its revision. The value is empty.
pub const RESTORE_COMPLETED: &[u8] = b"completed-restore";
/// Revision and compaction floor. The component that commits writes them with each batch.
pub const APPLIED: &[u8] = b"applied";

pub(crate) fn lease_key(id: LeaseId) -> Bytes {
    key(LEASE, &id.0.to_be_bytes())
}

pub(crate) fn alarm_key(member: u64, alarm: i32) -> Bytes {
    key(ALARM, &[&member.to_be_bytes()[..], &alarm.to_be_bytes()[..]].concat())
}

pub fn member_key(member: u64) -> Bytes {
    key(MEMBER, &member.to_be_bytes())
}

pub(crate) fn proposals_key(member: u64) -> Bytes {
    key(PROPOSALS, &member.to_be_bytes())
}

pub(crate) fn removed_key(member: u64) -> Bytes {
    key(REMOVED, &member.to_be_bytes())
}

pub(crate) fn user_key(name: &str) -> Bytes {
    key(USER, name.as_bytes())
}

pub(crate) fn role_key(name: &str) -> Bytes {
    key(ROLE, name.as_bytes())
}

pub(crate) fn event_key(class: u32, (revision, sub): (i64, u32)) -> Bytes {
    key(EVENT, &[&class.to_be_bytes()[..], &revision.to_be_bytes(), &sub.to_be_bytes()].concat())
}

fn key(kind: u8, identity: &[u8]) -> Bytes {
    let mut bytes = Vec::with_capacity(1 + identity.len());
    bytes.push(kind);
    bytes.extend_from_slice(identity);
    bytes.into()
}
