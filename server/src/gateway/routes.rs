//! Maps paths to RPCs, as declared by the `google.api.http` rules in the descriptors. All of them
//! are POST requests whose body is the whole request message.

use std::collections::HashMap;
use std::sync::Arc;

use prost_reflect::{DescriptorPool, MessageDescriptor};
use tenure_grpc::Signature;

use super::transcode::Schema;
use crate::methods::{self, Rpc};

/// An RPC that the gateway serves.
#[derive(Debug)]
pub struct Route {
    pub rpc: Rpc,
    pub input: MessageDescriptor,
    pub output: Arc<Schema>,
    /// The request and the response, respectively, are streams of messages.
    pub client_streaming: bool,
    pub server_streaming: bool,
}

/// The routes, by the number of their RPC.
pub struct Routes {
    routes: HashMap<usize, Route>,
    descriptors: DescriptorPool,
}

/// Returns whether `path` has an API prefix. This is a cheap check that needs no route table.
pub fn may_exist(path: &str) -> bool {
    ["/v3/", "/v3beta/", "/v1/"].iter().any(|prefix| path.starts_with(prefix))
}

impl Routes {
    pub fn new() -> Routes {
        let descriptors = methods::descriptors();
        let route = |&rpc: &Rpc| {
            let Signature { service, name, client_streaming, server_streaming, .. } = *rpc.signature();
            let method =
                descriptors.get_service_by_name(service)?.methods().find(|method| method.name() == name)?;
            let output = Arc::new(Schema::new(&method.output()));
            Some((
                rpc as usize,
                Route { rpc, input: method.input(), output, client_streaming, server_streaming },
            ))
        };
        Routes { routes: Rpc::ALL.iter().filter_map(route).collect(), descriptors }
    }

    /// Returns the descriptor of a message, given its full name.
    pub fn message(&self, name: &str) -> Option<MessageDescriptor> {
        self.descriptors.get_message_by_name(name)
    }

    pub fn find(&self, path: &str) -> Option<&Route> {
        self.routes.get(&(Rpc::from_http_path(path)? as usize))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_map_to_grpc_methods() {
        let routes = Routes::new();
        let method = |path: &str| routes.find(path).map(|route| route.rpc.signature().path);

        assert_eq!(method("/v3/kv/range").unwrap(), "/etcdserverpb.KV/Range");
        assert_eq!(method("/v3beta/kv/range").unwrap(), "/etcdserverpb.KV/Range");
        assert_eq!(method("/v3/kv/lease/revoke").unwrap(), "/etcdserverpb.Lease/LeaseRevoke");
        assert_eq!(method("/v3/cluster/member/list").unwrap(), "/etcdserverpb.Cluster/MemberList");
        assert_eq!(method("/v3alpha/kv/range"), None);
        assert_eq!(method("/v3/kv"), None);

        let watch = routes.find("/v3/watch").unwrap();
        assert!(watch.client_streaming && watch.server_streaming);
        assert!(!may_exist("/metrics"));
    }
}
