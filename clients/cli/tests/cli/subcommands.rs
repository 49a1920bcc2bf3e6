//! Tests the subcommands for keys, transactions, leases, watches and members.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use tenure_harness::{Server, http};

use crate::fixture::running::until;
use crate::fixture::single::Single;
use crate::fixture::{Cluster, free_ports, run_err, run_ok, tenure};

fn json_of(args: &[&str]) -> Value {
    serde_json::from_str(&run_ok(args)).unwrap()
}

#[test]
fn get_reflects_changes_by_put_txn_del_and_lease_revoke() {
    let home = tempfile::tempdir().unwrap();
    let cluster = Cluster::start_ready(home.path(), 1, free_ports(1));
    let endpoint = cluster.endpoint(0);
    let endpoint = endpoint.as_str();
    run_ok(&["put", "jobs/1", "waiting", "--endpoints", endpoint]);
    let lease = run_ok(&["lease", "grant", "10m", "--endpoints", endpoint]).trim().to_owned();
    run_ok(&["put", "jobs/2", "running", "--lease", &lease, "--endpoints", endpoint]);

    assert_eq!(run_ok(&["get", "jobs/1", "--endpoints", endpoint]), "waiting\n");
    let table = run_ok(&["get", "jobs/", "--prefix", "--endpoints", endpoint]);
    assert!(table.starts_with("KEY     VALUE    REVISION  LEASE\njobs/1  waiting"), "{table}");
    let pairs = json_of(&["get", "jobs/", "--prefix", "-o", "json", "--endpoints", endpoint]);
    assert_eq!((&pairs[1]["key"], &pairs[1]["value"]), (&json!("jobs/2"), &json!("running")));
    let (code, stderr) = run_err(&["get", "nothing", "--endpoints", endpoint]);
    assert!(code == 1 && stderr.contains("key nothing not found"), "{code}: {stderr}");

    let details = json_of(&["lease", "show", &lease, "-o", "json", "--endpoints", endpoint]);
    assert_eq!((&details["granted"], &details["keys"]), (&json!(600), &json!(["jobs/2"])));
    assert!(run_ok(&["lease", "ls", "--endpoints", endpoint]).contains(&lease));
    run_ok(&["lease", "renew", &lease, "--endpoints", endpoint]);
    run_ok(&["lease", "revoke", &lease, "--endpoints", endpoint]);
    assert_eq!(run_err(&["lease", "show", &lease, "--endpoints", endpoint]).0, 1);

    let acquire = [
        "txn",
        "--when",
        "absent(leader)",
        "--then",
        "put leader me too",
        "--else",
        "get leader",
        "--endpoints",
        endpoint,
    ];
    run_ok(&acquire);
    let second = tenure(&acquire);
    assert_eq!((second.status.code(), &second.stdout[..]), (Some(1), &b"leader = me too\n"[..]));
    let (code, stderr) = run_err(&["txn", "--when", "nonsense", "--endpoints", endpoint]);
    assert!(code == 1 && stderr.contains("nonsense"), "{code}: {stderr}");
    assert_eq!(run_ok(&["del", "jobs/", "--prefix", "--endpoints", endpoint]), "1 removed\n");
    cluster.stop();
}

#[test]
fn piped_watch_prints_one_line_per_event() {
    let home = tempfile::tempdir().unwrap();
    let cluster = Cluster::start_ready(home.path(), 1, free_ports(1));
    let endpoint = cluster.endpoint(0);
    run_ok(&["put", "k/1", "one", "--endpoints", &endpoint]);

    let mut command = Command::new(env!("CARGO_BIN_EXE_tenure"));
    command.args(["watch", "k/", "--prefix", "--from", "1", "--endpoints", &endpoint]);
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut line = || lines.next().unwrap().unwrap();

    assert!(line().ends_with("put  k/1 = one"));
    run_ok(&["del", "k/1", "--endpoints", &endpoint]);
    assert!(line().ends_with("del  k/1"));

    child.kill().unwrap();
    child.wait().unwrap();
    cluster.stop();
}

#[test]
#[ignore = "takes too long for the default run"]
fn watch_warns_when_the_cluster_stops_responding() {
    let home = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start_ready(home.path(), 1, free_ports(1));
    let endpoint = cluster.endpoint(0);
    run_ok(&["put", "k", "one", "--endpoints", &endpoint]);

    let mut command = Command::new(env!("CARGO_BIN_EXE_tenure"));
    command.args(["watch", "k", "--from", "1", "--endpoints", &endpoint]);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut events = BufReader::new(child.stdout.take().unwrap()).lines();
    assert!(events.next().unwrap().unwrap().ends_with("put  k = one"));

    cluster.kill(0);
    let warning = BufReader::new(child.stderr.take().unwrap()).lines().next().unwrap().unwrap();
    assert!(warning.contains("the watch may be outdated"), "{warning}");
    assert!(child.try_wait().unwrap().is_none(), "the watch continues");

    child.kill().unwrap();
    child.wait().unwrap();
}

#[test]
fn member_list_and_status_report_each_member() {
    let home = tempfile::tempdir().unwrap();
    let cluster = Cluster::start_ready(home.path(), 1, free_ports(1));
    let endpoint = cluster.endpoint(0);
    let members = json_of(&["member", "ls", "-o", "json", "--endpoints", &endpoint]);
    assert_eq!((&members[0]["name"], &members[0]["learner"]), (&json!("m1"), &json!(false)));

    let unreachable = format!("127.0.0.1:{}", free_ports(1));
    let output = tenure(&["endpoint", "status", "--endpoints", &format!("{endpoint},{unreachable}")]);
    let table = String::from_utf8(output.stdout).unwrap();
    assert_eq!(output.status.code(), Some(3));
    assert!(table.contains("leader") && table.contains("unreachable"), "{table}");
    cluster.stop();
}

#[test]
fn subcommand_help_includes_examples() {
    let help = run_ok(&["--help"]);
    assert!(help.contains("Exit codes:") && !help.contains("__leash"));

    for subcommand in [
        "lock", "sem", "elect", "register", "ls", "show", "why", "queue", "history", "break", "transfer",
        "drain",
    ] {
        assert!(run_ok(&[subcommand, "--help"]).contains("Examples:"), "{subcommand} has no examples");
    }
    for subcommand in ["watch", "get", "put", "del", "txn"] {
        assert!(run_ok(&[subcommand, "--help"]).contains("Examples:"), "{subcommand} has no examples");
    }

    for shell in ["bash", "zsh", "fish"] {
        assert!(run_ok(&["completion", shell]).contains("lock"));
    }
}

#[test]
fn no_arguments_prints_help_and_exits_2() {
    for environment in [None, Some(("TENURE_ENDPOINTS", "127.0.0.1:1"))] {
        let output =
            Command::new(env!("CARGO_BIN_EXE_tenure")).env_clear().envs(environment).output().unwrap();

        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{stderr}");
        assert!(stderr.contains("Commands:\n") && stderr.contains("Exit codes:"), "{stderr}");
    }
}

#[test]
fn internal_subcommands_are_never_advertised() {
    let mut texts = vec![run_ok(&["--help"])];
    for arg in ["supervise", "leash", "manul", "--dial-timeout=1"] {
        texts.push(run_err(&[arg]).1);
    }
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        texts.push(run_ok(&["completion", shell]));
    }

    let pages = tempfile::tempdir().unwrap();
    run_ok(&["manual", pages.path().to_str().unwrap()]);
    assert!(pages.path().join("tenure-lock.1").exists());
    for page in std::fs::read_dir(pages.path()).unwrap() {
        texts.push(std::fs::read_to_string(page.unwrap().path()).unwrap());
    }

    for text in texts {
        for internal in ["__supervise", "__leash", "manual"] {
            assert!(!text.contains(internal), "{internal} appears in:\n{text}");
        }
    }
}

#[test]
fn ui_prints_the_console_search_url() {
    let home = tempfile::tempdir().unwrap();
    let cluster = Cluster::start_ready(home.path(), 1, free_ports(1));
    let endpoint = cluster.endpoint(0);
    let endpoint = endpoint.as_str();

    assert_eq!(run_ok(&["ui", "app", "--endpoints", endpoint]), format!("http://{endpoint}/ui/#/find/app\n"));
    cluster.stop();
}

#[test]
fn likely_subcommands_lead_to_the_right_ones() {
    for (slip, tip) in [
        ("leader", "tenure show"),
        ("lookup", "tenure show"),
        ("depose", "tenure break"),
        ("services", "tenure ls"),
    ] {
        let (code, stderr) = run_err(&[slip]);
        assert!(code == 2 && stderr.contains(tip) && !stderr.contains("similar"), "{slip}: {stderr}");
    }
}

#[test]
fn why_says_that_a_name_is_unknown_until_it_was_used() {
    let member = Single::start(&[]);
    assert!(member.ok("why nosuch").contains("`tenure ls` lists the names"));

    member.ok("lock nosuch --wait 1d --timeout 1d -- true");
    until("the grant is in the history", || !member.ok("why nosuch").contains("`tenure ls`"));
}

#[test]
fn both_policies_take_both_names_of_the_delay() {
    let member = Single::start(&[]);
    assert!(member.ok("policy election db --delay 7s").contains('7'));
    assert!(member.ok("policy lock db --lock-delay 9s").contains('9'));
}

#[test]
fn listings_continue_after_their_first_page() {
    const JOBS: usize = 1_001;
    let member = Single::start(&[]);
    member.ok("lock job --once-per 1d -- true");
    let record = member.ok("get once/job -o raw");

    let puts: Vec<String> =
        (1..JOBS).map(|number| format!("--then=put once/job{number} '{record}'")).collect();
    let address = member.address();
    for batch in puts.chunks(100) {
        let mut args = vec!["txn", "--endpoints", &address];
        args.extend(batch.iter().map(String::as_str));
        run_ok(&args);
    }
    assert_eq!(
        json_of(&["ls", "jobs", "-o", "json", "--endpoints", &address])["jobs"].as_array().unwrap().len(),
        JOBS
    );
}

#[test]
fn queue_and_show_warn_if_they_omit_waiters() {
    let server = Server::start();
    let endpoint = server.endpoint();
    let port = endpoint.rsplit(':').next().unwrap().parse().unwrap();
    http::post(port, "/v3/lease/grant", r#"{"ID": 1, "TTL": 600}"#);
    let acquire = |owner: usize| {
        let request = json!({
            "locks": [{ "name": "hot" }], "session_id": 1, "owner_id": owner.to_string(),
            "wait_ms": 1, "keep_place": true,
        });
        http::post(port, "/v1/locks/acquire", &request.to_string());
    };
    let warning_of = |subcommand| {
        String::from_utf8(tenure(&["--endpoints", &endpoint, subcommand, "hot"]).stderr).unwrap()
    };

    // One holder and 1,000 waiters.
    std::thread::scope(|scope| {
        for first in 0..8 {
            scope.spawn(move || (first..=1_000).step_by(8).for_each(acquire));
        }
    });
    assert_eq!(warning_of("queue"), "");

    acquire(1_001);
    for subcommand in ["queue", "show"] {
        assert_eq!(warning_of(subcommand), "tenure: only 1000 of the 1001 waiters are listed\n");
    }
}
