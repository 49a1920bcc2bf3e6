//! One request for a lock or a term, from its first attempt to its end on the server. However the
//! caller leaves, by a result, an error, a panic or a dropped future, the acquisition is ended.

use tenure_proto::tenure::v1::acquisition::State as ReportedState;
use tenure_proto::tenure::v1::election_resign_response::Outcome as ResignOutcome;
use tenure_proto::tenure::v1::release_lock_response::Outcome as ReleaseOutcome;
use tenure_proto::tenure::v1::{
    ElectionResignRequest, Guard, LeaveLockRequest, ReleaseLockRequest, WithdrawRequest,
};
use tokio::task::JoinHandle;

use crate::backoff::Backoff;
use crate::client::Retry;
use crate::election::elections;
use crate::error::Error;
use crate::grant::Grant;
use crate::held::Held;
use crate::ledger::Ledger;
use crate::lock::locks;
use crate::session::{Loss, Session, State};

/// The [`Error::reason`] of a request whose acquisition has already ended.
pub(crate) const ACQUISITION_ENDED: &str = "ACQUISITION_ENDED";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Lock,
    Term,
}

/// The identity of an acquisition on the server.
#[derive(Clone)]
pub(crate) struct Identity {
    pub session: Session,
    pub kind: Kind,
    pub name: String,
    /// The owner id for a lock, the candidate id for a term.
    pub owner: String,
}

pub(crate) struct Acquisition {
    pub identity: Identity,
    id: i64,
    tracked: bool,
    /// The session was opened for this acquisition, and is closed with it.
    pub owns_session: bool,
    /// The server certainly stores nothing for this acquisition.
    pub is_absent_on_server: bool,
    held: Option<Held>,
    /// The task that follows an untracked grant.
    follower: Option<JoinHandle<()>>,
    /// A drop hands the acquisition to a task that ends it.
    ends_on_drop: bool,
}

impl Acquisition {
    /// Starts an acquisition. A candidacy first waits for the end of another one with the same
    /// identity, because the server cannot keep two apart.
    pub async fn begin(identity: Identity, owns_session: bool) -> Result<Acquisition, Error> {
        let registered = identity.session.core().wait_for(|ledger| {
            let candidacy = identity.candidacy();
            if candidacy.as_ref().is_some_and(|candidacy| ledger.candidacies.contains(candidacy)) {
                return None;
            }

            let id = ledger.begin();
            if id.is_ok() {
                ledger.candidacies.extend(candidacy);
            }
            Some(id.map(|id| (id, ledger.tracks_acquisitions)))
        });
        let (id, tracked) = registered.await?;

        if tracked {
            identity.session.core().needs_reports.notify_one();
        }
        Ok(Acquisition {
            identity,
            id,
            tracked,
            owns_session,
            is_absent_on_server: false,
            held: None,
            follower: None,
            ends_on_drop: true,
        })
    }

    pub fn session(&self) -> &Session {
        &self.identity.session
    }

    pub fn is_tracked(&self) -> bool {
        self.tracked
    }

    /// Returns the id to send: 0 if the acquisition is untracked.
    pub fn wire_id(&self) -> i64 {
        if self.tracked { self.id } else { 0 }
    }

    /// Returns the state in the session's latest report, or `None` if it is not listed.
    pub fn reported_state(&self, ledger: &Ledger) -> Option<ReportedState> {
        ledger.reported(self.id).map(|entry| entry.state())
    }

    /// Records the grant, or its new token after an upgrade, and returns its handle. Fails if the
    /// grant is no longer valid: its response may be old.
    pub fn accept(&mut self, token: i64, guard: Option<Guard>) -> Result<Held, Error> {
        let grant = self.held.as_ref().map_or_else(|| Grant::new(token), |held| held.grant().clone());
        grant.update(|status| status.token = token);
        self.session().core().ledger.lock().record(self.id, &grant);

        let held = Held::new(self.identity.clone(), Guard { token, ..guard.unwrap_or_default() }, grant);
        held.check()?;

        tracing::debug!(name = held.name(), token, "granted");
        self.held = Some(held.clone());
        Ok(held)
    }

    /// Runs the follower of an untracked grant until the acquisition ends.
    pub fn follow(&mut self, follower: impl Future<Output = ()> + Send + 'static) {
        self.follower = Some(tokio::spawn(follower));
    }

    /// Ends the acquisition; its user code must have returned. If this fails or is cancelled, it
    /// continues in the background.
    pub async fn end(mut self) -> Result<(), Error> {
        let token = self.invalidate();
        self.end_on_server(token).await?;
        self.ends_on_drop = false;
        Ok(())
    }

    /// Ends an acquisition that another one in the same session will replace.
    pub async fn discard(mut self) {
        // The session stays open for the replacement. A failed end continues in the background.
        self.owns_session = false;
        let _ = self.end().await;
    }

    /// Makes all handles fail. Returns the token if the grant was valid until now.
    fn invalidate(&mut self) -> Option<i64> {
        if let Some(follower) = self.follower.take() {
            follower.abort();
        }

        let held = self.held.as_ref()?;
        let token = held.check().is_ok().then(|| held.token())?;
        held.end("the grant was released");
        Some(token)
    }

    /// Removes the acquisition from the server, and closes its session if it owns one. `token` is
    /// that of a grant to release. May be repeated after a failure.
    async fn end_on_server(&mut self, token: Option<i64>) -> Result<(), Error> {
        // The work was interrupted and the session is about to expire. A release that won that race
        // would cancel the lock delay.
        if self.held.is_some() && self.session().state() == State::Lost(Loss::NotRenewed) {
            return Ok(());
        }

        if let Some(token) = token {
            self.is_absent_on_server = self.release(token).await?;
        }
        if !self.is_absent_on_server && !self.session().core().is_closed_on_server() {
            self.leave().await?;
            self.is_absent_on_server = true;
        }

        if self.owns_session {
            // If this fails, the session expires.
            let _ = self.session().close().await;
        }
        Ok(())
    }

    /// Releases the grant with this token. Returns whether that has ended the acquisition.
    async fn release(&self, token: i64) -> Result<bool, Error> {
        let Identity { session, kind, name, owner } = self.identity.clone();

        match kind {
            Kind::Lock => {
                let request = ReleaseLockRequest {
                    name,
                    token,
                    session_id: session.id(),
                    owner_id: owner,
                    acquisition_id: self.wire_id(),
                };
                let send = |channel, request| async move { locks(channel).release(request).await };
                let response = session.client().call(Retry::Idempotent, request, send).await?;
                Ok(response.outcome() == ReleaseOutcome::Released)
            }
            Kind::Term => {
                let request = ElectionResignRequest { name, token, ..ElectionResignRequest::default() };
                let send = |channel, request| async move { elections(channel).resign(request).await };
                let response = session.client().call(Retry::Idempotent, request, send).await?;
                // RESIGNED also confirms another caller's Resign with `stand_again`, which keeps
                // a tracked acquisition alive.
                Ok(response.outcome() == ResignOutcome::Resigned && !self.tracked)
            }
        }
    }

    /// Ends the acquisition in any state.
    async fn leave(&self) -> Result<(), Error> {
        let Identity { session, kind, name, owner } = self.identity.clone();

        match kind {
            _ if self.tracked => session.core().end_acquisitions(vec![self.id]).await,
            Kind::Lock => {
                let request =
                    LeaveLockRequest { names: vec![name], session_id: session.id(), owner_id: owner };
                let send = |channel, request| async move { locks(channel).leave(request).await };
                session.client().call(Retry::Idempotent, request, send).await.map(drop)
            }
            Kind::Term => {
                let request = WithdrawRequest { name, session_id: session.id(), candidate_id: owner };
                let send = |channel, request| async move { elections(channel).withdraw(request).await };
                session.client().call(Retry::Idempotent, request, send).await.map(drop)
            }
        }
    }

    /// Retries until a member responds or the session has expired.
    async fn end_in_background(mut self, token: Option<i64>) {
        // Without an id, a cancelled request can reach the server after the request that
        // ends it. So leave now, and again below once the cancelled request has timed out.
        if !self.tracked && self.held.is_none() && !self.owns_session {
            let _ = self.leave().await;
            tokio::time::sleep(self.session().client().options().attempt_timeout).await;
        }

        let mut backoff = Backoff::default();
        while let Err(error) = self.end_on_server(token).await {
            tracing::debug!(name = self.identity.name, %error, "cannot end the acquisition");
            if !error.is_transient() || self.session().remaining_at_server().is_zero() {
                return;
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }
}

impl Drop for Acquisition {
    fn drop(&mut self) {
        // `drop` cannot await, so a task takes over a copy. Dropping that copy frees the slot.
        if self.ends_on_drop {
            let token = self.invalidate();
            let cleanup = Acquisition {
                identity: self.identity.clone(),
                held: self.held.take(),
                follower: None,
                ends_on_drop: false,
                ..*self
            };
            self.session().core().runtime.spawn(cleanup.end_in_background(token));
            return;
        }

        let core = self.session().core();
        core.ledger.lock().finish(self.id);
        if let Some(candidacy) = self.identity.candidacy() {
            core.update(|ledger| ledger.candidacies.remove(&candidacy));
        }
    }
}

impl Identity {
    /// Returns the election name and the candidate id, or `None` for a lock.
    fn candidacy(&self) -> Option<(String, String)> {
        (self.kind == Kind::Term).then(|| (self.name.clone(), self.owner.clone()))
    }
}
