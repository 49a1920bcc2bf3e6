//! Leadership confirmation (ReadIndex) for linearizable reads and lease renewals. One round runs at
//! a time. Callers that arrive during a round share the next one, which starts after all of them
//! have arrived (Raft dissertation, section 6.4). The leader's rounds also serve the other members,
//! so more members do not cause more rounds. The only voter of a cluster needs one round, and no
//! more until there is another voter.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use super::forwarding::RemoteReadIndex;
use crate::raft::{Consensus, Leadership, Unavailable};
use crate::runtime::clock::Clock;

/// Maximum delay after a failed round. A change of leader ends it early.
const RETRY_DELAY: Duration = Duration::from_millis(50);

#[derive(Clone)]
pub struct ReadIndex {
    consensus: Consensus,
    clock: Arc<dyn Clock>,
    leadership: watch::Receiver<Leadership>,
    applied: watch::Receiver<u64>,
    /// Maximum time that a reader waits.
    timeout: Duration,
    /// Timeout of one round.
    round_timeout: Duration,
    rounds: Arc<Mutex<Rounds>>,
    /// The last period as the only voter in which leadership was confirmed.
    confirmed_sole_period: Arc<AtomicU64>,
}

struct Rounds {
    readers: Vec<Reader>,
    /// Requests of other members, which take this one for the leader.
    index_requests: Vec<IndexRequest>,
    in_flight: bool,
    /// Client for a leader on another member. The round in progress takes it out.
    remote: Option<RemoteReadIndex>,
}

type Reader = oneshot::Sender<Result<(), Unavailable>>;
type IndexRequest = oneshot::Sender<Result<u64, Unavailable>>;

/// Readers that joined the same round, and their common deadline for retries.
struct ReaderBatch {
    deadline_ms: u64,
    readers: Vec<Reader>,
}

impl ReadIndex {
    /// Creates the handle. `round_timeout` is one election timeout.
    pub fn new(
        consensus: Consensus,
        remote: RemoteReadIndex,
        clock: Arc<dyn Clock>,
        timeout: Duration,
        round_timeout: Duration,
    ) -> ReadIndex {
        let rounds = Rounds {
            readers: Vec::new(),
            index_requests: Vec::new(),
            in_flight: false,
            remote: Some(remote),
        };
        let leadership = consensus.leadership();
        let applied = consensus.applied();
        let rounds = Arc::new(Mutex::new(rounds));
        let confirmed_sole_period = Arc::default();

        ReadIndex {
            consensus,
            clock,
            leadership,
            applied,
            timeout,
            round_timeout,
            rounds,
            confirmed_sole_period,
        }
    }

    /// Waits until a local read is linearizable: obtains a fresh read index from the leader, and
    /// waits until that index is applied. Waits for an election if there is no leader.
    pub async fn confirm(&self) -> Result<(), Unavailable> {
        if self.is_confirmed_sole_voter() {
            return Ok(());
        }

        let (sender, receiver) = oneshot::channel();
        self.join_round(|rounds| rounds.readers.push(sender));
        receiver.await.unwrap_or(Err(Unavailable::Stopped))
    }

    /// Confirms this member's leadership in the next ReadIndex round, and returns the read index.
    /// Fails without retrying if this member is not the leader.
    pub async fn index_as_leader(&self) -> Result<u64, Unavailable> {
        let (sender, receiver) = oneshot::channel();
        self.join_round(|rounds| rounds.index_requests.push(sender));
        receiver.await.unwrap_or(Err(Unavailable::Stopped))
    }

    /// Confirms this member's leadership, and waits until the read index is applied. Fails without
    /// retrying if this member is not the leader.
    pub async fn confirm_as_leader(&self) -> Result<(), Unavailable> {
        self.wait_applied(self.confirm_leadership().await?).await
    }

    /// Confirms this member's leadership and returns the read index, without waiting for apply.
    /// Returns 0 on a confirmed sole voter.
    pub async fn confirm_leadership(&self) -> Result<u64, Unavailable> {
        // A sole voter has applied everything that was acknowledged, so no read has to wait.
        if self.is_confirmed_sole_voter() && self.leadership.borrow().is_leader {
            return Ok(0);
        }
        self.index_as_leader().await
    }

    /// Returns the index of the last entry whose effects this member has applied.
    pub fn applied(&self) -> u64 {
        *self.applied.borrow()
    }

    /// Waits until this member has applied the log up to `index`.
    pub async fn wait_applied(&self, index: u64) -> Result<(), Unavailable> {
        wait_for_index(self.applied.clone(), index, self.timeout).await
    }

    /// Returns whether this member is the only voter and has confirmed its leadership as such. If
    /// so, every acknowledged write is applied locally, and reads need no ReadIndex round.
    fn is_confirmed_sole_voter(&self) -> bool {
        self.consensus
            .sole_voter()
            .is_some_and(|period| period == self.confirmed_sole_period.load(Ordering::Acquire))
    }

    /// Adds a waiter to the next round, and starts the task unless it is running.
    fn join_round(&self, add: impl FnOnce(&mut Rounds)) {
        let was_idle = {
            let mut rounds = self.rounds.lock();
            add(&mut rounds);
            let was_idle = !rounds.in_flight;
            rounds.in_flight = true;
            was_idle
        };

        if was_idle {
            tokio::spawn(self.clone().run());
        }
    }

    /// Runs rounds until no caller waits. Readers stay in `batches` across failed rounds.
    async fn run(mut self) {
        let mut batches = VecDeque::new();
        let Some(mut remote) = self.rounds.lock().remote.take() else { return };

        loop {
            // Take the new callers. If none waits, end under the same lock, so that the next caller
            // starts a new task.
            let (readers, index_requests) = {
                let mut rounds = self.rounds.lock();
                debug_assert!(rounds.in_flight && rounds.remote.is_none(), "one round runs at a time");
                rounds.in_flight =
                    !batches.is_empty() || !rounds.readers.is_empty() || !rounds.index_requests.is_empty();
                if !rounds.in_flight {
                    rounds.remote = Some(remote);
                    return;
                }
                (std::mem::take(&mut rounds.readers), std::mem::take(&mut rounds.index_requests))
            };
            if !readers.is_empty() {
                batches.push_back(ReaderBatch {
                    deadline_ms: self.clock.now_ms() + self.timeout.as_millis() as u64,
                    readers,
                });
            }

            let outcome = self.serve_round(index_requests, &mut remote).await;
            match outcome {
                Ok(index) => self.release(index, std::mem::take(&mut batches)),
                Err(unavailable) => self.prepare_retry(unavailable, &mut batches).await,
            }
        }
    }

    /// Runs one round, responds to `index_requests`, and returns the read index for local readers.
    /// Also records that a sole voter has confirmed its leadership.
    async fn serve_round(
        &mut self,
        index_requests: Vec<IndexRequest>,
        remote: &mut RemoteReadIndex,
    ) -> Result<u64, Unavailable> {
        let current = *self.leadership.borrow_and_update();
        let sole_period = self.consensus.sole_voter();
        let outcome = self.run_round(current, remote).await;

        // After one confirmation, a sole voter that has caught up needs no further rounds.
        if let (Ok(index), Some(period)) = (outcome, sole_period)
            && current.is_leader
            && *self.applied.borrow() >= index
        {
            self.confirmed_sole_period.store(period, Ordering::Release);
        }

        // These callers want this member's leadership confirmed, not another leader's index.
        let leader_outcome = if current.is_leader { outcome } else { Err(Unavailable::NoLeader) };
        for sender in index_requests {
            // The receiver may be gone.
            let _ = sender.send(leader_outcome);
        }
        outcome
    }

    /// Gets one read index from the current leader, which may be this member.
    async fn run_round(&self, current: Leadership, remote: &mut RemoteReadIndex) -> Result<u64, Unavailable> {
        let request = async {
            match current.leader_term() {
                None => Err(Unavailable::NoLeader),
                Some(leader_term) if leader_term.member == remote.local_id() => {
                    self.consensus.read_index().await
                }
                Some(leader_term) => {
                    let mut leadership = self.leadership.clone();
                    tokio::select! {
                        biased;
                        // The member that was asked no longer leads.
                        _ = leadership.wait_for(|other| other.leader_term() != Some(leader_term)) => Err(Unavailable::LeaderChanged),
                        response = remote.fetch(leader_term) => response,
                    }
                }
            }
        };

        tokio::time::timeout(self.round_timeout, request).await.unwrap_or(Err(Unavailable::TimedOut))
    }

    /// Completes the readers once this member has applied the log up to `index`.
    fn release(&self, index: u64, batches: VecDeque<ReaderBatch>) {
        let Some(oldest) = batches.front() else { return };
        if *self.applied.borrow() >= index {
            return complete_all(batches, Ok(()));
        }

        // Wait in a separate task, so that the next round can start.
        let remaining = Duration::from_millis(oldest.deadline_ms.saturating_sub(self.clock.now_ms()));
        let applied = self.applied.clone();
        tokio::spawn(async move {
            let outcome = wait_for_index(applied, index, remaining).await;
            complete_all(batches, outcome);
        });
    }

    /// Fails the readers whose deadline has passed. If any readers remain, waits for the retry
    /// delay or a leader change, whichever comes first.
    async fn prepare_retry(&mut self, unavailable: Unavailable, batches: &mut VecDeque<ReaderBatch>) {
        let stopped = unavailable == Unavailable::Stopped;
        let now = self.clock.now_ms();
        while let Some(batch) = batches.pop_front_if(|batch| stopped || batch.deadline_ms <= now) {
            let failure = if stopped { Unavailable::Stopped } else { Unavailable::TimedOut };
            complete_all([batch], Err(failure));
        }

        if let Some(first) = batches.front() {
            let delay = RETRY_DELAY.min(Duration::from_millis(first.deadline_ms - now));
            // Retry, whether or not the leader has changed. An error means that this member is
            // stopping.
            let changed = tokio::time::timeout(delay, self.leadership.changed()).await;
            if matches!(changed, Ok(Err(_))) {
                complete_all(std::mem::take(batches), Err(Unavailable::Stopped));
            }
        }
    }
}

/// Waits up to `timeout` for the applied index to reach `index`.
async fn wait_for_index(
    mut applied: watch::Receiver<u64>,
    index: u64,
    timeout: Duration,
) -> Result<(), Unavailable> {
    let reached =
        tokio::time::timeout(timeout, applied.wait_for(|applied_index| *applied_index >= index)).await;
    match reached {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(_closed)) => Err(Unavailable::Stopped),
        Err(_elapsed) => Err(Unavailable::TimedOut),
    }
}

fn complete_all(batches: impl IntoIterator<Item = ReaderBatch>, outcome: Result<(), Unavailable>) {
    for sender in batches.into_iter().flat_map(|batch| batch.readers) {
        // The reader may be gone.
        let _ = sender.send(outcome);
    }
}
