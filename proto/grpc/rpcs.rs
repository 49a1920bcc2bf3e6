//! Generates the enum `Rpc` for the build script.

use protox::prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor};

struct Rpc {
    variant: String,
    service: String,
    name: String,
    input: String,
    client_streaming: bool,
    server_streaming: bool,
    http_paths: Vec<String>,
}

/// Returns the source of an enum with one variant for each RPC of the client port.
pub fn generate(pool: &DescriptorPool) -> String {
    let mut rpcs = vec![reflection("Reflection", "v1"), reflection("ReflectionAlpha", "v1alpha")];
    for service in pool.services().filter(|service| service.package_name() != "tenure.internal") {
        rpcs.extend(service.methods().map(|method| describe(&method)));
    }

    let [mut variants, mut all, mut signatures, mut paths, mut routes] = [const { String::new() }; 5];
    for Rpc { variant, service, name, input, client_streaming, server_streaming, http_paths } in &rpcs {
        let path = format!("/{service}/{name}");
        variants += &format!("{variant},\n");
        all += &format!("Rpc::{variant},\n");
        signatures += &format!(
            "Signature {{ path: {path:?}, service: {service:?}, name: {name:?}, input: {input:?}, \
             client_streaming: {client_streaming}, server_streaming: {server_streaming} }},\n"
        );
        paths += &format!("{path:?} => Rpc::{variant},\n");
        routes.extend(http_paths.iter().map(|path| format!("{path:?} => Rpc::{variant},\n")));
    }

    format!(
        "/// An RPC of the client port.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Rpc {{ {variants} }}
        const ALL: &[Rpc] = &[{all}];
        static SIGNATURES: [Signature; ALL.len()] = [{signatures}];
        fn by_path(path: &str) -> Option<Rpc> {{ Some(match path {{ {paths} _ => return None }}) }}
        fn by_http_path(path: &str) -> Option<Rpc> {{ Some(match path {{ {routes} _ => return None }}) }}"
    )
}

fn describe(method: &MethodDescriptor) -> Rpc {
    let service = method.parent_service();
    let short_name = method.name().trim_prefix(service.name());

    let mut paths = Vec::new();
    for (_, rule) in method.options().extensions().filter(|(option, _)| option.name() == "http") {
        paths.extend(rule.as_message().into_iter().flat_map(http_paths));
    }

    Rpc {
        variant: format!("{}{short_name}", service.name()).replace("KV", "Kv"),
        service: service.full_name().to_owned(),
        name: method.name().to_owned(),
        input: method.input().full_name().to_owned(),
        client_streaming: method.is_client_streaming(),
        server_streaming: method.is_server_streaming(),
        http_paths: paths,
    }
}

/// Returns the paths of a `google.api.http` rule and its additional bindings.
fn http_paths(rule: &DynamicMessage) -> Vec<String> {
    let mut paths = Vec::new();
    for (field, value) in rule.fields() {
        if let ("post", Some(path)) = (field.name(), value.as_str()) {
            paths.push(path.to_owned());
            // Old clients still use the prefix of etcd's early gateway.
            paths.extend(path.strip_prefix("/v3/").map(|rest| format!("/v3beta/{rest}")));
        }

        let bindings = value.as_list().unwrap_or_default().iter().filter_map(|rule| rule.as_message());
        paths.extend(bindings.flat_map(http_paths));
    }
    paths
}

/// Describes gRPC's reflection, whose `.proto` files belong to a library.
fn reflection(variant: &str, version: &str) -> Rpc {
    Rpc {
        variant: variant.to_owned(),
        service: format!("grpc.reflection.{version}.ServerReflection"),
        name: "ServerReflectionInfo".to_owned(),
        input: format!("grpc.reflection.{version}.ServerReflectionRequest"),
        client_streaming: true,
        server_streaming: true,
        http_paths: Vec::new(),
    }
}
