//! Tests which host names and origins a member accepts.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;

use tenure_harness::http::Request;
use tenure_harness::{CertificateAuthority, Server, free_port};

use crate::api::tls::send_https;

const OWN: [&str; 6] =
    ["127.0.0.1:1", "10.0.0.1", "[::1]:2379", "localhost", "Member.test:1", "member.test."];
const OK: u16 = 200;
const FORBIDDEN: u16 = 403;
const NO_SUCH_KEY: u16 = 404;
const MISDIRECTED: u16 = 421;
const ACCEPTED: [u16; 6] = [OK, NO_SUCH_KEY, OK, OK, OK, OK];

fn start(flags: &[&str]) -> Server {
    Server::start_with(&[&["--enable-v2", "--advertise-client-urls=http://member.test:2379"], flags].concat())
}

/// Returns the statuses of three paths that a page can read, of two requests of programs, and of a
/// page's request to its own origin.
fn statuses(host: &str, send: impl Fn(Request<'_>) -> u16) -> [u16; 6] {
    let call = Request::post("/v3/maintenance/status", "{}");
    let headers = &format!("Origin: http://{host}\r\n");
    let [v2, key, console, version] = ["/v2/machines", "/v1/keys/a", "/ui/", "/version"].map(Request::get);
    [v2, key, console, version, call, Request { headers, ..call }]
        .map(|request| send(Request { host, ..request }))
}

#[test]
fn whitelist_adds_to_the_members_own_names() {
    let by_default = [MISDIRECTED, MISDIRECTED, MISDIRECTED, OK, OK, FORBIDDEN];
    for (flags, service, foreign) in [
        (&[][..], by_default, by_default),
        (&["--host-whitelist=other,Service.test:80"], ACCEPTED, [MISDIRECTED; 6]),
        (&["--host-whitelist=*"], ACCEPTED, ACCEPTED),
    ] {
        let server = start(flags);
        let send = |request: Request<'_>| request.send(server.launch.client_port).status;

        for host in OWN {
            assert_eq!(statuses(host, send), ACCEPTED, "{flags:?} {host}");
        }
        assert_eq!(statuses("service.test:2379", send), service, "{flags:?}");
        for host in ["a.service.test", "localhost.test", "127.0.0.1.test", "é.test"] {
            assert_eq!(statuses(host, send), foreign, "{flags:?} {host}");
        }

        // The health checks of some load balancers name no host.
        assert_eq!(send(Request { host: "", ..Request::get("/version") }), 200);
        for origin in ["http://foreign.test", "null", "http://127.0.0.1:2"] {
            let headers = &format!("Origin: {origin}\r\n");
            assert_eq!(send(Request { host: OWN[0], headers, ..Request::get("/version") }), 403, "{origin}");
        }
    }
}

#[test]
fn names_are_checked_only_on_plain_tcp() {
    let dir = tempfile::tempdir().unwrap();
    let ca = CertificateAuthority::new(dir.path(), "ca");
    let (cert, key) = ca.issue("127.0.0.1", 1);
    let socket = dir.path().join("socket");
    let port = free_port();
    let _server = start(&[
        &format!(
            "--listen-client-urls=http://127.0.0.1:{port},https://127.0.0.1:{port},unix://{}",
            socket.display()
        ),
        &format!("--cert-file={}", cert.display()),
        &format!("--key-file={}", key.display()),
        "--host-whitelist=other",
    ]);

    let status = |response: String| response.split(' ').nth(1).unwrap().parse().unwrap();
    let over_tls = |request: Request<'_>| status(send_https(port, &ca, None, &request.to_string()));
    let over_socket = |request: Request<'_>| {
        let mut connection = UnixStream::connect(&socket).unwrap();
        connection.write_all(request.to_string().as_bytes()).unwrap();
        let mut response = String::new();
        connection.read_to_string(&mut response).unwrap();
        status(response)
    };

    assert_eq!(statuses("service.test", over_tls), ACCEPTED);
    assert_eq!(statuses("service.test", over_socket), ACCEPTED);
    assert_eq!(statuses("service.test", |request| request.send(port).status), [421; 6]);
    assert_eq!(
        over_tls(Request { headers: "Origin: https://foreign.test\r\n", ..Request::get("/version") }),
        403
    );
}
