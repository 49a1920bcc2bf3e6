//! Tests the registry's endpoint for Prometheus over plain HTTP: which instances are targets, and
//! that an empty list is never returned by mistake.

use serde_json::{Value, json};
use tenure_harness::http::Request;
use tenure_harness::{Cluster, Server};

/// Sends a request, and returns the status and the body.
fn send(port: u16, method: &str, path: &str, body: &str) -> (u16, String) {
    let response = Request { method, ..Request::post(path, body) }.send(port);
    (response.status, response.body)
}

fn targets(port: u16, query: &str) -> Value {
    let (status, body) = send(port, "GET", &format!("/v1/prometheus/sd?{query}"), "");
    assert_eq!(status, 200, "{query}: {body}");
    serde_json::from_str(&body).unwrap()
}

fn addresses(groups: &Value) -> Vec<&str> {
    groups.as_array().unwrap().iter().map(|group| group["targets"][0].as_str().unwrap()).collect()
}

fn post(port: u16, path: &str, body: &Value) -> Value {
    let (status, response) = send(port, "POST", path, &body.to_string());
    assert_eq!(status, 200, "{path}: {response}");
    serde_json::from_str(response.lines().next().unwrap_or_default()).unwrap_or_default()
}

fn register(port: u16, id: &str, health: &str, labels: &Value) {
    let endpoints = json!([{ "name": "http", "host": "10.0.0.1", "port": 80 }, { "name": "metrics", "host": id, "port": 9100 }]);
    let registration = json!({
        "service": "web", "id": id, "incarnation": "1", "endpoints": endpoints, "labels": labels, "zone": "a", "ttl_s": "600"
    });
    post(port, "/v1/registry/register", &json!({ "registration": registration, "health": health }));
}

#[test]
fn discovery_lists_targets_and_returns_404_for_unknown_service() {
    let server = Server::start();
    let port = server.launch.client_port;
    let status = |query: &str| send(port, "GET", &format!("/v1/prometheus/sd{query}"), "").0;
    assert_eq!((status("?service=web"), status(""), status("?service=web&lable=a:b")), (404, 200, 400));

    register(port, "web-1", "HEALTH_PASSING", &json!({ "tier": "gold", "app.kubernetes.io/name": "shop" }));
    register(port, "web-2", "HEALTH_CRITICAL", &json!({ "tier": "gold" }));
    register(port, "web-3", "HEALTH_PASSING", &json!({}));

    let all = targets(port, "service=web");
    assert_eq!(addresses(&all), ["web-1:9100", "web-2:9100", "web-3:9100"]);
    let labels = &all[0]["labels"];
    assert_eq!(labels["__meta_tenure_label_app_kubernetes_io_name"], "shop");
    assert_eq!((&labels["__meta_tenure_id"], &labels["__meta_tenure_zone"]), (&json!("web-1"), &json!("a")));

    assert_eq!(addresses(&targets(port, "service=web&label=tier:gold")), ["web-1:9100", "web-2:9100"]);
    assert_eq!(addresses(&targets(port, "service=web&label=tier:gold&health=passing")), ["web-1:9100"]);
    assert_eq!(addresses(&targets(port, "service=web&endpoint=http")), ["10.0.0.1:80"; 3]);

    // A drained instance still runs, and must still be monitored.
    post(
        port,
        "/v1/registry/set-instance",
        &json!({ "service": "web", "id": "web-3", "drain": {}, "force": true }),
    );
    let all = targets(port, "service=web");
    assert_eq!(
        (all[2]["labels"]["__meta_tenure_draining"].as_str(), addresses(&all).len()),
        (Some("true"), 3)
    );

    // A selector without matches gives an empty list, because the service is known. A prefix of a
    // service's name is an unknown service.
    assert_eq!(targets(port, "service=web&zone=b"), json!([]));
    assert_eq!(status("?service=we"), 404);

    // A policy keeps the service known after its last instance is gone.
    let policy = json!({ "service": "web", "policy": { "ttl_s": "30" } });
    post(port, "/v1/registry/set-policy", &policy);
    for id in ["web-1", "web-2", "web-3"] {
        post(port, "/v1/registry/deregister", &json!({ "service": "web", "id": id, "incarnation": "1" }));
    }
    assert_eq!(targets(port, "service=web"), json!([]));

    assert_eq!(send(port, "POST", "/v1/prometheus/sd?service=web", "").0, 405);
}

#[test]
fn one_job_discovers_several_or_all_services() {
    let server = Server::start();
    let port = server.launch.client_port;
    for service in ["api", "web", "web/admin"] {
        let endpoints = json!([{ "host": service.replace('/', "-"), "port": 80 }]);
        let registration = json!({ "service": service, "id": "1", "incarnation": "1", "endpoints": endpoints, "ttl_s": "600" });
        post(port, "/v1/registry/register", &json!({ "registration": registration }));
    }

    assert_eq!(addresses(&targets(port, "")), ["api:80", "web:80", "web-admin:80"]);
    assert_eq!(addresses(&targets(port, "prefix=web")), ["web:80", "web-admin:80"]);
    assert_eq!(
        addresses(&targets(port, "service=web&service=api&service=web&service=gone")),
        ["api:80", "web:80"]
    );
    assert_eq!(send(port, "GET", "/v1/prometheus/sd?service=gone&service=also-gone", "").0, 404);
}

#[test]
#[ignore = "takes too long for the default run"]
fn discovery_returns_503_without_quorum() {
    let mut cluster = Cluster::start(3);
    let port = cluster.members[0].launch.client_port;
    register(port, "web-1", "HEALTH_PASSING", &json!({}));

    cluster.members[1].kill();
    cluster.members[2].kill();

    let (status, body) = send(port, "GET", "/v1/prometheus/sd?service=web", "");
    assert_eq!(status, 503, "{body}");
}

#[test]
fn learner_serves_targets_only_without_authentication() {
    let mut cluster = Cluster::start(1);
    let voter_port = cluster.members[0].launch.client_port;
    register(voter_port, "web-1", "HEALTH_PASSING", &json!({}));

    let learner = cluster.prepare_member(&[0], &[]);
    let learner = &mut cluster.members[learner];
    let member = json!({ "peerURLs": [learner.launch.peer_url()], "isLearner": true });
    post(voter_port, "/v3/cluster/member/add", &member);
    learner.restart();
    assert_eq!(addresses(&targets(learner.launch.client_port, "service=web")), ["web-1:9100"]);

    post(voter_port, "/v3/auth/user/add", &json!({ "name": "root", "password": "secret" }));
    post(voter_port, "/v3/auth/user/grant", &json!({ "user": "root", "role": "root" }));
    post(voter_port, "/v3/auth/enable", &json!({}));

    for path in ["/v1/prometheus/sd", "/v1/prometheus/sd?service=web", "/v1/prometheus/sd?service=unknown"] {
        assert_eq!(send(voter_port, "GET", path, "").0, 401);
        assert_eq!(send(learner.launch.client_port, "GET", path, "").0, 503);
    }
}

#[test]
fn paged_service_list_includes_name_equal_to_prefix() {
    let server = Server::start();
    let port = server.launch.client_port;
    register(port, "web-1", "HEALTH_PASSING", &json!({}));

    let list = |after: &str| post(port, "/v1/registry/services", &json!({ "prefix": "web", "after": after }));
    assert_eq!(list("api")["services"][0]["name"], "web");
    assert_eq!(list("web")["services"][0], Value::Null);
}
