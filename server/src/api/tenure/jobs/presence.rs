//! Keeps the keys of this member's runners for as long as their streams are open. All of them share one
//! lease, so a waiting runner costs no renewal, and the keys of a dead member expire together.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tenure_recipes::job::runners::Seat;
use tenure_recipes::{Failure, Primitives};
use tokio::sync::{Mutex, watch};
use tokio::time::{sleep, timeout};

use crate::node::LocalStore;
use crate::runtime::offload::{self, Lane};

const TTL: Duration = Duration::from_secs(10);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The member's current lease for runners, if it has any.
#[derive(Clone, Default)]
pub struct Presences(Arc<Mutex<Weak<Lease>>>);

/// A lease that is renewed until it is dropped.
struct Lease {
    id: i64,
    /// Closed once the lease may have expired.
    renewing: watch::Receiver<()>,
}

/// A guard that deletes a runner's key.
pub struct Presence {
    pub seat: Seat,
    lease: Arc<Lease>,
    store: LocalStore,
}

impl Presences {
    /// Returns the guard of `seat`. The caller then writes its key with [`Presence::lease`].
    pub async fn guard(&self, store: &LocalStore, seat: Seat) -> Result<Presence, Failure> {
        let store = store.as_system();
        let mut current = self.0.lock().await;
        if let Some(lease) = current.upgrade().filter(|lease| lease.renewing.has_changed().is_ok()) {
            return Ok(Presence { seat, lease, store });
        }

        let id = store.next_lease_id();
        store.grant(id, TTL.as_secs().cast_signed()).await?;
        let (sender, renewing) = watch::channel(());
        tokio::spawn(renew(store.clone(), id, sender));

        let lease = Arc::new(Lease { id, renewing });
        *current = Arc::downgrade(&lease);
        Ok(Presence { seat, lease, store })
    }
}

/// Renews a lease until no receiver of `renewing` is left, or a whole TTL passes without a renewal.
async fn renew(store: LocalStore, lease: i64, renewing: watch::Sender<()>) {
    let renew_once = async || loop {
        match store.keep_alive(lease).await {
            Ok(ttl_s) => return ttl_s.is_some(),
            Err(_) => sleep(RETRY_DELAY).await,
        }
    };
    while timeout(RENEWAL_INTERVAL, renewing.closed()).await.is_err() {
        if timeout(TTL, renew_once()).await != Ok(true) {
            return;
        }
    }
}

impl Presence {
    pub fn lease(&self) -> i64 {
        self.lease.id
    }

    /// Waits until the runner's key may have expired.
    pub async fn lost(&self) {
        let _ = self.lease.renewing.clone().changed().await;
    }
}

impl Drop for Presence {
    fn drop(&mut self) {
        let (seat, lease, store) = (self.seat.clone(), self.lease.clone(), self.store.clone());
        tokio::spawn(offload::run(Lane::Bulk, async move {
            while lease.renewing.has_changed().is_ok() && seat.leave(&store).await.is_err() {
                sleep(RETRY_DELAY).await;
            }
        }));
    }
}
