//! Tests that code which uses the former names of public items still compiles.

#![allow(deprecated)]

use tenure_client::{Client, ElectionNews, LeaseLeft, Operate, Telling, Watching};

#[tokio::test]
async fn deprecated_handle_names_still_compile() {
    // The client connects lazily, and this test sends nothing.
    let client = Client::connect(&format!("127.0.0.1:{}", tenure_harness::free_port())).unwrap();

    let _builder: Watching = Watching::prefix(client.watch("key"));
    let admin: Operate = client.operate();
    let stream: Telling<_, _> = Operate::watch_locks(&admin, Default::default());

    assert_eq!(Telling::openings(&stream), 0);
}

#[test]
fn deprecated_data_names_support_literals_and_patterns() {
    use ElectionNews::*;

    let event: ElectionNews = Vacant(Default::default());
    assert!(matches!(event, ElectionNews::Vacant(_)));

    let lease = LeaseLeft { remaining_s: 1, granted_s: 2, keys: Vec::new() };
    assert!(matches!(lease, LeaseLeft { granted_s: 2, .. }));
}
