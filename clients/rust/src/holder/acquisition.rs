//! One request for a lock or a term, from its first attempt to its end on the server. However the
//! caller leaves, by a result, an error, a panic or a dropped future, the acquisition is ended.

use tenure_proto::tenure::v1::acquisition::State as ReportedState;
use tenure_proto::tenure::v1::release_lock_response::Outcome as ReleaseOutcome;
use tenure_proto::tenure::v1::{ElectionResignRequest, Guard, ReleaseLockRequest};
use tokio::sync::watch;
use tonic::Code;

use super::grant::Grant;
use super::held::Held;
use super::ledger::Ledger;
use super::session::Session;
use super::state::{Loss, State};
use crate::api::stubs::{elections, release_lock};
use crate::connection::backoff::Backoff;
use crate::connection::client::Retry;
use crate::connection::error::Error;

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
    /// The session was opened for this acquisition, and is closed with it.
    pub owns_session: bool,
    /// The server certainly stores nothing for this acquisition.
    pub is_absent_on_server: bool,
    /// No request that could act on a later grant of the same owner id can still arrive.
    pub is_owner_reusable: bool,
    held: Option<Held>,
    /// Makes a shutdown wait for the release of the grant.
    unreleased: Option<watch::Receiver<()>>,
    /// A drop hands the acquisition to a task that ends it.
    ends_on_drop: bool,
}

impl Acquisition {
    /// Registers a new acquisition in the session's ledger. If the session is already campaigning
    /// in the same election with the same candidate id, first waits for that campaign to end,
    /// because the server cannot distinguish the two.
    pub async fn begin(identity: Identity, owns_session: bool) -> Result<Acquisition, Error> {
        // Only the reports of a real session would reveal that a grant was revoked.
        if identity.session.core().is_plain_lease {
            return Err(Error::Refused {
                code: Code::Unimplemented,
                reason: String::new(),
                text: "the server has no Sessions service, which locks and elections need".to_owned(),
            });
        }

        // Returning `None` keeps waiting. Otherwise the id and the candidacy are reserved together,
        // under the lock of the ledger.
        let registered = identity.session.core().wait_for(|ledger| {
            let candidacy = identity.candidacy();
            if candidacy.as_ref().is_some_and(|candidacy| ledger.candidacies.contains(candidacy)) {
                return None;
            }

            let id = ledger.begin();
            if id.is_ok() {
                ledger.candidacies.extend(candidacy);
            }
            Some(id)
        });
        let id = registered.await?;

        // Start the stream of session reports, which announce grants and revocations.
        identity.session.core().needs_reports.notify_one();
        Ok(Acquisition {
            identity,
            id,
            owns_session,
            is_absent_on_server: false,
            is_owner_reusable: false,
            held: None,
            unreleased: None,
            ends_on_drop: true,
        })
    }

    pub fn session(&self) -> &Session {
        &self.identity.session
    }

    pub fn id(&self) -> i64 {
        self.id
    }

    /// Returns this acquisition's state in the latest session report, or `None` if it is not
    /// listed.
    pub fn reported_state(&self, ledger: &Ledger) -> Option<ReportedState> {
        ledger.reported(self.id).map(|entry| entry.state())
    }

    /// Returns the epoch and the guard of the grant, if the latest session report has them.
    pub fn reported_grant(&self) -> Option<(i64, Guard)> {
        let ledger = self.session().core().ledger.lock();
        let entry = ledger.reported(self.id)?;
        Some((entry.epoch, entry.guard.clone()?))
    }

    /// Records a grant received from the server and returns a handle to it. After a lock upgrade,
    /// updates the token of the existing grant. Fails if the grant has already ended, which can
    /// happen if the response was delayed.
    pub fn accept(&mut self, token: i64, guard: Option<Guard>) -> Result<Held, Error> {
        let grant = self.held.as_ref().map_or_else(|| Grant::new(token), |held| held.grant().clone());
        let grace = self.session().client().lifecycle().valid_grants.subscribe();
        grant.update(|status| {
            status.token = token;
            status.grace = status.end.is_none().then_some(grace);
        });
        self.session().core().ledger.lock().record(self.id, &grant);

        let held = Held::new(self.identity.clone(), Guard { token, ..guard.unwrap_or_default() }, grant);
        self.unreleased = Some(self.session().client().lifecycle().grants.subscribe());
        held.check()?;
        held.grant().update(|status| status.handle = Some(held.name().to_owned()));

        tracing::debug!(name = held.name(), token, "granted");
        self.held = Some(held.clone());
        Ok(held)
    }

    /// Releases the grant or leaves the queue. Call this only after the holder's code has returned.
    /// If the call fails or is cancelled, a background task retries it.
    pub async fn end(mut self) -> Result<(), Error> {
        let token = self.invalidate();
        let result = self.end_on_server(token).await;

        // If a recovered cluster has a copy of the grant, that copy expires.
        if self.session().core().client.check_cluster().is_ok() {
            result?;
        }
        self.ends_on_drop = false;
        Ok(())
    }

    /// Ends the acquisition but keeps the session open, so that the caller can try again.
    pub async fn discard(mut self) {
        // The error is ignored, because a background task retries.
        self.owns_session = false;
        let _ = self.end().await;
    }

    /// Ends the grant locally, so that [`Held::check`] fails from now on. Returns the fencing token
    /// if the grant was still valid.
    fn invalidate(&mut self) -> Option<i64> {
        let held = self.held.as_ref()?;
        held.grant().update(|status| (status.grace, status.handle) = (None, None));
        if held.check_valid().is_err() {
            return None;
        }

        let token = held.token();
        held.end("the grant was released");
        Some(token)
    }

    /// Removes the acquisition from the server, first releasing the grant `token` if one is given.
    /// Also closes the session if it was opened for this acquisition. Safe to retry. Does nothing
    /// if the session of a granted acquisition was lost through failed renewals.
    async fn end_on_server(&mut self, token: Option<i64>) -> Result<(), Error> {
        // If renewals have failed, let the session expire instead. The work was interrupted, so the
        // lock delay must apply, and an explicit release would skip it.
        if self.held.is_some() && self.session().core().state() == State::Lost(Loss::NotRenewed) {
            return Ok(());
        }

        if let Some(token) = token {
            self.is_absent_on_server = self.release(token).await?;
            if self.is_absent_on_server && std::mem::take(&mut self.is_owner_reusable) {
                self.session().core().ledger.lock().spare_owners.push(self.identity.owner.clone());
            }
        }
        if !self.is_absent_on_server && !self.session().core().is_closed_on_server() {
            self.session().core().end_acquisitions(vec![self.id]).await?;
            self.is_absent_on_server = true;
        }

        if self.owns_session {
            // If this fails, the session expires.
            let _ = self.session().close().await;
        }
        Ok(())
    }

    /// Releases the lock or resigns the term identified by `token`. Returns true if the server is
    /// known to have removed the acquisition too.
    async fn release(&self, token: i64) -> Result<bool, Error> {
        let Identity { session, kind, name, owner } = self.identity.clone();

        match kind {
            Kind::Lock => {
                let request = ReleaseLockRequest {
                    name,
                    token,
                    session_id: session.id(),
                    owner_id: owner,
                    acquisition_id: self.id,
                };
                let response = session.core().client.call(Retry::Idempotent, request, release_lock).await?;
                Ok(response.outcome() == ReleaseOutcome::Released)
            }
            Kind::Term => {
                let failure =
                    self.held.as_ref().and_then(|held| held.grant().read(|status| status.failure.clone()));
                let failed = failure.is_some();
                let note = failure.unwrap_or_default();
                let request =
                    ElectionResignRequest { name, token, failed, note, ..ElectionResignRequest::default() };
                let send = |channel, request| async move { elections(channel).resign(request).await };
                session.core().client.call(Retry::Idempotent, request, send).await?;
                // RESIGNED is also returned if another client resigned this term with
                // `stand_again`. The acquisition is then still queued and must be ended separately.
                Ok(false)
            }
        }
    }

    /// Ends the acquisition on the server, retrying transient errors until the session expires.
    async fn end_in_background(mut self, token: Option<i64>) {
        let mut backoff = Backoff::default();
        while let Err(error) = self.end_on_server(token).await {
            tracing::debug!(name = self.identity.name, %error, "cannot release or cancel the acquisition on the server");
            if !error.is_transient() || self.session().remaining_at_server().is_zero() {
                return;
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }
}

impl Drop for Acquisition {
    fn drop(&mut self) {
        // `drop` cannot await, so move the state to a task that ends the acquisition on the server.
        // The ledger is cleaned up below when that task drops its copy.
        if self.ends_on_drop {
            let token = self.invalidate();
            let cleanup = Acquisition {
                identity: self.identity.clone(),
                held: self.held.take(),
                unreleased: None,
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
