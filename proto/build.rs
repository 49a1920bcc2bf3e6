//! Turns the `.proto` files into Rust messages and into one encoded descriptor set.

use std::error::Error;
use std::path::{Path, PathBuf};

use protox::prost_reflect::prost_types::DescriptorProto;

/// Folders whose files are compiled. `google/` is not among them: it is only imported.
const FOLDERS: [&str; 3] = ["etcd", "internal", "tenure/v1"];

fn main() -> Result<(), Box<dyn Error>> {
    let output = PathBuf::from(std::env::var("OUT_DIR")?);
    let mut compiler = protox::Compiler::new(["."])?;
    for folder in FOLDERS {
        println!("cargo:rerun-if-changed={folder}");
        compiler.open_files(proto_files(Path::new(folder))?)?;
    }
    println!("cargo:rerun-if-changed=google");

    let mut descriptors = compiler.include_source_info(true).file_descriptor_set();
    for message in descriptors.file.iter_mut().flat_map(|file| &mut file.message_type) {
        name_fields_for_rust(message);
    }
    prost_build::Config::new().bytes(["."]).btree_map(["."]).compile_fds(descriptors)?;

    // Let protox encode the set, because prost's types drop extensions such as the HTTP rules.
    let encoded = compiler.include_source_info(false).include_imports(true).encode_file_descriptor_set();
    std::fs::write(output.join("descriptors.bin"), encoded)?;

    // tenure-grpc generates its stubs from these, so that messages and stubs have the same sources.
    let commented = output.join("commented.bin");
    std::fs::write(&commented, compiler.include_source_info(true).encode_file_descriptor_set())?;
    println!("cargo:descriptors={}", commented.display());
    Ok(())
}

/// Lists a folder's `.proto` files, sorted so that the generated code is reproducible.
fn proto_files(folder: &Path) -> std::io::Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(folder)?.collect::<Result<Vec<_>, _>>()?;
    let mut files: Vec<PathBuf> = entries.into_iter().map(|entry| entry.path()).collect();
    files.retain(|file| file.extension().is_some_and(|extension| extension == "proto"));
    files.sort();
    Ok(files)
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
