//! Tests who sees which problems. server/tests/problems/day.py stages the codes.

use serde_json::json;
use tenure_harness::{Server, eventually, get};

use super::caller::{Caller, TIMEOUT};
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
    put_record(&caller, "secret-job", &json!({"slot": 1, "state": "failed"}));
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
