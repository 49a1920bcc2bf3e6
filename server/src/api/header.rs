//! Builds all response headers.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tenure_proto::etcdserverpb::ResponseHeader;
use tenure_state::Revision;
use tokio::sync::watch;

use crate::raft::Leadership;

/// Source of the header fields: cluster ID, member ID and the current term.
#[derive(Clone)]
pub struct Headers {
    cluster_id: u64,
    member_id: u64,
    leadership: Arc<watch::Receiver<Leadership>>,
    is_learner: Arc<AtomicBool>,
}

impl Headers {
    pub fn new(
        cluster_id: u64,
        member_id: u64,
        leadership: watch::Receiver<Leadership>,
        is_learner: Arc<AtomicBool>,
    ) -> Headers {
        Headers { cluster_id, member_id, leadership: Arc::new(leadership), is_learner }
    }

    /// Builds a response header for the given store revision.
    pub fn at(&self, revision: Revision) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.cluster_id,
            member_id: self.member_id,
            revision: revision.0,
            raft_term: self.leadership.borrow().term,
        }
    }

    pub fn leadership(&self) -> Leadership {
        *self.leadership.borrow()
    }

    pub fn cluster_id(&self) -> u64 {
        self.cluster_id
    }

    /// Completes once there has been no leader for three election timeouts.
    pub fn wait_for_leader_loss(&self) -> impl Future<Output = ()> + Send + 'static + use<> {
        let leadership = self.leadership.clone();
        async move {
            let mut leadership = (*leadership).clone();
            if leadership.wait_for(|state| state.long_lost).await.is_err() {
                // The member is shutting down. That is not a leader loss, so never complete.
                std::future::pending().await
            }
        }
    }

    /// Returns whether this member is a learner.
    pub fn is_learner(&self) -> bool {
        self.is_learner.load(Ordering::Relaxed)
    }

    pub fn member_id(&self) -> u64 {
        self.member_id
    }
}
