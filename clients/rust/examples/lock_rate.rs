//! Measures uncontended acquisitions and releases per second. Each client has one session, and each
//! task its own lock.
#![allow(clippy::print_stdout)]

use std::time::{Duration, Instant};

use tenure_client::{Client, Error, Lock};
use tokio::task::JoinSet;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [endpoints, client_count, task_count, seconds] = arguments.as_slice() else {
        return Err("usage: lock_rate ENDPOINTS CLIENTS TASKS_PER_CLIENT SECONDS".into());
    };
    let duration = Duration::try_from_secs_f64(seconds.parse()?)?;

    let mut clients = Vec::new();
    let mut locks = Vec::new();
    for _ in 0..client_count.parse::<usize>()? {
        let client = Client::connect(endpoints)?;
        let session = client.session(Duration::from_secs(15)).await?;
        for task in 0..task_count.parse::<usize>()? {
            locks.push(client.lock(format!("rate/{:x}/{task}", session.id())).session(&session));
        }
        clients.push(client);
    }

    // The first run warms up the connections.
    measure(&locks, duration / 4).await?;
    println!("{:.0} locks/s", measure(&locks, duration).await?);

    for client in clients {
        client.close().await?;
    }
    Ok(())
}

/// Acquires and releases all locks concurrently for `duration`, and returns the rate.
async fn measure(locks: &[Lock], duration: Duration) -> Result<f64, Error> {
    let start = Instant::now();
    let repeat = |lock: Lock| async move {
        let mut count = 0;
        while start.elapsed() < duration {
            lock.acquire().await?.release().await?;
            count += 1;
        }
        Ok(count)
    };

    let tasks: JoinSet<Result<u32, Error>> = locks.iter().cloned().map(repeat).collect();
    let count = tasks.join_all().await.into_iter().sum::<Result<u32, Error>>()?;
    Ok(f64::from(count) / start.elapsed().as_secs_f64())
}
