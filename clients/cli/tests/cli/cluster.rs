//! Tests `tenure cluster`: it starts the members, prints their output with their names, and stops
//! them all.

use std::net::TcpListener;
use std::path::Path;

use crate::fixture;
use crate::fixture::{Client, Cluster, free_ports};

#[tokio::test]
async fn a_member_serves_until_the_runner_is_told_to_stop_and_keeps_its_data() {
    let home = tempfile::tempdir().unwrap();
    let port = free_ports(1);
    let cluster = Cluster::serving(home.path(), 1, port);
    assert!(cluster.printed.iter().any(|line| line.starts_with("m1 | ")), "{:?}", cluster.printed);
    Client::to(&cluster.endpoint(0)).put("kept", "for the next time", 0).await;
    cluster.stop();
    let again = Cluster::serving(home.path(), 1, port);
    assert_eq!(Client::to(&again.endpoint(0)).everything().await.count, 1);
    again.stop();
}

/// Members that look for each other at the wrong addresses would wait forever.
#[tokio::test]
async fn data_of_another_cluster_is_not_started_in_vain() {
    let home = tempfile::tempdir().unwrap();
    let port = free_ports(3);
    Cluster::serving(home.path(), 1, port).stop();
    let refused = |dir: &Path, members: u16, port: u16| {
        let members = members.to_string();
        let port = port.to_string();
        let dir = dir.to_str().unwrap();
        fixture::refused(&["cluster", "--dir", dir, "--members", &members, "--client-port", &port])
    };
    for (members, other_port) in [(3, port), (1, port + 1)] {
        let (code, complaint) = refused(home.path(), members, other_port);
        let way_out = format!("--members 1 --client-port {port}`");
        assert!(code == 1 && complaint.contains(&way_out), "{code}: {complaint}");
    }
    let (code, complaint) = refused(&home.path().join("m1"), 3, port);
    assert!(code == 1 && complaint.contains("tenured --data-dir"), "{code}: {complaint}");
}

#[test]
fn a_taken_port_is_said_before_anything_starts() {
    let home = tempfile::tempdir().unwrap();
    let port = free_ports(2);
    let _taken = TcpListener::bind(("127.0.0.1", port + 11)).unwrap();
    let cluster = Cluster::start(&home.path().join("data"), 2, port);
    assert_eq!(cluster.end(), 1);
    assert!(!home.path().join("data").exists());
}
