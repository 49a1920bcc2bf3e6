//! Tests names that can mean several services or elections, or a tag of another service.

use super::*;

const NAME: &str = "api.web.service.tenure";
const TAGGED: &str = "10.0.0.1";
const NESTED: &str = "10.0.0.2";

/// Starts a member on which [`NAME`] means the tag `api` at first, and then the service `nested`.
fn start_with_both(nested: &str) -> (Server, u16) {
    let (server, dns_port) = start();
    let client_port = server.launch.client_port;
    register(client_port, "a", TAGGED, &json!({ "labels": { "api": "true" }, "zone": "east" }));
    wait_for_records(dns_port, NAME, TYPE::A, &[TAGGED]);

    register(client_port, "b", NESTED, &json!({ "service": nested }));
    wait_for_records(dns_port, NAME, TYPE::A, &[NESTED]);
    (server, dns_port)
}

/// Deregisters the instance `b` as an operator does, and waits until its service has gone.
fn remove(port: u16, service: &str) {
    post(port, "/v1/registry/deregister", &json!({ "service": service, "id": "b" }));
    let deadline = Deadline::after(TIMEOUT);
    while post(port, "/v1/registry/services", &json!({})).to_string().contains(&format!("{service:?}")) {
        assert!(deadline.pause(), "{service} is still listed");
    }
}

/// Waits until the names that lose a collision are exactly these.
#[track_caller]
fn wait_for_collisions(port: u16, expected: &[&str]) {
    let deadline = Deadline::after(TIMEOUT);
    loop {
        let list = post(port, "/v1/problems/list", &json!({}));
        let problems = list["problems"].as_array().into_iter().flatten();
        let collisions =
            problems.filter(|problem| problem["code"].as_str().unwrap().ends_with("-dns-collision"));
        if collisions.map(|problem| &problem["name"]).eq(expected) {
            return;
        }
        assert!(deadline.pause(), "{list}");
    }
}

#[test]
fn first_service_keeps_its_name_until_it_is_retired() {
    let (server, dns_port) = start();
    let port = server.launch.client_port;

    for (first, second, name) in [("Orders", "orders", "orders"), ("shop/api", "api.shop", "api.shop")] {
        let name = &format!("{name}.service.tenure");
        register(port, "b", "10.0.0.1", &json!({ "service": first }));
        wait_for_records(dns_port, name, TYPE::A, &["10.0.0.1"]);
        register(port, "b", "10.0.0.2", &json!({ "service": second }));
        wait_for_collisions(port, &[second]);
        assert_eq!(answer_records(&resolve(dns_port, name, TYPE::A)), ["10.0.0.1"]);

        // The first service returns with a new key, and is still the older one.
        remove(port, first);
        wait_for_records(dns_port, name, TYPE::A, &[]);
        register(port, "b", "10.0.0.3", &json!({ "service": first, "incarnation": "2" }));
        wait_for_records(dns_port, name, TYPE::A, &["10.0.0.3"]);

        remove(port, first);
        post(port, "/v1/problems/retire", &json!({ "service": first }));
        wait_for_records(dns_port, name, TYPE::A, &["10.0.0.2"]);
        wait_for_collisions(port, &[]);
    }
}

#[test]
fn first_election_keeps_its_name_while_it_is_vacant() {
    const MAIN: &str = "main.db.leader.tenure";
    let (server, dns_port) = start();
    let port = server.launch.client_port;
    let token = lead(port, "DB/Main", "10.0.0.1");
    wait_for_records(dns_port, MAIN, TYPE::A, &["10.0.0.1"]);

    lead(port, "db/main", "10.0.0.2");
    wait_for_collisions(port, &["db/main"]);
    post(port, "/v1/elections/resign", &json!({ "name": "DB/Main", "token": token }));
    wait_for_records(dns_port, MAIN, TYPE::A, &[]);

    post(port, "/v1/elections/delete", &json!({ "name": "DB/Main" }));
    wait_for_records(dns_port, MAIN, TYPE::A, &["10.0.0.2"]);
    wait_for_collisions(port, &[]);
}

#[test]
fn hidden_name_takes_nothing_from_an_exposed_one() {
    let (server, dns_port) = start_with(&["--dns-names=orders"]);
    let port = server.launch.client_port;
    register(port, "b", "10.0.0.1", &json!({ "service": "Orders" }));
    register(port, "b", "10.0.0.2", &json!({ "service": "orders" }));

    wait_for_records(dns_port, "orders.service.tenure", TYPE::A, &["10.0.0.2"]);
    wait_for_collisions(port, &[]);
}

#[test]
fn vanished_service_keeps_its_name_until_it_is_retired() {
    for nested in ["web/api", "api.web", "web/API"] {
        let (server, dns_port) = start_with_both(nested);
        let client_port = server.launch.client_port;
        wait_for_collisions(client_port, &["web"]);

        remove(client_port, nested);
        wait_for_records(dns_port, NAME, TYPE::A, &[]);
        wait_for_records(dns_port, "_api.web._tcp.service.tenure", TYPE::SRV, &[]);
        wait_for_records(dns_port, "east.web.service.tenure", TYPE::A, &[TAGGED]);

        post(client_port, "/v1/problems/retire", &json!({ "service": nested }));
        wait_for_records(dns_port, NAME, TYPE::A, &[TAGGED]);
    }
}

#[test]
fn service_with_capitals_takes_precedence_over_a_tag() {
    let (_server, dns_port) = start_with_both("web/API");

    wait_for_records(dns_port, "web.service.tenure", TYPE::A, &[TAGGED]);
}
