//! Tests `tenure cluster`: it starts the members, prints their output with their names, and stops
//! them all.

use std::net::{TcpListener, TcpStream};
use std::path::Path;

use crate::fixture;
use crate::fixture::{Client, Cluster, free_ports};

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn local_cluster_keeps_data_across_restarts() {
    let home = tempfile::tempdir().unwrap();
    let port = free_ports(1);
    let cluster = Cluster::start_ready(home.path(), 1, port);
    assert!(cluster.printed.iter().any(|line| line.starts_with("m1 | ")), "{:?}", cluster.printed);
    Client::connect(&cluster.endpoint(0)).put("kept", "for the next time", 0).await;
    cluster.stop();

    let restarted = Cluster::start_ready(home.path(), 1, port);
    assert_eq!(Client::connect(&restarted.endpoint(0)).get_all().await.count, 1);
    restarted.stop();
}

/// Members that look for each other at the wrong addresses would wait forever.
#[tokio::test]
async fn local_cluster_rejects_data_of_another_cluster() {
    let home = tempfile::tempdir().unwrap();
    let port = free_ports(3);
    Cluster::start_ready(home.path(), 1, port).stop();
    let refused = |dir: &Path, members: u16, port: u16| {
        let members = members.to_string();
        let port = port.to_string();
        let dir = dir.to_str().unwrap();
        fixture::run_err(&["cluster", "--dir", dir, "--members", &members, "--client-port", &port])
    };

    for (members, other_port) in [(3, port), (1, port + 1)] {
        let (code, stderr) = refused(home.path(), members, other_port);
        let hint = format!("--members 1 --client-port {port}`");
        assert!(code == 1 && stderr.contains(&hint), "{code}: {stderr}");
    }

    let (code, stderr) = refused(&home.path().join("m1"), 3, port);
    assert!(code == 1 && stderr.contains("tenured --data-dir"), "{code}: {stderr}");
}

#[test]
fn local_cluster_fails_early_on_a_used_port() {
    let home = tempfile::tempdir().unwrap();
    let port = free_ports(2);
    let _taken = TcpListener::bind(("127.0.0.1", port + 11)).unwrap();

    let cluster = Cluster::start(&home.path().join("data"), 2, port);
    assert_eq!(cluster.wait_for_exit(), 1);
    assert!(!home.path().join("data").exists());
}

#[test]
fn local_cluster_gives_each_member_its_own_dns_port() {
    let home = tempfile::tempdir().unwrap();
    let port = tenure_harness::free_ports(&[0, 1, 2, 10, 11, 12]);
    let address = format!("127.0.0.1:{}", port + 2);

    for flags in [&["--listen-dns", &address][..], &[&format!("--listen-dns={address}")]] {
        let mut cluster = Cluster::start_with(home.path(), 2, port, flags);
        cluster.wait_for("data is in");
        for dns_port in [port + 2, port + 12] {
            TcpStream::connect(("127.0.0.1", dns_port)).unwrap();
        }
        cluster.stop();
    }
}

#[test]
fn local_cluster_exits_if_no_quorum_starts() {
    let home = tempfile::tempdir().unwrap();
    let port = free_ports(3);

    // Only one member can listen on this port.
    let flag = format!("--listen-metrics-urls=http://127.0.0.1:{}", tenure_harness::free_port());
    assert_eq!(Cluster::start_with(home.path(), 3, port, &[&flag]).wait_for_exit(), 1);
}
