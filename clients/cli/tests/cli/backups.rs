//! Tests scheduled backups: `tenure snapshot save DIR --keep N`, and the metric for their age.

use std::assert_matches;
use std::fs::{self, File};
use std::path::Path;
use std::time::SystemTime;

use tenure_harness::{Cluster, Server};

use crate::fixture::running::until;
use crate::fixture::single::{Single, printed};
use crate::fixture::{run_err, run_ok, tenure};

fn file_names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).unwrap();
    let mut names: Vec<String> =
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

fn last_backup(server: &Server) -> f64 {
    let (_, page) = tenure_harness::http::get(server.launch.client_port, "/metrics");
    let value = page.lines().find_map(|line| line.strip_prefix("tenure_last_backup_timestamp_seconds "));
    value.unwrap().parse().unwrap()
}

#[test]
fn rotation_deletes_only_the_oldest_backups_of_the_same_cluster() {
    let member = Single::start(&[]);
    let home = tempfile::tempdir().unwrap();
    let directory = home.path();
    let save = format!("snapshot save {} --keep 2", directory.display());
    assert_eq!(last_backup(&member.server), 0.0);

    member.ok(&save);
    assert!(last_backup(&member.server) > 1e9);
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
    assert_matches!(&backups[..], [older, newer] if older.ends_with("-3.db") && newer.ends_with("-4.db"),
        "{backups:?}");
    run_ok(&["snapshot", "status", directory.join(&backups[1]).to_str().unwrap()]);
}

#[test]
fn backup_counts_only_once_it_is_copied() {
    let member = Single::start(&[]);
    let home = tempfile::tempdir().unwrap();
    let save = format!("snapshot save {} --keep 2 --copy-command", home.path().display());

    let (code, error) = member.err(&format!("{save} 'exit 3'"));
    assert!(code == 1 && error.contains("--copy-command failed"), "{code}: {error}");
    assert_eq!((file_names(home.path()).len(), last_backup(&member.server)), (1, 0.0));

    member.ok(&format!("{save} 'cmp - \"$1\"'"));
    assert!(last_backup(&member.server) > 1e9);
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
fn reserve_sets_the_space_that_stays_free() {
    let member = Single::start(&[]);
    let home = tempfile::tempdir().unwrap();
    let save = format!("snapshot save {} --keep 2 --reserve", home.path().display());

    let (_, error) = member.err(&format!("{save} 1000000GiB"));
    assert!(error.contains("not enough space"), "{error}");
    assert!(file_names(home.path()).is_empty());

    member.ok(&format!("{save} 0"));
    assert_eq!(file_names(home.path()).len(), 1);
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
    assert!(last_backup(&running.server) > 0.0);
}

/// Runs `snapshot save --keep 2`, which must succeed, and returns all that it printed.
fn save(directory: &Path, members: &[&Server]) -> String {
    let endpoints = members.iter().map(|member| member.endpoint()).collect::<Vec<_>>().join(",");
    let directory = directory.to_str().unwrap();
    let output = tenure(&["snapshot", "save", directory, "--keep", "2", "--endpoints", &endpoints]);
    assert!(output.status.success(), "{}", printed(&output));
    printed(&output)
}

fn freshness(file: &Path) -> String {
    let status = run_ok(&["snapshot", "status", file.to_str().unwrap(), "-o", "json"]);
    serde_json::from_str::<serde_json::Value>(&status).unwrap()["freshness"].as_str().unwrap().to_owned()
}

/// Starts two members, runs the commands `setup`, and kills the second member.
fn lose_quorum(setup: &[&str]) -> Cluster {
    let mut cluster = Cluster::start_with(2, &["--bcrypt-cost=4"]);
    let endpoint = cluster.members[0].endpoint();
    for line in setup {
        run_ok(&line.split(' ').chain(["--endpoints", &endpoint]).collect::<Vec<_>>());
    }

    cluster.members[1].kill();
    cluster
}

#[test]
#[ignore = "takes too long for the default run"]
fn save_prefers_a_confirmed_member_and_then_the_highest_revision() {
    // Separate clusters stand for members that were cut off at different times.
    let behind = lose_quorum(&[]);
    let ahead = lose_quorum(&["put key 1", "put key 2"]);
    let current = Single::start(&[]);
    let home = tempfile::tempdir().unwrap();

    let text = save(home.path(), &[&ahead.members[0], &current.server]);
    assert!(text.contains(&current.address()) && !text.contains("may lack"), "{text}");
    assert_eq!(freshness(&home.path().join(&file_names(home.path())[0])), "confirmed");

    let text = save(home.path(), &[&behind.members[0], &ahead.members[0]]);
    assert!(text.contains("revision 3,") && text.contains("may lack acknowledged writes"), "{text}");
    assert_eq!(last_backup(&ahead.members[0]), 0.0);
    assert!(ahead.members[0].log().contains("may lack acknowledged writes"));
}

#[test]
#[ignore = "takes too long for the default run"]
fn backups_without_a_quorum_neither_displace_others_nor_accumulate() {
    let mut cluster = Cluster::start(2);
    let home = tempfile::tempdir().unwrap();
    let directory = home.path();
    save(directory, &[&cluster.members[0]]);
    save(directory, &[&cluster.members[0]]);
    let before = file_names(directory);

    cluster.members[1].kill();
    save(directory, &[&cluster.members[0]]);
    save(directory, &[&cluster.members[0]]);
    let during = file_names(directory);
    assert!(during.len() == 3 && during[..2] == before, "{during:?}");
    assert!(during[2].ends_with("-unconfirmed.db"), "{during:?}");
    assert_eq!(freshness(&directory.join(&during[2])), "unconfirmed");

    cluster.members[1].restart();
    until("a backup is confirmed", || !save(directory, &[&cluster.members[0]]).contains("may lack"));
    let after = file_names(directory);
    assert!(after.len() == 2 && after[0] == before[1] && !during.contains(&after[1]), "{after:?}");
}

#[test]
fn learner_confirms_its_backup() {
    let mut cluster = Cluster::start(1);
    let learner = cluster.prepare_member(&[0], &[]);
    let peer_url = cluster.members[learner].launch.peer_url();
    let endpoint = cluster.members[0].endpoint();
    run_ok(&["member", "add", "m1", "--peer-urls", &peer_url, "--learner", "--endpoints", &endpoint]);
    cluster.members[learner].restart();
    let home = tempfile::tempdir().unwrap();

    let text = save(home.path(), &[&cluster.members[learner]]);
    assert!(!text.contains("may lack") && last_backup(&cluster.members[learner]) > 0.0, "{text}");
}

#[test]
#[ignore = "takes too long for the default run"]
fn login_without_a_quorum_suggests_an_offline_backup() {
    let cluster = lose_quorum(&["user add root:secret --role root", "auth enable"]);
    let endpoint = cluster.members[0].endpoint();

    let (_, stderr) =
        run_err(&["snapshot", "save", "/dev/null", "--user", "root:secret", "--endpoints", &endpoint]);
    assert!(stderr.contains("needs a quorum") && stderr.contains("--data-dir"), "{stderr}");
}
