//! Rejects calls that this member must not serve: a call for another cluster, any call on a learner,
//! a call that requires a leader while there is none, a write while the disk hangs, and a call with
//! an invalid API version.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tenure_data::recovery::replaced_clusters;
use tenure_proto::EtcdError;
use tenure_proto::etcdserverpb::RangeRequest;
use tokio::sync::watch;
use tonic::codegen::http::{HeaderMap, HeaderName};
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use crate::api::header::Headers;
use crate::api::{patroni, reason};
use crate::methods::{Audit, Method, Request, Rpc, ServedBy};
use crate::node::View;
use crate::peers::Peers;
use crate::problems::Problems;
use crate::raft::Health;
use crate::retry::ErrorKind;

// Static, because parsing a name costs more than looking it up.
static API_VERSION: HeaderName = HeaderName::from_static("client-api-version");
static CLUSTER_ID: HeaderName = HeaderName::from_static("tenure-cluster-id");
static HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");

pub struct Preconditions {
    pub headers: Headers,
    pub view: Arc<View>,
    pub peers: Peers,
    pub problems: Arc<Problems>,
    pub health: watch::Receiver<Health>,
}

impl Preconditions {
    pub fn check(&self, method: &Method, metadata: &HeaderMap, message: &Bytes) -> Result<(), Status> {
        self.check_cluster(method, metadata)?;
        check_member(method, metadata, message, &self.headers)?;
        self.check_disk(method)
    }

    /// Rejects a write while a hung disk keeps this member from following the leader. It would time out
    /// with an unknown outcome, which no client may retry elsewhere. Renewals and releases pass.
    fn check_disk(&self, method: &Method) -> Result<(), Status> {
        let is_write =
            matches!(method.audit, Audit::Write | Audit::Acquisition) && method.request != Request::Renewal;
        if is_write && self.health.borrow().hung_disk.is_some() && self.headers.leadership().lost {
            return Err(no_leader());
        }
        Ok(())
    }

    /// Rejects a call that names another cluster. The ID 0 means that the client knows none yet.
    fn check_cluster(&self, method: &Method, metadata: &HeaderMap) -> Result<(), Status> {
        let own = self.headers.cluster_id();
        for value in metadata.get_all(&CLUSTER_ID) {
            let Some(expected) = value.to_str().ok().and_then(|text| u64::from_str_radix(text, 16).ok())
            else {
                return Err(reason::invalid(format!(
                    "tenure: the tenure-cluster-id metadata must be a hexadecimal 64-bit number, got {value:?}"
                )));
            };
            if expected != own && expected != 0 {
                // Clients that work in their own cluster probe all their endpoints too.
                if !std::ptr::eq(method, Method::of(Rpc::MembersProbe)) {
                    self.problems.record_misdirected_call(expected);
                }
                let is_successor = self
                    .peers
                    .timeline()
                    .is_some_and(|timeline| replaced_clusters(timeline).contains(&expected));
                let revision = self.view.machine().revision();
                return Err(reason::cluster_changed(expected, own, revision, is_successor));
            }
        }
        Ok(())
    }
}

/// Checks that this member may serve the method in its current state.
fn check_member(
    method: &Method,
    metadata: &HeaderMap,
    message: &Bytes,
    headers: &Headers,
) -> Result<(), Status> {
    let is_served = match method.served_by {
        ServedBy::Always => return Ok(()),
        ServedBy::Members => true,
        _ if !headers.is_learner() => true,
        ServedBy::Replicas => RangeRequest::decode(message.clone()).is_ok_and(|range| range.serializable),
        ServedBy::Voters => false,
    };
    if !is_served {
        // Patroni retries etcd's code at the same member until it loses its leader key.
        let code =
            if patroni::version(metadata).is_some() { Code::Unavailable } else { Code::FailedPrecondition };
        return Err(ErrorKind::NotServed.status(code, EtcdError::NotForLearner));
    }

    if let Some(version) = metadata.get(&API_VERSION)
        && std::str::from_utf8(version.as_bytes()).is_err()
    {
        return Err(ErrorKind::Refused.status(Code::InvalidArgument, EtcdError::InvalidApiVersion));
    }

    if has_leader_flag(metadata) && headers.leadership().lost {
        return Err(no_leader());
    }
    Ok(())
}

/// Returns whether the call must fail while this member has no leader.
pub fn requires_leader(metadata: &MetadataMap) -> bool {
    has_leader_flag(metadata.as_ref())
}

fn has_leader_flag(metadata: &HeaderMap) -> bool {
    metadata.get(&HAS_LEADER).is_some_and(|value| value == "true")
}

pub fn no_leader() -> Status {
    ErrorKind::NotServed.status(Code::Unavailable, EtcdError::NoLeader)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::Leadership;

    /// Returns the methods that a member without a leader serves, except those of gRPC itself.
    fn served_methods(is_learner: bool, metadata: &HeaderMap, serializable: bool) -> String {
        let (_, leadership) = watch::channel(Leadership { lost: true, ..Leadership::default() });
        let headers = Headers::new(1, 1, leadership, Arc::new(is_learner.into()));
        let message = RangeRequest { serializable, ..RangeRequest::default() }.encode_to_vec().into();

        let rpcs = Rpc::ALL.iter().filter(|rpc| !rpc.signature().service.starts_with("grpc."));
        let served = rpcs.filter(|rpc| check_member(Method::of(**rpc), metadata, &message, &headers).is_ok());
        let mut names: Vec<_> = served.map(|rpc| rpc.signature().name).collect();
        names.sort_unstable();
        names.join(" ")
    }

    #[test]
    fn learner_admits_only_the_listed_methods() {
        let served = |serializable| served_methods(true, &HeaderMap::new(), serializable);
        // The services Maintenance and Problems each have a `Status`.
        assert_eq!(served(false), "AuthStatus Authenticate Defragment List Run Snapshot Status Status");
        assert_eq!(served(true), "AuthStatus Authenticate Defragment List Range Run Snapshot Status Status");
    }

    #[test]
    fn learner_refuses_patroni_with_the_code_that_makes_it_move() {
        let (_, leadership) = tokio::sync::watch::channel(Leadership::default());
        let headers = Headers::new(1, 1, leadership, Arc::new(true.into()));

        for (agent, code) in [("Patroni/4.1.6 Python", Code::Unavailable), ("curl", Code::FailedPrecondition)]
        {
            let metadata = HeaderMap::from_iter([("user-agent".parse().unwrap(), agent.parse().unwrap())]);
            let refusal = check_member(Method::of(Rpc::KvPut), &metadata, &Bytes::new(), &headers);
            assert_eq!(refusal.unwrap_err().code(), code);
        }
    }

    #[test]
    fn call_that_requires_a_leader_fails_without_one() {
        let metadata = HeaderMap::from_iter([(HAS_LEADER.clone(), "true".parse().unwrap())]);
        assert_eq!(served_methods(false, &metadata, true), "AuthStatus Run Status");
        assert!(served_methods(false, &HeaderMap::new(), true).contains("Put"));
    }
}
