//! Checks a leader's requests before openraft sees them, and responds to its heartbeats.
//!
//! openraft responds to nothing while it saves a vote. Reads and renewals would then wait for this
//! member's disk. A leader only needs to know that no later vote was granted, so the response is
//! sent from here and openraft gets the heartbeat afterwards.

use std::io;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use tenure_proto::internal::AppendResponse;
use tokio::sync::watch;

use super::message;
use crate::raft::Raft;
use crate::raft::contacts::Contacts;
use crate::raft::disks::Disk;
use crate::raft::log_guard::LogGuard;
use crate::raft::types::{LeaderTerm, TypeConfig};

type Request = AppendEntriesRequest<TypeConfig>;

/// Maximum number of heartbeats that openraft gets per election timeout. Every read causes one.
const RELAYS_PER_TIMEOUT: u32 = 100;
/// Maximum number of heartbeats that wait in openraft for the disk.
const RELAYED_MAX: usize = 4_096;

/// A follower's side of the connections from leaders. Clones share their state.
#[derive(Clone)]
pub struct Inbound {
    raft: Raft,
    pub(super) guard: LogGuard,
    pub(super) contacts: Contacts,
    election_timeout: Duration,
    /// The latest heartbeat for openraft.
    latest: watch::Sender<Option<Request>>,
}

impl Inbound {
    pub fn start(raft: Raft, guard: LogGuard, contacts: Contacts, election_timeout: Duration) -> Inbound {
        let (latest, heartbeats) = watch::channel(None);
        tokio::spawn(relay(raft.clone(), heartbeats, election_timeout / RELAYS_PER_TIMEOUT));
        Inbound { raft, guard, contacts, election_timeout, latest }
    }

    /// Returns whether a disk of this member is stalled, so that it should not become the leader.
    pub fn is_stalled(&self) -> bool {
        Disk::stalled(&self.contacts.lock().disks, self.election_timeout.as_millis() as u64).is_some()
    }

    /// Waits for the next heartbeat of the current leader.
    pub async fn next_heartbeat(&self) {
        // This cannot fail while `self` holds the sender.
        let _ = self.latest.subscribe().changed().await;
    }

    /// Validates an append request against the local log, and records the contact with the leader.
    pub(super) fn check_request(&self, request: &Request) -> io::Result<()> {
        if let Some(failure) = self.guard.failure() {
            return Err(io::Error::other(failure));
        }

        // A request from a former leader needs no check, because openraft rejects it.
        if self.guard.is_current(&request.vote) {
            self.guard.check_append(request)?;
            let leader =
                LeaderTerm { term: request.vote.leader_id.term, member: request.vote.leader_id.node_id };
            self.contacts
                .lock()
                .record_leader_contact(leader, request.leader_commit.map_or(0, |id| id.index));
        }
        Ok(())
    }

    /// Returns the response to a heartbeat, and whether it was accepted.
    pub(super) async fn heartbeat(
        &self,
        request: Request,
        round_trip_us: Option<u32>,
    ) -> io::Result<(AppendResponse, bool)> {
        let term = request.vote.leader_id.term;
        let result = self.handle_heartbeat(request).await?;

        let mut table = self.contacts.lock();
        if result.is_ok() {
            table.leader_round_trip_us = round_trip_us.map(|round_trip_us| (term, round_trip_us));
        }
        let disks = Some(table.disks);
        Ok((AppendResponse { disks, ..message::encode_append_response(&result) }, result.is_ok()))
    }

    /// Handles a heartbeat. Responds to the current leader directly and relays the heartbeat to
    /// openraft afterwards, so that the response does not wait for pending disk writes. The inner
    /// error is a rejection for the leader; the outer one means that this member is stopping.
    async fn handle_heartbeat(&self, request: Request) -> io::Result<AppendResult<TypeConfig>> {
        let stopped = || io::Error::other("consensus has stopped");

        // Only an empty request of the current leader can bypass openraft.
        if !self.guard.is_current(&request.vote) || !request.entries.is_empty() {
            self.check_request(&request)?;
            let result = self.raft.stream_append(stream::iter([request])).boxed().next().await;
            return result.ok_or_else(stopped)?.map_err(io::Error::other);
        }

        // A heartbeat names the last entry that this member has acknowledged.
        let matched = request.prev_log_id;
        if let Some(entry) = matched
            && self.guard.check_acknowledged(&entry).is_err()
        {
            // The log has lost an entry that this member had acknowledged.
            return Ok(Err(AppendError::Conflict { log_id: entry, hint: None }));
        }

        self.check_request(&request)?;
        self.latest.send(Some(request)).map_err(|_| stopped())?;
        Ok(Ok(matched))
    }
}

/// Relays the latest heartbeat to openraft, at most once per `interval`, until Raft stops.
async fn relay(raft: Raft, heartbeats: watch::Receiver<Option<Request>>, interval: Duration) {
    let requests = stream::unfold(heartbeats, |mut heartbeats| async move {
        tokio::time::sleep(interval).await;
        heartbeats.changed().await.ok()?;
        let request = heartbeats.borrow_and_update().clone()?;
        Some((request, heartbeats))
    });

    let mut results =
        requests.map(|request| raft.append_entries(request)).buffer_unordered(RELAYED_MAX).boxed();
    while let Some(Ok(_)) = results.next().await {}
}
