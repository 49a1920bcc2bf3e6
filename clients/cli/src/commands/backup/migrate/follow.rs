//! Copies the source's changes after the initial copy, until the cutover. The changes of one
//! revision are copied in one transaction, up to 128 keys and 1 MiB.

use std::time::Duration;

use tenure_client::proto::mvccpb::Event;
use tenure_client::proto::mvccpb::event::EventType;
use tenure_client::{Change, Watch};

use super::copy::Migration;
use super::source::{RESERVED, ScanError, Source, latest_revision};
use super::target::Writer;
use crate::failure::Failure;
use crate::output::progress::StatusLine;
use crate::output::warn;
use crate::signals::{self, Signals};

/// Time to wait for further changes that can share a transaction.
const BATCH_WINDOW: Duration = Duration::from_millis(1);
const BATCH_CHANGES_MAX: usize = 128;
/// Silence after which the source is assumed to have sent all its changes. Progress notifications
/// are not used, because etcd before 3.5.8 sends them too early. The final comparison detects any
/// change that was missed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason why following ended.
pub enum FollowOutcome {
    /// Everything is written up to this revision, which was the source's newest at the cutover.
    Until(i64),
    /// The target has missed changes for this reason, so the copy must be repeated.
    Incomplete(&'static str),
}

impl Migration {
    /// Replicates the source's changes after `revision` to the target, up to the cutover revision.
    ///
    /// The cutover revision is the source's latest revision when the first signal arrives, or at
    /// the time of this call if `until_caught_up` is set. A signal during the cutover is an error.
    /// Returns [`FollowOutcome::Incomplete`] if the target misses changes before the cutover.
    pub async fn follow(
        &self,
        revision: i64,
        until_caught_up: bool,
        signals: &mut Signals,
    ) -> Result<FollowOutcome, Failure> {
        let Source::Live(client) = &self.source else { return Ok(FollowOutcome::Until(revision)) };
        let mut watch = client.watch(&self.range.start).to(&self.range.end).from(revision + 1).await?;
        let mut writer = Writer::new(self.target.clone());
        let status = StatusLine::start("following");
        let mut cutover_revision =
            if until_caught_up { Some(latest_revision(client, &self.range).await?) } else { None };
        let mut replicated = revision;

        loop {
            if let Some(cutover_revision) = cutover_revision
                && replicated >= cutover_revision
            {
                return Ok(FollowOutcome::Until(cutover_revision));
            }

            let change = tokio::select! {
                biased;
                signal = signals.next() => {
                    if cutover_revision.is_some() {
                        return Err(interrupted(signals::name(signal)));
                    }
                    warn(&format!("received {}: cutting over", signals::name(signal)));
                    cutover_revision = Some(latest_revision(client, &self.range).await?);
                    continue;
                }
                // The lost copy took its keys with it, and no watch event would restore them.
                () = self.leases.lost(), if cutover_revision.is_none() => {
                    return Ok(FollowOutcome::Incomplete("a lease expired at the target but not at the source"));
                }
                change = watch.next() => change,
                // Revisions that change only keys outside the range produce no watch events.
                () = tokio::time::sleep(IDLE_TIMEOUT), if cutover_revision.is_some() => {
                    return Ok(FollowOutcome::Until(cutover_revision.unwrap_or(replicated)));
                }
            };

            let result = match change {
                Ok(change) => self.write_batch(change, &mut watch, &mut writer, cutover_revision).await,
                Err(error) => Err(error.into()),
            };
            match result {
                Ok(reached_revision) => replicated = reached_revision,
                Err(ScanError::Compacted) => {
                    // Copying again would erase what only the target still has.
                    if latest_revision(client, &self.range).await? < replicated {
                        let text =
                            "the source has lost data, as its revision went back; the target keeps its copy";
                        return Err(Failure::failed(text));
                    }
                    // A cutover that has begun continues: its comparison finds what is missing.
                    if let Some(cutover_revision) = cutover_revision {
                        return Ok(FollowOutcome::Until(cutover_revision));
                    }
                    let reason = "the source compacted changes that were not replicated yet";
                    return Ok(FollowOutcome::Incomplete(reason));
                }
                Err(ScanError::Failed(failure)) => return Err(failure),
            }
            status.set_message(&self.progress_message(replicated, &writer));
        }
    }

    /// Returns the status line for a target that has reached the source's revision `replicated`.
    fn progress_message(&self, replicated: i64, writer: &Writer) -> String {
        let puts = writer.written.puts;
        let deletes = writer.written.deletes;
        let leases = self.leases.count();
        format!(
            "revision {replicated}, written since the copy: {puts}, removed: {deletes}, leases: \
             {leases}; press Ctrl-C to cut over"
        )
    }

    /// Writes `change` to the target, batched with the changes that follow immediately on `watch`.
    /// Returns the source revision that the target has reached, at most `cutover_revision`.
    async fn write_batch(
        &self,
        mut change: Change,
        watch: &mut Watch,
        writer: &mut Writer,
        cutover_revision: Option<i64>,
    ) -> Result<i64, ScanError> {
        let mut batch_size = 0;
        let reached = loop {
            let revision = change.revision;
            if let Some(cutover_revision) = cutover_revision
                && revision > cutover_revision
            {
                break cutover_revision;
            }

            batch_size += change.events.len();
            self.queue_events(writer, change.events).await?;
            if batch_size >= BATCH_CHANGES_MAX {
                break revision;
            }
            match tokio::time::timeout(BATCH_WINDOW, watch.next()).await {
                Ok(next) => change = next?,
                Err(_) => break revision,
            }
        };

        writer.flush().await?;
        Ok(reached)
    }

    /// Queues the events of one revision in `writer`, after copying their leases.
    async fn queue_events(&self, writer: &mut Writer, events: Vec<Event>) -> Result<(), Failure> {
        let lease = |event: &Event| event.kv.as_ref().map_or(0, |pair| pair.lease);
        self.leases.copy_missing(events.iter().map(lease)).await?;
        writer.reserve_batch(events.len()).await?;

        for event in events {
            let is_put = event.r#type() == EventType::Put;
            let pair = event.kv.unwrap_or_default();
            if pair.key.starts_with(RESERVED) {
                continue;
            }
            match self.leases.target_id(pair.lease) {
                Some(lease) if is_put => writer.put(pair, lease).await?,
                // A put whose lease has expired is treated as a deletion.
                None | Some(_) => writer.delete(pair.key).await?,
            }
        }
        Ok(())
    }
}

pub fn interrupted(signal: &str) -> Failure {
    Failure::failed(format!("interrupted by {signal}; the copied data is kept; rerun with --again to finish"))
}
