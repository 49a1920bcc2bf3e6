//! Sends puts and gets to each member at a constant rate. It records when each member last
//! answered, and the longest time without an answer. Broken connections are replaced.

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
const ANSWER_LIMIT: Duration = Duration::from_secs(10);
/// Maximum number of unanswered calls per probe. At this limit no further calls are sent.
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
struct Answers {
    last: Instant,
    longest: Duration,
    /// Send time of the latest successful call.
    sent: Option<Instant>,
}

/// The records of all probes.
pub(crate) struct Ledger {
    anywhere: [Answers; 2],
    members: Vec<[Answers; 2]>,
    counts: Counts,
}

impl Answers {
    fn none_yet(now: Instant) -> Self {
        Self { last: now, longest: Duration::ZERO, sent: None }
    }

    fn note(&mut self, sent: Instant, now: Instant) {
        self.longest = self.longest(now);
        self.last = now;
        self.sent = self.sent.max(Some(sent));
    }

    fn longest(&self, now: Instant) -> Duration {
        self.longest.max(now.saturating_duration_since(self.last))
    }
}

impl Ledger {
    pub(crate) fn new(members: usize) -> Self {
        let none = [Answers::none_yet(Instant::now()); 2];
        Self { anywhere: none, members: vec![none; members], counts: Counts::default() }
    }

    fn succeeded(&mut self, member: usize, kind: Kind, sent: Instant, now: Instant) {
        self.anywhere[kind as usize].note(sent, now);
        self.members[member][kind as usize].note(sent, now);
        self.counts.record(KINDS[kind as usize].1, now.saturating_duration_since(sent));
    }

    /// Resets the longest gaps. New gaps count from the last success of each member.
    pub(crate) fn forget_gaps(&mut self) {
        let answers = self.anywhere.iter_mut().chain(self.members.iter_mut().flatten());
        answers.for_each(|answers| answers.longest = Duration::ZERO);
    }

    /// Returns the longest times without a successful put and get at any member.
    pub(crate) fn longest_anywhere(&self, now: Instant) -> [Duration; 2] {
        self.anywhere.map(|answers| answers.longest(now))
    }

    /// Returns the longest times without a successful put and get at a single one of `members`.
    pub(crate) fn longest_of(&self, members: &[usize], now: Instant) -> [Duration; 2] {
        let of =
            |kind: Kind| members.iter().map(|member| self.members[*member][kind as usize].longest(now)).max();
        [of(Kind::Put), of(Kind::Get)].map(Option::unwrap_or_default)
    }

    /// Returns a description of a member that has not answered a call sent after `since`, or `None`
    /// if all have.
    pub(crate) fn unserved(&self, members: &[usize], since: Instant) -> Option<String> {
        let kinds = members.iter().flat_map(|member| KINDS.map(|(kind, name)| (*member, kind, name)));
        let mut unserved =
            kinds.filter(|(member, kind, _)| self.members[*member][*kind as usize].sent < Some(since));
        unserved.next().map(|(member, _, name)| format!("no {name} succeeded at member {member}"))
    }

    /// Removes and returns the latencies of successful calls, and the failures.
    pub(crate) fn take_counts(&mut self) -> Counts {
        std::mem::take(&mut self.counts)
    }
}

/// Starts probes that send `rate` puts and `rate` gets per second to every member. Dropping the
/// tasks stops them.
pub(crate) fn start(session: &Session, rate: u32, ledger: &Arc<Mutex<Ledger>>) -> JoinSet<()> {
    let mut probes = JoinSet::new();
    for (member, endpoint) in session.endpoints.iter().enumerate() {
        for (kind, _) in KINDS {
            let probe = Probe {
                member,
                kind,
                endpoint: endpoint.clone(),
                ledger: ledger.clone(),
                keys: session.keys.clone(),
                values: session.values(),
                random: session.random(2 * member + kind as usize),
            };
            probes.spawn(probe.repeat(Duration::from_secs(1) / rate));
        }
    }
    probes
}

struct Probe {
    member: usize,
    kind: Kind,
    endpoint: Endpoint,
    ledger: Arc<Mutex<Ledger>>,
    keys: Keys,
    values: Values,
    random: SmallRng,
}

impl Probe {
    async fn repeat(mut self, every: Duration) {
        let mut ticks = interval(every);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        // `opened` is the number of the current connection. It distinguishes failures of earlier
        // connections from those of this one.
        let mut connection = None;
        let mut opened = 0_u64;
        let mut calls = JoinSet::new();
        loop {
            ticks.tick().await;
            while let Some(ended) = calls.try_join_next() {
                if ended.is_ok_and(|broken| broken == Some(opened)) {
                    connection = None;
                }
            }
            if connection.is_none() {
                connection =
                    Connection::open(&self.endpoint).await.map_err(|failure| self.failed(&failure)).ok();
                opened += 1;
            }
            if let Some(connection) = connection.as_ref().filter(|_| calls.len() < CALLS_MAX) {
                calls.spawn(self.call(connection, opened));
            }
        }
    }

    /// Sends one call. Returns the connection's number if the connection is broken.
    fn call(
        &mut self,
        connection: &Connection,
        opened: u64,
    ) -> impl Future<Output = Option<u64>> + Send + use<> {
        let key = self.keys.random(&mut self.random);
        let value = self.values.random(&mut self.random);
        let member = self.member;
        let kind = self.kind;
        let ledger = self.ledger.clone();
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
            let late = || Failure::unanswered(format!("no answer within {ANSWER_LIMIT:?}"));
            let answer = timeout(ANSWER_LIMIT, call).await.unwrap_or_else(|_| Err(late()));
            let mut ledger = ledger.lock().expect("nothing panics while noting an answer");
            match answer {
                Ok(_) => ledger.succeeded(member, kind, sent, Instant::now()),
                Err(failure) => {
                    ledger.counts.errors.add(&failure, 1);
                    return failure.is_disconnected().then_some(opened);
                }
            }
            None
        }
    }

    fn failed(&self, failure: &Failure) {
        self.ledger.lock().expect("nothing panics while noting an answer").counts.errors.add(failure, 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_silence_is_found_at_each_member_and_over_all() {
        let mut ledger = Ledger::new(2);
        let start = Instant::now() + Duration::from_secs(1);
        let at = |ms| start + Duration::from_millis(ms);
        let mut put = |member, ms| ledger.succeeded(member, Kind::Put, at(ms), at(ms));
        put(0, 0);
        put(1, 0);
        ledger.forget_gaps();
        let mut put = |member, ms| ledger.succeeded(member, Kind::Put, at(ms), at(ms));
        put(0, 300);
        put(1, 700);
        put(0, 800);
        assert_eq!(ledger.longest_anywhere(at(800))[0], Duration::from_millis(400));
        assert_eq!(ledger.longest_of(&[0], at(800))[0], Duration::from_millis(500));
        assert_eq!(ledger.longest_of(&[0, 1], at(800))[0], Duration::from_millis(700));
        // A gap that has not ended yet counts too.
        assert_eq!(ledger.longest_of(&[1], at(2000))[0], Duration::from_millis(1300));
    }

    #[test]
    fn a_member_serves_again_once_it_answered_both_kinds_sent_since() {
        let mut ledger = Ledger::new(2);
        let since = Instant::now();
        let before = since.checked_sub(Duration::from_millis(1));
        let after = since + Duration::from_millis(1);
        ledger.succeeded(0, Kind::Put, before.unwrap_or(since), after);
        ledger.succeeded(0, Kind::Get, after, after);
        assert_eq!(ledger.unserved(&[0], since).as_deref(), Some("no put succeeded at member 0"));
        ledger.succeeded(0, Kind::Put, after, after);
        assert_eq!(ledger.unserved(&[0], since), None);
        assert!(ledger.unserved(&[0, 1], since).is_some());
    }
}
