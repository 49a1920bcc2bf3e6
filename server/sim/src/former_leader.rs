//! Replaces a leader while its peers' responses are delayed, as by TCP retransmissions. They arrive
//! after a new leader is elected, but before the former leader knows that. It must not mistake them
//! for responses to its latest messages: its reads must return every write that was acknowledged
//! before they started, or fail.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tenure_harness::history::{Header, Outcome, Request};

use crate::cluster::{Cluster, MEMBERS};
use crate::execute;
use crate::member::MemberHandles;

/// Number of clients that write, at each member.
const WRITERS: usize = 8;
/// Delay between healthy members. It keeps several messages in flight.
const DELAY_MS: (u64, u64) = (5, 10);
/// Delay of the responses. It is longer than an election takes, and shorter than the time after
/// which a silent connection is closed.
const RESPONSE_DELAY_MS: (u64, u64) = (1_500, 1_700);
/// Time between the election of the next leader and the reads at the former one.
const READ_AFTER_MS: u64 = 100;
/// Pause of a client after a failed request.
const PAUSE: Duration = Duration::from_millis(20);

/// Results of the reads at former leaders.
#[derive(Clone, Debug, Default)]
pub struct Reads {
    /// Number of reads that succeeded.
    pub succeeded: usize,
    /// Descriptions of the reads that missed an acknowledged write.
    pub stale: Vec<String>,
}

/// Replaces the leader `times` times, and reads from each former leader.
///
/// # Errors
/// A member did not begin to serve, or no other member led in time.
pub fn read_at_former_leaders(seed: u64, times: usize) -> Result<Reads, String> {
    let mut cluster = Cluster::start(seed, DELAY_MS)?;
    let last_revision = Arc::new(AtomicI64::new(0));
    let reads = Arc::new(Mutex::new(Reads::default()));
    for member in 0..MEMBERS {
        for number in 0..WRITERS {
            cluster.spawn(member, |handles| write(handles, number, last_revision.clone()))?;
        }
    }

    for _ in 0..times {
        let healthy_ms = 1_000 + cluster.rng.below(100);
        cluster.advance(healthy_ms);

        // Delays the responses to the leader, and cuts its own messages so that it is replaced.
        let former = cluster.leader()?;
        let others = (0..MEMBERS).filter(|other| *other != former);
        for other in others.clone() {
            cluster.network.delay(other, former, RESPONSE_DELAY_MS);
        }
        // Lets some responses enter the delayed links before the leader is cut off.
        cluster.advance(20);
        for other in others.clone() {
            cluster.network.cut(former, other);
        }
        cluster.wait_for_new_leader(former)?;
        cluster.advance(READ_AFTER_MS);

        // Reads at the former leader, and lets all delayed responses arrive in the meantime.
        cluster.spawn(former, |handles| read(handles, last_revision.clone(), reads.clone()))?;
        let (_, longest_delay_ms) = RESPONSE_DELAY_MS;
        cluster.advance(longest_delay_ms);

        for other in others {
            cluster.network.repair(former, other);
            cluster.network.delay(other, former, DELAY_MS);
        }
    }

    let reads = reads.lock().clone();
    Ok(reads)
}

/// Writes repeatedly while the member leads. `last_revision` is the highest revision that was
/// acknowledged to any client.
async fn write(handles: MemberHandles, number: usize, last_revision: Arc<AtomicI64>) {
    let key = Bytes::from(format!("writer {number}"));
    let mut leadership = handles.consensus.leadership();

    while leadership.wait_for(|state| state.is_leader).await.is_ok() {
        let put = Request::Put { key: key.clone(), value: Bytes::new(), lease: 0 };
        match execute::run(&handles, put).await {
            Outcome::Done(Header { revision, .. }, _) => {
                last_revision.fetch_max(revision, Ordering::Relaxed);
            }
            _ => tokio::time::sleep(PAUSE).await,
        }
    }
}

/// Performs one linearizable read, and records whether it missed an acknowledged write.
async fn read(handles: MemberHandles, last_revision: Arc<AtomicI64>, reads: Arc<Mutex<Reads>>) {
    let acknowledged = last_revision.load(Ordering::Relaxed);
    let get = Request::Get { key: Bytes::from_static(b"writer 0"), serializable: false };

    if let Outcome::Done(Header { revision, .. }, _) = execute::run(&handles, get).await {
        let mut reads = reads.lock();
        reads.succeeded += 1;
        if revision < acknowledged {
            reads
                .stale
                .push(format!("a read returned revision {revision} after {acknowledged} was acknowledged"));
        }
    }
}
