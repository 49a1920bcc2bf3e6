//! Observes a cluster as its other clients see it. Probes call each member at a constant rate, and
//! record how long they wait for it. Broken connections are replaced.
//!
//! Calls do not wait for each other. One that was on its way to a dead leader may hang for seconds,
//! and waiting for it would measure the server's timeout instead of its unavailability. Probes have
//! their own thread and connections, so that the benchmark's load does not delay them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use tenure_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use crate::failure::Failure;
use crate::grpc::{Connection, Endpoint, decode};
use crate::paths::LEASE_KEEP_ALIVE;
use crate::tally::Counts;

/// Time limit of a call. It is longer than the server's own request timeout, so that the server's
/// error is received.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of calls in flight per probe. At this limit no further calls are sent.
const CALLS_MAX: usize = 10_000;
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The responses of one member, or of all members together, to one kind of call.
#[derive(Default)]
struct Tracker {
    last_success: Option<Instant>,
    /// Send time of the latest successful call.
    sent: Option<Instant>,
    /// Send time of the first call after the last success.
    waiting_since: Option<Instant>,
    longest_gap: Duration,
    longest_wait: Duration,
}

/// The records of all probes.
pub(crate) struct ProbeStats {
    /// By kind of call and member. `None` stands for all members together.
    trackers: BTreeMap<(&'static str, Option<usize>), Tracker>,
    /// Waits count from this time at the earliest.
    start: Instant,
    /// The latencies of successful calls, and the failures.
    pub(crate) counts: Counts,
}

impl Tracker {
    /// Returns the longest time between successes, including the one that is still open at `now`.
    fn longest_gap(&self, now: Instant) -> Duration {
        self.longest_gap.max(now.saturating_duration_since(self.last_success.unwrap_or(now)))
    }

    /// Returns the longest time from an attempt to a success, including the one that is open at `now`.
    fn longest_wait(&self, start: Instant, now: Instant) -> Duration {
        self.longest_wait.max(now.saturating_duration_since(self.waiting_since.unwrap_or(now).max(start)))
    }
}

impl ProbeStats {
    fn new(start: Instant) -> Self {
        Self { trackers: BTreeMap::new(), start, counts: Counts::default() }
    }

    fn record_attempt(&mut self, kind: &'static str, member: usize, now: Instant) {
        self.trackers.entry((kind, Some(member))).or_default().waiting_since.get_or_insert(now);
    }

    fn record_success(&mut self, kind: &'static str, member: usize, sent: Instant, now: Instant) {
        self.counts.record(kind, now.saturating_duration_since(sent));
        let latency = now.saturating_duration_since(sent.max(self.start));

        for scope in [Some(member), None] {
            let tracker = self.trackers.entry((kind, scope)).or_default();
            *tracker = Tracker {
                last_success: Some(now),
                sent: tracker.sent.max(Some(sent)),
                waiting_since: None,
                longest_gap: tracker.longest_gap(now),
                longest_wait: tracker.longest_wait(self.start, now).max(latency),
            };
        }
    }

    /// Forgets the longest gaps and waits. Gaps then count from the last success, and waits from `now`.
    pub(crate) fn reset(&mut self, now: Instant) {
        self.start = now;
        for tracker in self.trackers.values_mut() {
            tracker.longest_gap = Duration::ZERO;
            tracker.longest_wait = Duration::ZERO;
        }
    }

    /// Returns the longest time without a success at any member.
    pub(crate) fn longest_gap(&self, kind: &'static str, now: Instant) -> Duration {
        self.trackers.get(&(kind, None)).map(|tracker| tracker.longest_gap(now)).unwrap_or_default()
    }

    /// Returns the longest time that a call took at any member, with its repetitions after failures.
    pub(crate) fn longest_wait(&self, kind: &str, now: Instant) -> Duration {
        let trackers = self.trackers.iter().filter(|((own_kind, _), _)| *own_kind == kind);
        trackers.map(|(_, tracker)| tracker.longest_wait(self.start, now)).max().unwrap_or_default()
    }

    /// Describes a member, other than `except`, that has not served a call sent after `since`.
    fn find_unavailable(&self, except: Option<usize>, since: Instant) -> Option<String> {
        self.trackers.iter().find_map(|((kind, scope), tracker)| {
            let member = scope.filter(|_| *scope != except)?;
            tracker
                .sent
                .is_none_or(|sent| sent < since)
                .then(|| format!("no {kind} succeeded at member {member}"))
        })
    }
}

/// The running probes. Dropping this stops them.
pub(crate) struct Probes {
    stats: Arc<Mutex<ProbeStats>>,
    endpoints: Vec<Endpoint>,
    period: Duration,
    /// `None` only while it is dropped.
    runtime: Option<Runtime>,
}

impl Probes {
    /// Prepares probes of these members, each of which sends one call per `period`.
    pub(crate) fn new(endpoints: Vec<Endpoint>, period: Duration) -> Result<Self, Failure> {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.map_err(|error| Failure::setup(format!("cannot start the probes: {error}")))?;
        let stats = Arc::new(Mutex::new(ProbeStats::new(Instant::now())));
        Ok(Self { stats, endpoints, period, runtime: Some(runtime) })
    }

    /// Starts a probe that repeats `call` at one member.
    pub(crate) fn start<T: 'static, F>(
        &self,
        kind: &'static str,
        member: usize,
        call: impl FnMut(Connection) -> F + Send + 'static,
    ) where
        F: Future<Output = Result<T, Failure>> + Send + 'static,
    {
        self.stats().record_attempt(kind, member, Instant::now());
        let probe = Probe { kind, member, stats: self.stats.clone() };
        if let Some(runtime) = &self.runtime {
            runtime.spawn(probe.run(self.endpoints[member].clone(), self.period, call));
        }
    }

    pub(crate) fn stats(&self) -> MutexGuard<'_, ProbeStats> {
        lock(&self.stats)
    }

    /// Waits until all members but `except` have served a new call of each kind.
    pub(crate) async fn wait_until_serving(
        &self,
        except: Option<usize>,
        limit: Duration,
    ) -> Result<(), Failure> {
        let since = Instant::now();
        loop {
            let Some(unavailable) = self.stats().find_unavailable(except, since) else { return Ok(()) };
            if since.elapsed() > limit {
                return Err(Failure::timed_out(format!("{unavailable} for {limit:?}")));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl Drop for Probes {
    fn drop(&mut self) {
        // Dropping a runtime blocks, which a task must not do.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[derive(Clone)]
struct Probe {
    kind: &'static str,
    member: usize,
    stats: Arc<Mutex<ProbeStats>>,
}

impl Probe {
    /// Sends one call every `period` without waiting for earlier ones, and reconnects as needed.
    async fn run<T: 'static, F>(
        self,
        endpoint: Endpoint,
        period: Duration,
        mut call: impl FnMut(Connection) -> F,
    ) where
        F: Future<Output = Result<T, Failure>> + Send + 'static,
    {
        let mut ticks = interval(period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);

        // Connections are numbered, so that a late failure on an old connection does not discard
        // the current connection.
        let mut connection = None;
        let mut generation = 0_u64;
        let mut calls: JoinSet<Option<u64>> = JoinSet::new();

        loop {
            ticks.tick().await;
            lock(&self.stats).record_attempt(self.kind, self.member, Instant::now());

            // Collect the finished calls, which report a connection that has broken.
            while let Some(joined) = calls.try_join_next() {
                let broken_generation = joined.ok().flatten();
                if broken_generation == Some(generation) {
                    connection = None;
                }
            }

            if connection.is_none() {
                match Connection::open(&endpoint).await {
                    Ok(opened) => connection = Some(opened),
                    Err(failure) => lock(&self.stats).counts.errors.add(&failure, 1),
                }
                generation += 1;
            }

            if let Some(connection) = &connection
                && calls.len() < CALLS_MAX
            {
                calls.spawn(self.clone().record(call(connection.clone()), generation));
            }
        }
    }

    /// Awaits one call and records its result. Returns `generation` if the connection is broken.
    async fn record<T>(self, call: impl Future<Output = Result<T, Failure>>, generation: u64) -> Option<u64> {
        let sent = Instant::now();
        let timed_out = || Failure::timed_out(format!("no response within {RESPONSE_TIMEOUT:?}"));
        let response = timeout(RESPONSE_TIMEOUT, call).await.unwrap_or_else(|_| Err(timed_out()));

        let Err(failure) = response else {
            lock(&self.stats).record_success(self.kind, self.member, sent, Instant::now());
            return None;
        };
        lock(&self.stats).counts.errors.add(&failure, 1);
        failure.is_disconnected().then_some(generation)
    }
}

/// Renews a lease, and returns whether it still exists.
pub(crate) async fn renew(connection: &Connection, id: i64) -> Result<bool, Failure> {
    let mut responses = connection.method(LEASE_KEEP_ALIVE).send(&LeaseKeepAliveRequest { id }).await?;
    let response = responses.next().await?;
    let response = response.ok_or_else(|| Failure::wrong_response("the keepalive stream has ended"))?;

    // Dropping an open stream resets it, and servers limit the rate of resets.
    responses.discard().await?;
    Ok(decode::<LeaseKeepAliveResponse>(response)?.ttl > 0)
}

fn lock(stats: &Mutex<ProbeStats>) -> MutexGuard<'_, ProbeStats> {
    stats.lock().expect("the mutex is not poisoned")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns empty records, and a clock that counts milliseconds from their start.
    fn start() -> (ProbeStats, impl Fn(u64) -> Instant) {
        let start = Instant::now();
        (ProbeStats::new(start), move |ms| start + Duration::from_millis(ms))
    }

    #[test]
    fn longest_gap_counts_the_successes_of_all_members() {
        let (mut stats, at) = start();
        for (member, ms) in [(0, 0), (1, 0), (0, 300), (1, 700), (0, 800)] {
            stats.record_success("put", member, at(ms), at(ms));
        }

        let gap_ms = |now_ms| stats.longest_gap("put", at(now_ms)).as_millis();
        assert_eq!(gap_ms(800), 400);
        // A gap that has not ended yet counts too.
        assert_eq!(gap_ms(2000), 1200);
    }

    #[test]
    fn wait_lasts_from_the_first_failed_attempt() {
        let (mut stats, at) = start();
        stats.record_attempt("put", 0, at(10));
        stats.record_attempt("put", 0, at(20));
        assert_eq!(stats.longest_wait("put", at(22)).as_millis(), 12);

        stats.record_success("put", 0, at(20), at(25));
        assert_eq!(stats.longest_wait("put", at(1000)).as_millis(), 15);
        assert_eq!(stats.longest_wait("get", at(1000)), Duration::ZERO);
    }

    #[test]
    fn slow_call_counts_although_later_ones_overtake_it() {
        let (mut stats, at) = start();
        stats.record_attempt("put", 0, at(0));
        stats.record_success("put", 0, at(10), at(12));
        stats.record_success("put", 0, at(0), at(500));
        assert_eq!(stats.longest_wait("put", at(500)).as_millis(), 500);
    }

    #[test]
    fn reset_cuts_off_the_waits_in_progress() {
        let (mut stats, at) = start();
        stats.record_attempt("put", 0, at(0));
        stats.reset(at(900));
        stats.record_success("put", 0, at(0), at(1000));
        assert_eq!(stats.longest_wait("put", at(1000)).as_millis(), 100);
    }

    #[test]
    fn member_is_available_after_a_new_call_of_each_kind() {
        let (mut stats, at) = start();
        stats.record_attempt("put", 1, at(0));
        stats.record_success("put", 0, at(0), at(2));
        stats.record_success("get", 0, at(2), at(2));
        assert_eq!(stats.find_unavailable(Some(1), at(1)).as_deref(), Some("no put succeeded at member 0"));

        stats.record_success("put", 0, at(2), at(2));
        assert_eq!(stats.find_unavailable(Some(1), at(1)), None);
        assert_eq!(stats.find_unavailable(None, at(1)).as_deref(), Some("no put succeeded at member 1"));
    }
}
