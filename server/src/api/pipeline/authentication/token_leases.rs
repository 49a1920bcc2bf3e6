//! Records the use of long-lived tokens in the cluster, so that a token in use stays valid after a
//! restart and on other members.
//!
//! The record is an internal lease without keys, whose TTL is the token's lifetime. Leases already
//! survive restarts and changes of leader, and renewing one writes nothing to the log.

use std::sync::Arc;

use tenure_state::{LeaseId, LeaseOwner};

use crate::credentials::TokenLease;
use crate::node::{Authorizer, Error, Leases, Node, View};

pub struct TokenLeases {
    leases: Leases,
    authorizer: Authorizer,
    view: Arc<View>,
}

impl TokenLeases {
    pub fn new(node: &Node) -> TokenLeases {
        TokenLeases { leases: node.leases.clone(), authorizer: node.authorizer(), view: node.view.clone() }
    }

    /// Returns whether any member has recorded a use of the token within its lifetime.
    pub async fn exists(&self, lease: TokenLease) -> Result<bool, Error> {
        if !self.is_applied(lease) {
            self.authorizer.catch_up().await?;
        }
        Ok(self.is_applied(lease))
    }

    /// Returns whether this member's state has the lease. Clients can choose lease IDs, so only an
    /// internal lease counts.
    pub fn is_applied(&self, lease: TokenLease) -> bool {
        let machine = self.view.machine();
        machine.leases().get(LeaseId(lease.id)).is_some_and(|lease| lease.owner == LeaseOwner::Internal)
    }

    /// Grants a lease that belongs to the server.
    pub async fn grant(&self, lease: TokenLease) -> Result<(), Error> {
        self.leases.grant(None, lease.id, lease.ttl_s).await.map(drop)
    }

    /// Renews or grants the lease in the background. A later use of the token repairs a failure.
    pub fn record_use(&self, lease: TokenLease) {
        let leases = self.leases.clone();
        tokio::spawn(async move {
            let renewed = leases.renew_waiting(&[LeaseId(lease.id)]).await;
            let recorded = match renewed {
                Ok(ttls) if ttls.iter().all(|ttl_s| *ttl_s > 0) => Ok(()),
                // A TTL of 0 means that the lease does not exist. It is granted without an author,
                // because it belongs to the server.
                Ok(_) => leases.grant(None, lease.id, lease.ttl_s).await.map(drop),
                Err(error) => Err(error),
            };
            if let Err(error) = recorded {
                tracing::debug!(?error, "cannot record the use of a token");
            }
        });
    }
}
