//! One timed run: schedules the requests, decides which ones count, and ends the run.
//!
//! Callers take a ticket, send a request, and record its latency. Without a rate the loop is closed:
//! a caller's next ticket is due immediately. With a rate, tickets are due on a fixed schedule, and
//! latency counts from the time a ticket was *due*. A server that stalls is therefore charged for the
//! requests that it delayed.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until};

use crate::failure::Failure;
use crate::progress::{Bar, Progress};
use crate::stop::Stop;
use crate::tally::Counts;
use crate::usage::{Meter, Usage};

/// Time to wait for responses after the end of a run. Later ones count as unanswered.
const GRACE: Duration = Duration::from_secs(5);
/// Pause of a caller after a failure, so that a server that rejects everything is not flooded.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(5);

/// The limits of a run. It ends when the first one is reached.
#[derive(Clone, Debug)]
pub(crate) struct Limit {
    pub(crate) total: Option<u64>,
    /// Measured time, after the warm-up.
    pub(crate) duration: Duration,
    /// Time at the start in which requests are sent but not counted.
    pub(crate) warmup: Duration,
    /// Requests per second over all callers.
    pub(crate) rate: Option<f64>,
}

/// The state that all callers of one run share.
pub(crate) struct Run {
    limit: Limit,
    start: Instant,
    measured_from: Instant,
    deadline: Instant,
    next_number: AtomicU64,
    ended: AtomicBool,
    counts: Mutex<Counts>,
    bar: Bar,
    stop: Stop,
    server_pids: Vec<u32>,
}

/// Permission to send one request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ticket {
    /// Number of the ticket, from 0, across all callers.
    pub(crate) number: u64,
    pub(crate) due: Instant,
}

/// A concurrent caller that sends one request per step.
pub(crate) trait Caller: Send + 'static {
    /// Sends one request. Returns the kind of response, under which the latency is counted.
    fn step(&mut self, ticket: Ticket) -> impl Future<Output = Result<&'static str, Failure>> + Send;
}

/// The counts of a run, and its time span.
pub(crate) struct Measured {
    pub(crate) counts: Counts,
    pub(crate) usage: Usage,
}

impl Run {
    /// Starts a timed run. `server_pids` are the processes whose CPU time and memory are measured.
    pub(crate) fn begin(
        label: &'static str,
        limit: Limit,
        progress: Progress,
        stop: Stop,
        server_pids: Vec<u32>,
    ) -> Arc<Self> {
        let start = Instant::now();
        let measured_from = start + limit.warmup;

        Arc::new(Self {
            start,
            measured_from,
            deadline: measured_from + limit.duration,
            next_number: AtomicU64::new(0),
            ended: AtomicBool::new(false),
            counts: Mutex::default(),
            bar: progress.start(label, limit.total, limit.warmup + limit.duration),
            stop,
            server_pids,
            limit,
        })
    }

    /// Spawns a task for each caller, which sends requests until the run is over.
    pub(crate) fn spawn<C: Caller>(self: &Arc<Self>, callers: Vec<C>) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        for caller in callers {
            tasks.spawn(self.clone().run_caller(caller));
        }
        tasks
    }

    /// Sends one request per ticket, until the run is over or the caller's connection is lost.
    /// Records the latency or the failure of each request.
    async fn run_caller<C: Caller>(self: Arc<Self>, mut caller: C) {
        while let Some(ticket) = self.next_ticket() {
            self.wait_until_due(ticket).await;
            match caller.step(ticket).await {
                Ok(kind) => self.record(kind, ticket.due),
                Err(failure) => {
                    self.record_failure(&failure);
                    if failure.is_disconnected() {
                        return;
                    }
                    sleep(PAUSE_AFTER_FAILURE).await;
                }
            }
        }
    }

    /// Schedules the next request and returns its number and due time, or `None` if the run is
    /// over.
    pub(crate) fn next_ticket(&self) -> Option<Ticket> {
        let now = Instant::now();
        if now >= self.deadline || self.stop.is_set() || self.ended.load(Ordering::Relaxed) {
            return None;
        }

        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        if self.limit.total.is_some_and(|total| number >= total) {
            return None;
        }

        // With a rate, tickets follow a fixed schedule. Otherwise each one is due at once.
        let due =
            self.limit.rate.map_or(now, |rate| self.start + Duration::from_secs_f64(number as f64 / rate));
        (due < self.deadline).then_some(Ticket { number, due })
    }

    /// Stops scheduling new requests. Requests in flight are still measured.
    pub(crate) fn end(&self) {
        self.ended.store(true, Ordering::Relaxed);
    }

    /// Waits until the ticket is due or the run is stopped. Returns immediately if the ticket is
    /// overdue.
    pub(crate) async fn wait_until_due(&self, ticket: Ticket) {
        if self.limit.rate.is_some() && ticket.due > Instant::now() {
            tokio::select! {
                () = sleep_until(ticket.due.into()) => {}
                () = self.stop.wait() => {}
            }
        }
    }

    /// Counts a response to a request that was due at `since`. Requests of the warm-up are not
    /// counted.
    pub(crate) fn record(&self, kind: &'static str, since: Instant) {
        self.bar.add(1);
        if since >= self.measured_from {
            self.counts.lock().record(kind, since.elapsed());
        }
    }

    /// Counts a failure, even during the warm-up.
    pub(crate) fn record_failure(&self, failure: &Failure) {
        self.counts.lock().errors.add(failure, 1);
    }

    /// Waits for the tasks and then for `tail`, and returns the measurements. Tasks that are still
    /// running [`GRACE`] after the end of the run are aborted, and each counts as one unanswered
    /// request.
    pub(crate) async fn finish(
        &self,
        tasks: JoinSet<()>,
        tail: impl Future<Output = ()>,
    ) -> Result<Measured, Failure> {
        // CPU time is measured only from the end of the warm-up.
        if Instant::now() < self.measured_from {
            tokio::select! {
                () = sleep_until(self.measured_from.into()) => {}
                () = self.stop.wait() => {}
            }
        }

        let meter = Meter::begin(self.measured_from, &self.server_pids)?;
        self.join(tasks).await;
        tail.await;
        Ok(Measured { usage: meter.end()?, counts: std::mem::take(&mut *self.counts.lock()) })
    }

    /// Waits for the tasks until [`GRACE`] after the end of the run, then aborts the rest and
    /// counts each of them as one unanswered request. Propagates the panic of a task.
    async fn join(&self, mut tasks: JoinSet<()>) {
        let overdue = async {
            tokio::select! {
                () = sleep_until(self.deadline.into()) => {}
                () = self.stop.wait() => {}
            }
            sleep(GRACE).await;
        };
        tokio::pin!(overdue);

        loop {
            tokio::select! {
                biased;
                joined = tasks.join_next() => match joined {
                    None => return,
                    Some(Ok(())) => {}
                    Some(Err(error)) => std::panic::resume_unwind(error.into_panic()),
                },
                () = &mut overdue => break,
            }
        }

        // Only the total is reported, so it does not matter to which caller a failure is charged.
        let failure = Failure::timed_out(format!("no response within {GRACE:?} after the end of the run"));
        for _ in 0..tasks.len() {
            self.record_failure(&failure);
        }
        tasks.shutdown().await;
    }
}
