//! The questions by which a transfer learns that a candidate or leader is alive; see "Questions" in
//! `docs/internals/holder-protocol.md`.

use tenure_proto::tenure::v1::UpdateCandidateRequest;

use crate::holder::acquisition::Acquisition;
use crate::holder::session::Session;

/// The questions to one candidacy.
pub(super) struct Questions {
    session: Session,
    acquisition_id: i64,
    /// The revision of the latest report whose question was returned.
    seen: i64,
}

impl Questions {
    pub fn of(acquisition: &Acquisition) -> Questions {
        Questions { session: acquisition.session().clone(), acquisition_id: acquisition.id(), seen: 0 }
    }

    /// Waits for a new report with a question. An answer that was lost is thus repeated. Cancel-safe.
    pub async fn next(&mut self) -> UpdateCandidateRequest {
        let asked = self.session.core().wait_for(|ledger| {
            let revision = ledger.report_revision();
            let question =
                ledger.reported(self.acquisition_id)?.question.as_ref().filter(|_| revision > self.seen)?;
            Some((revision, question.clone()))
        });

        let (revision, question) = asked.await;
        self.seen = revision;
        question
    }

    /// Answers each question at once, until this future is dropped.
    pub async fn answer_all(mut self) -> ! {
        loop {
            let answer = self.next().await;
            if let Err(error) = self.session.core().client.admin().update_candidate(answer).await {
                tracing::debug!(%error, "cannot answer the question of a transfer");
            }
        }
    }
}
