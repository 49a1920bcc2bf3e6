//! Sends puts and gets to each member at a constant rate. It records when each member last
//! responded, and the longest time without a response. Broken connections are replaced.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use tenure_proto::etcdserverpb::{PutRequest, RangeRequest};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::data::{Keys, Values};
use crate::failure::Failure;
use crate::grpc::{Connection, Endpoint};
use crate::paths::{PUT, RANGE};
use crate::session::Session;
use crate::tally::Counts;

/// Time limit of a call. It is longer than the server's own request timeout, so that the server's
/// error is received.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of calls in flight per probe. At this limit no further calls are sent.
const CALLS_MAX: usize = 10_000;

/// The type of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Put,
    Get,
}

const KINDS: [(Kind, &str); 2] = [(Kind::Put, "put"), (Kind::Get, "get")];

/// The responses of one member, or of all members together, to one kind of call.
#[derive(Clone, Copy, Debug)]
struct GapTracker {
    last_success: Instant,
    longest: Duration,
    /// Send time of the latest successful call.
    sent: Option<Instant>,
}

/// The records of all probes.
pub(crate) struct ProbeStats {
    cluster: [GapTracker; 2],
    members: Vec<[GapTracker; 2]>,
    counts: Counts,
}

impl GapTracker {
    fn new(now: Instant) -> Self {
        Self { last_success: now, longest: Duration::ZERO, sent: None }
    }

    /// Records a successful call that was sent at `sent`, which ends the current gap.
    fn record(&mut self, sent: Instant, now: Instant) {
        self.longest = self.longest(now);
        self.last_success = now;
        self.sent = self.sent.max(Some(sent));
    }

    /// Returns the longest gap between successes, including the one that is still open at `now`.
    fn longest(&self, now: Instant) -> Duration {
        self.longest.max(now.saturating_duration_since(self.last_success))
    }
}

impl ProbeStats {
    pub(crate) fn new(members: usize) -> Self {
        let empty = [GapTracker::new(Instant::now()); 2];
        Self { cluster: empty, members: vec![empty; members], counts: Counts::default() }
    }

    fn record_success(&mut self, member: usize, kind: Kind, sent: Instant, now: Instant) {
        self.cluster[kind as usize].record(sent, now);
        self.members[member][kind as usize].record(sent, now);
        self.counts.record(KINDS[kind as usize].1, now.saturating_duration_since(sent));
    }

    /// Resets the longest gaps. New gaps count from the last success of each member.
    pub(crate) fn reset_gaps(&mut self) {
        for tracker in self.cluster.iter_mut().chain(self.members.iter_mut().flatten()) {
            tracker.longest = Duration::ZERO;
        }
    }

    /// Returns the longest time during which no member served a request, as `[puts, gets]`.
    pub(crate) fn longest_cluster_gap(&self, now: Instant) -> [Duration; 2] {
        self.cluster.map(|tracker| tracker.longest(now))
    }

    /// Returns the longest outage of any individual member in `members`, as `[puts, gets]`.
    pub(crate) fn longest_member_gap(&self, members: &[usize], now: Instant) -> [Duration; 2] {
        let longest =
            |kind: Kind| members.iter().map(|member| self.members[*member][kind as usize].longest(now)).max();
        [longest(Kind::Put), longest(Kind::Get)].map(Option::unwrap_or_default)
    }

    /// Returns a description of a member that has not served a call sent after `since`, or `None`
    /// if all have.
    pub(crate) fn find_unavailable(&self, members: &[usize], since: Instant) -> Option<String> {
        for &member in members {
            for (kind, name) in KINDS {
                let tracker = &self.members[member][kind as usize];
                if tracker.sent.is_none_or(|sent| sent < since) {
                    return Some(format!("no {name} succeeded at member {member}"));
                }
            }
        }
        None
    }

    /// Removes and returns the latencies of successful calls, and the failures.
    pub(crate) fn take_counts(&mut self) -> Counts {
        std::mem::take(&mut self.counts)
    }
}

/// Starts probes that send `rate` puts and `rate` gets per second to every member. Dropping the
/// tasks stops them.
pub(crate) fn start(session: &Session, rate: u32, stats: &Arc<Mutex<ProbeStats>>) -> JoinSet<()> {
    let mut probes = JoinSet::new();
    for (member, endpoint) in session.endpoints.iter().enumerate() {
        for (kind, _) in KINDS {
            let probe = Probe {
                member,
                kind,
                endpoint: endpoint.clone(),
                stats: stats.clone(),
                keys: session.keys.clone(),
                values: session.values(),
                rng: session.rng(KINDS.len() * member + kind as usize),
            };
            probes.spawn(probe.run(Duration::from_secs(1) / rate));
        }
    }
    probes
}

struct Probe {
    member: usize,
    kind: Kind,
    endpoint: Endpoint,
    stats: Arc<Mutex<ProbeStats>>,
    keys: Keys,
    values: Values,
    rng: SmallRng,
}

impl Probe {
    /// Sends one call every `period` without waiting for earlier ones, and reconnects as needed.
    async fn run(mut self, period: Duration) {
        let mut ticks = interval(period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);

        // Connections are numbered, so that a late failure on an old connection does not discard
        // the current connection.
        let mut connection = None;
        let mut generation = 0_u64;
        let mut calls: JoinSet<Option<u64>> = JoinSet::new();

        loop {
            ticks.tick().await;

            // Collect the finished calls, which report a connection that has broken.
            while let Some(joined) = calls.try_join_next() {
                let broken_generation = joined.ok().flatten();
                if broken_generation == Some(generation) {
                    connection = None;
                }
            }

            if connection.is_none() {
                match Connection::open(&self.endpoint).await {
                    Ok(opened) => connection = Some(opened),
                    Err(failure) => self.record_failure(&failure),
                }
                generation += 1;
            }

            if let Some(connection) = &connection
                && calls.len() < CALLS_MAX
            {
                calls.spawn(self.call(connection, generation));
            }
        }
    }

    /// Sends one call and records its result. Returns `generation` if the connection is broken.
    fn call(
        &mut self,
        connection: &Connection,
        generation: u64,
    ) -> impl Future<Output = Option<u64>> + Send + use<> {
        let key = self.keys.random(&mut self.rng);
        let value = self.values.random(&mut self.rng);
        let member = self.member;
        let kind = self.kind;
        let stats = self.stats.clone();
        let mut put = connection.method(PUT);
        let mut range = connection.method(RANGE);

        async move {
            let sent = Instant::now();
            let call = async {
                match kind {
                    Kind::Put => put.call(&PutRequest { key, value, ..Default::default() }).await,
                    Kind::Get => range.call(&RangeRequest { key, ..Default::default() }).await,
                }
            };
            let timed_out = || Failure::timed_out(format!("no response within {RESPONSE_TIMEOUT:?}"));
            let response = timeout(RESPONSE_TIMEOUT, call).await.unwrap_or_else(|_| Err(timed_out()));

            let mut stats = stats.lock().expect("the mutex is not poisoned");
            match response {
                Ok(_) => stats.record_success(member, kind, sent, Instant::now()),
                Err(failure) => {
                    stats.counts.errors.add(&failure, 1);
                    return failure.is_disconnected().then_some(generation);
                }
            }
            None
        }
    }

    fn record_failure(&self, failure: &Failure) {
        self.stats.lock().expect("the mutex is not poisoned").counts.errors.add(failure, 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_gap_is_tracked_per_member_and_cluster() {
        let mut stats = ProbeStats::new(2);
        let start = Instant::now() + Duration::from_secs(1);
        let at = |ms| start + Duration::from_millis(ms);
        let mut put = |member, ms| stats.record_success(member, Kind::Put, at(ms), at(ms));
        put(0, 0);
        put(1, 0);
        stats.reset_gaps();

        let mut put = |member, ms| stats.record_success(member, Kind::Put, at(ms), at(ms));
        put(0, 300);
        put(1, 700);
        put(0, 800);

        assert_eq!(stats.longest_cluster_gap(at(800))[0], Duration::from_millis(400));
        assert_eq!(stats.longest_member_gap(&[0], at(800))[0], Duration::from_millis(500));
        assert_eq!(stats.longest_member_gap(&[0, 1], at(800))[0], Duration::from_millis(700));
        // A gap that has not ended yet counts too.
        assert_eq!(stats.longest_member_gap(&[1], at(2000))[0], Duration::from_millis(1300));
    }

    #[test]
    fn member_is_available_after_a_new_put_and_get() {
        let mut stats = ProbeStats::new(2);
        let since = Instant::now();
        let before = since.checked_sub(Duration::from_millis(1));
        let after = since + Duration::from_millis(1);

        stats.record_success(0, Kind::Put, before.unwrap_or(since), after);
        stats.record_success(0, Kind::Get, after, after);
        assert_eq!(stats.find_unavailable(&[0], since).as_deref(), Some("no put succeeded at member 0"));

        stats.record_success(0, Kind::Put, after, after);
        assert_eq!(stats.find_unavailable(&[0], since), None);
        assert!(stats.find_unavailable(&[0, 1], since).is_some());
    }
}
