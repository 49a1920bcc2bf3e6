//! Tests names that can mean either a service or a tag of another service.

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

#[test]
fn vanished_service_keeps_its_name_until_it_is_retired() {
    for nested in ["web/api", "api.web", "web/API"] {
        let (server, dns_port) = start_with_both(nested);
        let client_port = server.launch.client_port;

        let instance = json!({ "service": nested, "id": "b", "incarnation": "1" });
        post(client_port, "/v1/registry/deregister", &instance);
        let deadline = Deadline::after(TIMEOUT);
        while post(client_port, "/v1/registry/services", &json!({})).to_string().contains(nested) {
            assert!(deadline.pause(), "{nested} is still listed");
        }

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
