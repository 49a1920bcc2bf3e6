//! List of the `.proto` files of the API, and their compiler. Both crates' build scripts include this file, so
//! that messages and stubs cannot come from different sources.

use std::error::Error;
use std::path::{Path, PathBuf};

/// Folders under `proto/` whose files are compiled. `google/` is not among them: it is only imported.
const FOLDERS: [&str; 3] = ["etcd", "internal", "tenure/v1"];

/// Compiles the `.proto` files in the [`FOLDERS`] under `root`, and tells Cargo to rerun the build
/// script when they change.
pub fn compile(root: &Path) -> Result<protox::Compiler, Box<dyn Error>> {
    let mut compiler = protox::Compiler::new([root])?;
    for folder in FOLDERS.map(|name| root.join(name)) {
        rerun_if_changed(&folder);
        compiler.open_files(proto_files(&folder)?)?;
    }

    rerun_if_changed(&root.join("google"));
    rerun_if_changed(&root.join("sources.rs"));
    Ok(compiler)
}

/// Lists a folder's `.proto` files, sorted so that the generated code is reproducible.
fn proto_files(folder: &Path) -> std::io::Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(folder)?.collect::<Result<Vec<_>, _>>()?;
    let mut files: Vec<PathBuf> = entries.into_iter().map(|entry| entry.path()).collect();
    files.retain(|file| file.extension().is_some_and(|extension| extension == "proto"));
    files.sort();
    Ok(files)
}

fn rerun_if_changed(path: &Path) {
    println!("cargo:rerun-if-changed={}", path.display());
}
