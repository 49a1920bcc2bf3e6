//! Replaces a leader while its peers' responses are delayed, as by TCP retransmissions. They arrive
//! after a new leader is elected, but before the former leader knows that. It must not mistake them
//! for responses to its latest messages: its reads must return every write that was acknowledged
//! before they started, or fail.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::execute;
use crate::journal::{ClientRequest, Reply};
use crate::member::MemberHandles;
use crate::trio::{MEMBERS, Trio};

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
    /// Number of reads that were answered.
    pub succeeded: usize,
    /// Descriptions of the reads that missed an acknowledged write.
    pub stale: Vec<String>,
}

/// Replaces the leader `times` times, and reads from each former leader.
///
/// # Errors
/// A member did not begin to serve, or no other member led in time.
pub fn read_at_former_leaders(seed: u64, times: usize) -> Result<Reads, String> {
    let mut trio = Trio::start(seed, DELAY_MS)?;
    let written = Arc::new(AtomicI64::new(0));
    let reads = Arc::new(Mutex::new(Reads::default()));
    for member in 0..MEMBERS {
        for number in 0..WRITERS {
            trio.spawn(member, |handles| write(handles, number, written.clone()))?;
        }
    }

    for _ in 0..times {
        let healthy_ms = 1_000 + trio.rng.below(100);
        trio.advance(healthy_ms);

        let former = trio.find_by_leadership(true)?;
        let others = (0..MEMBERS).filter(|other| *other != former);
        for other in others.clone() {
            trio.network.delay(other, former, RESPONSE_DELAY_MS);
        }
        trio.advance(20);
        for other in others.clone() {
            trio.network.cut(former, other, true);
        }
        trio.wait_for_new_leader(former)?;
        trio.advance(READ_AFTER_MS);

        trio.spawn(former, |handles| read(handles, written.clone(), reads.clone()))?;
        trio.advance(RESPONSE_DELAY_MS.1);

        for other in others {
            trio.network.cut(former, other, false);
            trio.network.delay(other, former, DELAY_MS);
        }
    }

    let reads = reads.lock().clone();
    Ok(reads)
}

/// Writes repeatedly while the member leads. `written` is the latest revision that any client got for
/// a write.
async fn write(handles: MemberHandles, number: usize, written: Arc<AtomicI64>) {
    let key = Bytes::from(format!("writer {number}"));
    let mut leadership = handles.consensus.leadership();

    while leadership.wait_for(|state| state.is_leader).await.is_ok() {
        let put = ClientRequest::Put { key: key.clone(), value: Bytes::new(), lease: 0 };
        match execute::run(&handles, put).await {
            Reply::Put { revision } => drop(written.fetch_max(revision, Ordering::Relaxed)),
            _ => tokio::time::sleep(PAUSE).await,
        }
    }
}

async fn read(handles: MemberHandles, written: Arc<AtomicI64>, reads: Arc<Mutex<Reads>>) {
    let acknowledged = written.load(Ordering::Relaxed);
    let get = ClientRequest::Get { key: Bytes::from_static(b"writer 0"), serializable: false };

    if let Reply::Got { revision, .. } = execute::run(&handles, get).await {
        let mut reads = reads.lock();
        reads.succeeded += 1;
        if revision < acknowledged {
            reads
                .stale
                .push(format!("a read returned revision {revision} after {acknowledged} was acknowledged"));
        }
    }
}
