//! Tests subcommands that follow a cluster which loses its history.

use std::fs::{self, File};
use std::process::Command;
use std::time::Duration;

use tenure_harness::eventually;

use crate::fixture::running::{Running, until};
use crate::fixture::single::Single;

#[test]
fn render_follows_a_cluster_whose_revision_went_back() {
    let mut member = Single::start(&[]);
    let home = tempfile::tempdir().unwrap();
    let [template, file] = ["template", "file"].map(|name| home.path().join(name));
    let contains = |text| fs::read_to_string(&file).is_ok_and(|content| content == text);
    fs::write(&template, "{{ key('k') }}").unwrap();
    let early = home.path().join("early");
    member.server.kill();
    assert!(
        Command::new("cp")
            .arg("-R")
            .args([&member.server.launch.data_dir, &early])
            .status()
            .unwrap()
            .success()
    );
    member.server.restart();
    member.ok("put other 1");
    member.ok("put k old");

    let pair = format!("{}={}", template.display(), file.display());
    let _render = Running::start(&["--endpoints", &member.address(), "render", &pair]);
    until("the file is written", || contains("old"));

    member.server.kill();
    member.server.launch.data_dir = early;
    member.server.restart();
    member.ok("put k new");
    // After a minute, `render` reads the values in any case.
    eventually("the file is written again", Duration::from_secs(50), || contains("new").then_some(()));
}

#[test]
fn migrate_fails_and_keeps_the_copy_if_the_source_is_wiped() {
    let mut source = Single::start(&[]);
    let target = Single::start(&[]);
    let log = tempfile::NamedTempFile::new().unwrap();
    source.ok("put k v");

    let arguments = ["migrate", "--from", &source.address(), "--to", &target.address()];
    let migrate = Running::with_output(&arguments, File::create(&log).unwrap());
    until("the copy is complete", || fs::read_to_string(&log).unwrap().contains("following"));

    source.server.kill();
    fs::remove_dir_all(&source.server.launch.data_dir).unwrap();
    source.server.restart();
    assert_eq!(migrate.wait_exit_code(), 1);
    assert_eq!(target.ok("get k").trim(), "v");
}
