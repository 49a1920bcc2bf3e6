//! Tests scheduled backups: `tenure snapshot save DIR --keep N`, and the metric for their age.

use std::fs::{self, File};
use std::path::Path;
use std::time::SystemTime;

use crate::fixture::run_ok;
use crate::fixture::single::{Single, printed};

fn file_names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).unwrap();
    let mut names: Vec<String> =
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

fn last_backup(member: &Single) -> f64 {
    let (_, page) = tenure_harness::http::get(member.server.launch.client_port, "/metrics");
    let value = page.lines().find_map(|line| line.strip_prefix("tenure_last_backup_timestamp_seconds "));
    value.unwrap().parse().unwrap()
}

#[test]
fn rotation_deletes_only_the_oldest_backups_of_the_same_cluster() {
    let member = Single::start(&[]);
    let home = tempfile::tempdir().unwrap();
    let directory = home.path();
    let save = format!("snapshot save {} --keep 2", directory.display());
    assert_eq!(last_backup(&member), 0.0);

    member.ok(&save);
    assert!(last_backup(&member) > 1e9);
    let first = file_names(directory).remove(0);
    let cluster = first.split('-').nth(1).unwrap();
    let unrelated = [
        "notes.db".to_owned(),
        format!("{first}.gz"),
        format!("tenure-{cluster}-before_upgrade-1.db"),
        "tenure-1234-20200101T000000.000Z-1.db".to_owned(),
        ".tenure-backup-running.part".to_owned(),
    ];
    for name in &unrelated {
        fs::write(directory.join(name), "").unwrap();
    }
    let abandoned = File::create(directory.join(".tenure-backup-killed.part")).unwrap();
    abandoned.set_modified(SystemTime::UNIX_EPOCH).unwrap();

    for _ in 0..3 {
        member.ok("put key value");
        member.ok(&save);
    }
    let (others, backups): (Vec<_>, Vec<_>) =
        file_names(directory).into_iter().partition(|name| unrelated.contains(name));
    assert_eq!(others.len(), unrelated.len());
    assert!(
        matches!(&backups[..], [older, newer] if older.ends_with("-3.db") && newer.ends_with("-4.db")),
        "{backups:?}"
    );
    run_ok(&["snapshot", "status", directory.join(&backups[1]).to_str().unwrap()]);
}

#[test]
fn rotation_keeps_the_new_backup_and_those_with_later_revisions_or_times() {
    let member = Single::start(&[]);
    let home = tempfile::tempdir().unwrap();
    let directory = home.path();
    let save = format!("snapshot save {} --keep 1", directory.display());
    member.ok(&save);

    let first = file_names(directory).remove(0);
    let cluster = first.split('-').nth(1).unwrap();
    let later_data = format!("tenure-{cluster}-20200101T000000.000Z-999.db");
    fs::write(directory.join(&later_data), "").unwrap();
    // A concurrent run may have saved a backup after this run's.
    let later_time = format!("tenure-{cluster}-29990101T000000.000Z-1.db");
    fs::write(directory.join(&later_time), "").unwrap();

    let text = printed(&member.run(&save));
    let names = file_names(directory);
    assert!(text.contains("higher revision"), "{text}");
    assert_eq!(names, [later_data, names[1].clone(), later_time]);
    assert!(text.contains(&format!("{} from", names[1])), "{text}");
}

#[test]
fn failed_backup_deletes_nothing() {
    let mut member = Single::start(&[]);
    let home = tempfile::tempdir().unwrap();
    let directory = home.path().display();
    member.ok(&format!("snapshot save {directory} --keep 2"));
    member.ok(&format!("snapshot save {directory} --keep 2"));
    let before = file_names(home.path());

    assert_eq!(member.err(&format!("snapshot save {directory} --keep 0")).0, 2);
    assert!(member.err(&format!("snapshot save {directory}")).1.contains("--keep"));
    assert!(member.err(&format!("snapshot save {directory}/missing --keep 1")).1.contains("does not exist"));
    assert!(
        member
            .err(&format!("snapshot save {directory}/{} --keep 1", before[0]))
            .1
            .contains("not a directory")
    );

    member.server.stop();
    assert_eq!(member.err(&format!("snapshot save {directory} --keep 1")).0, 3);
    assert_eq!(file_names(home.path()), before);
}

#[test]
fn save_skips_a_paused_member() {
    let paused = Single::start(&[]);
    let running = Single::start(&[]);
    paused.server.freeze();
    let endpoints = format!("{},{}", paused.server.endpoint(), running.server.endpoint());
    let home = tempfile::tempdir().unwrap();

    run_ok(&["snapshot", "save", home.path().to_str().unwrap(), "--keep", "1", "--endpoints", &endpoints]);
    assert!(last_backup(&running) > 0.0);
}
