//! Turns the services of `proto/` into tonic servers and clients whose messages are those of `tenure-proto`.

mod rpcs;

use std::error::Error;
use std::path::Path;

use prost::Message;
use protox::prost_reflect::DescriptorPool;
use protox::prost_reflect::prost_types::FileDescriptorSet;

/// Packages and the modules of `tenure_proto` that hold their messages.
const MESSAGES: [(&str, &str); 8] = [
    (".authpb", "::tenure_proto::authpb"),
    (".etcdserverpb", "::tenure_proto::etcdserverpb"),
    (".grpc.health.v1", "::tenure_proto::health"),
    (".mvccpb", "::tenure_proto::mvccpb"),
    (".tenure.internal", "::tenure_proto::internal"),
    (".tenure.v1", "::tenure_proto::tenure::v1"),
    (".v3electionpb", "::tenure_proto::v3electionpb"),
    (".v3lockpb", "::tenure_proto::v3lockpb"),
];

fn main() -> Result<(), Box<dyn Error>> {
    let encoded = read_descriptors()?;
    let output = Path::new(&std::env::var("OUT_DIR")?).join("rpcs.rs");
    std::fs::write(output, rpcs::generate(&DescriptorPool::decode(&encoded[..])?))?;

    let mut builder = tonic_prost_build::configure().codec_path("crate::codec::Codec");
    for (package, module) in MESSAGES {
        builder = builder.extern_path(package, module);
    }
    let mut descriptors = FileDescriptorSet::decode(&encoded[..])?;
    descriptors.file.retain(|file| !file.package().starts_with("google."));
    builder.compile_fds(descriptors)?;
    Ok(())
}

/// Reads the descriptor set that the build script of `tenure-proto` has written.
fn read_descriptors() -> Result<Vec<u8>, Box<dyn Error>> {
    let links =
        concat!("tenure_proto_", env!("CARGO_PKG_VERSION_MAJOR"), "_", env!("CARGO_PKG_VERSION_MINOR"));
    let path = std::env::var(format!("DEP_{}_DESCRIPTORS", links.to_uppercase()))
        .map_err(|_| format!("set `links = \"{links}\"` in proto/Cargo.toml"))?;

    println!("cargo:rerun-if-changed={path}");
    Ok(std::fs::read(path)?)
}
