//! Tests the Rust client against real etcd servers.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tenure_client::{Client, Options};
use tenure_harness::{NEW, OLD};
use tokio::net::{TcpListener, TcpStream};

use crate::fixture::etcd::Etcd;

/// Forwards connections to a server. Returns the forwarder's address and the number of connections
/// so far.
async fn counting_proxy(server: String) -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let count = Arc::new(AtomicUsize::new(0));
    let connections = count.clone();

    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            connections.fetch_add(1, Ordering::SeqCst);
            let mut server = TcpStream::connect(&server).await.unwrap();
            tokio::spawn(async move { drop(tokio::io::copy_bidirectional(&mut client, &mut server).await) });
        }
    });
    (address, count)
}

/// etcd closes a connection on the third ping without an active call.
#[tokio::test]
#[ignore = "needs etcd from .ci/peers.sh"]
async fn idle_connection_to_etcd_stays_open() {
    for version in [OLD, NEW] {
        let home = tempfile::tempdir().unwrap();
        let etcd = Etcd::start(version, home.path());
        let (address, connections) = counting_proxy(etcd.endpoint()).await;
        let options = Options { ping_interval: Duration::from_millis(300), ..Options::default() };
        let client = Client::with_options(&address, options).unwrap();

        client.kv().put("k", "v").await.unwrap();
        tokio::time::sleep(Duration::from_secs(3)).await;

        assert_eq!(client.kv().get("k").await.unwrap().first().unwrap().value, "v");
        // The second connection is that of the probe.
        assert_eq!(connections.load(Ordering::SeqCst), 2, "{version:?} ended the first connection");
    }
}
