//! Maps paths to RPCs, as declared by the `google.api.http` rules in the descriptors. All of them
//! are POST requests whose body is the whole request message.

use std::collections::HashMap;
use std::sync::Arc;

use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, Value};

use super::transcode::Schema;

/// An RPC that the gateway serves.
#[derive(Debug)]
pub struct Route {
    /// Path of the gRPC method: `/package.Service/Method`.
    pub method: String,
    pub input: MessageDescriptor,
    pub output: Arc<Schema>,
    /// The request and the response, respectively, are streams of messages.
    pub client_streaming: bool,
    pub server_streaming: bool,
}

pub struct Routes {
    routes: Vec<Route>,
    /// Index in `routes` by path.
    paths: HashMap<String, usize>,
}

/// Path prefix of early versions of etcd's gateway, which old clients still use.
const OLD_PREFIX: &str = "/v3beta/";
const PREFIX: &str = "/v3/";
/// Prefix of the paths of Tenure's own services.
const TENURE_PREFIX: &str = "/v1/";

/// Returns whether `path` has an API prefix. This is a cheap check that needs no route table.
pub fn may_exist(path: &str) -> bool {
    [PREFIX, OLD_PREFIX, TENURE_PREFIX].iter().any(|prefix| path.starts_with(prefix))
}

impl Routes {
    /// Builds a route for each RPC that has an HTTP rule in the embedded descriptors.
    pub fn new() -> Routes {
        let pool = DescriptorPool::decode(tenure_proto::DESCRIPTORS).expect("embedded descriptors are valid");
        let http_option =
            pool.get_extension_by_name("google.api.http").expect("the descriptors include google.api.http");

        let mut table = Routes { routes: Vec::new(), paths: HashMap::new() };
        for method in pool.services().flat_map(|service| service.methods().collect::<Vec<_>>()) {
            let options = method.options();
            if !options.has_extension(&http_option) {
                continue;
            }

            let index = table.routes.len();
            table.routes.push(Route {
                method: format!("/{}/{}", method.parent_service().full_name(), method.name()),
                input: method.input(),
                output: Arc::new(Schema::new(&method.output())),
                client_streaming: method.is_client_streaming(),
                server_streaming: method.is_server_streaming(),
            });
            if let Value::Message(rule) = &*options.get_extension(&http_option) {
                table.add_paths(rule, index);
            }
        }
        table
    }

    /// Maps the paths of an HTTP rule and its additional bindings to the route at `index`.
    fn add_paths(&mut self, rule: &DynamicMessage, index: usize) {
        if let Some(Value::String(path)) = rule.get_field_by_name("post").as_deref()
            && !path.is_empty()
        {
            self.paths.insert(path.clone(), index);
        }

        let Some(bindings) = rule.get_field_by_name("additional_bindings") else { return };
        for binding in bindings.as_list().unwrap_or_default() {
            if let Value::Message(rule) = binding {
                self.add_paths(rule, index);
            }
        }
    }

    /// Returns the descriptor of a message, given its full name.
    pub fn message(&self, name: &str) -> Option<MessageDescriptor> {
        // All routes share one descriptor pool.
        self.routes.first()?.input.parent_pool().get_message_by_name(name)
    }

    /// Returns the route for a path. [`OLD_PREFIX`] is an alias of [`PREFIX`].
    pub fn find(&self, path: &str) -> Option<&Route> {
        let index = match path.strip_prefix(OLD_PREFIX) {
            Some(rest) => self.paths.get(&format!("{PREFIX}{rest}")),
            None => self.paths.get(path),
        };
        index.map(|index| &self.routes[*index])
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn paths_map_to_grpc_methods() {
        let routes = Routes::new();
        let method = |path: &str| routes.find(path).map(|route| route.method.clone());

        assert_eq!(method("/v3/kv/range").unwrap(), "/etcdserverpb.KV/Range");
        assert_eq!(method("/v3beta/kv/range").unwrap(), "/etcdserverpb.KV/Range");
        assert_eq!(method("/v3/kv/lease/revoke").unwrap(), "/etcdserverpb.Lease/LeaseRevoke");
        assert_eq!(method("/v3/cluster/member/list").unwrap(), "/etcdserverpb.Cluster/MemberList");
        assert_eq!(method("/v3alpha/kv/range"), None);
        assert_eq!(method("/v3/kv"), None);

        let watch = routes.find("/v3/watch").unwrap();
        assert!(watch.client_streaming && watch.server_streaming);
        assert!(routes.paths.keys().all(|path| may_exist(path)));
        assert!(!may_exist("/metrics"));
    }
}
