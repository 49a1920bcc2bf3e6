//! Describes a log entry as JSON. Each field is copied by name, so that password hashes and signing
//! keys, and any secret that a later version adds, stay out of the dump.

use serde_json::{Value, json};
use tenure_data::entry::Payload;
use tenure_disk::wal::LogId;
use tenure_proto::etcdserverpb::compare::TargetUnion;
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use tenure_proto::internal::auth_change::Change;
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{Command, Membership};

use crate::output::{bytes_json, lease_json};

/// The kind of an entry that this version cannot decode.
pub const UNKNOWN: &str = "unknown";

pub struct Entry {
    pub kind: &'static str,
    /// The authenticated user that sent the command.
    pub user: Option<String>,
    /// An object with the command's arguments.
    pub fields: Value,
    operation: Option<Operation>,
}

impl Entry {
    /// Decodes a log entry. A payload that cannot be decoded yields the kind `UNKNOWN`.
    pub fn decode(id: LogId, payload: Vec<u8>) -> Entry {
        let size = payload.len();
        let plain = |kind, fields| Entry { kind, user: None, fields, operation: None };

        let decoded = match Payload::decode(id, payload.into()) {
            Ok(Payload::Blank) => Some(plain("blank", json!({ "leader": hex(id.node) }))),
            Ok(Payload::Membership(membership)) => Some(plain("membership", describe_members(&membership))),
            Ok(Payload::Command(proposal)) => {
                proposal.command(id.index).ok().and_then(|(command, _)| Entry::from_command(command))
            }
            Err(_) => None,
        };
        decoded.unwrap_or_else(|| plain(UNKNOWN, json!({ "bytes": size })))
    }

    fn from_command(command: Command) -> Option<Entry> {
        let (kind, mut fields) = describe_operation(command.operation.as_ref()?)?;
        if !command.guards.is_empty() {
            fields["guards"] = command.guards.iter().map(describe_compare).collect();
        }

        let user = command.author.map(|author| author.user).filter(|user| !user.is_empty());
        Some(Entry { kind, user, fields, operation: command.operation })
    }

    /// Returns whether the entry can put or delete `key` or, with `is_prefix`, a key below it.
    pub fn writes(&self, key: &[u8], is_prefix: bool) -> bool {
        let filter = KeyFilter { key, is_prefix };
        match &self.operation {
            Some(Operation::Put(put)) => filter.matches(&put.key, &[]),
            Some(Operation::DeleteRange(delete)) => filter.matches(&delete.key, &delete.range_end),
            Some(Operation::Txn(txn)) => filter.matches_txn(txn),
            _ => false,
        }
    }
}

struct KeyFilter<'a> {
    key: &'a [u8],
    is_prefix: bool,
}

impl KeyFilter<'_> {
    /// Returns whether a range, in etcd's notation, contains a selected key.
    fn matches(&self, start: &[u8], end: &[u8]) -> bool {
        let starts_inside = start == self.key || (self.is_prefix && start.starts_with(self.key));
        let contains_key = start <= self.key && (end == [0] || self.key < end);
        starts_inside || contains_key
    }

    fn matches_txn(&self, txn: &TxnRequest) -> bool {
        txn.success.iter().chain(&txn.failure).any(|operation| match &operation.request {
            Some(Request::RequestPut(put)) => self.matches(&put.key, &[]),
            Some(Request::RequestDeleteRange(delete)) => self.matches(&delete.key, &delete.range_end),
            Some(Request::RequestTxn(nested)) => self.matches_txn(nested),
            Some(Request::RequestRange(_)) | None => false,
        })
    }
}

fn hex(id: u64) -> String {
    format!("{id:x}")
}

fn describe_members(membership: &Membership) -> Value {
    let members = membership.nodes.iter().map(|node| {
        let is_voter = membership.configs.iter().any(|voters| voters.ids.contains(&node.id));
        json!({ "id": hex(node.id), "peerUrls": node.peer_urls, "voter": is_voter })
    });
    json!({ "members": members.collect::<Value>() })
}

/// Returns an operation's entry type and fields, or `None` for an authentication change that is
/// empty or unknown to this version.
fn describe_operation(operation: &Operation) -> Option<(&'static str, Value)> {
    Some(match operation {
        Operation::Put(put) => ("put", describe_put(put)),
        Operation::DeleteRange(delete) => ("delete", describe_delete(delete)),
        Operation::Txn(txn) => ("txn", describe_txn(txn)),
        Operation::Compact(compact) => ("compact", json!({ "revision": compact.revision })),
        Operation::CompactInternal(compact) => ("compact-internal", json!({ "revision": compact.revision })),
        Operation::AutoCompact(compact) => {
            let kind = if compact.internal_only { "compact-internal" } else { "compact" };
            (kind, json!({ "revision": compact.revision, "v2Revision": compact.v2_revision }))
        }
        Operation::RevisionAges(ages) => ("revision-ages", json!({ "samples": ages.samples.len() })),
        Operation::RecordEvents(record) => ("record-events", json!({ "events": record.events.len() })),
        Operation::RevisionRaise(raise) => {
            ("revision-raise", json!({ "revision": raise.revision, "compact": raise.compact }))
        }

        Operation::LeaseGrant(grant) => {
            ("lease-grant", json!({ "lease": lease_json(grant.id), "ttl": grant.ttl }))
        }
        Operation::LeaseRevoke(revoke) => ("lease-revoke", json!({ "lease": lease_json(revoke.id) })),
        Operation::LeaseExpire(expire) => {
            let leases: Value = expire.leases.iter().map(|lease| lease_json(lease.id)).collect();
            ("lease-expire", json!({ "leases": leases }))
        }
        Operation::LeaseCheckpoint(checkpoint) => {
            let leases = checkpoint.leases.iter();
            let leases =
                leases.map(|lease| json!({ "lease": lease_json(lease.id), "ttl": lease.remaining_ttl }));
            ("lease-checkpoint", json!({ "leases": leases.collect::<Value>() }))
        }

        Operation::Alarm(alarm) => {
            let action = alarm.action().as_str_name();
            let kind = alarm.alarm().as_str_name();
            ("alarm", json!({ "action": action, "alarm": kind, "member": hex(alarm.member_id) }))
        }
        Operation::MemberPublish(member) => (
            "member-publish",
            json!({ "id": hex(member.id), "name": member.name, "clientUrls": member.client_urls }),
        ),
        Operation::LevelRaise(raise) => ("level-raise", json!({ "level": raise.level })),
        Operation::AuthChange(change) => describe_auth_change(change.change.as_ref()?),
    })
}

/// Returns the entry type and fields of a change to users or roles. Omits password hashes.
fn describe_auth_change(change: &Change) -> (&'static str, Value) {
    match change {
        Change::Enable(_) => ("auth-enable", json!({})),
        Change::Disable(_) => ("auth-disable", json!({})),
        Change::SigningKey(_) => ("auth-signing-key", json!({})),

        Change::UserAdd(user) => ("user-add", json!({ "name": user.name, "noPassword": user.no_password })),
        Change::UserDelete(name) => ("user-delete", json!({ "name": name })),
        Change::PasswordChange(user) => {
            ("user-password", json!({ "name": user.name, "recovery": user.recovery }))
        }
        Change::UserGrantRole(grant) => {
            ("user-grant-role", json!({ "name": grant.user, "role": grant.role }))
        }
        Change::UserRevokeRole(revoke) => {
            ("user-revoke-role", json!({ "name": revoke.name, "role": revoke.role }))
        }

        Change::RoleAdd(role) => ("role-add", json!({ "role": role })),
        Change::RoleDelete(role) => ("role-delete", json!({ "role": role })),
        Change::RoleGrantPermission(grant) => {
            let permission = grant.perm.clone().unwrap_or_default();
            let mut fields = describe_range(&permission.key, &permission.range_end);
            fields["role"] = grant.name.as_str().into();
            fields["access"] = permission.perm_type().as_str_name().into();
            ("role-grant", fields)
        }
        Change::RoleRevokePermission(revoke) => {
            let mut fields = describe_range(&revoke.key, &revoke.range_end);
            fields["role"] = revoke.role.as_str().into();
            ("role-revoke", fields)
        }
    }
}

fn describe_range(key: &[u8], end: &[u8]) -> Value {
    let mut fields = json!({ "key": bytes_json(key) });
    if !end.is_empty() {
        fields["rangeEnd"] = bytes_json(end);
    }
    fields
}

fn describe_put(put: &PutRequest) -> Value {
    let mut fields = describe_range(&put.key, &[]);
    if !put.ignore_value {
        fields["value"] = bytes_json(&put.value);
    }
    if put.lease != 0 {
        fields["lease"] = lease_json(put.lease);
    }
    fields
}

fn describe_delete(delete: &DeleteRangeRequest) -> Value {
    describe_range(&delete.key, &delete.range_end)
}

fn describe_txn(txn: &TxnRequest) -> Value {
    let describe = |operation: &RequestOp| match &operation.request {
        Some(Request::RequestRange(range)) => json!({ "get": describe_range(&range.key, &range.range_end) }),
        Some(Request::RequestPut(put)) => json!({ "put": describe_put(put) }),
        Some(Request::RequestDeleteRange(delete)) => json!({ "delete": describe_delete(delete) }),
        Some(Request::RequestTxn(nested)) => json!({ "txn": describe_txn(nested) }),
        None => Value::Null,
    };

    json!({
        "compare": txn.compare.iter().map(describe_compare).collect::<Value>(),
        "success": txn.success.iter().map(describe).collect::<Value>(),
        "failure": txn.failure.iter().map(describe).collect::<Value>(),
    })
}

fn describe_compare(compare: &Compare) -> Value {
    let mut fields = describe_range(&compare.key, &compare.range_end);
    fields["target"] = compare.target().as_str_name().into();
    fields["result"] = compare.result().as_str_name().into();
    fields["value"] = match &compare.target_union {
        Some(
            TargetUnion::Version(number)
            | TargetUnion::CreateRevision(number)
            | TargetUnion::ModRevision(number),
        ) => (*number).into(),
        Some(TargetUnion::Value(value)) => bytes_json(value),
        Some(TargetUnion::Lease(lease)) => lease_json(*lease),
        None => Value::Null,
    };
    fields
}
