//! The clients: workers that put, delete, swap and read a few keys, holders that keep leases alive
//! and then let them expire, and watchers that watch at changing members. All of them record what
//! they observe and check nothing.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use prost::bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tenure_harness::history::grpc::resume_watch;
use tenure_harness::history::{Delivery, Recorder, Request, Response, Watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::caller::Caller;

const WORKERS: usize = 8;
const HOLDERS: usize = 12;
const WATCHERS: usize = 4;
/// Number of keys that all workers share during one epoch. New keys in every epoch keep each key's
/// history short enough for the search.
const KEYS: u32 = 6;
const EPOCH_MS: u64 = 5_000;
/// Upper limit of a worker's pause between operations. It keeps a run at thousands of operations
/// instead of millions.
const MAX_PAUSE_MS: u64 = 40;
/// The servers grant at least 2 s at their election timeout.
const TTLS_S: std::ops::Range<i64> = 2..5;
/// Maximum time that a holder waits for its lease to disappear. A cluster without a leader removes
/// no leases.
const REMOVAL_TIMEOUT: Duration = Duration::from_mins(1);

/// Maximum lag of watchers behind a cluster without faults.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// All running clients.
pub struct Load {
    stop: Arc<AtomicBool>,
    /// Ends the watchers. Set later than `stop`, once all events have been delivered.
    stop_watchers: Arc<AtomicBool>,
    clients: JoinSet<()>,
    watchers: JoinSet<Watch>,
    /// Last revision that each watcher received.
    last_received: Vec<Arc<AtomicI64>>,
}

impl Load {
    pub fn start(endpoints: &Arc<Vec<String>>, recorder: &Recorder, seed: u64) -> Load {
        let mut load = Load {
            stop: Arc::default(),
            stop_watchers: Arc::default(),
            clients: JoinSet::new(),
            watchers: JoinSet::new(),
            last_received: (0..WATCHERS).map(|_| Arc::default()).collect(),
        };

        for number in 0..WORKERS + HOLDERS {
            let caller = Caller::new(number, endpoints.clone(), recorder.clone());
            let rng = StdRng::seed_from_u64(seed ^ number as u64);
            let client = Client { number, caller, rng, recorder: recorder.clone(), sequence: 0 };
            let stop = load.stop.clone();
            if number < WORKERS {
                load.clients.spawn(client.work(stop));
            } else {
                load.clients.spawn(client.hold_leases(stop));
            }
        }

        for number in 0..WATCHERS {
            let watcher = Watcher {
                number,
                endpoints: endpoints.clone(),
                recorder: recorder.clone(),
                last_received: load.last_received[number].clone(),
                rng: StdRng::seed_from_u64(seed ^ 0xf0 ^ number as u64),
            };
            load.watchers.spawn(watcher.run(load.stop_watchers.clone()));
        }
        load
    }

    /// Lets workers and holders finish their current operation. Watchers continue.
    pub async fn stop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        while let Some(result) = self.clients.join_next().await {
            result.expect("a client panicked");
        }
    }

    /// Waits until the watchers of all keys have received this revision. If one never does, the
    /// watch check reports the gap.
    pub async fn wait_for_delivery(&self, revision: i64) {
        let is_lagging = || {
            let mut watchers =
                self.last_received.iter().enumerate().filter(|(number, _)| watches_all_keys(*number));
            watchers.any(|(_, received)| received.load(Ordering::Relaxed) < revision)
        };

        let caught_up = async {
            while is_lagging() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        let _ = timeout(DELIVERY_TIMEOUT, caught_up).await;
    }

    /// Ends the watchers, and returns what they have received.
    pub async fn stop_watchers(self) -> Vec<Watch> {
        self.stop_watchers.store(true, Ordering::Relaxed);
        self.watchers.join_all().await
    }
}

struct Client {
    number: usize,
    caller: Caller,
    rng: StdRng,
    recorder: Recorder,
    /// Number of values and leases made so far. Together with the client's number it makes each of
    /// them unique.
    sequence: u64,
}

impl Client {
    fn value(&mut self) -> Bytes {
        self.sequence += 1;
        format!("{}.{}", self.number, self.sequence).into()
    }

    async fn work(mut self, stop: Arc<AtomicBool>) {
        while !stop.load(Ordering::Relaxed) {
            let epoch = self.recorder.moment().ms / EPOCH_MS;
            let key = Bytes::from(format!("w/{epoch:04}/{}", self.rng.random_range(0..KEYS)));

            match self.rng.random_range(0..100) {
                0..30 => self.put(key, 0).await,
                30..36 => self.delete(key, Bytes::new()).await,
                // Deletes this key and all later ones of the epoch.
                36..38 => self.delete(key, format!("w/{epoch:04}0").into()).await,
                38..58 => self.swap(key).await,
                58..88 => drop(self.caller.call(Request::Get { key, serializable: false }).await),
                _ => drop(self.caller.call(Request::Get { key, serializable: true }).await),
            }

            let pause = self.rng.random_range(0..=MAX_PAUSE_MS);
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
    }

    async fn put(&mut self, key: Bytes, lease: i64) {
        let value = self.value();
        self.caller.call(Request::Put { key, value, lease }).await;
    }

    async fn delete(&mut self, key: Bytes, range_end: Bytes) {
        self.caller.call(Request::Delete { key, range_end }).await;
    }

    /// Compares and swaps, based on a read that may be stale.
    async fn swap(&mut self, key: Bytes) {
        let get = Request::Get { key: key.clone(), serializable: self.rng.random_bool(0.5) };
        let Some(Response::Got(read)) = self.caller.call(get).await else { return };

        let mod_revision = read.map_or(0, |kv| kv.mod_revision);
        let value = self.value();
        self.caller.call(Request::swap(key, mod_revision, value)).await;
    }

    /// Repeatedly grants a lease, attaches keys to it, keeps it alive for a while, revokes it or
    /// lets it expire, and waits until it is gone.
    async fn hold_leases(mut self, stop: Arc<AtomicBool>) {
        while !stop.load(Ordering::Relaxed) {
            self.sequence += 1;
            let lease = ((self.number as i64 + 1) << 32) | self.sequence as i64;
            let ttl_s = self.rng.random_range(TTLS_S);
            if self.caller.call(Request::Grant { lease, ttl_s }).await.is_none() {
                continue;
            }

            for number in 0..3 {
                self.put(format!("lease/{lease:x}/{number}").into(), lease).await;
            }

            let renewals = self.rng.random_range(1..8);
            for _ in 0..renewals {
                let pause = Duration::from_millis(ttl_s as u64 * self.rng.random_range(150..400));
                tokio::time::sleep(pause).await;
                let reply = self.caller.call(Request::Renew { lease }).await;
                if let Some(Response::Renewed { ttl_s: 0 }) = reply {
                    break;
                }
            }

            if self.rng.random_bool(0.15) {
                self.caller.call(Request::Revoke { lease }).await;
            }
            self.wait_for_removal(lease).await;
        }
    }

    async fn wait_for_removal(&mut self, lease: i64) {
        let removed = async {
            loop {
                let reply = self.caller.call(Request::TimeToLive { lease }).await;
                if let Some(Response::TimeToLive { exists: false }) = reply {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        };

        // A timeout is not a failure here: the final checks find leases that were never removed.
        let _ = timeout(REMOVAL_TIMEOUT, removed).await;
    }
}

/// Watches all keys, or only the workers' keys, from revision 1 on. It resumes after the last
/// revision seen when the connection ends, when no event arrives, or after a random time.
struct Watcher {
    number: usize,
    endpoints: Arc<Vec<String>>,
    recorder: Recorder,
    last_received: Arc<AtomicI64>,
    rng: StdRng,
}

fn watches_all_keys(number: usize) -> bool {
    number.is_multiple_of(2)
}

impl Watcher {
    async fn run(mut self, stop: Arc<AtomicBool>) -> Watch {
        let mut watch = if watches_all_keys(self.number) {
            Watch::new(b"\0", b"\0", 1)
        } else {
            Watch::new(b"w/", b"w0", 1)
        };

        let mut member = self.number;
        while !stop.load(Ordering::Relaxed) {
            member = (member + 1) % self.endpoints.len();
            let duration = Duration::from_millis(self.rng.random_range(1_500..6_000));
            self.watch_segment(&mut watch, member, duration, &stop).await;
        }
        watch
    }

    /// Watches over one connection until it ends, nothing arrives for a while, or slightly more
    /// than `duration` has passed. Pauses briefly if the watch cannot be created.
    async fn watch_segment(&self, watch: &mut Watch, member: usize, duration: Duration, stop: &AtomicBool) {
        let resumed = timeout(duration, resume_watch(&self.endpoints[member], watch)).await;
        let Ok(Some(mut stream)) = resumed else {
            tokio::time::sleep(Duration::from_millis(100)).await;
            return;
        };
        watch.start_segment(member);

        let deadline = tokio::time::Instant::now() + duration;
        while tokio::time::Instant::now() < deadline {
            let idle_ms = if stop.load(Ordering::Relaxed) { 300 } else { 1_500 };
            let Ok(Ok(Some(response))) = timeout(Duration::from_millis(idle_ms), stream.message()).await
            else {
                break;
            };
            if response.canceled {
                break;
            }

            watch.record(Delivery::new(self.recorder.moment(), response));
            self.last_received.fetch_max(watch.next_revision() - 1, Ordering::Relaxed);
        }
    }
}
