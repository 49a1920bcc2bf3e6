//! Tests what the RFCs require of a DNS server: sizes, EDNS, negative responses and errors.

use std::assert_matches;
use std::collections::BTreeSet;

use super::*;

/// Positions of the low bytes of header fields.
const RCODE_BYTE: usize = 3;
const ADDITIONAL_COUNT_BYTE: usize = 11;
/// Size of an OPT record without options.
const OPT_BYTES: usize = 11;

fn start_with_instances(count: usize) -> (Server, u16) {
    let (server, dns_port) = start();
    for number in 0..count {
        register(
            server.launch.client_port,
            &format!("web-{number}"),
            &format!("10.0.0.{number}"),
            &json!({}),
        );
    }
    (server, dns_port)
}

/// RFC 6891, section 6.2.3, and RFC 2181, section 9.
#[test]
fn response_fills_the_buffer_and_is_truncated_only_for_answers() {
    let (_server, dns_port) = start_with_instances(40);

    // Header and question take 36 bytes, an SRV record 40, and an address 16.
    for (udp_bytes, answers, addresses) in
        [(None, 11, 2), (Some(100), 11, 1), (Some(1_232), 29, 1), (Some(1_700), 40, 3), (Some(8_192), 40, 40)]
    {
        let bytes = exchange("127.0.0.1", dns_port, &build_query("web.service.tenure", TYPE::SRV, udp_bytes));
        assert!(bytes.len() <= usize::from(udp_bytes.unwrap_or_default().max(512)));

        let response = parse_response(bytes);
        assert_eq!((response.answers.len(), response.additional_records.len()), (answers, addresses));
        assert_eq!(response.has_flags(PacketFlag::TRUNCATION), answers < 40);
        assert_eq!(response.opt().is_some(), udp_bytes.is_some());
    }

    let complete = query_tcp(dns_port, &build_query("web.service.tenure", TYPE::SRV, None));
    let owners: BTreeSet<String> =
        complete.additional_records.iter().map(|record| record.name.to_string()).collect();
    assert_eq!((complete.answers.len(), owners.len()), (40, 40));
    assert!(owners.contains("0a000027.addr.tenure"), "{owners:?}");
}

#[test]
fn truncated_response_is_stable_for_each_client() {
    let (_server, dns_port) = start_with_instances(40);
    let query = build_query("web.service.tenure", TYPE::SRV, None);
    let subset = |client| answer_records(&parse_response(exchange(client, dns_port, &query)));

    let first = subset("127.0.0.1");
    for _ in 0..10 {
        assert_eq!(subset("127.0.0.1"), first);
    }

    // Only Linux has further loopback addresses by default.
    if cfg!(target_os = "linux") {
        assert_ne!(subset("127.0.0.2"), first);
    }
}

/// RFC 2181, section 5.
#[test]
fn instances_at_one_address_give_one_record() {
    let (server, dns_port) = start();
    register(server.launch.client_port, "a", "10.0.0.1", &json!({}));
    register(server.launch.client_port, "b", "10.0.0.1", &json!({}));

    for kind in [TYPE::A, TYPE::SRV] {
        assert_eq!(resolve(dns_port, "web.service.tenure", kind).answers.len(), 1);
    }
}

/// RFC 8020, and RFC 2308, section 3.
#[test]
fn parents_of_names_exist_and_negative_responses_have_an_soa() {
    let (server, dns_port) = start();
    let client_port = server.launch.client_port;
    register(client_port, "a", "10.0.0.1", &json!({ "service": "shop/api" }));
    register(client_port, "a", "10.0.0.1", &json!({ "service": "www.example" }));
    lead(client_port, "db/main", "10.0.0.5");

    let parents = [
        "service",
        "shop.service",
        "example.service",
        "_tcp.service",
        "_tcp",
        "leader",
        "db.leader",
        "addr",
        "dc1",
        "service.dc1",
        "dc",
        "dc1.dc",
    ];
    let unknown = ["web", "sho.service", "www.service", "d.leader", "x.main.db.leader", "service.dc2"];

    for (names, code) in [(&parents[..], RCODE::NoError), (&unknown, RCODE::NameError)] {
        for name in names {
            let response = resolve(dns_port, &format!("{name}.tenure"), TYPE::A);
            assert_eq!((response.rcode(), response.answers.len()), (code, 0), "{name}");
            assert!(response.has_flags(PacketFlag::AUTHORITATIVE_ANSWER));

            let [authority] = &response.name_servers[..] else { panic!("{name}: {response:?}") };
            assert_eq!((authority.name.to_string().as_str(), authority.ttl), ("tenure", 1));
            assert_matches!(&authority.rdata, RData::SOA(soa) if soa.minimum == 1);
        }
    }
}

/// RFC 6891, sections 6.1.1, 6.1.3 and 7.
#[test]
fn invalid_edns_gets_an_error_with_an_opt_record() {
    let (_server, dns_port) = start();
    let query = build_query("tenure", TYPE::SOA, Some(1_232));
    let opt_start = query.len() - OPT_BYTES;

    // In an OPT record, name, type and size are followed by the upper bits of the code and the
    // version. BADVERS is 16.
    let mut version_1 = query.clone();
    version_1[opt_start + 6] = 1;
    let response = exchange("127.0.0.1", dns_port, &version_1);
    assert_eq!(response.len(), query.len());
    assert_eq!((response[RCODE_BYTE] & 0xf, response[opt_start + 5], response[opt_start + 6]), (0, 1, 0));

    let mut two_opts = [&query, &query[opt_start..]].concat();
    two_opts[ADDITIONAL_COUNT_BYTE] = 2;
    let response = query_udp(dns_port, &two_opts);
    assert!(response.rcode() == RCODE::FormatError && response.opt().is_some());
}

#[test]
fn zone_transfer_is_not_implemented() {
    let (_server, dns_port) = start();
    let mut query = Packet::new_query(1);
    query.questions.push(Question::new(Name::new("tenure").unwrap(), QTYPE::AXFR, CLASS::IN.into(), false));

    assert_eq!(query_tcp(dns_port, &query.build_bytes_vec().unwrap()).rcode(), RCODE::NotImplemented);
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
