//! Measures fan-out: many watchers on few streams watch the same key while other callers
//! put. Every watcher must receive every event once and in order. Each value contains the time at
//! which its put was due, which gives the age of each event.
//!
//! If several threads of the server serve clients, a put does not wait for the delivery of earlier
//! events. Writers without a rate limit can then outrun the watchers, and an event's age includes
//! its time in their queues.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use clap::Args;
use rand::rngs::SmallRng;
use tenure_proto::etcdserverpb::watch_request::RequestUnion;
use tenure_proto::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest, WatchResponse};
use tokio::sync::watch::Receiver;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::data::Values;
use crate::duration::duration;
use crate::failure::Failure;
use crate::grpc::{Connection, Incoming, Method, Outgoing, decode};
use crate::outcome::{Metric, Outcome};
use crate::paths::{PUT, WATCH};
use crate::run::{Caller, Run, Ticket};
use crate::session::Session;

/// Size of the timestamp at the start of each value: the time at which the put was due.
const STAMP_BYTES: usize = 8;
/// Time limit for creating the watchers.
const CREATE_TIMEOUT: Duration = Duration::from_mins(1);
const DRAIN_POLL: Duration = Duration::from_millis(5);

#[derive(Args, Clone, Debug)]
pub(crate) struct Watch {
    /// Number of watchers, each of which must receive every put
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub(crate) watchers: u32,

    /// Number of watch streams [default: one per connection]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) streams: Option<u32>,

    /// Time without new events after which missing events count as lost
    #[arg(long, default_value = "10s", value_parser = duration)]
    pub(crate) silence: Duration,
}

impl Watch {
    /// Puts keys while all watchers receive the events, then checks that none is missing.
    pub(crate) async fn run(&self, session: &Session) -> Result<Outcome, Failure> {
        if session.value_size < STAMP_BYTES {
            return Err(Failure::setup(format!(
                "the watch workload requires --value-size {STAMP_BYTES} or more"
            )));
        }

        let connections = session.connect().await?;
        let streams = self.open(session, &connections).await?;

        let epoch = Instant::now();
        let run = session.begin("watch", session.load.limit.clone());
        let delivered = Arc::new(AtomicU64::new(0));
        let acknowledged = Arc::new(AtomicU64::new(0));

        let (stop_sender, stop_receiver) = tokio::sync::watch::channel(false);
        let receivers = spawn_receivers(streams, &run, epoch, &delivered, &stop_receiver);

        let values = session.values();
        let writers = run.spawn(session.callers(&connections, |connection, index| Putter {
            method: connection.method(PUT),
            key: session.keys.key(0),
            values: values.clone(),
            rng: session.rng(index),
            epoch,
            acknowledged: acknowledged.clone(),
        }));

        // The measurement continues after the last put, until its events have arrived.
        let drain = wait_until_drained(&delivered, &acknowledged, u64::from(self.watchers), self.silence);
        let measured = run.finish(writers, drain).await?;
        stop_sender.send_replace(true);
        let stats = receivers.join_all().await.into_iter().flatten().collect::<Vec<_>>();

        let mut outcome = Outcome::from_requests(session, "watch", measured);
        self.add_results(&mut outcome, &stats, acknowledged.load(Ordering::Relaxed));
        Ok(outcome)
    }

    /// Opens the streams and waits until all watchers are created.
    async fn open(&self, session: &Session, connections: &[Connection]) -> Result<Vec<Stream>, Failure> {
        let count =
            self.streams.map_or(connections.len(), |streams| streams as usize).min(self.watchers as usize);
        let key = session.keys.key(0);

        let mut streams = Vec::with_capacity(count);
        for index in 0..count {
            // Watchers are distributed over the streams round-robin.
            let watchers = (index..self.watchers as usize).step_by(count).count();
            streams.push(Stream::open(&connections[index % connections.len()], &key, watchers).await?);
        }
        Ok(streams)
    }

    /// Adds lost and reordered events to `outcome` as violations, and bases its throughput and
    /// latency on delivered events instead of puts. `acknowledged` is the number of successful
    /// puts.
    fn add_results(&self, outcome: &mut Outcome, stats: &[WatcherStats], acknowledged: u64) {
        let lost = stats.iter().map(|watcher| acknowledged.saturating_sub(watcher.events)).sum::<u64>();
        let out_of_order = stats.iter().map(|watcher| watcher.out_of_order).sum::<u64>();
        if lost > 0 {
            outcome.violations.push(format!("{lost} events of {acknowledged} puts were lost"));
        }
        if out_of_order > 0 {
            outcome.violations.push(format!("{out_of_order} events came twice or out of order"));
        }

        let histogram_of = |kind: &str| {
            outcome.kinds.iter().find(|(name, _)| *name == kind).map(|(_, histogram)| histogram.clone())
        };
        let event_latency = histogram_of(EVENT);
        let put_latency = histogram_of(PUT_KIND);

        let seconds = outcome.usage.elapsed.as_secs_f64();
        let puts_per_s = put_latency.map_or(0.0, |histogram| histogram.len() as f64 / seconds);
        outcome.extra_metrics.extend([
            Metric::neutral("watchers", "", f64::from(self.watchers)),
            Metric::higher("puts", "/s", puts_per_s),
            Metric::lower("lost", "events", lost as f64),
        ]);

        outcome.latency = event_latency.unwrap_or_else(crate::tally::empty_histogram);
        outcome.operations = outcome.latency.len();
        outcome.unit = "events";
    }
}

const EVENT: &str = "event";
const PUT_KIND: &str = "put";

/// The events that one watcher received.
#[derive(Clone, Copy, Default)]
struct WatcherStats {
    events: u64,
    out_of_order: u64,
    last_revision: i64,
}

/// A stream with its watchers. A watch ID is the watcher's index in `stats` plus 1.
struct Stream {
    // Kept because dropping it would reset the stream.
    _outgoing: Outgoing,
    incoming: Incoming,
    stats: Vec<WatcherStats>,
}

impl Stream {
    /// Creates `watchers` watchers of a key, and waits until the server has confirmed all of them.
    async fn open(connection: &Connection, key: &Bytes, watchers: usize) -> Result<Self, Failure> {
        let (mut outgoing, incoming) = connection.method(WATCH).open().await?;
        for watch_id in 1..=watchers as i64 {
            let create = WatchCreateRequest { key: key.clone(), watch_id, ..Default::default() };
            outgoing.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })?;
        }

        let mut stream =
            Self { _outgoing: outgoing, incoming, stats: vec![WatcherStats::default(); watchers] };
        let created = timeout(CREATE_TIMEOUT, stream.wait_until_created()).await;
        created
            .map_err(|_| Failure::setup(format!("watchers were not created within {CREATE_TIMEOUT:?}")))??;
        Ok(stream)
    }

    async fn wait_until_created(&mut self) -> Result<(), Failure> {
        let mut missing = self.stats.len();
        while missing > 0 {
            let response = self.next().await?;
            missing -= usize::from(response.created);
        }
        Ok(())
    }

    /// Returns the next response. A cancellation is returned as an error.
    async fn next(&mut self) -> Result<WatchResponse, Failure> {
        let ended = || Failure::disconnected("the server ended the watch stream");
        let response: WatchResponse = decode(self.incoming.next().await?.ok_or_else(ended)?)?;
        if response.canceled {
            return Err(Failure::wrong_response(format!(
                "watcher {} was cancelled: {}",
                response.watch_id, response.cancel_reason
            )));
        }
        Ok(response)
    }

    /// Counts events and records their latency until `ended` is set. The timestamps in the values
    /// count from `epoch`.
    async fn receive(
        &mut self,
        run: &Run,
        epoch: Instant,
        delivered: &AtomicU64,
        ended: &mut Receiver<bool>,
    ) -> Result<(), Failure> {
        loop {
            let response = tokio::select! {
                biased;
                response = self.next() => response?,
                _ = ended.wait_for(|ended| *ended) => return Ok(()),
            };

            // Watch IDs start at 1, because 0 would let the server choose one.
            let index = usize::try_from(response.watch_id - 1).ok().filter(|index| *index < self.stats.len());
            let Some(index) = index else {
                return Err(Failure::wrong_response(format!(
                    "received an event for unknown watcher {}",
                    response.watch_id
                )));
            };

            let stats = &mut self.stats[index];
            for kv in response.events.iter().filter_map(|event| event.kv.as_ref()) {
                stats.events += 1;
                stats.out_of_order += u64::from(kv.mod_revision <= stats.last_revision);
                stats.last_revision = kv.mod_revision;
                if let Some(stamp) = kv.value.first_chunk::<STAMP_BYTES>() {
                    run.record(EVENT, epoch + Duration::from_nanos(u64::from_be_bytes(*stamp)));
                }
            }
            delivered.fetch_add(response.events.len() as u64, Ordering::Relaxed);
        }
    }
}

/// Spawns a task for each stream, which runs [`Stream::receive`] until `stop` is set and then
/// returns the statistics of its watchers. A stream that fails is recorded in `run` and ends early.
fn spawn_receivers(
    streams: Vec<Stream>,
    run: &Arc<Run>,
    epoch: Instant,
    delivered: &Arc<AtomicU64>,
    stop: &Receiver<bool>,
) -> JoinSet<Vec<WatcherStats>> {
    let mut receivers = JoinSet::new();
    for mut stream in streams {
        let run = run.clone();
        let delivered = delivered.clone();
        let mut stop = stop.clone();
        receivers.spawn(async move {
            let received = stream.receive(&run, epoch, &delivered, &mut stop).await;
            if let Err(failure) = received {
                run.record_failure(&failure);
            }
            stream.stats
        });
    }
    receivers
}

/// Waits until every watcher has received every acknowledged put, or until no event has arrived for
/// `idle_timeout`.
async fn wait_until_drained(
    delivered: &AtomicU64,
    acknowledged: &AtomicU64,
    watchers: u64,
    idle_timeout: Duration,
) {
    let mut last_count = 0;
    let mut last_progress = Instant::now();

    loop {
        let count = delivered.load(Ordering::Relaxed);
        let expected = acknowledged.load(Ordering::Relaxed) * watchers;
        if count >= expected || last_progress.elapsed() > idle_timeout {
            return;
        }

        if count > last_count {
            last_count = count;
            last_progress = Instant::now();
        }
        sleep(DRAIN_POLL).await;
    }
}

struct Putter {
    method: Method,
    key: Bytes,
    values: Values,
    rng: SmallRng,
    epoch: Instant,
    acknowledged: Arc<AtomicU64>,
}

impl Caller for Putter {
    async fn step(&mut self, ticket: Ticket) -> Result<&'static str, Failure> {
        // The value starts with the put's due time, from which watchers compute the latency.
        let mut value = BytesMut::from(self.values.random(&mut self.rng));
        let timestamp =
            u64::try_from(ticket.due.saturating_duration_since(self.epoch).as_nanos()).unwrap_or(u64::MAX);
        value[..STAMP_BYTES].copy_from_slice(&timestamp.to_be_bytes());

        self.method
            .call(&PutRequest { key: self.key.clone(), value: value.freeze(), ..Default::default() })
            .await?;
        self.acknowledged.fetch_add(1, Ordering::Relaxed);
        Ok(PUT_KIND)
    }
}
