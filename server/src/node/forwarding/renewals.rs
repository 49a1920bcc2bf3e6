//! Collects renewals so that many callers share one request. Used by followers, which send their
//! clients' renewals to the leader, and by the leader, which sends renewals to the voters. Knows
//! nothing of the transport.

use tenure_state::LeaseId;
use tokio::sync::oneshot;

use crate::raft::Unavailable;

/// Approximate maximum number of leases per request.
const LEASES_PER_REQUEST: usize = 32_768;

/// Renewals from one client's stream, or from the clients of one member. The receiver of the
/// outcome may be gone.
pub struct Renewals<T> {
    pub ids: Vec<LeaseId>,
    responder: oneshot::Sender<Result<T, Unavailable>>,
}

impl<T> Renewals<T> {
    pub fn complete(self, outcome: Result<T, Unavailable>) {
        let _ = self.responder.send(outcome);
    }
}

/// Renewals that arrived since the last request was sent.
pub struct RenewalBatch<T>(Vec<Renewals<T>>);

impl<T> Default for RenewalBatch<T> {
    fn default() -> RenewalBatch<T> {
        RenewalBatch(Vec::new())
    }
}

impl<T> RenewalBatch<T> {
    /// Adds renewals, and returns the receiver of their outcome.
    pub fn add(&mut self, ids: &[LeaseId]) -> oneshot::Receiver<Result<T, Unavailable>> {
        let (responder, outcome) = oneshot::channel();
        self.0.push(Renewals { ids: ids.to_vec(), responder });
        outcome
    }

    /// Puts renewals back into the batch, to be retried in the next request.
    pub fn requeue(&mut self, renewals: Vec<Renewals<T>>) {
        self.0.extend(renewals);
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Removes and returns the oldest renewals, up to about [`LEASES_PER_REQUEST`] leases.
    pub fn take(&mut self) -> Vec<Renewals<T>> {
        let mut lease_count = 0;
        for index in 0..self.0.len() {
            lease_count += self.0[index].ids.len();
            if lease_count >= LEASES_PER_REQUEST {
                return self.0.drain(..=index).collect();
            }
        }

        std::mem::take(&mut self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn take_limits_the_batch_and_keeps_the_rest() {
        let mut batch = RenewalBatch::<()>::default();
        for count in [1, LEASES_PER_REQUEST, 1] {
            batch.add(&vec![LeaseId(7); count]);
        }

        assert_eq!(batch.take().len(), 2);
        assert_eq!(batch.take().len(), 1);
        assert!(batch.is_empty() && batch.take().is_empty());
    }
}
