//! The term of an elected candidate, from the start of its work to its resignation.

use std::ops::Deref;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::{join, select};
use tenure_proto::tenure::v1::election_proclaim_response::Outcome as ProclaimOutcome;
use tenure_proto::tenure::v1::{ElectionProclaimRequest, Handover, UpdateCandidateRequest};

use super::questions::Questions;
use crate::api::stubs::elections;
use crate::connection::backoff::Backoff;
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
        Leadership { term: Term { held, epoch, seq: Arc::default() }, acquisition }
    }

    /// Runs `lead` under the term, and resigns afterwards.
    pub async fn run<A: Future>(self, lead: impl FnOnce(Term) -> A) -> Result<A::Output, Error> {
        // The work may block its own task, so another one passes on requests to stop until it has returned.
        let (working, returned) = oneshot::channel::<()>();
        let requests =
            Box::pin(join(self.term.clone().pass_on_stop(), Questions::of(&self.acquisition).answer_all()));
        self.term.session().client().pool().spawn(select(returned, requests).map(drop));

        // A panic may end the process, so it waits for the resignation.
        let result = AssertUnwindSafe(self.term.run_guarded(|| lead(self.term.clone()))).catch_unwind().await;
        drop(working);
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
    /// before the switchover's deadline, leadership passes to the successor atomically.
    ///
    /// Code that has never awaited this gets the request from [`Held::lost`] and [`Held::check`] instead.
    pub async fn handover(&self) -> Handover {
        self.grant().update(|status| status.hears_handovers = true);
        self.grant().wait_for(|status| status.handover.clone()).await
    }

    /// Tells the cluster that the work is stopping for a reason that this library cannot see.
    #[doc(hidden)]
    pub fn announce_stop(&self) {
        self.grant().update(|status| status.is_stopping = true);
    }

    /// Waits until anything asks the work to stop, and tells the cluster, which reports an overdue stop.
    async fn pass_on_stop(self) {
        let ask_to_stop = async {
            let successor = self.grant().wait_for(|status| status.handover.clone()).await.to_candidate_id;
            self.grant().update(|status| {
                if !status.hears_handovers {
                    status.stop_request = Some(format!("a handover to {successor} was requested"));
                }
            });
        };
        let report = async {
            let is_asked = |status: &Status| (status.is_stopping || status.handover.is_some()).then_some(());
            select(pin!(self.grant().wait_for(is_asked)), pin!(self.lost())).await;
            self.report_stopping().await;
        };
        join(ask_to_stop, report).await;
    }

    async fn report_stopping(&self) {
        let name = self.name().to_owned();
        let request = UpdateCandidateRequest { name, stopping_token: self.token(), ..Default::default() };
        let admin = self.session().core().client.admin();

        let mut backoff = Backoff::default();
        while admin.update_candidate(request.clone()).await.is_err_and(|error| error.is_transient()) {
            tokio::time::sleep(backoff.next_delay()).await;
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
