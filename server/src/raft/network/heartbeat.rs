//! Sends a leader's heartbeats to one follower, and records what the responses say about it.

use futures::{Stream, StreamExt, stream};
use openraft::errors::{RPCError, Unreachable};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use tenure_data::ids::MemberId;
use tenure_proto::internal::{AppendRequest, AppendResponse};

use super::heartbeat_stream::HeartbeatStream;
use super::{AppendResponses, Connection, Heartbeats, message};
use crate::metrics::Stopwatch;
use crate::peers::Purpose;
use crate::raft::contacts::HeartbeatResponse;
use crate::raft::types::TypeConfig;

impl Connection {
    /// Sends a heartbeat, unless heartbeats are suspended.
    pub(super) async fn send_heartbeat<S>(
        &mut self,
        mut input: S,
    ) -> Result<AppendResponses<'static>, RPCError<TypeConfig>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let Some(request) = input.next().await else { return Ok(stream::empty().boxed()) };
        if self.heartbeats.contacts.lock().muted_term == Some(request.vote.leader_id.term) {
            return Err(self.unreachable("heartbeats are suspended because there is no quorum").into());
        }

        let result = self.round_trip(request).await.map_err(RPCError::from);
        self.log_connectivity(result.as_ref().err());
        Ok(stream::iter([Ok(result?)]).boxed())
    }

    /// Sends a heartbeat and records the follower's response. Fails after one election timeout.
    /// Also fails if the follower has lost entries that it had acknowledged.
    async fn round_trip(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendResult<TypeConfig>, Unreachable<TypeConfig>> {
        let term = request.vote.leader_id.term;
        if let Some(matched) = request.prev_log_id {
            // Record the matched index here too, because the entry stream misses progress that the
            // follower made by installing a snapshot.
            self.heartbeats.contacts.lock().acknowledge(self.target, term, matched.index);
        }

        let round_trip_us = self.distance.round_trip_us();
        let request = AppendRequest { round_trip_us, ..message::encode_append_request(request) };
        let stopwatch = Stopwatch::start();
        let timeout = self.peers.response_timeout();
        let response = tokio::time::timeout(timeout, self.heartbeat(request, term))
            .await
            .map_err(|_| self.unreachable("the request timed out"))??;
        let round_trip = stopwatch.elapsed();
        self.meter.record_response(round_trip);
        self.distance.record(round_trip);

        let record = HeartbeatResponse {
            age_ms: 0,
            round_trip_ms: round_trip.as_millis() as u64,
            disks: response.disks.unwrap_or_default(),
        };
        let result = message::decode_append_response(response).map_err(|error| self.unreachable(error))?;
        self.heartbeats.contacts.lock().member(self.target).response = result.is_ok().then_some(record);
        if result.is_err() {
            // The peer ends the stream after it has refused a request.
            self.heartbeat_stream = None;
        }

        // A heartbeat only names an entry that the follower has acknowledged, so a conflict means
        // that the follower has lost data.
        match result {
            Err(AppendError::Conflict { log_id, .. }) => Err(self.report_loss(log_id.index)),
            result => Ok(result),
        }
    }

    /// Logs once that the follower has lost acknowledged entries, and returns the error for
    /// openraft.
    fn report_loss(&mut self, index: u64) -> Unreachable<TypeConfig> {
        if !self.silence.loss_logged {
            self.silence.loss_logged = true;
            tracing::error!(
                member = %MemberId(self.target), address = self.peers.urls(self.target), index,
                "a member has lost log entries that it had acknowledged; replace it (tenure member replace)"
            );
        }
        self.unreachable("the member has lost acknowledged entries")
    }

    /// Sends a heartbeat and waits for the response, reopening the stream if it has failed. A new
    /// stream also updates the follower's leader priority in the contact table.
    async fn heartbeat(
        &mut self,
        request: AppendRequest,
        term: u64,
    ) -> Result<AppendResponse, Unreachable<TypeConfig>> {
        let Heartbeats { interval, contacts } = self.heartbeats.clone();
        // Stop repeating after a handover or while muted, or the voters would reject the next
        // leader.
        let is_still_leader = || {
            let table = contacts.lock();
            table.transferred_term != term && table.muted_term != Some(term)
        };

        if let Some(stream) = &mut self.heartbeat_stream
            && let Ok(response) = stream.round_trip(request.clone(), interval, is_still_leader).await
        {
            return Ok(response);
        }

        self.heartbeat_stream = None;
        let client = self.client(Purpose::Control)?;
        let opened = HeartbeatStream::open(client, &self.peers, self.target, request.clone()).await;
        let stream = self.heartbeat_stream.insert(opened.map_err(|status| self.status_error(&status))?);
        contacts.lock().member(self.target).priority = stream.priority;

        let response = stream.wait_for_response(request, interval, is_still_leader).await;
        response.map_err(|status| {
            self.heartbeat_stream = None;
            self.status_error(&status)
        })
    }
}
