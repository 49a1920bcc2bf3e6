//! Measures what scheduled jobs cost a member. bench/README.md has the method.
//!
//! ```text
//! job_rate ENDPOINTS SERVER_PID [JOBS]
//! ```

#![allow(clippy::print_stdout)]

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tenure_client::{Client, RunnerEvent, Schedule};
use tokio::sync::mpsc::{Sender, channel};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Each client has its own connections and one session, as a process has.
const CLIENTS: usize = 30;
const TTL: Duration = Duration::from_secs(15);
const RUNNERS_PER_JOB: usize = 3;
/// Time for the declarations, and then for measuring the idle member. The latter has two heartbeats.
const SETUP: Duration = Duration::from_secs(40);
const IDLE: Duration = Duration::from_secs(60);
const SINGLE_RUNS: usize = 21;

enum Event {
    Declared,
    /// The job, and the time from its slot to its start.
    Started(usize, Duration),
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [endpoints, pid, rest @ ..] = &args[..] else {
        return Err("usage: job_rate ENDPOINTS SERVER_PID [JOBS]".into());
    };
    let jobs: usize = rest.first().map_or(Ok(10_000), |count| count.parse())?;
    let mut sessions = Vec::new();
    for _ in 0..CLIENTS {
        sessions.push(Client::connect(endpoints)?.session(TTL).await?);
    }

    let (sender, mut events) = channel(jobs * RUNNERS_PER_JOB + 1);
    let start_runners = |job: usize, cron: &str| {
        for runner in 0..RUNNERS_PER_JOB {
            let session = &sessions[(job + runner * CLIENTS / RUNNERS_PER_JOB) % CLIENTS];
            let lock = session.client().lock(format!("bench/{job}")).session(session);
            tokio::spawn(serve(lock.schedule(cron), job, sender.clone()));
        }
    };

    let began = now();
    let due_s = (began + SETUP + IDLE).as_secs();
    let cron = format!("{} {} {} * * *", due_s % 60, due_s / 60 % 60, due_s / 3_600 % 24);
    (0..jobs).for_each(|job| start_runners(job, &cron));
    for _ in 0..jobs * RUNNERS_PER_JOB {
        let Some(Event::Declared) = events.recv().await else {
            return Err("the declarations took too long".into());
        };
    }
    println!("{} runners declared in {:.1?}", jobs * RUNNERS_PER_JOB, now() - began);

    let (idle_from, cpu_before) = (now(), cpu_time(pid)?);
    tokio::time::sleep(Duration::from_secs(due_s - 1).saturating_sub(idle_from)).await;
    let share = (cpu_time(pid)? - cpu_before).div_duration_f64(now() - idle_from);
    println!("idle for {:.0?}: {:.1} % of a core", now() - idle_from, share * 100.0);

    let (mut started, mut latest) = (BTreeSet::new(), Duration::ZERO);
    while started.len() < jobs {
        if let Some(Event::Started(job, delay)) = events.recv().await {
            started.insert(job).then_some(()).ok_or("a slot has started twice")?;
            latest = latest.max(delay);
        }
    }
    println!("{jobs} jobs due at once: the last started after {latest:.1?}");

    tokio::time::sleep(Duration::from_secs(5)).await;
    start_runners(jobs, "* * * * * *");
    let mut delays = Vec::new();
    while delays.len() < SINGLE_RUNS {
        if let Some(Event::Started(_, delay)) = events.recv().await {
            delays.push(delay);
        }
    }
    delays.sort();
    println!("a single job: median {:.1?}, longest {:.1?}", delays[SINGLE_RUNS / 2], delays[SINGLE_RUNS - 1]);
    Ok(())
}

async fn serve(schedule: Schedule, job: usize, events: Sender<Event>) -> Result<()> {
    let mut runner = schedule.runner()?;
    loop {
        match runner.next().await? {
            RunnerEvent::Declared => events.send(Event::Declared).await?,
            RunnerEvent::Started(started) => {
                let slot = Duration::from_secs(started.record().slot.unsigned_abs());
                events.send(Event::Started(job, now().saturating_sub(slot))).await?;
                started.record_exit_code(0).await?;
                started.release().await?;
            }
            RunnerEvent::Warning(text) => eprintln!("job {job}: {text}"),
            _ => {}
        }
    }
}

fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Returns the CPU time of a process, which Linux counts in hundredths of a second.
fn cpu_time(pid: &str) -> Result<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let fields = stat.rsplit(") ").next().unwrap_or_default().split(' ');
    let ticks = fields.skip(11).take(2).map(str::parse::<u64>).sum::<std::result::Result<u64, _>>()?;
    Ok(Duration::from_millis(ticks * 10))
}
