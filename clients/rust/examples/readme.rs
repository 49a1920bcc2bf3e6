//! The program in the README. `.ci/steps/documents.py` checks that both are equal, and runs it.
#![allow(clippy::print_stdout)]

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
    client.close().await
}
