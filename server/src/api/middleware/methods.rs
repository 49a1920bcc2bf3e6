//! The descriptors of all gRPC methods.

use std::collections::BTreeMap;

use prost_reflect::{DescriptorPool, MethodDescriptor};

/// Decodes the descriptors, which takes milliseconds, and returns the methods by their paths.
pub fn by_path() -> BTreeMap<String, MethodDescriptor> {
    let pool = DescriptorPool::decode(tenure_proto::DESCRIPTORS).expect("embedded descriptors are valid");

    let mut methods = BTreeMap::new();
    for service in pool.services() {
        for method in service.methods() {
            methods.insert(format!("/{}/{}", service.full_name(), method.name()), method);
        }
    }
    methods
}
