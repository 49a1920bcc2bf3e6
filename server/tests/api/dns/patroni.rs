//! Tests the names of `--dns-patroni` with keys as Patroni writes them. `examples/patroni` tests
//! them with Patroni itself.

use base64::prelude::{BASE64_STANDARD, Engine};

use super::*;

fn put(port: u16, key: &str, value: &str) {
    post(
        port,
        "/v3/kv/put",
        &json!({ "key": BASE64_STANDARD.encode(key), "value": BASE64_STANDARD.encode(value) }),
    );
}

/// Writes the key of the running node `nNUMBER`, whose address is `10.0.0.NUMBER`.
fn put_node(port: u16, scope: &str, number: u8, role: &str, extra_fields: &Value) {
    let url = format!("postgres://10.0.0.{number}:5432/postgres");
    let mut node = json!({ "conn_url": url, "state": "running", "role": role });
    node.as_object_mut().unwrap().extend(extra_fields.as_object().unwrap().clone());
    put(port, &format!("/service/{scope}/members/n{number}"), &node.to_string());
}

fn put_primary(port: u16, scope: &str) {
    put(port, &format!("/service/{scope}/initialize"), "7710698358441378326");
    put(port, &format!("/service/{scope}/leader"), "n1");
    put_node(port, scope, 1, "primary", &json!({}));
}

#[test]
fn primary_is_the_promoted_holder_of_the_leader_key() {
    let (server, dns_port) = start_with(&["--dns-patroni=/service"]);
    let port = server.launch.client_port;
    let addresses =
        |name: &str| answer_records(&resolve(dns_port, &format!("{name}.service.tenure"), TYPE::A));
    put_primary(port, "demo");
    put_node(port, "demo", 2, "replica", &json!({}));

    assert_eq!([addresses("primary.demo"), addresses("master.demo")], [["10.0.0.1"]; 2]);
    assert_eq!(addresses("demo"), ["10.0.0.1", "10.0.0.2"]);
    let service = resolve(dns_port, "_demo._primary.service.tenure", TYPE::SRV);
    assert_eq!(answer_records(&service), ["1 5432 0a000001.addr.tenure"]);
    assert_eq!(service.answers[0].ttl, 1);

    // The old primary still reports its role, and the new leader is not promoted yet.
    put(port, "/service/demo/leader", "n2");
    let vacant = resolve(dns_port, "primary.demo.service.tenure", TYPE::A);
    assert_eq!((vacant.rcode(), vacant.answers.len()), (RCODE::NoError, 0));
    assert!(addresses("replica.demo").is_empty());

    put_node(port, "demo", 2, "master", &json!({}));
    assert_eq!(addresses("primary.demo"), ["10.0.0.2"]);

    put_node(port, "demo", 2, "standby_leader", &json!({}));
    assert!(addresses("primary.demo").is_empty());
    assert_eq!(addresses("standby-leader.demo"), ["10.0.0.2"]);
}

#[test]
fn replica_name_omits_starting_and_noloadbalance_nodes() {
    let (server, dns_port) = start_with(&["--dns-patroni=service/"]);
    let port = server.launch.client_port;
    put_primary(port, "demo");
    put_node(port, "demo", 2, "replica", &json!({ "tags": { "noloadbalance": false } }));
    put_node(port, "demo", 3, "replica", &json!({ "tags": { "noloadbalance": true } }));
    put_node(port, "demo", 4, "replica", &json!({ "state": "creating replica" }));
    put(port, "/service/demo/members/n5", "not JSON");
    put(port, "/service/demo/members/n6", "[1]");

    wait_for_records(dns_port, "replica.demo.service.tenure", TYPE::A, &["10.0.0.2"]);
}

#[test]
fn scopes_resolve_in_any_spelling_unless_hidden() {
    let (server, dns_port) = start_with(&["--dns-patroni=/service", "--dns-names=PG_,pg.,citus,primary"]);
    let port = server.launch.client_port;
    for scope in ["PG_Main", "pg.v2", "citus/0", "hidden"] {
        put_primary(port, scope);
    }
    register(port, "a", "10.0.0.9", &json!({ "service": "primary.pg-main" }));

    for name in ["primary.pg_main", "primary.pg-main", "primary.pg-v2", "primary.0.citus"] {
        wait_for_records(dns_port, &format!("{name}.service.tenure"), TYPE::A, &["10.0.0.1"]);
    }
    wait_for_records(dns_port, "citus.service.tenure", TYPE::A, &[]);

    for name in ["primary.hidden", "hidden", "primary.unknown"] {
        assert_eq!(resolve(dns_port, &format!("{name}.service.tenure"), TYPE::A).rcode(), RCODE::NameError);
    }
}

#[test]
fn patroni_keys_are_not_served_by_default() {
    let (server, dns_port) = start();
    put_primary(server.launch.client_port, "demo");
    assert_eq!(resolve(dns_port, "primary.demo.service.tenure", TYPE::A).rcode(), RCODE::NameError);
}
