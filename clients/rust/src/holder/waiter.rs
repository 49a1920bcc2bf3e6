//! The session of a caller that waits for a grant. A wait limit covers opening the session, and
//! replacing one that an outage has ended.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::acquisition::Kind;
use super::nesting;
use super::session::Session;
use super::state::{Loss, State};
use crate::connection::backoff::Backoff;
use crate::connection::client::Client;
use crate::connection::clock::Moment;
use crate::connection::error::Error;

/// The [`Error::reason`] of a full store, which a wait limit outlasts like an outage.
const QUOTA: &str = "QUOTA";

/// A session that a waiter with a time limit replaces if it expires, or if the cluster is recovered.
/// The waiter then joins the queue again. Grants do not move to the new session.
#[derive(Clone)]
pub struct ReplaceableSession {
    ttl: Duration,
    labels: BTreeMap<String, String>,
    current: Arc<Mutex<Session>>,
}

impl ReplaceableSession {
    /// Opens a session like [`Client::labelled_session`]. With `wait`, keeps trying for that long
    /// while the cluster is unavailable.
    pub async fn open(
        client: &Client,
        ttl: Duration,
        labels: BTreeMap<String, String>,
        wait: Option<Duration>,
    ) -> Result<ReplaceableSession, Error> {
        let session = Wait::new(wait).open_session(client, ttl, &labels).await?;
        Ok(ReplaceableSession { ttl, labels, current: Arc::new(Mutex::new(session)) })
    }

    /// Returns the latest session, which may be lost.
    pub fn current(&self) -> Session {
        self.current.lock().clone()
    }

    /// Fails if the session was closed or killed, so that the next wait will not replace it.
    pub fn check(&self) -> Result<(), Error> {
        let session = self.current();
        if has_lapsed(&session) { Ok(()) } else { session.check() }
    }

    /// Returns the current session, after replacing it if an outage has ended it.
    async fn usable(&self, wait: Wait) -> Result<Session, Error> {
        let session = self.current();
        if !has_lapsed(&session) {
            return Ok(session);
        }

        // If another waiter was faster, the new session stays unused and expires.
        let opened = wait.open_session(session.client(), self.ttl, &self.labels).await?;
        let mut current = self.current.lock();
        if current.id() == session.id() {
            *current = opened;
        }
        Ok(current.clone())
    }
}

/// The origin of a waiter's session.
#[derive(Clone)]
pub(crate) enum SessionSource {
    /// The session is opened for the acquisition, and closed with it.
    Own,
    Fixed(Session),
    Replaceable(ReplaceableSession),
}

impl SessionSource {
    pub fn is_own(&self) -> bool {
        matches!(self, SessionSource::Own)
    }

    /// Fails if the session is lost and will not be replaced.
    pub fn check(&self) -> Result<(), Error> {
        match self {
            SessionSource::Own => Ok(()),
            SessionSource::Fixed(session) => session.check(),
            SessionSource::Replaceable(session) => session.check(),
        }
    }

    /// Runs `wait_for_grant` with a session. A shutdown ends that, unless running work waits for a
    /// further lock. `ttl` applies to [`SessionSource::Own`].
    pub async fn wait<T, A: Future<Output = Result<T, Error>>>(
        &self,
        client: &Client,
        kind: Kind,
        ttl: Duration,
        wait: Wait,
        wait_for_grant: impl Fn(Session) -> A,
    ) -> Result<T, Error> {
        let shutdown = async {
            client.lifecycle().shutdown_begun().await;
            if kind == Kind::Lock && nesting::is_under_lock(client) {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            () = shutdown => Err(Error::Closed),
            result = self.wait_through_outages(client, ttl, wait, wait_for_grant) => result,
        }
    }

    /// While a wait limit lasts, repeats `wait_for_grant` with a new session after an outage has
    /// ended the previous one.
    async fn wait_through_outages<T, A: Future<Output = Result<T, Error>>>(
        &self,
        client: &Client,
        ttl: Duration,
        wait: Wait,
        wait_for_grant: impl Fn(Session) -> A,
    ) -> Result<T, Error> {
        let mut backoff = Backoff::default();
        loop {
            let session = match self {
                SessionSource::Own => wait.open_session(client, ttl, &BTreeMap::new()).await?,
                SessionSource::Fixed(session) => session.clone(),
                SessionSource::Replaceable(session) => session.usable(wait).await?,
            };

            let is_replaceable = !matches!(self, SessionSource::Fixed(_));
            match wait_for_grant(session.clone()).await {
                Err(error) if is_replaceable && has_lapsed(&session) && wait.outlasts_outage() => {
                    tracing::warn!(%error, "the session of a waiter has ended; opening a new one");
                }
                Err(error) if error.reason() == QUOTA && wait.outlasts_outage() => {
                    wait.pause(&mut backoff).await
                }
                result => return result,
            }
        }
    }
}

/// Returns whether a session was lost through an outage or a recovery, and not closed or killed.
fn has_lapsed(session: &Session) -> bool {
    match session.state() {
        State::Lost(Loss::NotRenewed) => true,
        State::Lost(Loss::Ended) => session.core().client.check_cluster().is_err(),
        State::Lost(Loss::Closed) | State::Held | State::Doubtful => false,
    }
}

/// The time for which a caller waits for a grant.
#[derive(Clone, Copy)]
pub(crate) struct Wait {
    pub deadline: Moment,
    /// False for a single try and for a plain unlimited wait, whose calls have the usual timeout.
    is_limited: bool,
}

impl Wait {
    pub fn new(limit: Option<Duration>) -> Wait {
        let limit = limit.unwrap_or(Duration::MAX);
        Wait { deadline: Moment::now().after(limit), is_limited: !limit.is_zero() && limit != Duration::MAX }
    }

    /// Returns a wait without a limit that outlasts outages, as a limited one does.
    pub fn patient() -> Wait {
        Wait { is_limited: true, ..Wait::new(None) }
    }

    fn outlasts_outage(self) -> bool {
        self.is_limited && Moment::now() < self.deadline
    }

    async fn pause(self, backoff: &mut Backoff) {
        tokio::time::sleep(backoff.next_delay().min(self.deadline.since(Moment::now()))).await;
    }

    /// Returns a handle whose calls end soon after the limit. The margin lets even a short wait get
    /// past one frozen member.
    pub fn limit_calls(self, client: &Client) -> Client {
        if !self.is_limited {
            return client.clone();
        }
        client.until(self.deadline.after(client.options().attempt_timeout))
    }

    async fn open_session(
        self,
        client: &Client,
        ttl: Duration,
        labels: &BTreeMap<String, String>,
    ) -> Result<Session, Error> {
        let client = self.limit_calls(client);
        let mut backoff = Backoff::default();
        loop {
            match Session::open(&client, ttl, labels.clone()).await {
                Err(error) if (error.is_transient() || error.reason() == QUOTA) && self.outlasts_outage() => {
                    tracing::debug!(%error, "cannot open a session; retrying");
                }
                result => return result,
            }
            self.pause(&mut backoff).await;
        }
    }
}
