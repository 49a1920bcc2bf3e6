//! Sends lease requests to a leader on another member. Renewals of all clients share one stream:
//! while one request is in flight, further renewals are collected for the next.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tenure_grpc::internal::forwarding_client::ForwardingClient;
use tenure_proto::internal::{LeaseOrderRequest, LeaseTimeRequest, RenewRequest, RenewResponse};
use tenure_state::LeaseId;
use tokio::sync::watch;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::leader_stream::{LeaderStream, request_channel};
use super::renewals::{RenewalBatch, Renewals};
use crate::peers::{Peers, Purpose};
use crate::raft::{LeaderTerm, Leadership, Unavailable};

/// Client for the leader's lease operations. Clones share their state.
#[derive(Clone)]
pub struct RemoteLeases {
    peers: Peers,
    leadership: watch::Receiver<Leadership>,
    /// Timeout for requests that the leader can serve at once.
    short_timeout: Duration,
    /// Timeout for requests that may have to wait at the leader.
    timeout: Duration,
    queue: Arc<Mutex<RenewalQueue>>,
}

#[derive(Default)]
struct RenewalQueue {
    batch: RenewalBatch<Ttls>,
    in_flight: bool,
    /// Stream to the leader. The request in flight takes it out.
    stream: LeaderStream<RenewRequest, RenewResponse>,
}

type Ttls = Vec<Option<i64>>;

impl RemoteLeases {
    /// Creates the client. `short_timeout` is one election timeout.
    pub fn new(
        peers: Peers,
        leadership: watch::Receiver<Leadership>,
        short_timeout: Duration,
        timeout: Duration,
    ) -> RemoteLeases {
        RemoteLeases { peers, leadership, short_timeout, timeout, queue: Arc::default() }
    }

    /// Renews leases in the next batch sent to the leader. Returns each TTL in seconds: 0 if the
    /// lease does not exist, or `None` if the leader cannot renew it immediately.
    pub async fn renew(&self, ids: &[LeaseId]) -> Result<Ttls, Unavailable> {
        let (receiver, was_idle) = {
            let mut queue = self.queue.lock();
            let receiver = queue.batch.add(ids);
            let was_idle = !queue.in_flight;
            queue.in_flight = true;
            (receiver, was_idle)
        };

        if was_idle {
            tokio::spawn(self.clone().run());
        }
        receiver.await.unwrap_or(Err(Unavailable::Stopped))
    }

    /// Sends the queued renewals, one batch at a time, until the queue is empty.
    async fn run(self) {
        let mut leadership = self.leadership.clone();
        let mut stream = std::mem::take(&mut self.queue.lock().stream);
        loop {
            // If nothing is queued, end under the same lock, so that the next caller starts a new
            // task. That task reuses the stream.
            let batch = {
                let mut queue = self.queue.lock();
                debug_assert!(queue.in_flight);
                let batch = queue.batch.take();
                queue.in_flight = !batch.is_empty();
                if batch.is_empty() {
                    queue.stream = stream;
                    return;
                }
                batch
            };

            let ids: Vec<i64> = batch.iter().flat_map(|renewals| &renewals.ids).map(|id| id.0).collect();
            let count = ids.len();
            let current = *leadership.borrow_and_update();
            let call =
                tokio::time::timeout(self.short_timeout, self.send_renewals(current, ids, &mut stream));

            let response = tokio::select! {
                biased;
                // The member that was asked no longer leads.
                _ = leadership.wait_for(|other| other.leader_term() != current.leader_term()) => Err(Unavailable::LeaderChanged),
                response = call => response.unwrap_or(Err(Unavailable::TimedOut)),
            };

            // The leader sends one TTL per lease, with -1 for a renewal that has to wait. A
            // malformed response is reported as a leader change, so that the callers retry.
            let response = response.and_then(|ttls| {
                let is_valid = ttls.len() == count && ttls.iter().all(|ttl| *ttl >= -1);
                if is_valid { Ok(ttls) } else { Err(Unavailable::LeaderChanged) }
            });
            distribute(batch, response);
        }
    }

    /// Sends one request to the leader, opening the stream if necessary. Fails if there is no
    /// leader, or if this member has become the leader.
    async fn send_renewals(
        &self,
        current: Leadership,
        ids: Vec<i64>,
        stream: &mut LeaderStream<RenewRequest, RenewResponse>,
    ) -> Result<Vec<i64>, Unavailable> {
        if current.is_leader {
            return Err(Unavailable::LeaderChanged);
        }
        let leader = current.leader_term().ok_or(Unavailable::LeaderChanged)?;

        if !stream.is_open_to(leader) {
            let (requests, receiver) = request_channel();
            let request = self.peers.request_to(leader.member, receiver);
            let mut client = self.client(leader, Purpose::Forwarding)?;
            // Boxed, because the compiler otherwise cannot resolve the lifetimes when this is
            // spawned.
            let call: BoxFuture<'_, _> = Box::pin(client.renew(request));
            let responses = into_message(call.await)?;
            stream.attach(leader, requests, responses);
        }

        let response = stream.request(RenewRequest { ids }).await;
        Ok(response.map_err(|status| to_unavailable(&status))?.ttls)
    }

    /// Renews leases in a separate call, in which the leader waits for any lease that it cannot
    /// renew immediately. Returns each TTL in seconds, or 0 if the lease does not exist.
    pub async fn renew_waiting(&self, leader: LeaderTerm, ids: &[LeaseId]) -> Result<Vec<i64>, Unavailable> {
        let ids: Vec<i64> = ids.iter().map(|id| id.0).collect();
        let count = ids.len();
        let mut client = self.client(leader, Purpose::Forwarding)?;
        let request = self.request_to(leader, RenewRequest { ids }, self.timeout);
        let ttls = into_message(client.renew_patiently(request).await)?.ttls;

        // A malformed response is reported as a leader change, so that the caller retries.
        let is_valid = ttls.len() == count && ttls.iter().all(|ttl| *ttl >= 0);
        if is_valid { Ok(ttls) } else { Err(Unavailable::LeaderChanged) }
    }

    /// Returns the remaining seconds of a lease, or `None` if it does not exist.
    pub async fn remaining(&self, leader: LeaderTerm, id: LeaseId) -> Result<Option<i64>, Unavailable> {
        let mut client = self.client(leader, Purpose::Forwarding)?;
        let request = self.request_to(leader, LeaseTimeRequest { id: id.0 }, self.short_timeout);
        let response = into_message(client.lease_time(request).await)?;
        Ok(response.known.then_some(response.remaining_s))
    }

    /// Returns all leases, the earliest deadline first.
    pub async fn list_by_deadline(&self, leader: LeaderTerm) -> Result<Vec<LeaseId>, Unavailable> {
        let mut client = self.client(leader, Purpose::Bulk)?;
        let request = self.request_to(leader, LeaseOrderRequest {}, self.timeout);
        Ok(into_message(client.lease_order(request).await)?.ids.into_iter().map(LeaseId).collect())
    }

    fn client(&self, leader: LeaderTerm, purpose: Purpose) -> Result<ForwardingClient<Channel>, Unavailable> {
        let channel = self.peers.channel(leader.member, purpose).ok_or(Unavailable::NoLeader)?;
        // A response may list every lease, so its size has no fixed limit.
        Ok(ForwardingClient::new(channel).max_decoding_message_size(usize::MAX))
    }

    fn request_to<T>(&self, leader: LeaderTerm, message: T, timeout: Duration) -> Request<T> {
        let mut request = self.peers.request_to(leader.member, message);
        request.set_timeout(timeout);
        request
    }
}

fn into_message<T>(response: Result<Response<T>, Status>) -> Result<T, Unavailable> {
    response.map(Response::into_inner).map_err(|status| to_unavailable(&status))
}

/// Logs a failed call and reports it as a leader change, so that the caller retries.
fn to_unavailable(status: &Status) -> Unavailable {
    tracing::debug!(%status, "lease request to the leader failed");
    Unavailable::LeaderChanged
}

/// Gives each caller its part of the response.
fn distribute(batch: Vec<Renewals<Ttls>>, response: Result<Vec<i64>, Unavailable>) {
    match response {
        Ok(ttls) => {
            debug_assert_eq!(ttls.len(), batch.iter().map(|renewals| renewals.ids.len()).sum::<usize>());
            // A negative TTL marks a renewal that has to wait.
            let mut ttls = ttls.into_iter().map(|ttl| (ttl >= 0).then_some(ttl));
            for renewals in batch {
                let caller_ttls = ttls.by_ref().take(renewals.ids.len()).collect();
                renewals.complete(Ok(caller_ttls));
            }
        }
        Err(unavailable) => {
            for renewals in batch {
                renewals.complete(Err(unavailable));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_is_split_among_callers() {
        let mut batch = RenewalBatch::default();
        let mut first = batch.add(&[LeaseId(1), LeaseId(2)]);
        let mut empty = batch.add(&[]);
        let mut second = batch.add(&[LeaseId(3)]);

        distribute(batch.take(), Ok(vec![10, -1, 0]));

        assert_eq!(first.try_recv(), Ok(Ok(vec![Some(10), None])));
        assert_eq!(empty.try_recv(), Ok(Ok(Vec::new())));
        assert_eq!(second.try_recv(), Ok(Ok(vec![Some(0)])));
    }

    #[test]
    fn failed_request_is_reported_to_its_callers() {
        let mut batch = RenewalBatch::default();
        let mut receiver = batch.add(&[LeaseId(1)]);
        distribute(batch.take(), Err(Unavailable::LeaderChanged));
        assert_eq!(receiver.try_recv(), Ok(Err(Unavailable::LeaderChanged)));
    }
}
