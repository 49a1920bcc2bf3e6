//! The term of an elected candidate, from the start of its work to its resignation.

use std::ops::Deref;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use futures::FutureExt;
use tenure_proto::tenure::v1::election_proclaim_response::Outcome as ProclaimOutcome;
use tenure_proto::tenure::v1::{ElectionProclaimRequest, Handover, UpdateCandidateRequest};

use crate::api::stubs::elections;
use crate::connection::client::Retry;
use crate::connection::error::Error;
use crate::holder::acquisition::Acquisition;
use crate::holder::grant::Status;
use crate::holder::held::Held;

/// Maximum length of the note of a failed term.
const NOTE_BYTES_MAX: usize = 256;

/// A term whose code has not started yet.
pub(super) struct Leadership {
    pub term: Term,
    acquisition: Acquisition,
}

impl Leadership {
    pub fn new(held: Held, epoch: i64, acquisition: Acquisition) -> Leadership {
        Leadership {
            term: Term { held, epoch, seq: Arc::default(), is_stopping: Arc::default() },
            acquisition,
        }
    }

    /// Runs `lead` under the term, and resigns afterwards.
    pub async fn run<A: Future>(self, lead: impl FnOnce(Term) -> A) -> Result<A::Output, Error> {
        // A panic may end the process, so it waits for the resignation.
        let result = AssertUnwindSafe(self.term.run_guarded(|| lead(self.term.clone()))).catch_unwind().await;
        if result.is_err() {
            self.term.fail("the leader's work panicked");
        }

        // The work is done even if no member responds. Resigning then continues in the background.
        let _ = self.acquisition.end().await;
        result.unwrap_or_else(|panic| resume_unwind(panic))
    }
}

/// A term that this candidate leads. It dereferences to [`Held`].
#[derive(Clone)]
pub struct Term {
    held: Held,
    epoch: i64,
    /// Sequence number of the last published value.
    seq: Arc<AtomicI64>,
    /// The leader's code has learnt of the pending handover.
    is_stopping: Arc<AtomicBool>,
}

impl Deref for Term {
    type Target = Held;

    fn deref(&self) -> &Held {
        &self.held
    }
}

impl Term {
    /// Returns the number of the term: 1 for the election's first term, then increasing by one.
    pub fn epoch(&self) -> i64 {
        self.epoch
    }

    /// Waits until a planned switchover asks this leader to step down. If the leader's code returns
    /// before the switchover's deadline, leadership passes to the successor atomically. If it runs
    /// longer, the election is reported as vacant until it returns.
    pub async fn handover(&self) -> Handover {
        let handover = self.peek_handover().await;
        if !self.is_stopping.swap(true, Ordering::Relaxed) {
            self.session().core().client.pool().spawn(self.clone().report_stopping());
        }
        handover
    }

    /// Works like [`Term::handover`], but leaves it to the caller to call `report_stopping`.
    #[doc(hidden)]
    pub async fn peek_handover(&self) -> Handover {
        self.grant().wait_for(|status| status.handover.clone()).await
    }

    /// Tells the cluster that the work is stopping, if the term goes on when no handover is pending.
    #[doc(hidden)]
    pub async fn report_stopping(self) {
        let is_over = |status: &Status| (status.handover.is_none() || status.end.is_some()).then_some(());
        self.grant().wait_for(is_over).await;
        self.is_stopping.store(false, Ordering::Relaxed);
        if self.grant().has_ended() {
            return;
        }

        let request = UpdateCandidateRequest {
            name: self.name().to_owned(),
            stopping_token: self.token(),
            ..Default::default()
        };
        if let Err(error) = self.session().client().admin().update_candidate(request).await {
            tracing::warn!(election = self.name(), %error, "cannot report that the leader is stopping");
        }
    }

    /// Has the term recorded as failed when the work returns, as after a panic. Repeated failures are
    /// reported as a problem. Every reader of the election sees `note`. Has no effect after a loss or a
    /// request to stop, which may have caused the failure.
    pub fn fail(&self, note: impl Into<String>) {
        let mut note = note.into();
        note.truncate(note.floor_char_boundary(NOTE_BYTES_MAX));
        if self.check().is_ok() {
            self.grant().update(|status| status.failure = Some(note));
        }
    }

    /// Publishes a new value for this leader, which observers receive. Returns [`Error::Stale`] if
    /// the term has ended.
    pub async fn proclaim(&self, value: impl Into<String>) -> Result<(), Error> {
        // The sequence number keeps a delayed request from overwriting a later value.
        let seq = self.seq.fetch_add(1, Ordering::Relaxed) + 1;
        let name = self.name().to_owned();
        let token = self.token();
        let value = value.into();
        let request = ElectionProclaimRequest { name, token, seq, value };

        let send = |channel, request| async move { elections(channel).proclaim(request).await };
        let response = self.session().core().client.call(Retry::Idempotent, request, send).await?;
        match response.outcome() {
            ProclaimOutcome::NotCurrent => Err(Error::Stale("cannot proclaim: the term has ended".into())),
            // `Superseded` means that this value or a later one is already published.
            ProclaimOutcome::Proclaimed | ProclaimOutcome::Superseded | ProclaimOutcome::Unspecified => {
                Ok(())
            }
        }
    }
}
