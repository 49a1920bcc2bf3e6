//! Tests the responses of a member that has no leader.

use std::time::Instant;

use tenure_harness::Cluster;

use super::*;

const DELAY: Duration = Duration::from_millis(500);

#[test]
#[ignore = "takes too long for the default run"]
fn member_without_quorum_serves_dns_even_after_a_restart() {
    let mut cluster = Cluster::prepared(3, &[]);
    let dns_port = free_port();
    cluster.members[0].launch.extra_flags.push(format!("--listen-dns=127.0.0.1:{dns_port}"));
    cluster.start_all();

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

    cluster.members[0].stop();
    cluster.members[0].spawn();
    wait_until_listening(dns_port);
    wait_for_records(dns_port, "web.service.tenure", TYPE::A, &["10.0.0.1"]);
}

#[test]
fn member_fails_queries_beyond_the_staleness_limit() {
    let mut cluster = Cluster::prepared(2, &["--dns-max-stale=1s"]);
    let dns_port = free_port();
    cluster.members[0].launch.extra_flags.push(format!("--listen-dns=127.0.0.1:{dns_port}"));
    cluster.start_all();
    register(cluster.members[0].launch.client_port, "web-1", "10.0.0.1", &json!({}));
    wait_for_records(dns_port, "web.service.tenure", TYPE::A, &["10.0.0.1"]);

    cluster.members[1].kill();
    let deadline = Deadline::after(TIMEOUT);
    for name in ["web.service.tenure", "unknown.service.tenure", "db.leader.tenure"] {
        while resolve(dns_port, name, TYPE::A).rcode() != RCODE::ServerFailure {
            assert!(deadline.pause(), "{name}");
        }
    }
    assert!(answer_records(&resolve(dns_port, "tenure", TYPE::TXT))[0].starts_with("age_s="));

    cluster.members[1].spawn();
    wait_for_records(dns_port, "web.service.tenure", TYPE::A, &["10.0.0.1"]);
}

#[test]
fn member_without_a_leader_fails_for_elections_and_answers_all_other_queries_late() {
    let mut cluster = Cluster::prepared(2, &[]);
    let dns_port = free_port();
    cluster.members[0].launch.extra_flags.push(format!("--listen-dns=127.0.0.1:{dns_port}"));
    cluster.start_all();
    register(cluster.members[0].launch.client_port, "web-1", "10.0.0.1", &json!({}));
    wait_for_records(dns_port, "web.service.tenure", TYPE::A, &["10.0.0.1"]);

    cluster.members[1].kill();
    let deadline = Deadline::after(TIMEOUT);
    while resolve(dns_port, "db.leader.tenure", TYPE::A).rcode() != RCODE::ServerFailure {
        assert!(deadline.pause(), "the member still answers for an election");
    }

    let query = build_query("web.service.tenure", TYPE::A, None);
    for send in [query_udp, query_tcp] {
        let sent = Instant::now();
        assert_eq!(answer_records(&send(dns_port, &query)), ["10.0.0.1"]);
        assert!(sent.elapsed() >= DELAY);
    }
    assert_waiting_responses_block_no_query(dns_port, &query);
}

/// Sends more queries than a member handles at a time. After every few, a query that fails at once
/// must overtake them, and at last all of them must be answered.
fn assert_waiting_responses_block_no_query(port: u16, late: &[u8]) {
    const ROUNDS: usize = 40;
    const QUERIES_PER_ROUND: usize = 50;
    let prompt = build_query("db.leader.tenure", TYPE::A, None);

    let mut sockets = Vec::new();
    for _ in 0..ROUNDS {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.connect(("127.0.0.1", port)).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        for query in std::iter::repeat_n(late, QUERIES_PER_ROUND).chain([&prompt[..]]) {
            socket.send(query).unwrap();
        }
        assert_eq!(receive(&socket).rcode(), RCODE::ServerFailure);
        sockets.push(socket);
    }

    for socket in &sockets {
        (0..QUERIES_PER_ROUND).for_each(|_| assert_eq!(answer_records(&receive(socket)), ["10.0.0.1"]));
    }
}

fn receive(socket: &UdpSocket) -> Packet<'static> {
    let mut response = [0; 512];
    let length = socket.recv(&mut response).unwrap();
    parse_response(response[..length].to_vec())
}

#[test]
fn member_without_stored_state_fails_queries() {
    let mut cluster = Cluster::prepared(3, &[]);
    let dns_port = free_port();
    let metrics_port = free_port();
    let member = &mut cluster.members[0];
    member.launch.extra_flags.push(format!("--listen-dns=127.0.0.1:{dns_port}"));
    member.launch.extra_flags.push(format!("--listen-metrics-urls=http://127.0.0.1:{metrics_port}"));
    member.spawn();
    wait_until_listening(dns_port);

    // Wait for longer than a member with stored state waits for a leader.
    let is_overdue = |line: &str| {
        line.strip_prefix("tenure_dns_age_seconds ").is_some_and(|age| age.parse::<f64>().unwrap() > 3.0)
    };
    let deadline = Deadline::after(TIMEOUT);
    while !tenure_harness::get(metrics_port, "/metrics").1.lines().any(is_overdue) {
        assert!(deadline.pause());
    }
    assert_eq!(resolve(dns_port, "web.service.tenure", TYPE::A).rcode(), RCODE::ServerFailure);
}

/// Waits until a starting member responds over TCP.
fn wait_until_listening(port: u16) {
    let deadline = Deadline::after(TIMEOUT);
    while TcpStream::connect(("127.0.0.1", port)).is_err() {
        assert!(deadline.pause());
    }
    query_tcp(port, &build_query("tenure", TYPE::SOA, None));
}
