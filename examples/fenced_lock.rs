//! Shows why a lock alone does not protect data, and what does. A worker takes a lock and then
//! stops for too long, for example in a long garbage collection or on a paused machine. Meanwhile
//! another worker is granted the lock and does the work. When the first one continues, it still
//! believes that it holds the lock, and writes.
//!
//! The fencing token that comes with each grant allows two ways to refuse that write. Later holders
//! have greater tokens:
//!
//! - In PostgreSQL, a row stores the greatest token that has written it. An update with a smaller
//!   token matches no row. That suffices only for blind writes; see `docs/guides/fencing.md`.
//! - In Tenure or etcd, the write is a transaction that also compares the guard.
//!
//! The first part needs `psql` and its usual variables (PGHOST, PGUSER, ...). `pg_virtualenv`
//! provides both:
//!
//! ```text
//! tenure cluster --members 1
//! pg_virtualenv cargo run -p tenure-examples --bin fenced_lock
//! ```

#![allow(clippy::print_stdout)]

use std::process::Command;

use tenure_client::{Client, Error, Locked};

const TABLE: &str = "
    CREATE TABLE IF NOT EXISTS account (id int PRIMARY KEY, balance int NOT NULL, token bigint NOT NULL);
    INSERT INTO account VALUES (1, 0, 0) ON CONFLICT (id) DO UPDATE SET balance = 0, token = 0;";

type AnyResult<T> = Result<T, Box<dyn std::error::Error>>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> AnyResult<()> {
    let endpoints = std::env::var("TENURE_ENDPOINTS").unwrap_or_else(|_| "127.0.0.1:2379".into());
    let client = Client::connect(&endpoints)?;
    psql(TABLE)?;

    let first = client.lock("account/1").acquire().await?;
    println!("the first worker holds the lock, token {}", first.token());

    // The first worker pauses, and to others it looks dead. An operator breaks its lock instead of
    // waiting for the lease to expire.
    break_lock(&client, &first).await?;
    let second = client.lock("account/1").acquire().await?;
    println!("the second worker holds the lock, token {}", second.token());
    assert!(deposit(10, &second)?, "the current holder's write must succeed");
    second.kv().put("account/1", "10").await?;
    println!("the second worker has written");

    // The first worker continues, and writes without checking its lock.
    if deposit(1_000, &first)? {
        println!("PostgreSQL accepted the write of a stale holder");
    } else {
        println!("PostgreSQL refused the first worker");
    }
    match first.kv().put("account/1", "1000").await {
        Err(Error::Stale(reason)) => println!("Tenure refused the first worker: {reason}"),
        other => println!("unexpected response to a stale holder: {other:?}"),
    }

    let balance = psql("SELECT balance FROM account WHERE id = 1")?;
    let found = client.kv().get("account/1").await?;
    let stored = found.first().map(|pair| String::from_utf8_lossy(&pair.value).into_owned());
    println!("balance in PostgreSQL: {balance}, in Tenure: {}", stored.unwrap_or_default());

    second.release().await?;
    Ok(())
}

/// Adds `amount` to the balance, unless the row was written with a higher fencing token. Returns
/// whether the row was updated.
fn deposit(amount: i32, lock: &Locked) -> AnyResult<bool> {
    let token = lock.token();
    let changed = psql(&format!(
        "UPDATE account SET balance = balance + {amount}, token = {token}
         WHERE id = 1 AND token <= {token} RETURNING 1"
    ))?;
    Ok(!changed.is_empty())
}

/// Runs SQL statements and returns their output.
fn psql(statements: &str) -> AnyResult<String> {
    let output = Command::new("psql").args(["-XqtA", "-v", "ON_ERROR_STOP=1", "-c", statements]).output()?;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into());
    }
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

/// Ends the grant as an operator would, without the holder's consent.
async fn break_lock(client: &Client, lock: &Locked) -> Result<(), Error> {
    use tenure_client::proto::tenure::v1::BreakLockRequest;

    let request = BreakLockRequest {
        name: lock.name().to_owned(),
        token: lock.token(),
        reason: "the holder is unresponsive".into(),
        ..BreakLockRequest::default()
    };
    client.admin().break_lock(request).await.map(|_| ())
}
