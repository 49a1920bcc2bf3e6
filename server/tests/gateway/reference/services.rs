//! The services that clients can call, and their HTTP routes.

use std::sync::LazyLock;

use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor, ServiceDescriptor};

pub static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(tenure_proto::DESCRIPTORS).unwrap());

/// Returns Tenure's own services, then the others, each sorted by name.
pub fn public() -> Vec<ServiceDescriptor> {
    let mut services: Vec<_> =
        POOL.services().filter(|service| service.package_name() != "tenure.internal").collect();
    services.sort_by_key(|service| (service.package_name() != "tenure.v1", service.full_name().to_owned()));
    services
}

/// Returns the paths of a method: none, or the main one followed by its aliases.
pub fn paths(method: &MethodDescriptor) -> Vec<String> {
    let extension = POOL.get_extension_by_name("google.api.http").unwrap();
    let options = method.options();
    if !options.has_extension(&extension) {
        return Vec::new();
    }

    let rule = options.get_extension(&extension);
    let rule = rule.as_message().unwrap();
    let bindings = rule.get_field_by_name("additional_bindings").unwrap();
    let aliases = bindings.as_list().unwrap().iter().map(|binding| binding.as_message().unwrap());

    let path = |rule: &DynamicMessage| rule.get_field_by_name("post").unwrap().as_str().unwrap().to_owned();
    [rule].into_iter().chain(aliases).map(path).collect()
}
