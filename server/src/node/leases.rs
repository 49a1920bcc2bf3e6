//! Lease operations. Grants and revocations go through the log. Renewals are confirmed by the
//! leader, wherever it is, after it has confirmed leadership and a majority has recorded them. A
//! follower never answers from its own records how much time a lease has left.

mod expiry;
mod renewal;
pub mod replication;
mod stalls;
mod unused;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tenure_grpc::internal::witness_server::WitnessServer;
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{Author, Command, LeaseGrant, LeaseRevoke};
use tenure_state::{LeaseId, Millis, RecordStatus, Refusal, Revision, TTL_MAX_S};
use tokio::sync::watch;

pub use expiry::{SharedLessor, run_expiry};

use super::error::Error;
use super::forwarding::RemoteLeases;
use super::read_index::ReadIndex;
use super::writer::Writer;
use crate::peers::Peers;
use crate::raft::{Consensus, LeaderTerm, Leadership, Unavailable, View};
use crate::runtime::bulk;
use crate::runtime::ids::LeaseIds;
use replication::broadcast::RenewalBroadcast;

/// Maximum delay before the leader is asked again after a failure. A change of leader ends it
/// early.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Number of leases or keys that a listing reads in one turn.
const LIST_BATCH_SIZE: usize = 8_192;

/// Remaining time of a lease.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TimeToLive {
    /// Granted TTL in seconds.
    pub granted_s: i64,
    /// Remaining seconds.
    pub remaining_s: i64,
    /// Keys attached to the lease, in order. Empty unless requested.
    pub keys: Vec<Bytes>,
}

/// Result of renewals.
#[derive(Debug)]
pub struct Renewed {
    /// TTLs in seconds to report to the client; 0 if the lease does not exist or no longer exists.
    pub completed: Vec<(LeaseId, i64)>,
    /// Leases whose renewal has to wait for something. They are separate so that no other lease
    /// waits with them.
    pub delayed: Vec<LeaseId>,
}

#[derive(Clone)]
pub struct Leases {
    view: Arc<View>,
    writer: Writer,
    read_index: ReadIndex,
    shared_lessor: Arc<SharedLessor>,
    broadcast: RenewalBroadcast,
    consensus: Consensus,
    peers: Peers,
    remote: RemoteLeases,
    ids: Arc<LeaseIds>,
    leadership: watch::Receiver<Leadership>,
    /// Maximum time that a renewal may wait.
    timeout: Duration,
    /// Minimum TTL in seconds. Shorter requests are raised to it.
    ttl_min_s: i64,
}

/// Dependencies of [`Leases`].
pub struct Parts {
    pub view: Arc<View>,
    pub writer: Writer,
    pub read_index: ReadIndex,
    pub shared_lessor: Arc<SharedLessor>,
    pub consensus: Consensus,
    pub peers: Peers,
    pub ids: Arc<LeaseIds>,
    pub timeout: Duration,
    pub ttl_min_s: i64,
}

impl Leases {
    pub fn new(parts: Parts) -> Leases {
        let Parts { view, writer, read_index, shared_lessor, consensus, peers, ids, timeout, ttl_min_s } =
            parts;
        let leadership = consensus.leadership();
        let remote = RemoteLeases::new(peers.clone(), leadership.clone(), peers.response_timeout(), timeout);
        let broadcast = RenewalBroadcast::new(shared_lessor.clone(), consensus.clone(), peers.clone());

        Leases {
            view,
            writer,
            read_index,
            shared_lessor,
            broadcast,
            consensus,
            peers,
            remote,
            ids,
            leadership,
            timeout,
            ttl_min_s,
        }
    }

    /// Returns a handle that proposes grants and revocations through `writer`.
    pub(super) fn with_writer(&self, writer: Writer) -> Leases {
        Leases { writer, ..self.clone() }
    }

    /// Grants a lease. With `id` 0 this member chooses the ID. Returns the ID and the TTL, which
    /// may have been raised. Without an author, the lease belongs to the server's own services.
    pub async fn grant(
        &self,
        author: Option<Author>,
        id: i64,
        ttl_s: i64,
    ) -> Result<(LeaseId, i64, Revision), Error> {
        self.propose_grant(author, LeaseGrant { id, ttl: ttl_s, ends_with_keys: false }).await
    }

    /// Like [`Leases::grant`], for a lease that ends with its last key.
    pub async fn grant_for_keys(
        &self,
        author: Option<Author>,
        id: i64,
        ttl_s: i64,
    ) -> Result<(LeaseId, i64, Revision), Error> {
        self.propose_grant(author, LeaseGrant { id, ttl: ttl_s, ends_with_keys: true }).await
    }

    async fn propose_grant(
        &self,
        author: Option<Author>,
        grant: LeaseGrant,
    ) -> Result<(LeaseId, i64, Revision), Error> {
        let LeaseGrant { id, ttl: ttl_s, ends_with_keys } = grant;
        if ttl_s > TTL_MAX_S {
            return Err(Refusal::LeaseTtlTooLarge.into());
        }

        let id = if id == 0 { self.ids.next().0 } else { id };
        let ttl = ttl_s.max(self.ttl_min_s);
        let operation = Some(Operation::LeaseGrant(LeaseGrant { id, ttl, ends_with_keys }));
        let written = self.writer.write(Command { author, operation, ..Command::default() }).await?;
        Ok((LeaseId(id), ttl, written.revision))
    }

    /// Returns the gRPC service that stores and reports lease deadlines on this voter.
    pub fn replica_service(&self) -> WitnessServer<replication::Service> {
        replication::Service::server(
            self.shared_lessor.clone(),
            self.consensus.clone(),
            self.read_index.clone(),
            self.peers.clone(),
        )
    }

    /// Runs the task with which the leader sends renewals to the voters.
    pub async fn broadcast(self) {
        tokio::join!(self.broadcast.clone().run(), self.broadcast.sync_local_records());
    }

    /// Returns the sync status of the lease deadlines replicated to this member.
    pub fn record_status(&self) -> RecordStatus {
        self.shared_lessor.lessor.lock().record_status()
    }

    /// Returns an ID that no lease has or ever had.
    pub fn next_id(&self) -> LeaseId {
        self.ids.next()
    }

    pub async fn revoke(&self, author: Option<Author>, id: LeaseId) -> Result<Revision, Error> {
        let operation = Some(Operation::LeaseRevoke(LeaseRevoke { id: id.0, if_unused: false }));
        let written = self.writer.write(Command { author, operation, ..Command::default() }).await?;
        Ok(written.revision)
    }

    /// Renews leases through the leader, waiting for an election if necessary. Leases that cannot
    /// be renewed immediately are returned in `delayed`; pass them to [`Leases::renew_waiting`].
    pub async fn renew(&self, ids: &[LeaseId]) -> Result<Renewed, Error> {
        let mut attempts = self.attempts();
        let ttls = loop {
            let leader = attempts.select_leader();
            let request = async {
                match leader {
                    Leader::Local => self.renew_as_leader(ids).await,
                    Leader::Remote(_) => self.remote.renew(ids).await.map_err(Error::from),
                    Leader::Unknown => Err(Unavailable::NoLeader.into()),
                }
            };
            if let Some(ttls) = attempts.attempt(request).await? {
                break ttls;
            }
        };

        debug_assert_eq!(ttls.len(), ids.len());
        let mut renewed = Renewed { completed: Vec::with_capacity(ids.len()), delayed: Vec::new() };
        for (id, ttl) in ids.iter().zip(ttls) {
            match ttl {
                Some(ttl_s) => renewed.completed.push((*id, ttl_s)),
                None => renewed.delayed.push(*id),
            }
        }
        Ok(renewed)
    }

    /// Renews leases through the leader, waiting for any pending log entries that affect them.
    /// Returns each TTL in seconds, or 0 if the lease does not exist.
    pub async fn renew_waiting(&self, ids: &[LeaseId]) -> Result<Vec<i64>, Error> {
        let mut attempts = self.attempts();
        loop {
            let leader = attempts.select_leader();
            let request = async {
                match leader {
                    Leader::Local => self.renew_waiting_as_leader(ids).await,
                    Leader::Remote(leader) => {
                        self.remote.renew_waiting(leader, ids).await.map_err(Error::from)
                    }
                    Leader::Unknown => Err(Unavailable::NoLeader.into()),
                }
            };
            if let Some(ttls) = attempts.attempt(request).await? {
                return Ok(ttls);
            }
        }
    }

    /// Returns the retry state for one request, whose timeout starts now.
    fn attempts(&self) -> Attempts {
        let deadline = self.shared_lessor.now().plus(self.timeout.as_millis() as u64);
        Attempts {
            leadership: self.leadership.clone(),
            shared_lessor: self.shared_lessor.clone(),
            deadline,
            target: None,
        }
    }

    /// Waits until this member has applied `revision`, and every committed entry that revokes one
    /// of the given leases or a lock or election grant held under one.
    pub(super) async fn wait_for_revocations(
        &self,
        ids: &[LeaseId],
        revision: Revision,
    ) -> Result<(), Unavailable> {
        // Fail if the disk hangs. Otherwise this member would keep sessions alive without ever
        // applying, and reporting, the locks granted to them.
        if self.consensus.health().borrow().hung_disk.is_some() {
            return Err(Unavailable::TimedOut);
        }

        let index = match self.attempts().select_leader() {
            Leader::Local => {
                replication::last_revocation_as_leader(&self.consensus, &self.read_index, ids).await
            }
            Leader::Remote(leader) => replication::last_revocation_at(&self.peers, leader.member, ids).await,
            Leader::Unknown => Err(Unavailable::NoLeader),
        }?;

        let mut applied = self.consensus.applied();
        while *applied.borrow_and_update() < index || self.view.machine().revision() < revision {
            applied.changed().await.map_err(|_| Unavailable::Stopped)?;
        }
        Ok(())
    }

    /// Confirms this member's leadership (ReadIndex), and waits until the read index is applied.
    async fn confirm_as_leader(&self) -> Result<(), Error> {
        Ok(self.read_index.confirm_as_leader().await?)
    }

    /// Waits until the lessor is promoted, that is, until this newly elected leader has started its
    /// lease timers. Fails if leadership is lost first.
    pub async fn wait_until_promoted(&self) -> Result<(), Error> {
        let promoted = async {
            loop {
                // Subscribe before checking, so that no notification is missed.
                let state_changed = self.shared_lessor.state_changed.notified();
                if self.shared_lessor.lessor.lock().term().is_some() {
                    return Ok(());
                }
                if !self.leadership.borrow().is_leader {
                    return Err(Unavailable::LeaderChanged.into());
                }
                state_changed.await;
            }
        };

        tokio::time::timeout(self.timeout, promoted).await.unwrap_or(Err(Unavailable::TimedOut.into()))
    }

    /// Returns the remaining time of a lease (`None` if it does not exist) and the revision of the
    /// read. The time comes from the leader. Fails if `author` may not read the lease.
    pub async fn time_to_live(
        &self,
        author: Option<&Author>,
        id: LeaseId,
        with_keys: bool,
    ) -> Result<(Option<TimeToLive>, Revision), Error> {
        let mut attempts = self.attempts();
        self.read_index.confirm().await?;

        let remaining = self.fetch_remaining(&mut attempts, id).await?;

        let author = author.cloned();
        let describe = move |view: &View| {
            let machine = view.machine();
            machine.access(author.as_ref())?.check_time_to_live(id, with_keys, machine.leases())?;

            let ttl = machine.leases().get(id).zip(remaining).map(|(lease, remaining_s)| {
                let keys = if with_keys {
                    lease.keys.iter().map(|key| Bytes::copy_from_slice(key)).collect()
                } else {
                    Vec::new()
                };
                TimeToLive { granted_s: lease.ttl_s, remaining_s: remaining_s.min(lease.ttl_s), keys }
            });
            Ok((ttl, machine.revision()))
        };

        if !with_keys {
            return describe(&self.view);
        }

        // Pause apply while listing keys, because a partly applied entry may already have detached
        // some. Short lists are read inline, and long lists on a blocking thread.
        if let Some(_paused) = self.view.try_pause()
            && self.view.machine().leases().get(id).is_none_or(|lease| lease.keys.len() <= LIST_BATCH_SIZE)
        {
            return describe(&self.view);
        }
        self.view.inspect(describe).await?
    }

    /// Fetches the remaining seconds of a lease from the leader, retrying within `attempts`.
    /// Returns `None` if the lease does not exist.
    async fn fetch_remaining(&self, attempts: &mut Attempts, id: LeaseId) -> Result<Option<i64>, Error> {
        loop {
            let leader = attempts.select_leader();
            let request = async {
                match leader {
                    Leader::Local => self.remaining_as_leader(id).await,
                    Leader::Remote(leader) => self.remote.remaining(leader, id).await.map_err(Error::from),
                    Leader::Unknown => Err(Unavailable::NoLeader.into()),
                }
            };
            if let Some(remaining) = attempts.attempt(request).await? {
                return Ok(remaining);
            }
        }
    }

    /// Returns the remaining seconds of a lease as the leader, or `None` if it does not exist.
    pub(super) async fn remaining_as_leader(&self, id: LeaseId) -> Result<Option<i64>, Error> {
        self.confirm_as_leader().await?;
        self.wait_until_promoted().await?;

        let lessor = self.shared_lessor.lessor.lock();
        // The clock returns whole milliseconds, rounded down. Counting the current one as passed
        // makes a lease that was just granted for 90 s show 89, as in etcd.
        let remaining = lessor.remaining(id, self.shared_lessor.now().plus(1));
        if lessor.term().is_none() {
            return Err(Unavailable::LeaderChanged.into());
        }
        Ok(remaining.map(|ttl| ttl.remaining_s))
    }

    /// Returns all leases, the earliest deadline first, and the current revision. The order comes
    /// from the leader. Fails if `author` may not list them.
    pub async fn list(&self, author: Option<&Author>) -> Result<(Vec<LeaseId>, Revision), Error> {
        let mut attempts = self.attempts();
        self.read_index.confirm().await?;

        loop {
            let leader = attempts.select_leader();
            let request = async {
                match leader {
                    Leader::Local => self.list_as_leader().await,
                    Leader::Remote(leader) => self.remote.list_by_deadline(leader).await.map_err(Error::from),
                    Leader::Unknown => Err(Unavailable::NoLeader.into()),
                }
            };

            if let Some(ids) = attempts.attempt(request).await? {
                // The permission check may visit every lease, so it runs on a blocking thread.
                let author = author.cloned();
                let check = move |view: &View| {
                    let machine = view.machine();
                    machine.access(author.as_ref())?.check_lease_list(machine.leases())?;
                    Ok((ids, machine.revision()))
                };
                return self.view.inspect(check).await?;
            }
        }
    }

    /// Returns all leases as the leader, the earliest deadline first.
    pub(super) async fn list_as_leader(&self) -> Result<Vec<LeaseId>, Error> {
        self.confirm_as_leader().await?;
        self.wait_until_promoted().await?;

        // Copy in batches, so that the lessor is never locked for long.
        let mut deadlines: Vec<(Millis, LeaseId)> =
            Vec::with_capacity(self.shared_lessor.lessor.lock().len());
        loop {
            let after = deadlines.last().map(|(_, id)| *id);
            let batch = self.shared_lessor.lessor.lock().deadlines(after, LIST_BATCH_SIZE);
            let batch = batch.ok_or(Unavailable::LeaderChanged)?;
            deadlines.extend_from_slice(&batch);
            if batch.len() < LIST_BATCH_SIZE {
                break;
            }
            bulk::turn().await;
        }

        let sorted = bulk::run(move || {
            deadlines.sort_unstable();
            deadlines.into_iter().map(|(_, id)| id).collect()
        });
        Ok(sorted.await.map_err(|_| Unavailable::Stopped)?)
    }
}

/// The current leader, as seen from this member.
enum Leader {
    Local,
    Remote(LeaderTerm),
    Unknown,
}

/// Retries until a leader responds or the deadline has passed.
struct Attempts {
    leadership: watch::Receiver<Leadership>,
    shared_lessor: Arc<SharedLessor>,
    deadline: Millis,
    /// The leadership to which the current attempt goes.
    target: Option<LeaderTerm>,
}

impl Attempts {
    /// Returns the current leader, and makes it the target of the next attempt.
    fn select_leader(&mut self) -> Leader {
        let state = *self.leadership.borrow_and_update();
        self.target = state.leader_term();
        match self.target {
            Some(_) if state.is_leader => Leader::Local,
            Some(leader_term) => Leader::Remote(leader_term),
            None => Leader::Unknown,
        }
    }

    /// Runs one attempt of a request. Returns `None` if the caller should retry. The attempt is
    /// abandoned when the leader changes, because a former leader may never respond. After a
    /// temporary failure, waits briefly before returning, or fails with `TimedOut` if the deadline
    /// has passed.
    async fn attempt<T>(
        &mut self,
        request: impl Future<Output = Result<T, Error>>,
    ) -> Result<Option<T>, Error> {
        let is_replaced = |state: &Leadership| state.leader.is_some() && state.leader_term() != self.target;
        let result = tokio::select! {
            biased;
            result = request => result,
            Ok(_) = self.leadership.wait_for(is_replaced) => return Ok(None),
        };

        match result {
            Err(Error::Unavailable(unavailable)) if unavailable != Unavailable::Stopped => {
                if self.shared_lessor.now() >= self.deadline {
                    tracing::debug!(?unavailable, "lease request timed out waiting for a leader");
                    return Err(Unavailable::TimedOut.into());
                }
                match tokio::time::timeout(RETRY_DELAY, self.leadership.changed()).await {
                    // The sender is gone, so this member is stopping.
                    Ok(Err(_)) => Err(Unavailable::Stopped.into()),
                    // Retry, whether or not the leader has changed.
                    Ok(Ok(())) | Err(_) => Ok(None),
                }
            }
            result => result.map(Some),
        }
    }
}

/// Wraps `operation` in an internal command, which has no author and needs no permissions.
pub(super) fn command(operation: Operation) -> Command {
    Command { operation: Some(operation), ..Command::default() }
}
