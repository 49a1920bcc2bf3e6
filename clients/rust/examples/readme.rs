//! The program in the README. `.ci/steps/documents.py` checks that both are equal, and runs it.
#![allow(clippy::print_stdout)]

use std::time::Duration;

use tenure_client::{Client, Error};

#[tokio::main]
async fn main() -> Result<(), Error> {
    let endpoints = std::env::var("TENURE_ENDPOINTS").unwrap_or_else(|_| "127.0.0.1:2379".into());
    let client = Client::connect(&endpoints)?;

    let lock = client.lock("reports/sales");
    let token = lock
        .run(|held| async move {
            // This write is refused if the lock was lost.
            held.kv().put("reports/sales/state", "done").await?;
            Ok::<_, Error>(held.token())
        })
        .await??;

    println!("written under token {token}");

    // Lead for one term, which ends when the closure's future returns.
    let candidate = client.election("db/main").candidate("n1").value("10.0.0.7:5432");
    candidate.run(|term| async move { println!("leading in epoch {}", term.epoch()) }).await?;

    // The instance sends heartbeats in the background, and is lost one TTL after the last.
    let instance = client.registry().instance("web", "web-1").endpoint("http", "10.0.0.7", 8080);
    let _registered = instance.ttl(Duration::from_secs(10)).register().await?;
    if let Some(peer) = client.registry().resolve("web").await?.pick() {
        println!("found {}", peer.registration().id);
    }

    // Drain the instance, stop leaders, and give work under a lock 25 s to finish.
    client.shutdown(Duration::from_secs(25)).await
}
