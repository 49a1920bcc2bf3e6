//! Builds the libraries that these tests load into servers with `LD_PRELOAD`.

use std::path::{Path, PathBuf};
use std::process::Command;

/// Compiles a C file of this directory into `home`, and returns the library's path.
pub fn build(file: &str, home: &Path) -> PathBuf {
    let library = home.join(file).with_extension("so");
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/load").join(file);

    let built = Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&library).arg(source).status();
    assert!(built.expect("this test needs a C compiler, `cc`").success());
    library
}
