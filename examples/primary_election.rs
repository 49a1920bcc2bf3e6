//! Elects one primary among several nodes, as in a replicated database. The leader writes, and the
//! others stand by. If the primary dies, another node takes over. If it is asked to hand over,
//! there is no vacancy in between.
//!
//! Start three nodes in three terminals. Then kill the primary, or move it with `tenure transfer
//! db/main --to n2`:
//!
//! ```text
//! tenure cluster --members 1
//! cargo run -p tenure-examples --bin primary_election n1
//! cargo run -p tenure-examples --bin primary_election n2
//! cargo run -p tenure-examples --bin primary_election n3
//! ```

#![allow(clippy::print_stdout)]

use std::time::Duration;

use tenure_client::{Client, Error, Term};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let node = std::env::args().nth(1).unwrap_or_else(|| "n1".into());
    let endpoints = std::env::var("TENURE_ENDPOINTS").unwrap_or_else(|_| "127.0.0.1:2379".into());
    let client = Client::connect(&endpoints)?;

    let candidate = client.election("db/main").candidate(&node).ttl(Duration::from_secs(5));
    println!("{node}: standing by");

    // After a handover, a loss or an outage, the node becomes a candidate again.
    let lead = |term| async {
        serve_as_primary(&node, term).await;
        println!("{node}: standing by");
    };
    candidate.run_until(std::future::pending(), lead).await
}

/// Writes periodically until the leadership is lost or a handover is requested. The writes are
/// fenced: the server rejects them after the term has ended, even if this process has not noticed.
async fn serve_as_primary(node: &str, term: Term) {
    println!("{node}: primary, epoch {}, token {}", term.epoch(), term.token());

    let mut count = 0_u64;
    loop {
        tokio::select! {
            reason = term.lost() => return println!("{node}: stopping: {reason}"),
            handover = term.handover() => {
                return println!("{node}: handing over to {}", handover.to_candidate_id);
            }
            () = tokio::time::sleep(Duration::from_millis(100)) => {
                count += 1;
                match term.kv().put("db/main/written", format!("{node} {count}")).await {
                    Ok(_) => {}
                    Err(Error::Stale(reason)) => return println!("{node}: {reason}"),
                    Err(error) => println!("{node}: write failed: {error}"),
                }
            }
        }
    }
}
