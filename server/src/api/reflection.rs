//! gRPC's reflection service in both versions, for tools such as `grpcurl`. It describes everything
//! that clients may call, with the HTTP rules, and nothing of the protocol between members.

use std::sync::LazyLock;

use bytes::Bytes;
use prost::Message;
use prost_reflect::prost_types::FileDescriptorProto;
pub use tonic_reflection::pb::v1::server_reflection_server::SERVICE_NAME as V1_NAME;
pub use tonic_reflection::pb::v1alpha::server_reflection_server::SERVICE_NAME as V1ALPHA_NAME;
use tonic_reflection::server::{Builder, v1, v1alpha};

/// Prefix of the packages that clients do not see.
const INTERNAL_PACKAGE: &str = "tenure.internal";
const VALID_DESCRIPTORS: &str = "embedded descriptors are valid";

/// A descriptor set whose files stay encoded, because decoding them would drop the HTTP rules.
#[derive(Clone, PartialEq, Message)]
struct Files {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    files: Vec<Bytes>,
}

/// The public descriptors, encoded once because the library's services borrow them for `'static`.
static PUBLIC_DESCRIPTORS: LazyLock<Vec<u8>> = LazyLock::new(public_descriptors);

pub fn v1_service() -> v1::ServerReflectionServer<impl v1::ServerReflection> {
    Builder::configure()
        .register_encoded_file_descriptor_set(&PUBLIC_DESCRIPTORS)
        .build_v1()
        .expect(VALID_DESCRIPTORS)
}

/// Returns the `v1alpha` service, for clients from before 2023.
pub fn v1alpha_service() -> v1alpha::ServerReflectionServer<impl v1alpha::ServerReflection> {
    Builder::configure()
        .register_encoded_file_descriptor_set(&PUBLIC_DESCRIPTORS)
        .build_v1alpha()
        .expect(VALID_DESCRIPTORS)
}

/// Returns the encoded descriptor set without the internal packages. It includes the details of
/// errors, which no method names, so that tools can decode an error's reason.
fn public_descriptors() -> Vec<u8> {
    let mut files = Files::decode(tenure_proto::DESCRIPTORS).expect(VALID_DESCRIPTORS);
    files.files.retain(|file| {
        let descriptor = FileDescriptorProto::decode(file.as_ref()).expect(VALID_DESCRIPTORS);
        !descriptor.package().starts_with(INTERNAL_PACKAGE)
    });
    files.merge(tonic_types::pb::FILE_DESCRIPTOR_SET).expect(VALID_DESCRIPTORS);
    files.encode_to_vec()
}
