//! The Rust application of `server/tests/problems/endings.py`.

use tenure_client::{Client, Error};

/// Returns at the end of the input, or panics at the line `crash`.
async fn work() {
    let line = tokio::task::spawn_blocking(|| std::io::stdin().lines().next()).await;
    assert!(!matches!(line, Ok(Some(Ok(line))) if line == "crash"), "a bug");
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [endpoints, kind, name, id] = <[String; 4]>::try_from(arguments).unwrap_or_default();
    let client = Client::connect(&endpoints)?;

    if kind == "election" {
        client.election(name).candidate(id).run(|_term| work()).await?;
    } else {
        let registered = client.registry().instance(name, id).endpoint("", "10.0.0.1", 80).register().await?;
        let task = tokio::spawn(async move {
            work().await;
            registered.deregister().await
        });
        let _ = task.await;
    }
    client.close().await
}
