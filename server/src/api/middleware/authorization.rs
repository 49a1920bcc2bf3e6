//! Authorization: the callers that each method accepts while authentication is enabled. A method
//! that is not listed requires the role `root`.
//!
//! Permissions for keys depend on the request. Handlers express them as [`claims`], which the
//! node's [`Authorizer`] checks. Writes are checked again when they are applied.

pub mod claims;

use crate::node::{Authorizer, Error};
use crate::transport::Caller;

/// The requirement of a method on its caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requirement {
    Public,
    /// Any user.
    User,
    Root,
    /// The method itself checks permissions, which depend on the request.
    Permission,
}

const PUBLIC: &[&str] = &[
    "/etcdserverpb.Auth/Authenticate",
    "/grpc.health.v1.Health/Check",
    "/grpc.health.v1.Health/List",
    "/grpc.health.v1.Health/Watch",
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
];

const FOR_USERS: &[&str] = &[
    "/etcdserverpb.Cluster/MemberList",
    "/etcdserverpb.Lease/LeaseGrant",
    "/etcdserverpb.Maintenance/Status",
];

/// Methods that check permissions themselves. The search is linear, so frequent ones come first.
const WITH_PERMISSION: &[&str] = &[
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.KV/Put",
    "/etcdserverpb.KV/Txn",
    "/etcdserverpb.KV/DeleteRange",
    "/etcdserverpb.KV/RangeStream",
    "/etcdserverpb.Auth/AuthStatus",
    "/etcdserverpb.Auth/RoleGet",
    "/etcdserverpb.Auth/UserGet",
    "/etcdserverpb.Lease/LeaseKeepAlive",
    "/etcdserverpb.Lease/LeaseLeases",
    "/etcdserverpb.Lease/LeaseRevoke",
    "/etcdserverpb.Lease/LeaseTimeToLive",
    "/etcdserverpb.Maintenance/Alarm",
    "/etcdserverpb.Watch/Watch",
    "/v3electionpb.Election/Campaign",
    "/v3electionpb.Election/Leader",
    "/v3electionpb.Election/Observe",
    "/v3electionpb.Election/Proclaim",
    "/v3electionpb.Election/Resign",
    "/v3lockpb.Lock/Lock",
    "/v3lockpb.Lock/Unlock",
];

/// Services of which every method checks permissions itself.
const SERVICES_WITH_PERMISSION: &[&str] = &[
    "/tenure.v1.Elections/",
    "/tenure.v1.Jobs/",
    "/tenure.v1.Keys/",
    "/tenure.v1.Locks/",
    "/tenure.v1.Registry/",
    "/tenure.v1.Sessions/",
];

/// Checks that the caller may invoke the method at `path`. Key permissions depend on the request
/// message, so they are left to the handler.
pub async fn check_method(authorizer: &Authorizer, path: &str, caller: &Caller) -> Result<(), Error> {
    match requirement(path) {
        Requirement::Public | Requirement::Permission => Ok(()),
        Requirement::User => authorizer.check(caller.author()?, |access, _| access.require_user()).await,
        Requirement::Root => authorizer.check(caller.author()?, |access, _| access.require_root()).await,
    }
}

/// Returns the requirement of the method with this request path.
pub fn requirement(path: &str) -> Requirement {
    let is_in_service = |service: &&str| path.starts_with(*service);
    if WITH_PERMISSION.contains(&path) || SERVICES_WITH_PERMISSION.iter().any(is_in_service) {
        Requirement::Permission
    } else if PUBLIC.contains(&path) {
        Requirement::Public
    } else if FOR_USERS.contains(&path) {
        Requirement::User
    } else {
        Requirement::Root
    }
}

#[cfg(test)]
mod tests {
    use prost_reflect::DescriptorPool;

    use super::*;

    #[test]
    fn listed_methods_exist_and_others_require_root() {
        let pool = DescriptorPool::decode(tenure_proto::DESCRIPTORS).unwrap();
        let methods: Vec<String> = pool
            .services()
            .flat_map(|service| service.methods().collect::<Vec<_>>())
            .map(|method| format!("/{}/{}", method.parent_service().full_name(), method.name()))
            .collect();

        let has_descriptor = |path: &&&str| !path.starts_with("/grpc.reflection.");
        for path in PUBLIC.iter().chain(FOR_USERS).chain(WITH_PERMISSION).filter(has_descriptor) {
            assert!(methods.iter().any(|method| method == path), "{path}");
        }
        for service in SERVICES_WITH_PERMISSION {
            assert!(methods.iter().any(|method| method.starts_with(service)), "{service}");
        }

        assert_eq!(requirement("/etcdserverpb.Maintenance/Snapshot"), Requirement::Root);
        assert_eq!(requirement("/etcdserverpb.New/Method"), Requirement::Root);
    }
}
