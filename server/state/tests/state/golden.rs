//! Golden scripts: the core's responses to clients on a server in memory, one file per topic.
//! `tenure_harness::script` describes the language. `UPDATE_GOLDENFILES=1 cargo test --workspace
//! --test state golden` rewrites the responses, which must then be reviewed. The server's oracle
//! test runs the same scripts on a real etcd.

use std::path::Path;
use tenure_harness::script::{InMemory, Script, scripts};

#[test]
fn scripts_match_golden_files() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts");
    let mut failures = Vec::new();
    let scripts = scripts(&root);
    assert!(scripts.len() > 150, "only {} scripts in {}", scripts.len(), root.display());

    for (name, _) in &scripts {
        let run = || goldenscript::run(&mut Script::new(InMemory::new(usize::MAX)), root.join(name));
        match std::panic::catch_unwind(run) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => failures.push(format!("{name}: {error}")),
            Err(_) => failures.push(format!("{name}: see above")),
        }
    }

    assert!(failures.is_empty(), "{} scripts differ:\n{}", failures.len(), failures.join("\n"));
}

/// The responses must not depend on which records are in memory.
#[test]
fn scripts_match_golden_files_without_record_cache() {
    for (name, golden) in scripts(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts")) {
        let output = goldenscript::generate(&mut Script::new(InMemory::new(0)), &golden).unwrap();
        assert_eq!(output, golden, "{name}");
    }
}
