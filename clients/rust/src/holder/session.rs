//! Sessions. A session is a lease that is renewed for as long as a handle to it exists. It tells by
//! this machine's clock when it must be treated as lost, whatever the network does. Locks,
//! candidacies and registrations depend on sessions.
//!
//! One task per session renews it. The task ends with the last handle, so that nothing outlives the
//! work it was for. A holder's safety does not depend on that task being scheduled in time, because
//! [`Session::state`] reads the clock itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tenure_proto::tenure::v1::{CloseSessionRequest, EndAcquisitionsRequest, OpenSessionRequest};
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tonic::Code;

use super::deadline::Deadline;
use super::ledger::Ledger;
use super::running::{self, Running};
use super::state::{Loss, State};
use super::{nesting, renewal};
use crate::api::lease;
use crate::api::stubs::sessions;
use crate::connection::client::{Client, Retry};
use crate::connection::clock::{Moment, seconds, sleep_until, whole_seconds};
use crate::connection::error::Error;
use crate::connection::lifecycle::{ConnectionState, Resource};
use crate::connection::login::Channel;
use crate::connection::pin::Generation;
use crate::connection::simulation;

/// The server's limit of labels per session, lock or candidate.
const LABELS_MAX: usize = 32;
/// The server's limit of ids per `EndAcquisitions`.
const END_BATCH_MAX: usize = 1_000;

/// A session. It is renewed for as long as a clone of it exists, and then expires after its TTL.
/// [`Session::close`] ends it at once.
///
/// ```no_run
/// # use std::time::Duration;
/// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
/// let session = client.session(Duration::from_secs(15)).await?;
/// client.kv().put("workers/7", "here").lease(session.id()).await?;
/// let loss = session.lost().await;
/// println!("session lost: {loss}");
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Session {
    handle: Arc<Handle>,
}

struct Handle {
    /// The application's client, which follows a recovered cluster.
    client: Client,
    core: Arc<SessionCore>,
    renewal: JoinHandle<()>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        // The task of a lost session ends by itself, after it has announced the loss.
        if self.core.check().is_ok() {
            self.renewal.abort();
        }
    }
}

/// State shared by the handles and the renewal task.
pub(crate) struct SessionCore {
    pub id: i64,
    /// Restricted to the cluster that opened the session. All calls for the session must use it.
    pub client: Client,
    /// The server has no Sessions service.
    pub is_plain_lease: bool,
    pub ledger: Mutex<Ledger>,
    /// The server's latest refusal of a renewal since the last confirmed one.
    pub refusal: Mutex<Option<String>>,
    /// Starts the report stream.
    pub needs_reports: Notify,
    /// Has one receiver for each piece of user code that runs under a grant.
    running: watch::Sender<()>,
    /// Runs the releases of dropped grants, which may be dropped on any thread.
    pub runtime: tokio::runtime::Handle,
    /// Signals changes of the ledger.
    changed: watch::Sender<()>,
    closed_on_server: AtomicBool,
    /// Acquisitions whose end the server has not confirmed.
    ids_to_end: Mutex<BTreeSet<i64>>,
    /// Held by the caller that sends `ids_to_end` to the server.
    end_lock: tokio::sync::Mutex<()>,
}

/// The lease that the server has granted for a new session.
struct SessionLease {
    id: i64,
    ttl_s: i64,
    generation: Generation,
    /// The TTL started no earlier than this.
    sent: Moment,
    is_plain_lease: bool,
}

impl SessionLease {
    /// Opens a session with the server's Sessions service, which stores the labels. If the server
    /// has no such service, grants a plain lease. Fails if it has one that does not track acquisitions.
    async fn obtain(
        client: &Client,
        ttl_s: i64,
        labels: BTreeMap<String, String>,
    ) -> Result<SessionLease, Error> {
        // The random key makes the request idempotent: a retry returns the same session.
        let client_key = format!("{:016x}{:016x}", lease::new_id(), lease::new_id());
        let request = OpenSessionRequest { ttl: ttl_s, labels: with_process_labels(labels), client_key };

        // A repeated request renews the session, so the TTL counts from the last attempt.
        let send = |channel: Channel, request| async move {
            let sent = Moment::now();
            let generation = channel.generation();
            let response = sessions(channel).open(request).await?;
            Ok(response.map(|opened| (sent, generation, opened)))
        };
        let (sent, generation, opened) = match client.call(Retry::Stateless, request, send).await {
            Ok(response) => response,
            Err(Error::Refused { code: Code::Unimplemented, .. }) => {
                return SessionLease::grant_plain(client, ttl_s).await;
            }
            Err(error) => return Err(error),
        };

        if !opened.tracks_acquisitions {
            return Err(Error::Refused {
                code: Code::FailedPrecondition,
                reason: "UNTRACKED".to_owned(),
                text: "the cluster does not track acquisitions; upgrade all its members".to_owned(),
            });
        }

        let session = opened.session.unwrap_or_default();
        Ok(SessionLease { id: session.id, ttl_s: session.ttl, generation, sent, is_plain_lease: false })
    }

    /// Grants a plain etcd lease.
    async fn grant_plain(client: &Client, ttl_s: i64) -> Result<SessionLease, Error> {
        let sent = Moment::now();
        let generation = client.generation();
        let (id, ttl_s) = client.within(generation).leases().grant(ttl_s).await?;
        Ok(SessionLease { id, ttl_s, generation, sent, is_plain_lease: true })
    }
}

impl Session {
    /// Opens a session and starts the task that renews it. If the server has no Sessions service,
    /// the session is a plain lease without labels.
    pub(crate) async fn open(
        client: &Client,
        ttl: Duration,
        labels: BTreeMap<String, String>,
    ) -> Result<Session, Error> {
        if client.lifecycle().is_shutting_down() && !nesting::is_under_lock(client) {
            return Err(Error::Closed);
        }

        let SessionLease { id, ttl_s, generation, sent, is_plain_lease } =
            SessionLease::obtain(client, whole_seconds(ttl).max(1), labels).await?;
        let client = &client.without_deadline();
        client.pool().pin.record_session(seconds(ttl_s));
        client.pool().look_for_split();

        let deadline = Deadline::confirmed(seconds(ttl_s), sent, Moment::now());
        let core = Arc::new(SessionCore {
            id,
            client: client.within(generation),
            is_plain_lease,
            ledger: Mutex::new(Ledger::new(deadline)),
            refusal: Mutex::default(),
            needs_reports: Notify::new(),
            ids_to_end: Mutex::default(),
            end_lock: tokio::sync::Mutex::default(),
            running: watch::Sender::new(()),
            runtime: tokio::runtime::Handle::current(),
            changed: watch::Sender::new(()),
            closed_on_server: AtomicBool::new(false),
        });
        client.lifecycle().adopt(core.clone()).await?;

        tracing::debug!(session = format_args!("{id:x}"), ttl_s, "session opened");
        client.lifecycle().announce(id, ConnectionState::Connected);
        let renewal = tokio::spawn(renewal::maintain(core.clone()));
        Ok(Session { handle: Arc::new(Handle { client: client.clone(), core, renewal }) })
    }

    pub(crate) fn core(&self) -> &SessionCore {
        &self.handle.core
    }

    /// Returns a handle of `client` for calls that name this session, which must not reach a recovered
    /// cluster. Fails if the session is lost. `client` need not be the one that opened the session.
    pub(crate) fn restrict(&self, client: &Client) -> Result<Client, Error> {
        let client = client.within(client.generation());
        self.check().map(|()| client)
    }

    /// Returns the session's id. It is a lease id, so keys can be attached to it.
    pub fn id(&self) -> i64 {
        self.handle.core.id
    }

    pub fn client(&self) -> &Client {
        &self.handle.client
    }

    /// Returns the session's state without contacting the server. The state is derived from the
    /// local clock, so it is correct even if the renewal task has been stalled.
    pub fn state(&self) -> State {
        match self.core().state() {
            State::Held | State::Doubtful if self.core().closing_since().is_some() => {
                State::Lost(Loss::Closed)
            }
            state => state,
        }
    }

    /// Returns how long the session's locks, terms and keys may still be relied on. Zero once the
    /// session is lost.
    pub fn remaining(&self) -> Duration {
        let core = &self.handle.core;
        match core.state() {
            State::Lost(_) => Duration::ZERO,
            State::Held | State::Doubtful => core.deadline().stop_at().since(Moment::now()),
        }
    }

    /// Returns the time until the server may expire the session and hand over its grants. This is
    /// slightly longer than [`Session::remaining`].
    pub fn remaining_at_server(&self) -> Duration {
        self.handle.core.deadline().end_at().since(Moment::now())
    }

    /// Returns an error if the session is lost or closing.
    pub fn check(&self) -> Result<(), Error> {
        match self.state() {
            State::Lost(loss) => Err(self.core().error(loss)),
            State::Held | State::Doubtful => Ok(()),
        }
    }

    /// Waits until the session is lost or closing, and returns the reason.
    pub async fn lost(&self) -> Loss {
        loop {
            if let State::Lost(loss) = self.state() {
                return loss;
            }
            tokio::select! {
                _ = self.core().lost() => {}
                _ = self.core().wait_for(|ledger| ledger.closing_since) => {}
            }
        }
    }

    /// Closes the session and releases everything that it holds, so that other clients need not
    /// wait for the TTL.
    ///
    /// `check` and `lost` report the closing immediately. Work started by `run` gets 5 s to return
    /// before it is dropped, and the session is renewed until then. Work that blocks makes this
    /// method fail after 10 s, but keeps its grant until it returns. If called from
    /// such work, this method returns immediately and closing completes in the background.
    ///
    /// Code may still work under a [`Locked`](crate::Locked) or a term that is neither released nor
    /// dropped. If there is one, the session is no longer renewed, and is left to expire.
    pub async fn close(&self) -> Result<(), Error> {
        let closing = tokio::spawn(self.handle.core.clone().close());

        // Closing waits for all work under this session's grants, so waiting from there would
        // deadlock.
        if nesting::enclosing().iter().any(|grant| grant.session.id() == self.id()) {
            return Ok(());
        }
        running::wait_until_idle(self.core().running.closed()).await?;
        closing.await.unwrap_or(Err(Error::Closed))
    }
}

impl SessionCore {
    /// Registers work that closing must wait for. Check the grant afterwards: a concurrent close
    /// then either waits for the work or makes the check fail.
    pub fn start_work(&self) -> Running {
        Running::new(&self.running, &self.client.lifecycle().running)
    }

    pub fn closing_since(&self) -> Option<Moment> {
        self.ledger.lock().closing_since
    }

    /// Returns the state of the lease, which stays alive while closing waits for work.
    pub fn state(&self) -> State {
        // The clock is read under the lock, so that no renewal revives a session seen as lost.
        let mut ledger = self.ledger.lock();
        let now = Moment::now();

        // Checked here and not by a task, so that the loss takes effect at once.
        if !matches!(ledger.state(now), State::Lost(_))
            && let Err(change) = self.client.check_cluster()
        {
            ledger.mark_lost(Loss::Ended, &change.to_string(), now);
        }
        ledger.state(now)
    }

    pub fn check(&self) -> Result<(), Error> {
        match self.state() {
            State::Lost(loss) => Err(self.error(loss)),
            State::Held | State::Doubtful => Ok(()),
        }
    }

    pub fn deadline(&self) -> Deadline {
        self.ledger.lock().deadline
    }

    /// Waits until the session is ended or its deadline passes, and returns the reason.
    pub async fn lost(&self) -> Loss {
        let mut changes = self.changed.subscribe();
        loop {
            if let State::Lost(loss) = self.state() {
                return loss;
            }
            tokio::select! {
                _ = changes.changed() => {}
                () = self.client.pool().pin.ended(self.client.generation()) => {}
                () = sleep_until(self.deadline().stop_at()) => {}
            }
        }
    }

    /// Applies `update` to the ledger, and wakes all tasks that are waiting for a change.
    pub fn update<T>(&self, update: impl FnOnce(&mut Ledger) -> T) -> T {
        let result = update(&mut self.ledger.lock());
        self.changed.send_replace(());
        result
    }

    /// Calls `attempt` now and after each change of the ledger, until it returns `Some`.
    pub async fn wait_for<T>(&self, mut attempt: impl FnMut(&mut Ledger) -> Option<T>) -> T {
        let mut changes = self.changed.subscribe();
        loop {
            if let Some(value) = attempt(&mut self.ledger.lock()) {
                return value;
            }
            // Cannot fail: `self` owns the sender.
            let _ = changes.changed().await;
        }
    }

    /// Records that the server has reported the session as gone.
    pub fn mark_ended(&self, reason: &str) {
        self.update(|ledger| ledger.mark_lost(Loss::Ended, reason, Moment::now()));
    }

    pub fn is_closed_on_server(&self) -> bool {
        self.closed_on_server.load(Ordering::Relaxed)
    }

    /// Converts `loss` to an error. If the server rejected a renewal, includes the server's
    /// message.
    pub fn error(&self, loss: Loss) -> Error {
        if let (Loss::Ended, Err(change)) = (loss, self.client.check_cluster()) {
            return Error::Lost(change.to_string());
        }

        match (loss, &*self.refusal.lock()) {
            (Loss::NotRenewed, Some(refusal)) => Error::Lost(format!("{loss}: {refusal}")),
            _ => Error::Lost(loss.to_string()),
        }
    }

    /// Ends the given acquisitions on the server. Concurrent calls are batched, because each
    /// request makes the server read the whole session.
    pub async fn end_acquisitions(&self, ids: Vec<i64>) -> Result<(), Error> {
        self.ids_to_end.lock().extend(&ids);
        let timeout = self.client.options().request_timeout;
        let guard = tokio::time::timeout(timeout, self.end_lock.lock()).await;
        let _guard = guard.map_err(|_| {
            Error::Unknown(format!("timed out after {timeout:?} waiting for a previous release request"))
        })?;

        // A concurrent caller may already have sent these ids in its batch.
        while ids.iter().any(|id| self.ids_to_end.lock().contains(id)) {
            let batch: Vec<i64> = self.ids_to_end.lock().iter().copied().take(END_BATCH_MAX).collect();
            let request = EndAcquisitionsRequest { session: self.id, acquisition_ids: batch.clone() };
            let send = |channel, request| async move { sessions(channel).end_acquisitions(request).await };
            self.client.call(Retry::Idempotent, request, send).await?;

            // The batch is sorted, because it was taken from an ordered set.
            self.ids_to_end.lock().retain(|id| batch.binary_search(id).is_err());
        }
        Ok(())
    }

    /// Waits for the work under the session's grants to stop, then ends the session on the server.
    async fn close_on_server(&self) -> Result<(), Error> {
        if self.is_closed_on_server() {
            return Ok(());
        }

        self.running.closed().await;
        self.update(|ledger| ledger.mark_lost(Loss::Closed, &Loss::Closed.to_string(), Moment::now()));

        // If the deadline has passed under that work, the lock delay must apply.
        let was_alive = self.closing_since() < Some(self.deadline().stop_at());
        if was_alive && self.state() == State::Lost(Loss::NotRenewed) {
            return Err(self.error(Loss::NotRenewed));
        }

        let (handles, others) = self.ledger.lock().handles_and_others();
        if !handles.is_empty() {
            tracing::warn!(
                names = handles.join(", "),
                "closed before a release; the session is left to expire"
            );
            return if others.is_empty() { Ok(()) } else { self.end_acquisitions(others).await };
        }

        let result = if self.is_plain_lease {
            self.client.leases().revoke(self.id).await
        } else {
            let send = |channel, request| async move { sessions(channel).close(request).await };
            self.client
                .lengthy()
                .call(Retry::Idempotent, CloseSessionRequest { session: self.id }, send)
                .await
                .map(drop)
        };

        // If a recovered cluster has a copy of the session, that copy expires.
        if self.client.check_cluster().is_ok() {
            result?;
        }
        self.closed_on_server.store(true, Ordering::Relaxed);
        Ok(())
    }
}

impl Resource for SessionCore {
    fn close(self: Arc<Self>) -> BoxFuture<'static, Result<(), Error>> {
        self.ask_to_stop();
        Box::pin(async move { self.close_on_server().await })
    }

    fn ask_to_stop(&self) -> bool {
        self.update(|ledger| *ledger.closing_since.get_or_insert_with(Moment::now));
        true
    }
}

/// Returns the name of this machine and the id of this process.
pub(crate) fn host_and_pid() -> (String, u32) {
    if let Some(process) = simulation::current() {
        return (process.host.clone(), process.pid);
    }

    #[cfg(unix)]
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    #[cfg(windows)]
    let host = std::env::var("COMPUTERNAME").unwrap_or_default();
    (host, std::process::id())
}

/// Adds the `host` and `pid` labels, without overwriting a label or exceeding [`LABELS_MAX`].
pub(crate) fn with_process_labels(mut labels: BTreeMap<String, String>) -> BTreeMap<String, String> {
    let (host, pid) = host_and_pid();
    for (key, value) in [("host", host), ("pid", pid.to_string())] {
        if labels.len() < LABELS_MAX {
            labels.entry(key.to_owned()).or_insert(value);
        }
    }
    labels
}
