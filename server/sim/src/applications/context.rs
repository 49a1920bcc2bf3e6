//! What the tasks of one simulated process share.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tenure_client::{Client, Error, Session};
use tenured::runtime::ids::Rng;
use tokio::sync::Notify;
use tonic::transport::{Channel, Endpoint};

use super::record::{Holding, Record};
use crate::journal::Journal;
use crate::network::Network;

#[derive(Clone)]
pub struct Context {
    /// Index of the process's host among the applications.
    pub index: usize,
    /// Unique among all processes of a run.
    pub pid: u32,
    pub members: usize,
    pub client: Client,
    pub session: Arc<tokio::sync::Mutex<Option<Session>>>,
    pub stop: Arc<Notify>,
    pub journal: Journal,
    pub record: Arc<Mutex<Record>>,
    pub rng: Arc<Mutex<Rng>>,
}

impl Context {
    pub fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock()
    }

    /// Adds a holding to the record, and returns its index.
    pub fn record_holding(&self, holding: Holding) -> usize {
        self.journal.hash_event(&format!("{holding:?}"));

        let holdings = &mut self.record().holdings;
        holdings.push(holding);
        holdings.len() - 1
    }

    pub fn is_calm(&self) -> bool {
        self.record().is_calm
    }

    pub fn below(&self, bound: u64) -> u64 {
        self.rng.lock().below(bound)
    }

    pub fn one_in(&self, count: u64) -> bool {
        self.below(count) == 0
    }

    pub fn choose<'a, T>(&self, items: &'a [T]) -> Option<&'a T> {
        items.get(self.below(items.len() as u64) as usize)
    }

    /// Returns a random duration of 1 to `max_ms` milliseconds.
    pub fn up_to(&self, max_ms: u64) -> Duration {
        Duration::from_millis(1 + self.below(max_ms))
    }

    pub async fn pause(&self, max_ms: u64) {
        tokio::time::sleep(self.up_to(max_ms)).await;
    }

    /// Returns a TTL that about half of the faults outlast.
    pub fn ttl(&self) -> Duration {
        Duration::from_secs(2 + self.below(2))
    }

    /// Returns the session that the process's tasks share. Replaces it if it was lost.
    pub async fn shared_session(&self) -> Result<Session, Error> {
        let mut shared = self.session.lock().await;
        if let Some(session) = shared.clone().filter(|session| session.check().is_ok()) {
            return Ok(session);
        }
        Ok(shared.insert(self.client.session(self.ttl()).await?).clone())
    }

    /// Connects to a random member, for the services that the library does not offer.
    pub async fn channel(&self) -> Option<Channel> {
        let address = Network::client_address(self.below(self.members as u64) as usize);
        let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("the URL is valid");
        tenure_client::connect_to_address(&endpoint, address, Duration::from_millis(500)).await.ok()
    }

    /// Returns the value of `result`. Records its error if no fault explains it.
    pub fn expect<T>(&self, call: &str, result: Result<T, Error>) -> Option<T> {
        if let Err(error @ (Error::Refused { .. } | Error::Setup(_) | Error::Compacted { .. })) = &result {
            self.record().refusals.push(format!("{call} in process {}: {error:?}", self.pid));
        }
        result.ok()
    }
}
