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

use super::leader_stream::{LeaderStream, questions};
use super::renewals::{RenewalBatch, Renewals};
use crate::peers::{Lane, Peers};
use crate::raft::{LeaderTerm, Leadership, Unavailable};

/// Clones share their state.
#[derive(Clone)]
pub struct RemoteLeases {
    peers: Peers,
    leadership: watch::Receiver<Leadership>,
    /// Timeout for requests that the leader can answer at once.
    patience: Duration,
    /// Timeout for requests that may have to wait at the leader.
    timeout: Duration,
    waiting: Arc<Mutex<Waiting>>,
}

#[derive(Default)]
struct Waiting {
    gathered: RenewalBatch<Ttls>,
    under_way: bool,
    /// Stream to the leader. The request in flight takes it out.
    asking: LeaderStream<RenewRequest, RenewResponse>,
}

type Ttls = Vec<Option<i64>>;

impl RemoteLeases {
    /// Creates the client. `patience` is one election timeout.
    pub fn new(
        peers: Peers,
        leadership: watch::Receiver<Leadership>,
        patience: Duration,
        timeout: Duration,
    ) -> RemoteLeases {
        RemoteLeases { peers, leadership, patience, timeout, waiting: Arc::default() }
    }

    /// Renews leases. Returns each TTL in seconds: 0 if the lease does not exist, `None` if the
    /// renewal has to wait for something.
    pub async fn renew(&self, ids: &[LeaseId]) -> Result<Ttls, Unavailable> {
        let (told, first) = {
            let mut waiting = self.waiting.lock();
            (waiting.gathered.add(ids), !std::mem::replace(&mut waiting.under_way, true))
        };
        if first {
            tokio::spawn(self.clone().run());
        }
        told.await.unwrap_or(Err(Unavailable::Stopped))
    }

    async fn run(self) {
        let mut leadership = self.leadership.clone();
        let mut asking = std::mem::take(&mut self.waiting.lock().asking);
        loop {
            let batch = {
                let mut waiting = self.waiting.lock();
                let batch = waiting.gathered.take();
                waiting.under_way = !batch.is_empty();
                if batch.is_empty() {
                    waiting.asking = asking;
                    return;
                }
                batch
            };
            let ids: Vec<i64> = batch.iter().flat_map(|one| &one.ids).map(|id| id.0).collect();
            let count = ids.len();
            let now = *leadership.borrow_and_update();
            let asked = tokio::time::timeout(self.patience, self.ask(now, ids, &mut asking));
            let answer = tokio::select! {
                biased;
                // The member that was asked no longer leads.
                _ = leadership.wait_for(|other| other.leader_term() != now.leader_term()) => Err(Unavailable::LeaderChanged),
                answer = asked => answer.unwrap_or(Err(Unavailable::TimedOut)),
            };
            let answer = answer.and_then(|ttls| {
                let fits = ttls.len() == count && ttls.iter().all(|ttl| *ttl >= -1);
                if fits { Ok(ttls) } else { Err(Unavailable::LeaderChanged) }
            });
            share(batch, answer);
        }
    }

    async fn ask(
        &self,
        now: Leadership,
        ids: Vec<i64>,
        asking: &mut LeaderStream<RenewRequest, RenewResponse>,
    ) -> Result<Vec<i64>, Unavailable> {
        let leader = now.leader_term().filter(|_| !now.here).ok_or(Unavailable::LeaderChanged)?;
        if !asking.is_with(leader) {
            let (questions, asked) = questions();
            let request = self.peers.address(leader.member, asked);
            let mut client = self.client(leader, Lane::Forwarding)?;
            // Boxed, because the compiler otherwise cannot resolve the lifetimes when this is
            // spawned.
            let call: BoxFuture<'_, _> = Box::pin(client.renew(request));
            let answers = answered(call.await)?;
            asking.begin(leader, questions, answers);
        }
        let answer = asking.ask(RenewRequest { ids }).await;
        Ok(answer.map_err(|status| unanswered(&status))?.ttls)
    }

    /// Renews leases and waits for whatever delays them. Returns each TTL in seconds, 0 if the
    /// lease does not exist.
    pub async fn renew_patiently(
        &self,
        leader: LeaderTerm,
        ids: &[LeaseId],
    ) -> Result<Vec<i64>, Unavailable> {
        let ids: Vec<i64> = ids.iter().map(|id| id.0).collect();
        let count = ids.len();
        let mut client = self.client(leader, Lane::Forwarding)?;
        let request = self.address(leader, RenewRequest { ids }, self.timeout);
        let ttls = answered(client.renew_patiently(request).await)?.ttls;
        let fits = ttls.len() == count && ttls.iter().all(|ttl| *ttl >= 0);
        if fits { Ok(ttls) } else { Err(Unavailable::LeaderChanged) }
    }

    /// Returns the remaining seconds of a lease, or `None` if it does not exist.
    pub async fn remaining(&self, leader: LeaderTerm, id: LeaseId) -> Result<Option<i64>, Unavailable> {
        let mut client = self.client(leader, Lane::Forwarding)?;
        let request = self.address(leader, LeaseTimeRequest { id: id.0 }, self.patience);
        let answer = answered(client.lease_time(request).await)?;
        Ok(answer.known.then_some(answer.remaining_s))
    }

    /// Returns all leases, the earliest deadline first.
    pub async fn order(&self, leader: LeaderTerm) -> Result<Vec<LeaseId>, Unavailable> {
        let mut client = self.client(leader, Lane::Bulk)?;
        let request = self.address(leader, LeaseOrderRequest {}, self.timeout);
        Ok(answered(client.lease_order(request).await)?.ids.into_iter().map(LeaseId).collect())
    }

    fn client(&self, leader: LeaderTerm, lane: Lane) -> Result<ForwardingClient<Channel>, Unavailable> {
        let channel = self.peers.channel(leader.member, lane).ok_or(Unavailable::NoLeader)?;
        // The response lists all leases, so its size has no fixed limit.
        Ok(ForwardingClient::new(channel).max_decoding_message_size(usize::MAX))
    }

    fn address<T>(&self, leader: LeaderTerm, message: T, timeout: Duration) -> Request<T> {
        let mut request = self.peers.address(leader.member, message);
        request.set_timeout(timeout);
        request
    }
}

fn answered<T>(response: Result<Response<T>, Status>) -> Result<T, Unavailable> {
    response.map(Response::into_inner).map_err(|status| unanswered(&status))
}

fn unanswered(status: &Status) -> Unavailable {
    tracing::debug!(%status, "the leader does not answer about leases");
    Unavailable::LeaderChanged
}

/// Gives each caller its part of the response.
fn share(batch: Vec<Renewals<Ttls>>, answer: Result<Vec<i64>, Unavailable>) {
    match answer {
        Ok(ttls) => {
            let mut ttls = ttls.into_iter().map(|ttl| (ttl >= 0).then_some(ttl));
            for one in batch {
                let own = ttls.by_ref().take(one.ids.len()).collect();
                one.tell(Ok(own));
            }
        }
        Err(unavailable) => {
            for one in batch {
                one.tell(Err(unavailable));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_stream_gets_its_own_part_of_a_shared_answer() {
        let mut gathered = RenewalBatch::default();
        let mut told_one = gathered.add(&[LeaseId(1), LeaseId(2)]);
        let mut told_none = gathered.add(&[]);
        let mut told_two = gathered.add(&[LeaseId(3)]);
        share(gathered.take(), Ok(vec![10, -1, 0]));
        assert_eq!(told_one.try_recv(), Ok(Ok(vec![Some(10), None])));
        assert_eq!(told_none.try_recv(), Ok(Ok(Vec::new())));
        assert_eq!(told_two.try_recv(), Ok(Ok(vec![Some(0)])));
    }

    #[test]
    fn a_failure_is_told_to_all_and_never_as_a_ttl() {
        let mut gathered = RenewalBatch::default();
        let mut told = gathered.add(&[LeaseId(1)]);
        share(gathered.take(), Err(Unavailable::LeaderChanged));
        assert_eq!(told.try_recv(), Ok(Err(Unavailable::LeaderChanged)));
    }
}
