//! The two requests that etcd up to 3.6.8 served without a valid login, and on which Patroni before
//! 4.1.1 relies. `--legacy-etcd-auth` allows them. Without it, their refusal becomes a problem.

use tenure_recipes::patroni::needs_legacy_auth;
use tonic::codegen::http::HeaderMap;

use crate::api::patroni;
use crate::methods::Rpc;

pub(super) fn is_legacy_request(rpc: Rpc) -> bool {
    matches!(rpc, Rpc::ClusterMemberList | Rpc::LeaseKeepAlive)
}

pub(super) fn is_from_older_patroni(headers: &HeaderMap) -> bool {
    patroni::version(headers).is_some_and(needs_legacy_auth)
}
