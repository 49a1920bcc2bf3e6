//! Runs the examples as a reader would, against a live server. The tests start, kill and drain
//! them, and make them hand over.

#![allow(clippy::unwrap_used)]

mod process;

use std::process::Command;

use process::Example;
use tenure_client::Client;
use tenure_client::ObserverEvent;
use tenure_client::proto::tenure::v1::transfer_event::Phase;
use tenure_client::proto::tenure::v1::{Drain, TransferRequest};
use tenure_harness::Server;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn primary_is_replaced_after_crash_and_handover() {
    let server = Server::start();
    let client = Client::connect(&server.endpoint()).unwrap();
    let mut observer = client.election("db/main").observe();
    let mut nodes: Vec<Example> = ["n1", "n2", "n3"]
        .map(|node| Example::start(env!("CARGO_BIN_EXE_primary_election"), &[node], &server))
        .into();

    let first = next_leader(&mut observer).await;
    let primary = nodes.iter().position(|node| node.args[0] == first).unwrap();
    nodes[primary].wait_for("primary, epoch 1");
    nodes.remove(primary).kill();

    let second = next_leader(&mut observer).await;
    let third = ["n1", "n2", "n3"].into_iter().find(|node| *node != first && *node != second).unwrap();
    let request = TransferRequest {
        name: "db/main".into(),
        transfer_id: "test".into(),
        to_candidate_id: third.into(),
        ..TransferRequest::default()
    };
    let mut transfer = client.admin().transfer(request);
    loop {
        match transfer.next().await.unwrap().phase() {
            Phase::Committed => break,
            Phase::Requested | Phase::Progress => {}
            other => panic!("{other:?}"),
        }
    }

    // The old term ends and the new one starts without a vacancy in between.
    let ObserverEvent::Ended(ended) = observer.next().await.unwrap() else {
        panic!("the old term did not end first")
    };
    let ObserverEvent::Started(started) = observer.next().await.unwrap() else {
        panic!("there was a vacancy")
    };
    assert_eq!((ended.epoch, started.epoch), (2, 3));
    assert_eq!(started.leader.unwrap().id, third);

    let node = nodes.iter_mut().find(|node| node.args[0] == second).unwrap();
    node.wait_for(&format!("handing over to {third}"));
    node.wait_for("standing by");
}

async fn next_leader(observer: &mut tenure_client::Observer) -> String {
    loop {
        if let ObserverEvent::Started(term) = observer.next().await.unwrap() {
            return term.leader.unwrap().id;
        }
    }
}

/// Needs PostgreSQL; `.ci/run` runs it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs pg_virtualenv of Debian's postgresql-common"]
async fn stale_holder_is_fenced_by_postgresql_and_tenure() {
    let server = Server::start();
    // Without `-t`, root uses the system's folders, where an interrupted run leaves its cluster behind.
    let output = Command::new("pg_virtualenv")
        .arg("-t")
        .arg(env!("CARGO_BIN_EXE_fenced_lock"))
        .env("TENURE_ENDPOINTS", server.endpoint())
        .output()
        .unwrap();

    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{stdout}{}", String::from_utf8_lossy(&output.stderr));
    for line in [
        "PostgreSQL refused the first worker",
        "Tenure refused the first worker",
        "balance in PostgreSQL: 10, in Tenure: 10",
    ] {
        assert!(stdout.contains(line), "{line} is not in:\n{stdout}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn consumer_skips_drained_and_crashed_instances() {
    let server = Server::start();
    let binary = env!("CARGO_BIN_EXE_service_registry");
    let mut greeters: Vec<Example> =
        ["a", "b", "c"].map(|id| Example::start(binary, &["serve", id], &server)).into();
    for greeter in &mut greeters {
        greeter.wait_for("serving");
    }

    let mut consumer = Example::start(binary, &["consume"], &server);
    for id in ["a", "b", "c"] {
        consumer.wait_for(&format!("hello from {id}"));
    }

    Client::connect(&server.endpoint())
        .unwrap()
        .registry()
        .drain("greeter", "a", Drain { deadline_s: 60, ..Drain::default() })
        .await
        .unwrap();
    consumer.wait_until_absent("hello from a");
    assert!(!consumer.output.iter().any(|line| line.contains("failed")), "a drain must not fail any request");

    greeters.remove(1).kill();
    consumer.wait_until_absent("b");
    consumer.wait_for("hello from c");
}
