//! Replaces a leader whose peers' answers are held back, as TCP does while it repairs a connection. They
//! arrive when there is a new leader, but before the former one hears of it. They must not pass for
//! answers to its latest messages: its reads must return every write that was acknowledged before
//! they began, or fail.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::errand;
use crate::journal::{Ask, Told};
use crate::member::Desk;
use crate::trio::{MEMBERS, Trio};

/// Number of clients that write, at each member.
const WRITERS: usize = 8;
/// Delay between healthy members. It keeps several messages in flight.
const DELAY_MS: (u64, u64) = (5, 10);
/// Time for which the answers are held back. It is longer than an election takes, and shorter than the
/// time after which a silent connection is closed.
const HELD_BACK_MS: (u64, u64) = (1_500, 1_700);
/// Time between the election of the next leader and the reads at the former one.
const LED_MS: u64 = 100;
/// Pause of a client after a failed request.
const PAUSE: Duration = Duration::from_millis(20);

/// Results of the reads at former leaders.
#[derive(Clone, Debug, Default)]
pub struct Reads {
    /// Number of reads that were answered.
    pub answered: usize,
    /// Descriptions of the reads that missed an acknowledged write.
    pub stale: Vec<String>,
}

/// Replaces the leader in this way as often as `times` says.
///
/// # Errors
/// A member did not begin to serve, or no other member led in time.
pub fn read_at_former_leaders(seed: u64, times: usize) -> Result<Reads, String> {
    let mut trio = Trio::start(seed, DELAY_MS)?;
    let written = Arc::new(AtomicI64::new(0));
    let reads = Arc::new(Mutex::new(Reads::default()));
    for member in 0..MEMBERS {
        for number in 0..WRITERS {
            trio.spawn(member, |desk| write(desk, number, written.clone()))?;
        }
    }
    for _ in 0..times {
        let calm_ms = 1_000 + trio.dice.below(100);
        trio.live(calm_ms);
        let former = trio.one_that_leads(true)?;
        let others = (0..MEMBERS).filter(|other| *other != former);
        others.clone().for_each(|other| trio.network.delay(other, former, HELD_BACK_MS));
        trio.live(20);
        others.clone().for_each(|other| trio.network.cut(former, other, true));
        trio.another_leads(former)?;
        trio.live(LED_MS);
        trio.spawn(former, |desk| read(desk, written.clone(), reads.clone()))?;
        trio.live(HELD_BACK_MS.1);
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
async fn write(desk: Desk, number: usize, written: Arc<AtomicI64>) {
    let key = Bytes::from(format!("writer {number}"));
    let mut leadership = desk.consensus.leadership();
    while leadership.wait_for(|now| now.here).await.is_ok() {
        let put = Ask::Put { key: key.clone(), value: Bytes::new(), lease: 0 };
        match errand::run(&desk, put).await {
            Told::Put { at } => drop(written.fetch_max(at, Ordering::Relaxed)),
            _ => tokio::time::sleep(PAUSE).await,
        }
    }
}

async fn read(desk: Desk, written: Arc<AtomicI64>, reads: Arc<Mutex<Reads>>) {
    let least = written.load(Ordering::Relaxed);
    let get = Ask::Get { key: Bytes::from_static(b"writer 0"), serializable: false };
    if let Told::Got { at, .. } = errand::run(&desk, get).await {
        let mut reads = reads.lock();
        reads.answered += 1;
        if at < least {
            reads.stale.push(format!("a read returned revision {at} after {least} was acknowledged"));
        }
    }
}
