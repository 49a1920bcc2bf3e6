//! Wildcard addresses accept both IP versions on every kind of listener.

use std::net::{TcpStream, UdpSocket};

use serde_json::json;
use tenure_harness::{Cluster, eventually, free_port};

use super::support::{TIMEOUT, call};

/// A DNS query for the SOA record of `tenure`.
const QUERY: &[u8] = b"\0\x07\0\0\0\x01\0\0\0\0\0\0\x06tenure\0\0\x06\0\x01";

#[test]
#[ignore = "needs IPv6 on the loopback interface"]
fn wildcard_listeners_accept_ipv4_and_ipv6() {
    for hosts in [&["0.0.0.0"][..], &["[::]"], &["0.0.0.0", "[::]"], &["0.0.0.0", "[::1]"]] {
        let mut member = Cluster::prepared(1, &[]).members.remove(0);
        let dns = free_port();
        let listeners = [
            ("client-urls", "http://", member.launch.client_port),
            ("peer-urls", "http://", member.launch.peer_port),
            ("metrics-urls", "http://", free_port()),
            ("dns", "", dns),
        ];
        for (flag, scheme, port) in listeners {
            let urls: Vec<String> = hosts.iter().map(|host| format!("{scheme}{host}:{port}")).collect();
            member.launch.extra_flags.push(format!("--listen-{flag}={}", urls.join(",")));
        }
        let audit = member.launch.data_dir.with_extension("audit");
        member.launch.extra_flags.push(format!("--audit-log={}", audit.display()));
        member.restart();

        for ip in ["127.0.0.1", "::1"] {
            for (flag, _, port) in listeners {
                assert!(TcpStream::connect((ip, port)).is_ok(), "{flag} {hosts:?} from {ip}");
            }
            let socket = UdpSocket::bind((ip, 0)).unwrap();
            socket.set_read_timeout(Some(TIMEOUT)).unwrap();
            socket.send_to(QUERY, (ip, dns)).unwrap();
            socket.recv(&mut [0; 512]).unwrap();
        }

        call(&member, "/v3/auth/role/add", &json!({"name": "shop"}));
        let read = || std::fs::read_to_string(&audit).ok().filter(|log| log.contains("127.0.0.1"));
        assert!(!eventually("an audit record", TIMEOUT, read).contains("::ffff:"));
    }
}
