//! Tests the DNS server with queries as resolvers send them. A library parses the responses.

mod ambiguity;
mod outages;
mod patroni;
mod protocol;

use std::assert_matches;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::time::Duration;

use serde_json::{Value, json};
use simple_dns::rdata::{OPT, RData};
use simple_dns::{CLASS, Name, Packet, PacketFlag, QTYPE, Question, RCODE, TYPE};
use tenure_harness::{Deadline, Server, free_port};

const TIMEOUT: Duration = Duration::from_secs(20);

fn build_query(name: &str, kind: TYPE, udp_bytes: Option<u16>) -> Vec<u8> {
    let mut packet = Packet::new_query(4711);
    packet.questions.push(Question::new(
        Name::new(name).unwrap(),
        QTYPE::TYPE(kind),
        CLASS::IN.into(),
        false,
    ));
    *packet.opt_mut() =
        udp_bytes.map(|udp_packet_size| OPT { opt_codes: Vec::new(), udp_packet_size, version: 0, flags: 0 });
    packet.build_bytes_vec().unwrap()
}

/// Sends a datagram from the address `client`, and returns the response.
fn exchange(client: &str, port: u16, query: &[u8]) -> Vec<u8> {
    let socket = UdpSocket::bind((client, 0)).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.send_to(query, ("127.0.0.1", port)).unwrap();

    let mut response = vec![0; 65_536];
    let length = socket.recv(&mut response).unwrap();
    response[..length].to_vec()
}

fn query_udp(port: u16, query: &[u8]) -> Packet<'static> {
    parse_response(exchange("127.0.0.1", port, query))
}

fn query_tcp(port: u16, query: &[u8]) -> Packet<'static> {
    let mut connection = TcpStream::connect(("127.0.0.1", port)).unwrap();
    connection.set_read_timeout(Some(TIMEOUT)).unwrap();

    let length = u16::try_from(query.len()).unwrap().to_be_bytes();
    connection.write_all(&[&length, query].concat()).unwrap();

    let mut length = [0; 2];
    connection.read_exact(&mut length).unwrap();
    let mut response = vec![0; usize::from(u16::from_be_bytes(length))];
    connection.read_exact(&mut response).unwrap();
    parse_response(response)
}

fn parse_response(response: Vec<u8>) -> Packet<'static> {
    Packet::parse(response.leak()).unwrap()
}

fn resolve(port: u16, name: &str, kind: TYPE) -> Packet<'static> {
    query_udp(port, &build_query(name, kind, Some(4_096)))
}

/// Returns the answers as texts, sorted.
fn answer_records(packet: &Packet<'_>) -> Vec<String> {
    let text = |data: &RData<'_>| match data {
        RData::A(a) => Ipv4Addr::from(a.address).to_string(),
        RData::SRV(srv) => format!("{} {} {}", srv.weight, srv.port, srv.target),
        RData::CNAME(cname) => cname.0.to_string(),
        RData::TXT(txt) => String::try_from(txt.clone()).unwrap(),
        other => format!("{other:?}"),
    };

    let mut texts: Vec<String> = packet.answers.iter().map(|record| text(&record.rdata)).collect();
    texts.sort();
    texts
}

/// Waits until a name has exactly these records, because the server caches lookups briefly.
#[track_caller]
fn wait_for_records(port: u16, name: &str, kind: TYPE, expected: &[&str]) {
    let deadline = Deadline::after(TIMEOUT);
    loop {
        let response = resolve(port, name, kind);
        let records = answer_records(&response);
        if response.rcode() == RCODE::NoError && records == expected {
            return;
        }
        assert!(deadline.pause(), "{name}: {:?} {records:?}", response.rcode());
    }
}

fn start() -> (Server, u16) {
    start_with(&[])
}

/// Starts a member that serves DNS, and returns it with its DNS port.
fn start_with(flags: &[&str]) -> (Server, u16) {
    let port = free_port();
    let listen = format!("--listen-dns=127.0.0.1:{port}");
    (Server::start_with(&[&[listen.as_str()], flags].concat()), port)
}

fn post(port: u16, path: &str, body: &Value) -> Value {
    let (head, response) = tenure_harness::post(port, path, &body.to_string());
    assert!(head.contains(" 200 "), "{path}: {head} {response}");
    serde_json::from_str(response.lines().next().unwrap_or_default()).unwrap_or_default()
}

fn register(port: u16, id: &str, host: &str, extra_fields: &Value) {
    let endpoints = json!([{ "name": "http", "host": host, "port": 8080 }, { "name": "metrics", "host": host, "port": 9100 }]);
    let mut registration =
        json!({ "service": "web", "id": id, "incarnation": "1", "endpoints": endpoints, "ttl_s": "600" });
    registration.as_object_mut().unwrap().extend(extra_fields.as_object().unwrap().clone());
    post(port, "/v1/registry/register", &json!({ "registration": registration }));
}

/// Makes a new session the leader of an election, and returns its token.
fn lead(port: u16, election: &str, value: &str) -> Value {
    let session = post(port, "/v1/sessions/open", &json!({ "ttl": "600" }))["session"]["id"].clone();
    let stand = json!({ "name": election, "session_id": session, "candidate_id": "n1", "value": value });
    post(port, "/v1/elections/stand", &stand)["term"]["token"].clone()
}

#[test]
fn services_resolve_under_consul_style_names() {
    let (server, dns_port) = start();
    let client_port = server.launch.client_port;
    assert_eq!(resolve(dns_port, "web.service.tenure", TYPE::A).rcode(), RCODE::NameError);

    register(client_port, "web-1", "10.0.0.1", &json!({ "zone": "a", "weight": 10 }));
    register(client_port, "web-2", "10.0.0.2", &json!({ "labels": { "canary": "true" } }));
    post(client_port, "/v1/registry/set-instance", &json!({ "service": "web", "id": "web-2", "weight": 7 }));

    wait_for_records(dns_port, "web.service.dc1.tenure", TYPE::A, &["10.0.0.1", "10.0.0.2"]);

    let mixed_case = resolve(dns_port, "WEB.Service.Tenure", TYPE::A);
    assert_eq!(answer_records(&mixed_case), ["10.0.0.1", "10.0.0.2"]);
    assert_eq!(
        mixed_case.questions[0].qname.to_string(),
        "WEB.Service.Tenure",
        "the case of the query is preserved"
    );
    assert!(
        mixed_case.has_flags(PacketFlag::AUTHORITATIVE_ANSWER)
            && !mixed_case.has_flags(PacketFlag::RECURSION_AVAILABLE)
    );

    assert_eq!(answer_records(&resolve(dns_port, "canary.web.service.tenure", TYPE::A)), ["10.0.0.2"]);
    assert_eq!(answer_records(&resolve(dns_port, "a.web.service.tenure", TYPE::A)), ["10.0.0.1"]);

    let services = resolve(dns_port, "_web._metrics.service.tenure", TYPE::SRV);
    assert_eq!(answer_records(&services), ["10 9100 0a000001.addr.tenure", "7 9100 0a000002.addr.tenure"]);
    assert_eq!(services.additional_records.len(), 2, "with the targets' addresses");
    assert_eq!(answer_records(&resolve(dns_port, "0a000002.addr.tenure", TYPE::A)), ["10.0.0.2"]);

    let empty = resolve(dns_port, "web.service.tenure", TYPE::AAAA);
    assert_eq!((empty.rcode(), empty.answers.len()), (RCODE::NoError, 0));
    assert_matches!(empty.name_servers[0].rdata, RData::SOA(_));
    assert_eq!(resolve(dns_port, "example.com", TYPE::A).rcode(), RCODE::Refused);
    assert_eq!(resolve(dns_port, "nothing.service.tenure", TYPE::A).rcode(), RCODE::NameError);
}

#[test]
fn leader_resolves_to_its_published_address() {
    let (server, dns_port) = start();
    let client_port = server.launch.client_port;
    let token = lead(client_port, "db/main", "postgres://app:made-up@10.0.0.5:5432/shop");

    let response = resolve(dns_port, "main.db.leader.tenure", TYPE::SRV);
    assert_eq!(
        (answer_records(&response), response.answers[0].ttl),
        (vec!["1 5432 0a000005.addr.tenure".to_owned()], 1)
    );

    wait_for_records(dns_port, "main.db.leader.tenure", TYPE::TXT, &["10.0.0.5:5432"]);

    post(
        client_port,
        "/v1/elections/proclaim",
        &json!({ "name": "db/main", "token": token, "seq": "1", "value": "localhost:5432" }),
    );
    wait_for_records(dns_port, "main.db.leader.tenure", TYPE::A, &["127.0.0.1"]);

    post(client_port, "/v1/elections/resign", &json!({ "name": "db/main", "token": token }));
    let vacant = resolve(dns_port, "main.db.leader.tenure", TYPE::A);
    assert_eq!((vacant.rcode(), vacant.answers.len()), (RCODE::NoError, 0));
}

#[test]
fn tags_select_by_enabled_label_and_dotted_version() {
    let (server, dns_port) = start();
    let client_port = server.launch.client_port;
    register(client_port, "a", "10.0.0.1", &json!({ "labels": { "primary": "true" }, "version": "1.4.2" }));
    register(client_port, "b", "10.0.0.2", &json!({ "labels": { "primary": "false" }, "version": "1.4.1" }));

    wait_for_records(dns_port, "primary.web.service.tenure", TYPE::A, &["10.0.0.1"]);
    wait_for_records(dns_port, "1.4.1.web.service.tenure", TYPE::A, &["10.0.0.2"]);
    wait_for_records(dns_port, "4.1.web.service.tenure", TYPE::A, &[]);
}

#[test]
fn names_with_capitals_resolve() {
    let (server, dns_port) = start();
    let client_port = server.launch.client_port;
    register(client_port, "a", "10.0.0.1", &json!({ "service": "OrderService", "zone": "a" }));
    lead(client_port, "Shop/Main", "10.0.0.5");

    wait_for_records(dns_port, "a.orderservice.service.tenure", TYPE::A, &["10.0.0.1"]);
    wait_for_records(dns_port, "main.shop.leader.tenure", TYPE::A, &["10.0.0.5"]);
}

#[test]
fn addresses_omit_weight_zero_unless_all_have_it() {
    let (server, dns_port) = start();
    let client_port = server.launch.client_port;
    register(client_port, "a", "10.0.0.1", &json!({ "weight": 0 }));
    wait_for_records(dns_port, "web.service.tenure", TYPE::A, &["10.0.0.1"]);

    register(client_port, "b", "10.0.0.2", &json!({}));
    wait_for_records(dns_port, "web.service.tenure", TYPE::A, &["10.0.0.2"]);

    let services = ["0 8080 0a000001.addr.tenure", "100 8080 0a000002.addr.tenure"];
    wait_for_records(dns_port, "web.service.tenure", TYPE::SRV, &services);
}

#[test]
fn service_with_host_names_and_ip_addresses_resolves_to_all_addresses() {
    let (server, dns_port) = start();
    let client_port = server.launch.client_port;
    register(client_port, "a", "localhost", &json!({}));
    register(client_port, "b", "10.0.0.2", &json!({}));

    wait_for_records(dns_port, "web.service.tenure", TYPE::A, &["10.0.0.2", "127.0.0.1"]);
    wait_for_records(dns_port, "web.service.tenure", TYPE::CNAME, &[]);

    let services = ["100 8080 0a000002.addr.tenure", "100 8080 7f000001.addr.tenure"];
    wait_for_records(dns_port, "web.service.tenure", TYPE::SRV, &services);
}

#[test]
fn txt_has_no_labels() {
    let (server, dns_port) = start();
    let labels = json!({ "db": "postgres://app:made-up@db/shop", "api_token": "made-up", "team": "shop" });
    register(server.launch.client_port, "a", "10.0.0.1", &json!({ "labels": labels }));

    wait_for_records(dns_port, "web.service.tenure", TYPE::TXT, &["id=a"]);
}

#[test]
fn hidden_names_and_their_parents_do_not_exist() {
    let (server, dns_port) = start_with(&["--dns-names=Web"]);
    let client_port = server.launch.client_port;
    for service in ["Billing", "billing", "secret/api", "Web"] {
        register(client_port, "a", "10.0.0.1", &json!({ "service": service }));
    }
    lead(client_port, "db/main", "10.0.0.5");

    wait_for_records(dns_port, "web.service.tenure", TYPE::A, &["10.0.0.1"]);
    for name in ["billing.service", "api.secret.service", "secret.service", "main.db.leader", "db.leader"] {
        assert_eq!(resolve(dns_port, &format!("{name}.tenure"), TYPE::A).rcode(), RCODE::NameError, "{name}");
    }
}

#[test]
fn backend_name_exists_only_with_instances() {
    let (server, dns_port) = start();
    let client_port = server.launch.client_port;
    register(client_port, "a", "10.0.0.1", &json!({}));
    wait_for_records(dns_port, "_web._tcp.backend.tenure", TYPE::SRV, &["100 8080 0a000001.addr.tenure"]);

    post(
        client_port,
        "/v1/registry/set-instance",
        &json!({ "service": "web", "id": "a", "maintenance": true }),
    );
    wait_for_records(dns_port, "_web._tcp.service.tenure", TYPE::SRV, &[]);
    assert_eq!(resolve(dns_port, "_web._tcp.backend.tenure", TYPE::SRV).rcode(), RCODE::NameError);
}
