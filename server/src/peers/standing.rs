//! Keeps a connection for every purpose open to every other member, so that a failover depends neither
//! on a name server nor on a firewall that admits new connections. Each connection is verified once,
//! because an outdated address can lead to another member.

use std::error::Error;
use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use tenure_data::ids::{ClusterId, MemberId};
use tenure_grpc::internal::joining_client::JoiningClient;
use tenure_proto::internal::{ClusterDescription, DescribeRequest};
use tenure_recipes::planted::{self, Bug};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::{Peers, Purpose};

/// First pause after a connection has failed. Each further pause is twice as long, up to one election
/// timeout.
const BACKOFF_MIN: Duration = Duration::from_millis(100);

/// Tells whether a connection is open and verified.
#[derive(Debug)]
pub struct ConnectionState {
    /// Number of the present connection, or of the next one. Starts at 1.
    current: AtomicU64,
    verified: AtomicU64,
    missing: Arc<Notify>,
}

impl ConnectionState {
    /// `missing` is notified whenever a connection closes.
    pub fn new(missing: Arc<Notify>) -> ConnectionState {
        ConnectionState { current: AtomicU64::new(1), verified: AtomicU64::new(0), missing }
    }

    /// Returns a guard for a new connection. Dropping it marks the connection as closed.
    pub fn watch_connection(self: Arc<Self>) -> impl Send + 'static {
        DropGuard::new(self, |state| {
            state.current.fetch_add(1, Ordering::Relaxed);
            state.missing.notify_one();
        })
    }

    fn is_open(&self) -> bool {
        self.verified.load(Ordering::Relaxed) == self.current.load(Ordering::Relaxed)
    }
}

impl Peers {
    /// Opens each connection that is missing, now and whenever one closes. Never returns.
    pub async fn keep_connected(self) {
        let mut backoff = BACKOFF_MIN;
        loop {
            let mut others: Vec<u64> = self.table.entries.lock().keys().copied().collect();
            others.retain(|member| *member != self.local_id().0);
            join_all(others.iter().map(|member| self.connect(*member))).await;

            if others.iter().all(|member| self.is_connected(*member)) {
                backoff = BACKOFF_MIN;
                self.table.missing.notified().await;
            }

            // Also after a notification, so that a peer that closes every connection causes no busy loop.
            sleep(backoff).await;
            backoff = (2 * backoff).min(self.response_timeout());
        }
    }

    /// Opens the missing connections to `member`, and records the cause if that fails.
    pub async fn connect(&self, member: u64) {
        let results = join_all(Purpose::ALL.map(|purpose| self.open(member, purpose))).await;
        if let Some(entry) = self.table.entries.lock().get_mut(&member) {
            entry.connection_error = results.into_iter().find_map(Result::err);
        }
    }

    /// Returns whether the connections for all purposes to `member` are open.
    pub fn is_connected(&self, member: u64) -> bool {
        if planted::is(Bug::LateConnections) {
            return true;
        }

        let entries = self.table.entries.lock();
        let open =
            |entry: &super::Entry| entry.connections.values().filter(|(_, state)| state.is_open()).count();
        entries.get(&member).is_some_and(|entry| open(entry) == Purpose::ALL.len())
    }

    /// Returns the reason why the latest attempt to connect to `member` has failed, if it has.
    pub fn connection_error(&self, member: u64) -> Option<String> {
        self.table.entries.lock().get(&member)?.connection_error.clone()
    }

    async fn open(&self, member: u64, purpose: Purpose) -> Result<(), String> {
        let (channel, state) = self.connection(member, purpose).ok_or("its address is unknown")?;
        if state.is_open() || planted::is(Bug::LateConnections) {
            return Ok(());
        }

        // The dialer gives up earlier, and its error names the step that failed.
        let connection = state.current.load(Ordering::Relaxed);
        let mut client = JoiningClient::new(channel);
        // The metadata tells a member that has lost its data that it is still expected.
        let request = self.request_to(member, DescribeRequest::default());
        let response = timeout(3 * self.response_timeout(), client.describe(request)).await;
        let response = response.map_err(|_| "the request timed out")?;
        let description = response.map_err(|status| self.explain(member, &status))?.into_inner();

        if let Some(stranger) = self.describe_stranger(member, &description) {
            // The next connection starts with a new lookup.
            self.table.entries.lock().get_mut(&member).map(|entry| entry.connections.remove(&purpose));
            return Err(format!("its peer URL leads to {stranger}"));
        }
        state.verified.fetch_max(connection, Ordering::Relaxed);
        Ok(())
    }

    /// Describes the process that has responded, unless it is `member`.
    fn describe_stranger(&self, member: u64, description: &ClusterDescription) -> Option<String> {
        match (description.cluster, description.member) {
            (0, _) => Some("a member that has no cluster yet".to_owned()),
            (cluster, _) if cluster != self.cluster().0 => {
                Some(format!("the cluster {}", ClusterId(cluster)))
            }
            (_, other) => (other != member).then(|| format!("the member {}", MemberId(other))),
        }
    }

    /// Returns the cause of a failed call.
    fn explain(&self, member: u64, status: &Status) -> String {
        let causes: Vec<_> = std::iter::successors(status.source(), |&error| error.source()).collect();
        let Some(root) = causes.last() else { return status.message().to_owned() };
        if causes.iter().any(|cause| cause.is::<tonic::ConnectError>()) {
            return root.to_string();
        }
        if causes.iter().any(|cause| cause.downcast_ref().is_some_and(hyper::Error::is_timeout)) {
            return "its port accepts connections, but the request timed out".to_owned();
        }

        // In TLS 1.3, a caller's certificate is checked only after the caller has finished its handshake.
        let is_tls = self.urls(member).contains("https://");
        let hint = if is_tls { ", probably because it refuses the caller's certificate" } else { "" };
        format!("its port closes the connection{hint} ({root})")
    }
}
