//! Golden scripts: the core's responses to clients on a server in memory, one file per topic.
//! `tenure_harness::script` describes the language. `UPDATE_GOLDENFILES=1 cargo test --workspace
//! --test state golden` rewrites the responses, which must then be reviewed. The server's oracle
//! test runs the same scripts on a real etcd.

use std::path::Path;
use tenure_harness::script::{InMemory, Script, scripts};

#[test]
fn every_script_says_what_it_said() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts");
    let mut wrong = Vec::new();
    let scripts = scripts(&root);
    assert!(scripts.len() > 150, "only {} scripts in {}", scripts.len(), root.display());
    for (name, _) in &scripts {
        let run = || goldenscript::run(&mut Script::new(InMemory::new(usize::MAX)), root.join(name));
        match std::panic::catch_unwind(run) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => wrong.push(format!("{name}: {error}")),
            Err(_) => wrong.push(format!("{name}: see above")),
        }
    }
    assert!(wrong.is_empty(), "{} scripts differ:\n{}", wrong.len(), wrong.join("\n"));
}

/// The responses must not depend on which records are in memory.
#[test]
fn every_script_says_the_same_when_all_records_are_read_from_the_store() {
    for (name, golden) in scripts(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts")) {
        let said = goldenscript::generate(&mut Script::new(InMemory::new(0)), &golden).unwrap();
        assert_eq!(said, golden, "{name}");
    }
}
