//! Checks imports against the tables of crates and modules in ARCHITECTURE.md, and that libraries
//! stay where they belong.

use std::collections::BTreeMap;

use super::documents::table;
use super::grammar::{imported_modules, lines_with_word};
use super::workspace::{Violations, manifests, read, sources};

const PAGE: &str = "ARCHITECTURE.md";

/// Libraries that a crate may use only if the table of crates says so.
const LAYERED_LIBRARIES: &[&str] = &["openraft", "tonic", "axum", "tokio", "tracing"];

/// All dependencies that the pure crate may have. They give it no access to network, disk, clock,
/// random numbers, threads or logs.
const STATE_DEPENDENCIES: &[&str] = &["tenure-proto", "prost", "bytes", "hashbrown", "smallvec"];

/// Libraries that only the listed modules may name, so that they can be replaced there.
const CONFINED_LIBRARIES: &[(&str, &[&str])] = &[
    ("openraft", &["server/src/raft/"]),
    ("fjall", &["server/disk/src/store/"]),
    (
        "tonic",
        &[
            "proto/shared/health/",
            "server/src/api/",
            "server/src/checks/",
            "server/src/gateway/",
            "server/src/metrics/grpc",
            "server/src/node/corruption_check",
            "server/src/node/forwarding",
            "server/src/node/leases/replication",
            "server/src/node/level.rs",
            "server/src/node/members",
            "server/src/peers",
            "server/src/problems/members.rs",
            "server/src/raft/network",
            "server/src/retry.rs",
            "server/src/serve",
            "server/src/transport/",
            "server/sim/src/applications/",
            "proto/grpc/",
            "clients/",
            "bench/",
        ],
    ),
    ("hickory_proto", &["server/src/dns"]),
    ("metrics_exporter_prometheus", &["server/src/metrics/"]),
    ("rand", &["server/src/runtime/ids.rs", "clients/", "bench/"]),
];

/// Parts of the standard library that the pure crate may not name.
const IMPURE: &[&str] = &[
    "HashMap",
    "HashSet",
    "std::time",
    "std::thread",
    "std::fs",
    "std::net",
    "std::env",
    "std::io",
    "std::process",
    "std::sync::Mutex",
    "std::sync::RwLock",
    "std::sync::mpsc",
    "RandomState",
];

#[test]
fn crates_depend_only_on_lower_layers() {
    let mut violations =
        Violations::new("move the shared code to a lower crate, or change the table in ARCHITECTURE.md");
    let page = read(PAGE);
    let rows = table(&page, "Crates");

    for manifest in manifests() {
        let Some(row) = rows.iter().find(|row| row[1].trim_end_matches('/') == manifest.folder) else {
            violations.add(&manifest.path, 1, "the crate is not listed");
            continue;
        };
        let is_allowed =
            |name: &str| row[3].split(", ").any(|used| used == name.trim_start_matches("tenure-"));

        for (dependency, (line, _)) in manifest.dependencies() {
            let name = dependency.as_str();
            let is_layered = name.starts_with("tenure") || LAYERED_LIBRARIES.contains(&name);
            let is_pure = manifest.folder == "server/state";
            if is_layered && !is_allowed(name) || is_pure && !STATE_DEPENDENCIES.contains(&name) {
                violations.add(&manifest.path, line, &format!("may not depend on {name}"));
            }
        }
    }

    violations.assert_none();
    assert_eq!(rows.len(), manifests().len(), "{PAGE} lists a crate that does not exist");
}

#[test]
fn server_modules_import_only_lower_layers() {
    assert_layers("server/src/", "Modules of the server");
}

#[test]
fn client_modules_import_only_lower_layers() {
    assert_layers("clients/rust/src/", "Modules of the Rust client");
}

/// Asserts that the table under `heading` lists exactly the modules of `folder`, and that each
/// imports only those of lower layers.
fn assert_layers(folder: &str, heading: &str) {
    let mut violations = Violations::new(
        "move shared code down, pass it in from above, or change the table in ARCHITECTURE.md",
    );
    let page = read(PAGE);
    let layers: BTreeMap<&str, u8> =
        table(&page, heading).iter().map(|row| (row[1], row[0].parse().unwrap())).collect();

    let mut unseen = layers.clone();
    for file in sources() {
        let Some(path) = file.path.strip_prefix(folder).filter(|path| *path != "lib.rs") else { continue };
        let module = path.split(['/', '.']).next().unwrap_or_default();
        let Some(layer) = layers.get(module) else {
            violations.add(&file.path, 1, &format!("module {module} is not listed"));
            continue;
        };
        unseen.remove(module);

        for (line, imported) in imported_modules(&file.code) {
            if imported != module && layers.get(imported).is_none_or(|other| other >= layer) {
                violations.add(&file.path, line, &format!("{module} must not import {imported}"));
            }
        }
    }

    violations.assert_none();
    assert!(unseen.is_empty(), "{PAGE} lists modules that do not exist: {unseen:?}");
}

#[test]
fn libraries_are_confined_to_their_modules() {
    let mut violations = Violations::new("use the library through the module that wraps it");
    for file in sources().iter().filter(|file| !file.is_test()) {
        for (library, modules) in CONFINED_LIBRARIES.iter().filter(|(_, modules)| !file.is_in(modules)) {
            for line in lines_with_word(&file.code, library) {
                violations.add(
                    &file.path,
                    line,
                    &format!("names {library}, which belongs to {}", modules.join(", ")),
                );
            }
        }
    }

    violations.assert_none();
}

#[test]
fn state_crate_uses_no_impure_apis() {
    let mut violations = Violations::new(
        "keep the crate deterministic: pass time and randomness in, return effects, and use ordered maps",
    );
    for file in sources().iter().filter(|file| file.path.starts_with("server/state/src/")) {
        for word in IMPURE {
            for line in lines_with_word(&file.code, word) {
                violations.add(&file.path, line, &format!("names {word}"));
            }
        }
    }

    violations.assert_none();
}
