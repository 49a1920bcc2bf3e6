//! Tests `tenure forward` and `tenure elect --forward`, in front of servers of the test's own.

use std::fs::{self, File};
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use tempfile::TempDir;
use tenure_harness::{Server, free_ports};

use crate::fixture::running::{Running, until};
use crate::fixture::{TIMEOUT, run_err, run_ok};

struct Setup {
    server: Server,
    dir: TempDir,
}

impl Setup {
    fn start() -> Setup {
        Setup { server: Server::start_with(&[]), dir: tempfile::tempdir().unwrap() }
    }

    /// Starts `tenure` with these arguments from a shell, after `prelude`. Its output goes to the log `name`.
    fn spawn(&self, name: &str, prelude: &str, arguments: &str) -> Running {
        let log = File::create(self.dir.path().join(name)).unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", &format!("{prelude} exec \"$0\" {arguments}"), env!("CARGO_BIN_EXE_tenure")]);
        command.env("TENURE_ENDPOINTS", self.server.endpoint());
        Running::spawn(command.stdout(log.try_clone().unwrap()).stderr(log))
    }

    fn log(&self, name: &str) -> String {
        fs::read_to_string(self.dir.path().join(name)).unwrap()
    }

    fn wait_for_log(&self, name: &str, text: &str) {
        until(&format!("{name} prints {text:?}"), || self.log(name).contains(text));
    }

    /// Starts a forwarder, and returns it with its port.
    fn forward(&self, prelude: &str) -> (Running, u16) {
        let port = free_ports(&[0]);
        let forwarder = self.spawn("forwarder", prelude, &format!("forward app --listen 127.0.0.1:{port}"));
        self.wait_for_log("forwarder", "listening on");
        (forwarder, port)
    }

    /// Starts a candidate whose server is at `port`.
    fn stand(&self, id: &str, port: u16, flags: &str) -> Running {
        self.spawn(
            id,
            "",
            &format!("elect app --id {id} --ttl 60s --value 127.0.0.1:{port} {flags} -- sleep 600"),
        )
    }

    fn ok(&self, args: &[&str]) -> String {
        run_ok(&[args, &["--endpoints", &self.server.endpoint()]].concat())
    }
}

/// Starts a server that sends `greeting`, and echoes all that it has received once the client has finished.
fn serve(port: u16, greeting: u8) -> u16 {
    let listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            std::thread::spawn(move || {
                let mut received = Vec::new();
                stream.write_all(&[greeting])?;
                stream.read_to_end(&mut received)?;
                stream.write_all(&received)
            });
        }
    });
    port
}

fn connect(port: u16) -> TcpStream {
    let stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream
}

fn next_byte(mut stream: &TcpStream) -> Result<u8, ErrorKind> {
    let mut byte = [0];
    stream.read_exact(&mut byte).map(|()| byte[0]).map_err(|error| error.kind())
}

/// Returns the greeting that a new connection gets. A reset can arrive before the connection is reported.
fn greeting(port: u16) -> Result<u8, ErrorKind> {
    next_byte(&TcpStream::connect(("127.0.0.1", port)).map_err(|error| error.kind())?)
}

#[test]
fn connection_waits_for_a_leader_and_its_server_and_may_be_half_closed() {
    let setup = Setup::start();
    let (_forwarder, port) = setup.forward("");
    let mut early = connect(port);

    let server_port = free_ports(&[0]);
    let _leader = setup.stand("a", server_port, "--label host=127.0.0.11");
    setup.wait_for_log("forwarder", &format!("forwarding to 127.0.0.1, port {server_port}"));
    serve(server_port, b'a');

    let sent: Vec<u8> = (0..3_000_000_u32).map(|index| (index % 251) as u8).collect();
    early.write_all(&sent).unwrap();
    early.shutdown(Shutdown::Write).unwrap();
    let mut received = Vec::new();
    early.read_to_end(&mut received).unwrap();
    assert!(received[0] == b'a' && received[1..] == sent);
}

#[test]
fn last_leader_stays_while_the_cluster_is_down() {
    let mut setup = Setup::start();
    let (_forwarder, port) = setup.forward("");
    let _first = setup.stand("a", serve(free_ports(&[0]), b'a'), "");
    let open = connect(port);
    assert_eq!(next_byte(&open), Ok(b'a'));

    setup.server.kill();
    assert_eq!(greeting(port), Ok(b'a'));
    setup.server.restart();

    let _second = setup.stand("b", serve(free_ports(&[0]), b'b'), "");
    until("the second candidate stands", || setup.ok(&["show", "app"]).contains("\nb "));
    setup.ok(&["transfer", "app", "--to", "b"]);
    assert_eq!(next_byte(&open), Err(ErrorKind::ConnectionReset));
    assert_eq!(greeting(port), Ok(b'b'));
}

#[test]
fn slow_client_receives_the_finished_response_of_a_former_leader() {
    let setup = Setup::start();
    let (_forwarder, port) = setup.forward("");
    setup.wait_for_log("forwarder", "neither a leader nor a candidate");
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let leader = setup.stand("a", listener.local_addr().unwrap().port(), "");
    let mut client = connect(port);

    // The response fills all buffers, so that its end waits behind bytes that the client has not read.
    let (mut server, _) = listener.accept().unwrap();
    server.set_write_timeout(Some(Duration::from_millis(500))).unwrap();
    let sent: usize = std::iter::from_fn(|| server.write(&[b'a'; 1 << 16]).ok()).sum();
    drop(server);

    leader.signal(Signal::TERM);
    let _successor = setup.stand("b", 1, "");
    setup.wait_for_log("forwarder", "port 1\n");
    // The client is slow for longer than the forwarder waits for a former leader.
    std::thread::sleep(Duration::from_secs(1));
    assert_eq!(client.read_to_end(&mut Vec::new()).map_err(|error| error.kind()), Ok(sent));
}

#[test]
fn leader_whose_published_address_refuses_fails_its_check() {
    let setup = Setup::start();
    let port = serve(free_ports(&[0]), b'a');
    let flags = format!("--value 127.0.0.2:{port} --port {port} --check tcp");
    let _leader = setup.spawn("a", "", &format!("elect app --ttl 60s {flags} -- sleep 600"));
    setup.wait_for_log("a", &format!("the published address 127.0.0.2:{port} accepts no connection"));
}

#[test]
fn candidates_forward_stand_again_and_outlast_sigterm() {
    let setup = Setup::start();
    let ports = [0, 1].map(|_| free_ports(&[0]));
    let stand = |id: &str, port: u16| {
        let server_port = serve(free_ports(&[0]), id.as_bytes()[0]);
        let candidate = setup.stand(id, server_port, &format!("--forward 127.0.0.1:{port}"));
        setup.wait_for_log(id, "listening on");
        candidate
    };
    let (first, _second) = (stand("a", ports[0]), stand("b", ports[1]));
    let expect = |leader: u8| until("both forward to the leader", || ports.map(greeting) == [Ok(leader); 2]);
    expect(b'a');

    setup.ok(&["transfer", "app", "--to", "b"]);
    expect(b'b');

    // The first candidate can lead only if it has stood again after its transfer.
    setup.wait_for_log("b", "epoch 2, token ");
    let log = setup.log("b");
    let token = log.split("epoch 2, token ").nth(1).unwrap().lines().next().unwrap();
    setup.ok(&["break", "app", "--token", token]);
    setup.wait_for_log("b", "standing again");
    until("a third term", || setup.log("a").contains("epoch 3") || setup.log("b").contains("epoch 3"));
    if setup.log("b").contains("epoch 3") {
        setup.ok(&["transfer", "app", "--to", "a"]);
    }
    expect(b'a');

    first.signal(Signal::TERM);
    until("the stopped candidate forwards to its successor", || {
        let greeting = greeting(ports[0]);
        assert_ne!(greeting, Err(ErrorKind::ConnectionRefused));
        greeting == Ok(b'b')
    });
    assert_eq!(first.wait_exit_code(), 128 + 15);
    assert_eq!(setup.log("a").matches("listening on").count(), 1);
}

#[test]
fn candidate_publishes_its_port_and_its_command_keeps_the_limit_of_files() {
    let setup = Setup::start();
    let flags = format!("--forward 127.0.0.1:{} --port 8080", free_ports(&[0]));
    let command = "sh -c 'echo limit $(ulimit -n)$_TENURE_FILE_LIMIT.; exec sleep 600'";
    let _leader = setup.spawn("a", "ulimit -Sn 300;", &format!("elect app {flags} -- {command}"));
    setup.wait_for_log("a", "limit 300.");
    setup.wait_for_log("a", ", port 8080");
}

#[test]
fn own_address_and_the_loopback_of_another_host_are_refused() {
    let setup = Setup::start();
    for (is_own, flags, text) in
        [(true, "", "this forwarder's own"), (false, "--label host=other", "leader on other")]
    {
        let (_forwarder, port) = setup.forward("");
        let leader = setup.stand("a", if is_own { port } else { serve(free_ports(&[0]), b'a') }, flags);
        assert_eq!(greeting(port), Err(ErrorKind::ConnectionReset));
        setup.wait_for_log("forwarder", text);
        leader.signal(Signal::TERM);
        leader.wait_exit_code();
    }
}

#[test]
fn connections_are_limited_and_free_their_places() {
    let setup = Setup::start();
    let (_forwarder, port) = setup.forward("ulimit -n 134;");
    let _leader = setup.stand("a", serve(free_ports(&[0]), b'a'), "");

    let open = [0, 1, 2].map(|_| connect(port));
    assert!(open.iter().all(|stream| next_byte(stream) == Ok(b'a')));
    assert_eq!(greeting(port), Err(ErrorKind::ConnectionReset));
    setup.wait_for_log("forwarder", "because 3 are open");

    drop(open);
    until("a free place", || greeting(port) == Ok(b'a'));
}

#[test]
fn unusable_flags_are_refused_before_the_campaign() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap();
    for (flags, code, text) in [
        ("--forward 127.0.0.1:80".to_owned(), 2, "needs the command's port"),
        ("--forward 127.0.0.1:80 --port 8080 --value primary".to_owned(), 2, "needs the command's port"),
        ("--forward 0.0.0.0:80 --port 80".to_owned(), 2, "a port of its own"),
        ("--forward 80 --port 8080".to_owned(), 2, "an address with a port"),
        (format!("--forward {address} --port 8080"), 77, "cannot listen on"),
    ] {
        let line = format!("elect app --endpoints {address} {flags} -- true");
        let (actual, message) = run_err(&line.split(' ').collect::<Vec<_>>());
        assert!(actual == code && message.contains(text), "{flags}: {actual} {message}");
    }
}

#[test]
#[ignore = "takes too long for the default run"]
fn forwarder_says_when_it_has_lost_the_cluster() {
    let mut setup = Setup::start();
    let _forwarder = setup.forward("");
    setup.server.kill();
    setup.wait_for_log("forwarder", "the last known leader stays");
    setup.server.restart();
    setup.wait_for_log("forwarder", "responds again");
}

#[test]
#[ignore = "takes too long for the default run"]
fn candidate_that_loses_the_cluster_stops_forwarding_to_itself() {
    let mut setup = Setup::start();
    let (port, server_port) = (free_ports(&[0]), serve(free_ports(&[0]), b'a'));
    let flags = format!("--ttl 15s --value 127.0.0.1:{server_port} --forward 127.0.0.1:{port}");
    let _leader = setup.spawn("a", "", &format!("elect app {flags} -- sleep 600"));
    setup.wait_for_log("a", "listening on");
    let open = connect(port);
    assert_eq!(next_byte(&open), Ok(b'a'));

    setup.server.kill();
    setup.wait_for_log("a", "standing again");
    assert_eq!(next_byte(&open), Err(ErrorKind::ConnectionReset));
}
