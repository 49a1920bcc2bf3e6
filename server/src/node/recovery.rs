//! Raises the revision after a restore or `--force-new-cluster`, before this member serves clients
//! or grants anything. The new revision goes through the log, so all members agree on it whatever
//! their clocks show.

use std::time::Duration;

use tenure_data::recovery::Recovery;
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{LevelRaise, RevisionRaise};
use tenure_state::level::REVISION_RAISE;
use tenure_state::raise::{self, Target};

use super::leases::command;
use super::{Error, Node};
use crate::raft::Unavailable;

const RETRY_DELAY: Duration = Duration::from_millis(100);

impl Node {
    /// Completes the pending recovery, if there is one. Retries until a quorum is reachable.
    pub async fn complete_recovery(&self) {
        let Some(recovery) = *self.recovery.borrow() else { return };
        while let Err(error) = self.raise_revision(recovery).await {
            tracing::debug!(?error, "cannot raise the revision; retrying");
            tokio::time::sleep(RETRY_DELAY).await;
        }
        self.recovery.send_replace(None);
    }

    /// Delays a task until no recovery is pending.
    pub(super) fn after_recovery<F: Future>(&self, task: F) -> impl Future<Output = ()> + use<F> {
        let mut recovery = self.recovery.subscribe();
        async move {
            if recovery.wait_for(Option::is_none).await.is_ok() {
                task.await;
            }
        }
    }

    /// Makes one attempt to raise the revision, to a value derived from the members' wall clocks.
    /// Succeeds without a raise if nothing was lost, or if a member does not allow the required
    /// feature level.
    async fn raise_revision(&self, recovery: Recovery) -> Result<(), Error> {
        self.read_index.confirm().await?;
        let current = self.view.machine().revision();
        let members: Vec<u64> = self.view.machine().members().iter().map(|member| member.id).collect();

        // The start with `--force-new-cluster` was interrupted before it removed the other members,
        // so nothing was lost.
        if recovery == Recovery::ForcedNewCluster && members.len() > 1 {
            return Ok(());
        }
        let has_level = self.reach_level(members).await?;
        if !has_level {
            tracing::warn!(
                "cannot raise the revision to the wall clock time, because a member runs an earlier version \
                 or has --max-feature-level; fencing tokens may repeat. Complete the upgrade, then POST the \
                 highest token in use as `above` to /v1/raise-revision"
            );
            return Ok(());
        }

        let Target { revision, from_clock } =
            raise::target(current, self.members.median_unix_ms().await, raise::Skip::Clock);
        let completes_restore = recovery == Recovery::Restore;
        let raise = RevisionRaise { revision: revision.0, compact: true, completes_restore };
        let written = self.writer.write_internal(command(Operation::RevisionRaise(raise))).await?;

        tracing::info!(revision = written.revision.0, "recovery is complete; earlier history is compacted");
        if !from_clock && written.revision == revision {
            tracing::warn!(
                "the wall clock is implausible or behind the stored revision, so a fixed number of revisions was \
                 skipped; fencing tokens may repeat. Correct the clock, then POST the highest token in use as \
                 `above` to /v1/raise-revision"
            );
        }
        Ok(())
    }

    /// Raises the feature level to [`REVISION_RAISE`] if the recovered data predates that level.
    /// Returns false if a reachable member does not allow it.
    ///
    /// Unlike in an upgrade, only a majority has to respond, because a restored cluster must be
    /// able to serve before all of its members have started.
    async fn reach_level(&self, members: Vec<u64>) -> Result<bool, Error> {
        if self.view.machine().level() >= REVISION_RAISE {
            return Ok(true);
        }

        let mut supporting = 0;
        for member in &members {
            match self.levels.fetch(*member).await {
                Some(support) if support.allowed >= REVISION_RAISE => supporting += 1,
                Some(_) => return Ok(false),
                None => {}
            }
        }
        if 2 * supporting <= members.len() {
            // Too few members have responded. The caller retries.
            return Err(Unavailable::TimedOut.into());
        }

        let raise = LevelRaise { level: REVISION_RAISE, members };
        self.writer.write_internal(command(Operation::LevelRaise(raise))).await?;
        if self.view.machine().level() < REVISION_RAISE {
            // The entry had no effect, because the membership changed concurrently.
            return Err(Unavailable::Busy.into());
        }
        Ok(true)
    }
}
