//! Tests the verbs for keys, transactions, leases, watches and members.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::fixture::running::{Running, until};
use crate::fixture::{Cluster, free_ports, must, refused, tenure};

fn json_of(words: &[&str]) -> Value {
    serde_json::from_str(&must(words)).unwrap()
}

#[test]
fn keys_transactions_and_leases() {
    let home = tempfile::tempdir().unwrap();
    let cluster = Cluster::serving(home.path(), 1, free_ports(1));
    let at = cluster.endpoint(0);
    let at = at.as_str();
    must(&["put", "jobs/1", "waiting", "--endpoints", at]);
    let lease = must(&["lease", "grant", "10m", "--endpoints", at]).trim().to_owned();
    must(&["put", "jobs/2", "running", "--lease", &lease, "--endpoints", at]);
    assert_eq!(must(&["get", "jobs/1", "--endpoints", at]), "waiting\n");
    let table = must(&["get", "jobs/", "--prefix", "--endpoints", at]);
    assert!(table.starts_with("KEY     VALUE    REVISION  LEASE\njobs/1  waiting"), "{table}");
    let pairs = json_of(&["get", "jobs/", "--prefix", "-o", "json", "--endpoints", at]);
    assert_eq!((&pairs[1]["key"], &pairs[1]["value"]), (&json!("jobs/2"), &json!("running")));
    let (code, complaint) = refused(&["get", "nothing", "--endpoints", at]);
    assert!(code == 1 && complaint.contains("no key nothing"), "{code}: {complaint}");

    let left = json_of(&["lease", "show", &lease, "-o", "json", "--endpoints", at]);
    assert_eq!((&left["granted"], &left["keys"]), (&json!(600), &json!(["jobs/2"])));
    assert!(must(&["lease", "ls", "--endpoints", at]).contains(&lease));
    must(&["lease", "renew", &lease, "--endpoints", at]);
    must(&["lease", "revoke", &lease, "--endpoints", at]);
    assert_eq!(refused(&["lease", "show", &lease, "--endpoints", at]).0, 1);

    let take = [
        "txn",
        "--when",
        "absent(leader)",
        "--then",
        "put leader me too",
        "--else",
        "get leader",
        "--endpoints",
        at,
    ];
    must(&take);
    let second = tenure(&take);
    assert_eq!((second.status.code(), &second.stdout[..]), (Some(1), &b"leader = me too\n"[..]));
    let (code, complaint) = refused(&["txn", "--when", "nonsense", "--endpoints", at]);
    assert!(code == 1 && complaint.contains("nonsense"), "{code}: {complaint}");
    assert_eq!(must(&["del", "jobs/", "--prefix", "--endpoints", at]), "1 removed\n");
    cluster.stop();
}

#[test]
fn what_was_watched_comes_a_line_each_into_a_pipe() {
    let home = tempfile::tempdir().unwrap();
    let cluster = Cluster::serving(home.path(), 1, free_ports(1));
    let at = cluster.endpoint(0);
    must(&["put", "k/1", "one", "--endpoints", &at]);
    let mut command = Command::new(env!("CARGO_BIN_EXE_tenure"));
    command.args(["watch", "k/", "--prefix", "--from", "1", "--endpoints", &at]);
    let mut watching = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(watching.stdout.take().unwrap()).lines();
    let mut line = || lines.next().unwrap().unwrap();
    assert!(line().ends_with("put  k/1 = one"));
    must(&["del", "k/1", "--endpoints", &at]);
    assert!(line().ends_with("del  k/1"));
    watching.kill().unwrap();
    watching.wait().unwrap();
    cluster.stop();
}

#[test]
fn members_and_how_they_are() {
    let home = tempfile::tempdir().unwrap();
    let cluster = Cluster::serving(home.path(), 1, free_ports(1));
    let at = cluster.endpoint(0);
    let members = json_of(&["member", "ls", "-o", "json", "--endpoints", &at]);
    assert_eq!((&members[0]["name"], &members[0]["learner"]), (&json!("m1"), &json!(false)));
    let nobody = format!("127.0.0.1:{}", free_ports(1));
    let output = tenure(&["endpoint", "status", "--endpoints", &format!("{at},{nobody}")]);
    let table = String::from_utf8(output.stdout).unwrap();
    assert_eq!(output.status.code(), Some(3));
    assert!(table.contains("leader") && table.contains("does not answer"), "{table}");
    cluster.stop();
}

#[test]
fn every_verb_explains_itself() {
    let help = must(&["--help"]);
    assert!(help.contains("Exit codes:") && !help.contains("__leash"));
    for verb in [
        "lock", "sem", "elect", "register", "ls", "show", "why", "queue", "history", "break", "transfer",
        "drain",
    ] {
        assert!(must(&[verb, "--help"]).contains("Examples:"), "{verb} has no examples");
    }
    for verb in ["watch", "get", "put", "del", "txn"] {
        assert!(must(&[verb, "--help"]).contains("Examples:"), "{verb} has no examples");
    }
    for shell in ["bash", "zsh", "fish"] {
        assert!(must(&["completion", shell]).contains("lock"));
    }
}

#[test]
fn files_are_made_from_keys_and_follow_them() {
    let home = tempfile::tempdir().unwrap();
    let cluster = Cluster::serving(home.path(), 1, free_ports(1));
    let at = cluster.endpoint(0);
    let at = at.as_str();
    let file = |name: &str| home.path().join(name).to_str().unwrap().to_owned();
    let template = file("app.tpl");
    let made = file("app.ini");
    let told = file("told");
    std::fs::write(
        &template,
        "{% for name, value in keys(\"app/\") | items %}\n{{ name }}={{ value }}\r\n{% endfor %}\n",
    )
    .unwrap();
    let pair = format!("{template}={made}");
    must(&["put", "app/colour", "red", "--endpoints", at]);
    assert_eq!(must(&["render", "--once", &pair, "--endpoints", at]), format!("wrote {made}\n"));
    assert_eq!(std::fs::read_to_string(&made).unwrap(), "colour=red\r\n");
    assert_eq!(must(&["render", "--once", &pair, "--endpoints", at]), "", "nothing has changed");

    let count = format!("echo >> {told}");
    let following = Running::start(&["render", &pair, "--endpoints", at, "--", "sh", "-c", &count]);
    // The program may not watch the key yet, so the value changes until a change is heard of.
    until("the file follows", || {
        must(&["put", "app/colour", "blue", "--endpoints", at]);
        std::fs::read_to_string(&made).unwrap() == "colour=blue\r\n"
    });
    until("the command is run", || std::fs::exists(&told).unwrap());
    drop(following);

    std::fs::write(&template, "{{ key(\"app/size\") }}").unwrap();
    let (code, complaint) = refused(&["render", "--once", &pair, "--endpoints", at]);
    assert!(code == 1 && complaint.contains("line 1") && complaint.contains("default("), "{complaint}");
    assert_eq!(std::fs::read_to_string(&made).unwrap(), "colour=blue\r\n", "the file stays");
    assert_eq!(must(&["ui", "app", "--endpoints", at]), format!("http://{at}/ui/#/find/app\n"));
    cluster.stop();
}
