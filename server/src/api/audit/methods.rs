//! Classifies methods for the audit log.

use std::collections::BTreeMap;

use prost_reflect::{DescriptorPool, MessageDescriptor};
use serde_json::Value as Json;

use crate::api::authorization::{self, Requirement};

pub const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";

/// Methods that are always logged, besides the changes that require the role `root`.
const ALWAYS_LOGGED: &[&str] = &[
    AUTHENTICATE,
    "/etcdserverpb.Maintenance/Alarm",
    "/tenure.v1.Elections/Depose",
    "/tenure.v1.Elections/Policy",
    "/tenure.v1.Elections/Transfer",
    "/tenure.v1.Locks/Break",
    "/tenure.v1.Locks/Policy",
    "/tenure.v1.Locks/RequestRelease",
    "/tenure.v1.Registry/EndProtection",
    "/tenure.v1.Registry/SetServicePolicy",
    "/tenure.v1.Sessions/Kill",
];
/// Methods that end or change what a session holds.
const SESSION_METHODS: &[&str] = &[
    "/etcdserverpb.Lease/LeaseRevoke",
    "/tenure.v1.Elections/Resign",
    "/tenure.v1.Elections/Withdraw",
    "/tenure.v1.Locks/Convert",
    "/tenure.v1.Locks/Leave",
    "/tenure.v1.Locks/Release",
    "/tenure.v1.Sessions/Close",
    "/tenure.v1.Sessions/EndAcquisitions",
    "/v3electionpb.Election/Resign",
    "/v3lockpb.Lock/Unlock",
];
/// Methods that change nothing.
const READ_ONLY_METHODS: &[&str] = &[
    "AuthStatus",
    "Check",
    "CheckToken",
    "Follow",
    "Get",
    "Hash",
    "HashKV",
    "History",
    "Inspect",
    "InspectChecks",
    "LastChanges",
    "Leader",
    "LeaseLeases",
    "LeaseTimeToLive",
    "List",
    "ListServices",
    "Lookup",
    "MemberList",
    "Observe",
    "Range",
    "RangeStream",
    "RoleGet",
    "RoleList",
    "Status",
    "TokenFloor",
    "UserGet",
    "UserList",
    "Watch",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// Logins and administrative changes, which are always logged.
    Administrative,
    /// Writes that are always logged if they concern another user's session.
    Session,
    Write,
    Read,
}

pub struct Method {
    pub class: Class,
    pub request: MessageDescriptor,
}

/// Returns all gRPC methods by path.
pub fn all() -> BTreeMap<String, Method> {
    let pool = DescriptorPool::decode(tenure_proto::DESCRIPTORS).expect("embedded descriptors are valid");

    let mut methods = BTreeMap::new();
    for service in pool.services() {
        for method in service.methods() {
            let path = format!("/{}/{}", service.full_name(), method.name());
            let class = classify(&path, method.name());
            methods.insert(path, Method { class, request: method.input() });
        }
    }
    methods
}

fn classify(path: &str, name: &str) -> Class {
    if READ_ONLY_METHODS.contains(&name) {
        Class::Read
    } else if ALWAYS_LOGGED.contains(&path) || authorization::requirement(path) == Requirement::Root {
        Class::Administrative
    } else if SESSION_METHODS.contains(&path) {
        Class::Session
    } else {
        Class::Write
    }
}

/// Returns the lease that a request of [`Class::Session`] names, or `None` if it names only a
/// fencing token.
pub fn named_lease(request: &Json) -> Option<i64> {
    let fields = ["/ID", "/session", "/session_id", "/leader/lease"];
    let in_field = fields.iter().find_map(|field| request.pointer(field)?.as_i64());

    // The key of an etcd lock ends with its lease, in hexadecimal.
    in_field.or_else(|| i64::from_str_radix(request.get("key")?.as_str()?.rsplit('/').next()?, 16).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_lists_name_only_existing_methods() {
        let methods = all();
        for path in ALWAYS_LOGGED.iter().chain(SESSION_METHODS) {
            assert!(methods.contains_key(*path), "{path}");
        }
        for name in READ_ONLY_METHODS {
            assert!(methods.keys().any(|path| path.ends_with(&format!("/{name}"))), "{name}");
        }
    }
}
