//! Reads files of the repository as text.

use std::fs;
use std::path::{Path, PathBuf};

pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_path_buf()
}

pub fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("cannot read {path}: {error}"))
}

/// Returns a Rust file without its unit tests and comment lines.
pub fn code(path: &str) -> String {
    let text = read(path);
    let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    product.lines().filter(|line| !line.trim_start().starts_with("//")).collect::<Vec<_>>().join("\n")
}

/// Returns the paths of the Rust files below a folder, except those of unit tests.
pub fn rust_files(folder: &str) -> Vec<String> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(root().join(folder)).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        let path = format!("{folder}/{name}");
        if root().join(&path).is_dir() {
            paths.extend(rust_files(&path));
        } else if name.ends_with(".rs") && name != "tests.rs" {
            paths.push(path);
        }
    }
    paths
}

/// Returns the string literals that consist only of characters that `accepts` allows.
pub fn literals(code: &str, accepts: impl Fn(char) -> bool) -> Vec<&str> {
    code.split('"').filter(|text| !text.is_empty() && text.chars().all(&accepts)).collect()
}
