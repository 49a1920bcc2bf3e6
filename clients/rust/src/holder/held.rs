//! The state that locks and elections share while a holder's code runs: the guard, the time left,
//! and the notice that the grant has ended. Only acquisition and release differ between the two.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use tenure_proto::tenure::v1::Guard;

use super::acquisition::{Identity, Kind};
use super::grant::Grant;
use super::nesting;
use super::running::{CLOSE_GRACE, Running};
use super::session::Session;
use super::state::Loss;
use crate::api::kv::Kv;
use crate::connection::clock::{Moment, sleep_until};
use crate::connection::error::Error;

/// A grant of a lock or a term. It is valid for as long as [`Held::check`] succeeds. Clones refer
/// to the same grant.
#[derive(Clone)]
pub struct Held {
    identity: Identity,
    guard: Guard,
    grant: Grant,
}

impl Held {
    pub(crate) fn new(identity: Identity, guard: Guard, grant: Grant) -> Held {
        Held { identity, guard, grant }
    }

    pub(crate) fn identity(&self) -> &Identity {
        &self.identity
    }

    pub(crate) fn grant(&self) -> &Grant {
        &self.grant
    }

    /// Returns the name of the lock or election.
    pub fn name(&self) -> &str {
        &self.identity.name
    }

    /// Returns the fencing token. Later grants of the same name have greater tokens.
    /// `docs/guides/fencing.md` shows how a database uses it to reject a former holder.
    pub fn token(&self) -> i64 {
        self.guard.token
    }

    /// Returns the guard that makes writes conditional on this grant. Use it in a transaction, or
    /// in the `tenure-guard` metadata of a write.
    pub fn guard(&self) -> &Guard {
        &self.guard
    }

    /// Returns a [`Kv`] whose writes are refused once this grant has ended.
    pub fn kv(&self) -> Kv {
        self.session().core().client.kv().with_guard(&self.guard)
    }

    pub fn session(&self) -> &Session {
        &self.identity.session
    }

    /// Returns an error if the grant has ended, or its holder is asked to stop. This is a cheap
    /// local check, so call it before each step that has effects outside this process.
    pub fn check(&self) -> Result<(), Error> {
        self.check_open()?;
        self.grant
            .read(|status| status.stop_request.clone())
            .map_or(Ok(()), |reason| Err(Error::Lost(reason)))
    }

    /// Returns an error if the grant has ended, or closing has asked its holder to stop.
    fn check_open(&self) -> Result<(), Error> {
        self.check_valid()?;
        if self.identity.kind == Kind::Term && self.is_shutting_down() {
            return Err(self.session().core().error(Loss::Closed));
        }
        self.session().check()
    }

    fn is_shutting_down(&self) -> bool {
        self.session().client().lifecycle().is_shutting_down()
    }

    /// Returns an error if the grant has ended.
    pub(crate) fn check_valid(&self) -> Result<(), Error> {
        // Read the session before the grant. A concurrent renewal can extend the session and end
        // the grant, and the opposite order could see only the extension.
        let session_result = self.session().core().check();
        match self.grant.read(|status| status.end.clone()) {
            Some(end) => Err(Error::Lost(end.reason)),
            None => session_result,
        }
    }

    /// Returns how long the grant may still be relied on. Zero once it has ended. Use it as the
    /// time limit for any step that cannot be cancelled.
    pub fn remaining(&self) -> Duration {
        // Read the session before the grant. A concurrent renewal can extend the session and end
        // the grant, and the opposite order could see only the extension.
        let remaining = self.session().remaining();
        if self.grant.has_ended() { Duration::ZERO } else { remaining.min(self.time_to_stop()) }
    }

    /// Returns the time left until the holder's work must have stopped. This is [`Held::remaining`]
    /// plus a grace period for shutting down. Renewals extend it only while the grant is valid.
    pub fn time_to_stop(&self) -> Duration {
        self.limit().since(Moment::now())
    }

    /// Returns the time by which the work must have stopped. Renewals do not extend an ended grant.
    fn limit(&self) -> Moment {
        // Read the session before the grant. A concurrent renewal can extend the session and end
        // the grant, and the opposite order could see only the extension.
        let limit = self.session().core().deadline().limit();
        let limit = self.grant.read(|status| status.end.as_ref().map_or(limit, |end| end.limit));
        self.session().core().closing_since().map_or(limit, |since| limit.min(since.after(CLOSE_GRACE)))
    }

    /// Waits until the grant has ended or its holder is asked to stop, and returns the reason. Await
    /// it alongside the work.
    pub async fn lost(&self) -> Error {
        tokio::select! {
            biased;
            error = self.ended() => error,
            reason = self.grant.wait_for(|status| status.stop_request.clone()) => Error::Lost(reason),
            loss = self.session().lost() => self.session().core().error(loss),
            // A term never ends by itself, so it gets no grace period.
            () = self.session().client().lifecycle().shutdown_begun(), if self.identity.kind == Kind::Term => {
                self.session().core().error(Loss::Closed)
            }
        }
    }

    /// Waits until the grant has ended, and returns the reason.
    pub(crate) async fn ended(&self) -> Error {
        tokio::select! {
            biased;
            end = self.grant.wait_for(|status| status.end.clone()) => Error::Lost(end.reason),
            loss = self.session().core().lost() => self.session().core().error(loss),
        }
    }

    /// Marks the grant as ended locally, without contacting the server.
    pub(crate) fn end(&self, reason: &str) {
        self.grant.end(reason, self.limit());
    }

    /// Makes closing wait for work that the library runs, and then release the grant.
    pub(crate) fn start_work(&self) -> Running {
        let running = self.session().core().start_work();
        self.grant.update(|status| status.handle = None);
        running
    }

    /// Runs `work` if the grant is valid, and drops it once [`Held::time_to_stop`] is zero. Fails if
    /// the grant ended before `work` did. `work` no longer runs when this function returns.
    pub(crate) async fn run_guarded<A: Future>(&self, work: impl FnOnce() -> A) -> Result<A::Output, Error> {
        let _running = self.start_work();
        self.check_open()?;
        self.supervise(work).await
    }

    /// Does the part of [`Held::run_guarded`] that follows the registration of the work.
    pub(crate) async fn supervise<A: Future>(&self, work: impl FnOnce() -> A) -> Result<A::Output, Error> {
        self.check_valid()?;

        let mut work = pin!(nesting::scope(self.clone(), async { work().await }));
        // Check the deadline on every poll: after a process pause, the work may wake before the
        // timer.
        let guarded = poll_fn(|context| {
            if self.time_to_stop().is_zero() {
                return Poll::Ready(None);
            }
            work.as_mut().poll(context).map(Some)
        });
        let output = tokio::select! {
            biased;
            () = self.wait_for_stop_deadline() => None,
            output = guarded => output,
        };

        // Work that was asked to stop may have returned early.
        self.check_open()?;
        output.ok_or_else(|| Error::Lost("the grant's deadline has passed".into()))
    }

    /// Waits until the time for stopping the work has run out, after a loss or after closing.
    async fn wait_for_stop_deadline(&self) {
        let after_loss = async {
            let error = self.ended().await;
            tracing::warn!(name = self.name(), token = self.token(), %error, "grant ended; stopping its work");
            sleep_until(self.limit()).await;
        };
        let after_closing = async {
            let since = self.session().core().wait_for(|ledger| ledger.closing_since).await;
            sleep_until(since.after(CLOSE_GRACE)).await;
        };

        tokio::select! {
            () = after_loss => {}
            () = after_closing => {}
        }
    }
}
