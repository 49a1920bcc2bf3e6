//! Tests the DNS server with queries as resolvers send them. A library parses the responses.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::time::Duration;

use serde_json::{Value, json};
use simple_dns::rdata::{OPT, RData};
use simple_dns::{CLASS, Name, Packet, PacketFlag, QTYPE, Question, RCODE, TYPE};
use tempfile::TempDir;
use tenure_harness::{Cluster, Deadline, Launch, Server, free_port};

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
        udp_bytes.map(|udp_packet_size| OPT { opt_codes: Vec::new(), udp_packet_size, version: 0 });
    packet.build_bytes_vec().unwrap()
}

fn query_udp(port: u16, query: &[u8]) -> Packet<'static> {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.send_to(query, ("127.0.0.1", port)).unwrap();

    let mut response = vec![0; 65_536];
    let length = socket.recv(&mut response).unwrap();
    parse_response(response[..length].to_vec())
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
        other => format!("{other:?}"),
    };

    let mut texts: Vec<String> = packet.answers.iter().map(|record| text(&record.rdata)).collect();
    texts.sort();
    texts
}

/// Starts a member that serves DNS, and returns it with its DNS port.
fn start() -> (Server, u16) {
    let home = TempDir::new().unwrap();
    let port = free_port();
    let mut launch = Launch::single_member(Launch::program_under_test(), home.path());
    launch.extra_flags.push(format!("--listen-dns=127.0.0.1:{port}"));
    (Server::start_as(launch, home), port)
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

#[test]
fn services_resolve_under_consul_style_names() {
    let (server, dns_port) = start();
    let client_port = server.launch.client_port;
    assert_eq!(resolve(dns_port, "web.service.tenure", TYPE::A).rcode(), RCODE::NameError);

    register(client_port, "web-1", "10.0.0.1", &json!({ "zone": "a", "weight": 10 }));
    register(client_port, "web-2", "10.0.0.2", &json!({ "labels": { "canary": "true" } }));
    post(client_port, "/v1/registry/set-instance", &json!({ "service": "web", "id": "web-2", "weight": 7 }));

    // The server caches lookups for a second.
    let deadline = Deadline::after(TIMEOUT);
    while answer_records(&resolve(dns_port, "web.service.tenure", TYPE::A)).len() < 2 {
        assert!(deadline.pause());
    }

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
    assert!(matches!(empty.name_servers[0].rdata, RData::SOA(_)));
    assert_eq!(resolve(dns_port, "example.com", TYPE::A).rcode(), RCODE::Refused);
    assert_eq!(resolve(dns_port, "nothing.service.tenure", TYPE::A).rcode(), RCODE::NameError);
}

#[test]
fn leader_resolves_to_its_published_address() {
    let (server, dns_port) = start();
    let client_port = server.launch.client_port;
    let session = post(client_port, "/v1/sessions/open", &json!({ "ttl": "600" }))["session"]["id"].clone();
    let stand = json!({ "name": "db/main", "session_id": session, "candidate_id": "n1", "value": "postgres://10.0.0.5:5432/" });
    let token = post(client_port, "/v1/elections/stand", &stand)["term"]["token"].clone();

    let response = resolve(dns_port, "main.db.leader.tenure", TYPE::SRV);
    assert_eq!(
        (answer_records(&response), response.answers[0].ttl),
        (vec!["1 5432 0a000005.addr.tenure".to_owned()], 1)
    );

    post(
        client_port,
        "/v1/elections/proclaim",
        &json!({ "name": "db/main", "token": token, "seq": "1", "value": "db-6.example.com:5432" }),
    );
    assert_eq!(answer_records(&resolve(dns_port, "main.db.leader.tenure", TYPE::A)), ["db-6.example.com"]);

    post(client_port, "/v1/elections/resign", &json!({ "name": "db/main", "token": token }));
    let vacant = resolve(dns_port, "main.db.leader.tenure", TYPE::A);
    assert_eq!((vacant.rcode(), vacant.answers.len()), (RCODE::NoError, 0));
}

#[test]
fn long_response_is_complete_over_tcp_and_truncated_over_udp() {
    let (server, dns_port) = start();
    for number in 0..300 {
        register(
            server.launch.client_port,
            &format!("web-{number}"),
            &format!("10.0.{}.{}", number / 100, number % 100),
            &json!({}),
        );
    }

    std::thread::scope(|scope| {
        for (udp_bytes, max_bytes) in [(None, 512), (Some(1_232), 1_232), (Some(4_096), 4_096)] {
            scope.spawn(move || {
                let query = build_query("web.service.tenure", TYPE::A, udp_bytes);
                let deadline = Deadline::after(TIMEOUT);
                while query_tcp(dns_port, &query).answers.len() < 300 {
                    assert!(deadline.pause());
                }

                let truncated = query_udp(dns_port, &query);
                assert!(truncated.has_flags(PacketFlag::TRUNCATION) && !truncated.answers.is_empty());
                assert!(truncated.build_bytes_vec_compressed().unwrap().len() <= max_bytes);
            });
        }
    });
}

#[test]
fn member_without_quorum_responds_and_reports_staleness() {
    let mut cluster = Cluster::prepared(3, &[]);
    let dns_port = free_port();
    cluster.members[0].launch.extra_flags.push(format!("--listen-dns=127.0.0.1:{dns_port}"));
    for member in &mut cluster.members {
        member.spawn();
    }
    for member in &mut cluster.members {
        member.wait_until_ready();
    }

    register(cluster.members[0].launch.client_port, "web-1", "10.0.0.1", &json!({}));
    cluster.members[1].kill();
    cluster.members[2].kill();

    let age = |packet: &Packet<'_>| match &packet.answers[0].rdata {
        RData::TXT(txt) => txt.attributes()["age_s"].clone().unwrap().parse::<u64>().unwrap(),
        other => panic!("{other:?}"),
    };
    let deadline = Deadline::after(TIMEOUT);
    while age(&resolve(dns_port, "tenure", TYPE::TXT)) == 0 {
        assert!(deadline.pause());
    }
    assert_eq!(answer_records(&resolve(dns_port, "web.service.tenure", TYPE::A)), ["10.0.0.1"]);
}

#[test]
fn server_survives_malformed_queries() {
    let (_server, dns_port) = start();
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    for length in 0..64 {
        socket.send_to(&vec![0xc0; length], ("127.0.0.1", dns_port)).unwrap();
        socket
            .send_to(
                &build_query("web.service.tenure", TYPE::A, None)[..length.min(30)],
                ("127.0.0.1", dns_port),
            )
            .unwrap();
    }

    // An idle connection does not block others.
    let _idle = TcpStream::connect(("127.0.0.1", dns_port)).unwrap();
    assert_eq!(query_tcp(dns_port, &build_query("tenure", TYPE::SOA, None)).answers.len(), 1);
}
