//! Measures the log on a real disk: entries per second, time per batch and CPU time per entry, for
//! batches of 1, 64 and 256 entries of 256 bytes, each awaited before the next.
//!
//! `cargo run --release -p tenure-disk --example wal_speed -- <empty directory> [seconds]`
#![allow(clippy::print_stdout)]

use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tenure_disk::Files;
use tenure_disk::wal::{LogId, Wal, WalOptions};

fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1);
    let dir = arguments.next().ok_or("usage: wal_speed <empty directory> [seconds]")?;
    let seconds: f64 = arguments.next().map_or(Ok(3.0), |text| text.parse())?;

    println!("{:>6} {:>11} {:>9} {:>9} {:>13}", "batch", "entries/s", "p50 us", "p99 us", "CPU us/entry");
    for batch in [1, 64, 256] {
        measure(&Path::new(&dir).join(batch.to_string()), batch, Duration::from_secs_f64(seconds))?;
    }
    Ok(())
}

/// Appends batches of 256-byte entries, one at a time, and prints a row with rate, latency and CPU time.
fn measure(dir: &Path, batch_size: u64, duration: Duration) -> Result<(), Box<dyn Error>> {
    let wal = Wal::open(Arc::new(Files), dir, WalOptions::default())?;
    let payload = Bytes::from(vec![7; 256]);
    let id = |index| LogId { term: 1, node: 1, index };

    let started = Instant::now();
    let cpu_at_start = cpu_us()?;
    let mut latencies = Vec::new();
    let mut next_index = 1;
    while started.elapsed() < duration {
        let (sender, receiver) = sync_channel(1);
        let appended_at = Instant::now();

        let entries =
            (next_index..next_index + batch_size).map(|index| (id(index), payload.clone())).collect();
        wal.append(entries, move |outcome| sender.send(outcome).expect("the receiver is waiting"));
        receiver.recv()??;
        latencies.push(appended_at.elapsed());
        next_index += batch_size;

        // Like a server, purge periodically and keep the newest 100,000 entries.
        if next_index % 100_000 < batch_size && next_index > 200_000 {
            wal.purge(id(next_index - 100_000));
        }
    }

    let entries = (next_index - 1) as f64;
    let per_second = entries / started.elapsed().as_secs_f64();
    let cpu_per_entry = (cpu_us()? - cpu_at_start) / entries;
    latencies.sort_unstable();
    let percentile = |percent: usize| latencies[(latencies.len() - 1) * percent / 100].as_micros();
    println!(
        "{batch_size:>6} {per_second:>11.0} {:>9} {:>9} {cpu_per_entry:>13.2}",
        percentile(50),
        percentile(99)
    );

    wal.close();
    Ok(())
}

/// Returns the user and system time of this process in microseconds.
fn cpu_us() -> Result<f64, Box<dyn Error>> {
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    // `utime` and `stime` are the 12th and 13th fields after the parenthesized command name.
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    let ticks: Vec<f64> = fields.skip(11).take(2).map(str::parse).collect::<Result<_, _>>()?;
    // The kernel counts in hundredths of a second.
    Ok(ticks.iter().sum::<f64>() * 10_000.0)
}
