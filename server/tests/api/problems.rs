//! Tests who sees which problems. server/tests/problems/day.py stages the codes.

use serde_json::json;
use tenure_harness::{Cluster, Server, eventually, get};

use super::caller::{Caller, TIMEOUT, base64};
use super::jobs::{enable_authentication, hold, put_record};

const LIST: &str = "/v1/problems/list";
const RETIRE: &str = "/v1/problems/retire";

/// Returns the names with problems. Members are left out, because this machine's disk may be full.
fn names(caller: &Caller) -> Vec<String> {
    let response = caller.call(LIST, &json!({}));
    let problems =
        response["problems"].as_array().into_iter().flatten().filter(|one| one["kind"] != "member");
    problems.map(|one| one["name"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn limited_user_sees_its_service_instead_of_the_host_and_metrics_name_nothing() {
    let server = Server::start();
    let caller = Caller::anonymous(&server);
    for service in ["mine", "secret-service"] {
        for (host, health) in [("up", "HEALTH_PASSING"), ("secret-host", "HEALTH_CRITICAL")] {
            let instance =
                json!({"service": service, "id": host, "machine": host, "incarnation": 1, "ttl_s": 600});
            caller.call("/v1/registry/register", &json!({"registration": instance, "health": health}));
        }
    }
    put_record(&caller, "secret-job", &json!({"slot": 1, "state": "failed", "overdue_after_s": 0}));
    eventually("the problems", TIMEOUT, || (names(&caller) == ["secret-host", "secret-job"]).then_some(()));
    let metrics = || get(server.launch.client_port, "/metrics").1;
    assert!(metrics().contains("secret-host"));

    enable_authentication(&caller, &[("app", &[("/_tenure/registry/mine/", "/_tenure/registry/mine0")])]);
    let app = caller.login("app");
    assert_eq!(names(&app), ["mine"]);
    assert!(!app.call(LIST, &json!({})).to_string().contains("secret-"));
    assert_eq!(app.call(LIST, &json!({}))["restricted"], true);
    assert_eq!(names(&caller.login("root")), ["secret-host", "secret-job"]);
    assert!(metrics().contains(r#"tenure_problems{code="host-down",severity="warning"} 1"#));
    assert!(!metrics().contains("secret-"));
}

#[test]
fn job_is_retired_only_while_its_lock_is_free() {
    let server = Server::start();
    let caller = Caller::anonymous(&server);
    hold(&caller);
    for (name, outcome) in [("job", "IN_USE"), ("other", "RETIRED")] {
        put_record(&caller, name, &json!({"slot": 1, "state": "failed"}));
        assert_eq!(caller.call(RETIRE, &json!({"job": name}))["outcome"], outcome);
    }
    assert_eq!(caller.count("once/"), 1);
}

#[test]
fn member_reports_every_fact_that_the_rules_need() {
    let server = Server::start();
    let response = Caller::anonymous(&server).call(LIST, &json!({}));
    assert!(response["checked_unix_ms"].is_string(), "{response}");
    assert!(!response["incomplete"].to_string().contains("does not report"), "{response}");
}

/// Returns each problem of this kind as its code and name.
fn listed(caller: &Caller, kind: &str) -> Vec<String> {
    let response = caller.call(LIST, &json!({}));
    let problems = response["problems"].as_array().into_iter().flatten().filter(|one| one["kind"] == kind);
    problems
        .map(|one| format!("{} {}", one["code"].as_str().unwrap(), one["name"].as_str().unwrap_or_default()))
        .collect()
}

#[test]
fn each_hidden_problem_has_a_series_whose_alias_is_equal_on_all_members() {
    let cluster = Cluster::start_with(2, &["--bcrypt-cost=4"]);
    let caller = Caller::anonymous(&cluster.members[0]);
    for name in ["secret-a", "secret-b"] {
        let instance = json!({"service": name, "id": "i", "machine": name, "incarnation": 1, "ttl_s": 600});
        caller.call("/v1/registry/register", &json!({"registration": instance, "health": "HEALTH_CRITICAL"}));
        put_record(&caller, name, &json!({"slot": 1, "state": "failed"}));
    }
    enable_authentication(&caller, &[]);

    let root = caller.login("root");
    let aliases = eventually("the aliases", TIMEOUT, || {
        let response = root.call(LIST, &json!({}));
        let aliases = response["problems"]
            .as_array()?
            .iter()
            .filter_map(|one| one["alias"].as_str().map(str::to_owned));
        Some(aliases.collect::<std::collections::BTreeSet<_>>()).filter(|aliases| aliases.len() == 4)
    });
    for member in &cluster.members {
        let metrics = eventually("the series", TIMEOUT, || {
            let (_, metrics) = get(member.launch.client_port, "/metrics");
            aliases.iter().all(|alias| metrics.contains(&format!("name=\"{alias}\""))).then_some(metrics)
        });
        assert_eq!(metrics.matches("\ntenure_job_failed{name=\"job-").count(), 2);
        assert!(!metrics.contains("secret-") && !metrics.contains("\ntenure_job_last_start"));
    }
}

#[test]
fn name_is_reported_if_both_apis_have_used_it_at_the_same_time() {
    let mut server = Server::start();
    let caller = Caller::anonymous(&server);
    let session = caller.call("/v1/sessions/open", &json!({"ttl": 60}))["session"]["id"].take();
    caller.call("/v3/lease/grant", &json!({"ID": 0x1f, "TTL": 600}));
    let lock_in_etcd = |name| caller.call("/v3/lock/lock", &json!({"name": base64(name), "lease": 0x1f}));
    let unlock_in_etcd =
        |name| caller.call("/v3/lock/unlock", &json!({"key": base64(&format!("{name}/1f"))}));
    let acquire = |name| {
        let request = json!({"locks": [{"name": name}], "session_id": session, "owner_id": "a"});
        caller.call("/v1/locks/acquire", &request)["grants"][0]["token"].take()
    };
    let release = |name, token| caller.call("/v1/locks/release", &json!({"name": name, "token": token}));

    // One after the other, and a key that only looks like a lock.
    release("converted", acquire("converted"));
    lock_in_etcd("converted");
    unlock_in_etcd("converted");
    caller.call("/v3/kv/put", &json!({"key": base64("converted/2a"), "lease": 0x1f}));
    acquire("converted");

    lock_in_etcd("ended");
    release("ended", acquire("ended"));
    unlock_in_etcd("ended");
    acquire("held");
    lock_in_etcd("held");
    lock_in_etcd("led");
    caller.call("/v1/elections/stand", &json!({"name": "led", "session_id": session, "candidate_id": "a"}));

    let expected = ["lock-api-conflict ended", "lock-api-conflict held"];
    eventually("the conflicts", TIMEOUT, || (listed(&caller, "lock") == expected).then_some(()));
    server.stop();
    server.restart();
    assert_eq!(listed(&Caller::anonymous(&server), "election"), ["election-api-conflict led"]);
}

#[test]
fn revision_ahead_of_the_clock_is_a_problem() {
    let server = Server::start();
    let caller = Caller::anonymous(&server);
    let is_listed = || listed(&caller, "cluster").contains(&"revision-ahead ".to_owned());
    hold(&caller);
    assert!(!is_listed());

    caller.call("/v1/raise-revision", &json!({"above": "90000000000000"}));
    eventually("the problem", TIMEOUT, || is_listed().then_some(()));
}

#[test]
fn changed_root_password_in_the_environment_is_reported_until_that_of_root_changes() {
    let variable = |password| vec!["env".to_owned(), format!("TENURE_ROOT_PASSWORD={password}")];
    let mut server = Server::start_configured(|launch| {
        launch.extra_flags.push("--bcrypt-cost=4".to_owned());
        launch.wrapper = variable("first");
    });
    let record = server.launch.data_dir.join("ROOT_PASSWORD_HASH");
    let wait_for_record = |former: Option<Vec<u8>>| {
        eventually("a new record", TIMEOUT, || {
            std::fs::read(&record).ok().filter(|new| Some(new) != former.as_ref())
        })
    };
    let call = |server: &Server, password, path, body: &str| {
        let headers = &format!("Authorization: Basic {}\r\n", base64(&format!("root:{password}")));
        let request =
            tenure_harness::http::Request { headers, ..tenure_harness::http::Request::post(path, body) };
        let response = request.send(server.launch.client_port);
        assert_eq!(response.status, 200, "{}", response.body);
        response.body
    };
    let is_reported =
        |server: &Server, password| call(server, password, LIST, "{}").contains("password-ignored");
    let restart = |server: &mut Server, password| {
        server.stop();
        server.launch.wrapper = variable(password);
        server.restart();
    };

    // A variable that stays behind is no problem.
    let first = wait_for_record(None);
    call(&server, "first", "/v3/auth/user/changepw", r#"{"name": "root", "password": "second"}"#);
    restart(&mut server, "first");
    assert!(!is_reported(&server, "second"));

    for _ in 0..2 {
        restart(&mut server, "third");
        eventually("the problem", TIMEOUT, || is_reported(&server, "second").then_some(()));
    }
    call(&server, "second", "/v3/auth/user/changepw", r#"{"name": "root", "password": "third"}"#);
    wait_for_record(Some(first));
    assert!(!is_reported(&server, "third"));
}

#[test]
#[ignore = "takes too long for the default run"]
fn leader_that_cannot_expire_leases_is_reported_until_it_can() {
    let server = Server::start();
    let caller = Caller::anonymous(&server);
    let alarm = |action| {
        caller.call("/v3/maintenance/alarm", &json!({"action": action, "memberID": 7, "alarm": "CORRUPT"}))
    };
    let is_listed = || listed(&caller, "member").iter().any(|problem| problem.starts_with("task-failing"));
    caller.call("/v3/lease/grant", &json!({"TTL": 3}));
    alarm("ACTIVATE");

    eventually("the problem", 3 * TIMEOUT, || is_listed().then_some(()));
    alarm("DEACTIVATE");
    eventually("its end", TIMEOUT, || (!is_listed()).then_some(()));
}
