//! Tests that health checks cost `tenure register` no lasting processes, descriptors or memory.
//! `TENURE_LONG=1` compares the state after 1,000 checks with that after 100,000.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rustix::process::Pid;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::Registry;
use super::daemon::Daemon;
use crate::fixture::children;
use crate::fixture::running::until;

/// Allowance for the heap's fragmentation. In the long form it is 5 bytes per check.
const GROWTH_KIB_MAX: usize = 512;
/// Allowance for the processes or descriptors of checks that are in progress.
const IN_PROGRESS_MAX: usize = 10;

#[derive(Debug)]
struct Usage {
    processes: usize,
    descriptors: usize,
    memory_kib: usize,
}

impl Usage {
    fn of(pid: Pid) -> Usage {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        let memory = status.split_whitespace().skip_while(|word| *word != "RssAnon:").nth(1);
        Usage {
            processes: children(pid).len(),
            descriptors: fs::read_dir(format!("/proc/{pid}/fd")).unwrap().count(),
            memory_kib: memory.unwrap().parse().unwrap(),
        }
    }
}

/// Starts a server that counts its connections, and returns its port.
fn serve(count: Arc<AtomicUsize>, handle: impl Fn(TcpStream, usize) + Send + 'static) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for connection in listener.incoming().flatten() {
            handle(connection, count.fetch_add(1, Ordering::Relaxed));
        }
    });
    port
}

/// Responds to a request. Of every 500, the last 20 fail, each with another body.
fn respond(mut stream: impl Read + Write, number: usize) {
    BufReader::new(&mut stream).lines().map_while(Result::ok).find(String::is_empty);
    let status = if number % 500 < 480 { 200 } else { 503 };
    let _ = stream.write_all(format!("HTTP/1.1 {status} X\r\n\r\nrequest {number}").as_bytes());
}

fn tls_config() -> Arc<ServerConfig> {
    let issued = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let key = issued.signing_key.serialize_der().try_into().unwrap();
    let builder = ServerConfig::builder_with_provider(Arc::new(tenure_tls::crypto_provider()));
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    Arc::new(builder.with_single_cert(vec![issued.cert.der().clone()], key).unwrap())
}

#[test]
#[ignore = "takes too long for the default run"]
fn checks_leak_no_processes_descriptors_or_memory() {
    let total = if std::env::var_os("TENURE_LONG").is_some() { 100_000 } else { 3_000 };
    let registry = Registry::start();
    let connections = Arc::new(AtomicUsize::new(0));
    let config = tls_config();
    let http = serve(connections.clone(), respond);
    let https = serve(connections.clone(), move |connection, number| {
        respond(StreamOwned::new(ServerConnection::new(config.clone()).unwrap(), connection), number);
    });

    // Most checks are of the cheapest kind. Both scripts leave an orphan, and one times out.
    let grpc = registry.server.launch.client_port;
    let list = format!(
        "
        - {{service: http, id: a, port: {http}, every: 1ms, check: 'http:/'}}
        - {{service: http, id: b, port: {http}, every: 1ms, check: 'http:/'}}
        - {{service: tcp, port: {http}, every: 20ms, check: tcp}}
        - {{service: https, port: {https}, every: 50ms, check: 'https:/', check-insecure: true}}
        - {{service: grpc, port: {grpc}, every: 50ms, check: grpc}}
        - {{service: script, port: 1, every: 30ms, check: 'exec:echo >> runs; sleep 60 &'}}
        - {{service: hanging, port: 1, every: 100ms, check: 'exec:sleep 60', check-timeout: 20ms}}"
    );
    let without_checks = "{service: idle, port: 1}";
    let daemon = Daemon::start(&registry, without_checks, "");
    registry.wait_for("idle", "routable", true);
    let idle = Usage::of(daemon.process.pid());

    daemon.reload(&list, "reloaded the file");
    for service in ["https", "grpc", "script"] {
        registry.wait_for(service, "routable", true);
    }

    let scripts = || daemon.read("runs").len();
    let checks = || connections.load(Ordering::Relaxed) + scripts();
    let measure_after = |count: usize| {
        let scripts_before = scripts();
        for step in (1_000..=count).step_by(1_000) {
            until(&format!("{step} checks have run"), || {
                checks() >= step && scripts() >= scripts_before + 15
            });
        }
        println!("after {} checks, of which {} are scripts:", checks(), scripts());
        let usage = Usage::of(daemon.process.pid());
        println!("{usage:?}");
        usage
    };

    let before = measure_after(1_000);
    let after = measure_after(total);
    assert!(after.processes <= before.processes + IN_PROGRESS_MAX);
    assert!(after.descriptors <= before.descriptors + IN_PROGRESS_MAX);
    assert!(after.memory_kib <= before.memory_kib + GROWTH_KIB_MAX);

    // With no check in progress, only the connection for heartbeats may have been added.
    daemon.reload(without_checks, "reloaded the file");
    until("all processes and descriptors of checks are gone", || {
        let usage = Usage::of(daemon.process.pid());
        usage.processes == 0 && usage.descriptors <= idle.descriptors + 1
    });
}
