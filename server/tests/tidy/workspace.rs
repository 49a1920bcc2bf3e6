//! Reads the workspace's files and manifests, and collects the violations in them. Contains no
//! rules.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use super::grammar::strip_to_code;

/// The fuzz targets. They form a workspace of their own, and compile parts of other crates.
const FUZZ: &str = "server/fuzz/";

/// Rule violations with their locations, and advice on how to fix them.
pub struct Violations {
    advice: &'static str,
    found: Vec<String>,
}

impl Violations {
    pub fn new(advice: &'static str) -> Violations {
        Violations { advice, found: Vec::new() }
    }

    pub fn add(&mut self, path: &str, line: usize, message: &str) {
        self.found.push(format!("{path}:{line}: {message}"));
    }

    pub fn assert_none(self) {
        assert!(self.found.is_empty(), "\n{}\n=> {}\n", self.found.join("\n"), self.advice);
    }
}

pub struct Source {
    /// Path from the workspace's root, with slashes.
    pub path: String,
    pub text: String,
    /// `text` without comments and string contents, up to the file's own tests.
    pub code: String,
}

impl Source {
    pub fn is_test(&self) -> bool {
        let is_test_module = ["/tests.rs", "/suite.rs"].iter().any(|name| self.path.ends_with(name));
        is_test_module || self.path.contains("/tests/")
    }

    pub fn is_product(&self) -> bool {
        !self.is_test() && !self.path.contains("/examples/") && !self.path.starts_with(FUZZ)
    }

    pub fn is_in(&self, prefixes: &[&str]) -> bool {
        // The file `x.rs` belongs to the module whose other files are in `x/`.
        let directory = self.path.replace(".rs", "/");
        prefixes.iter().any(|prefix| self.path.starts_with(prefix) || directory == *prefix)
    }
}

pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_path_buf()
}

pub fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("cannot read {path}: {error}"))
}

/// Returns the names in a folder, with a slash after those of folders. Hidden files and the output
/// of builds and servers are left out.
fn entries(folder: &str) -> Vec<String> {
    let mut names = Vec::new();
    for entry in fs::read_dir(root().join(folder)).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().into_string().unwrap();
        let is_artifact = ["node_modules", "target", "tenure-cluster"].contains(&name.as_str())
            || name.ends_with(".etcd")
            || name.ends_with(".log");
        if !name.starts_with('.') && !is_artifact {
            names.push(if entry.path().is_dir() { format!("{name}/") } else { name });
        }
    }

    names.sort();
    names
}

fn collect_files(folder: &str, accepts: &dyn Fn(&str) -> bool, found: &mut Vec<String>) {
    for name in entries(folder) {
        let path = format!("{folder}{name}");
        if name.ends_with('/') {
            collect_files(&path, accepts, found);
        } else if accepts(&name) {
            found.push(path);
        }
    }
}

/// Returns all Rust files. They are read once for all tests.
pub fn sources() -> &'static [Source] {
    static SOURCES: LazyLock<Vec<Source>> = LazyLock::new(read_sources);
    &SOURCES
}

fn read_sources() -> Vec<Source> {
    let mut paths = Vec::new();
    collect_files("", &|name| name.ends_with(".rs"), &mut paths);
    assert!(paths.len() > 50, "found only {} source files: is this the workspace?", paths.len());

    let source = |path: String| {
        let text = read(&path);
        Source { code: strip_to_code(&text), text, path }
    };
    paths.into_iter().map(source).collect()
}

/// Returns the paths of all Markdown pages.
pub fn pages() -> Vec<String> {
    let mut paths = Vec::new();
    collect_files("", &|name| name.ends_with(".md"), &mut paths);
    paths
}

/// Cargo.toml of a workspace crate.
pub struct Manifest {
    pub path: String,
    /// Folder of the crate.
    pub folder: String,
    pub text: String,
}

impl Manifest {
    /// Returns the lines of `[dependencies]` by the dependency's name.
    pub fn dependencies(&self) -> BTreeMap<String, (usize, &str)> {
        section(&self.text, "[dependencies]")
    }
}

pub fn manifests() -> Vec<Manifest> {
    let mut paths = Vec::new();
    collect_files("", &|name| name == "Cargo.toml", &mut paths);
    let manifest = |path: String| {
        let folder = path.strip_suffix("/Cargo.toml")?.to_owned();
        Some(Manifest { text: read(&path), folder, path })
    };

    // Projects below tests/ are left out. They use a library as its users do and follow their own
    // rules.
    let is_member = |path: &String| !path.contains("/tests/") && !path.starts_with(FUZZ);
    paths.into_iter().filter(is_member).filter_map(manifest).collect()
}

/// Returns the dependencies that all crates share.
pub fn shared_dependencies(workspace: &str) -> BTreeMap<String, (usize, &str)> {
    section(workspace, "[workspace.dependencies]")
}

fn section<'a>(manifest: &'a str, heading: &str) -> BTreeMap<String, (usize, &'a str)> {
    let lines = numbered(manifest).skip_while(|(_, line)| *line != heading).skip(1);
    let lines = lines.take_while(|(_, line)| !line.starts_with('['));
    let assignments = lines.filter(|(_, line)| line.contains('=') && !line.starts_with('#'));
    let name = |line: &str| line.split(['=', '.', ' ']).next().unwrap_or_default().to_owned();
    assignments.map(|(number, line)| (name(line), (number, line))).collect()
}

/// Returns the lines with their numbers, counted from 1.
pub fn numbered(text: &str) -> impl Iterator<Item = (usize, &str)> {
    text.lines().enumerate().map(|(index, line)| (index + 1, line))
}
