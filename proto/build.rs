//! Turns the `.proto` files into Rust messages and into one encoded descriptor set.

mod sources;

use std::error::Error;
use std::path::Path;

use protox::prost_reflect::prost_types::DescriptorProto;

fn main() -> Result<(), Box<dyn Error>> {
    let mut compiler = sources::compile(Path::new("."))?;

    let mut descriptors = compiler.include_source_info(true).file_descriptor_set();
    for message in descriptors.file.iter_mut().flat_map(|file| &mut file.message_type) {
        name_fields_for_rust(message);
    }
    prost_build::Config::new().bytes(["."]).btree_map(["."]).compile_fds(descriptors)?;

    // Let protox encode the set, because prost's types drop extensions such as the HTTP rules.
    let encoded = compiler.include_source_info(false).include_imports(true).encode_file_descriptor_set();
    std::fs::write(Path::new(&std::env::var("OUT_DIR")?).join("descriptors.bin"), encoded)?;
    Ok(())
}

/// Renames fields such as `peerURLs`, which prost would turn into `peer_ur_ls`. Only generated
/// code sees the new name; the descriptors keep the original.
fn name_fields_for_rust(message: &mut DescriptorProto) {
    for field in &mut message.field {
        if let Some(prefix) = field.name().strip_suffix("URLs") {
            field.name = Some(format!("{prefix}_urls"));
        }
    }
}
