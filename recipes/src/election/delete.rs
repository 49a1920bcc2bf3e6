//! Deletes an election at an operator's request. Nothing else does, because its epochs restart.

use tenure_proto::tenure::v1::{DeleteElectionRequest, DeleteElectionResponse};

use super::keys::{Keys, Timer};
use super::state::State;
use super::{Attempts, Elections, validate};
use crate::attempt::Attempt;
use crate::primitives::Primitives;
use crate::reads::header;
use crate::refusal::Error;
use crate::step::Step;

impl<P: Primitives> Elections<P> {
    /// Deletes an election's policy and history, unless it is in use. Safe to repeat.
    pub async fn delete(&self, request: &DeleteElectionRequest) -> Result<DeleteElectionResponse, Error> {
        validate::name(&request.name)?;
        let keys = self.keys(&request.name);

        let mut attempts = Attempts::default();
        loop {
            // This starts the lock delay of a leader that has just been lost.
            let all_candidates = false;
            let state = self.read_after_due_transitions(&keys, all_candidates).await?;
            if is_in_use(&state) {
                return Ok(DeleteElectionResponse { header: header(state.revision), deleted: false });
            }

            let result = self.commit(deletion(&keys, state.revision)).await;
            if let Attempt::Done(revision) = attempts.record(&keys, result)? {
                return Ok(DeleteElectionResponse { header: header(revision), deleted: true });
            }
        }
    }
}

fn is_in_use(state: &State) -> bool {
    // The other timers keep successors away from a former leader that may still be working.
    let is_blocked = state.timers.iter().any(|timer| !matches!(timer, Timer::Tenure | Timer::Settle));
    state.has_leader || !state.candidates.is_empty() || state.handover.is_some() || is_blocked
}

/// Builds the deletion of an election that is unchanged since `revision`. The notices for deposed
/// leaders stay, and end with their sessions.
fn deletion(keys: &Keys, revision: i64) -> Step {
    let mut step = Step::default();
    step.require_unchanged_since(keys.all(), revision);
    for range in [keys.terms(), keys.transfers(), keys.timers()] {
        step.delete_range(range);
    }
    step.delete(keys.policy());
    step.delete(keys.settling());
    step
}
