//! Tracks how far this member's own log is durable, and its vote. A quorum may commit an entry
//! before it is on this member's disk, so the apply task waits here for it. Otherwise the store
//! could keep the effects of an entry that a crash then removes from the log, and the log would end
//! before the state. This module handles indexes and completions, not files.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::types::LeaderTerm;

/// Lets the Raft log record what it has written and when that becomes durable. Clones share their state.
#[derive(Clone)]
pub struct DurabilityRecorder {
    /// Number of truncations so far.
    truncations: Arc<Mutex<u64>>,
    /// Number of truncations that are not durable yet.
    pending_truncations: watch::Sender<usize>,
    reached: watch::Sender<DurableIndex>,
    vote: Arc<Mutex<LeaderTerm>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DurableIndex {
    /// All entries up to this index.
    Index(u64),
    /// The log failed. Entries that are not durable by now will not become so in this process.
    Broken,
}

/// The waiting side.
#[derive(Clone)]
pub struct Durable {
    pending_truncations: watch::Receiver<usize>,
    reached: watch::Receiver<DurableIndex>,
    vote: Arc<Mutex<LeaderTerm>>,
}

impl DurabilityRecorder {
    /// Creates a recorder. `last` is the index of the last entry found when the log was opened, and
    /// `vote` the vote found there.
    pub fn new(last: u64, vote: LeaderTerm) -> DurabilityRecorder {
        let reached = watch::Sender::new(DurableIndex::Index(last));
        let pending_truncations = watch::Sender::new(0);
        DurabilityRecorder {
            truncations: Arc::default(),
            pending_truncations,
            reached,
            vote: Arc::new(Mutex::new(vote)),
        }
    }

    pub fn durable(&self) -> Durable {
        let pending_truncations = self.pending_truncations.subscribe();
        let reached = self.reached.subscribe();
        Durable { pending_truncations, reached, vote: self.vote.clone() }
    }

    /// Records that this vote is on the disk.
    pub fn voted(&self, vote: LeaderTerm) {
        let mut last = self.vote.lock();
        *last = vote.max(*last);
    }

    /// Registers an append of entries up to index `last`. Returns a callback to invoke with whether
    /// the write succeeded. Callbacks must be invoked in the order of their appends.
    pub fn appended(&self, last: u64) -> impl FnOnce(bool) + Send + 'static {
        let recorder = self.clone();
        let truncations_before = *self.truncations.lock();

        move |is_written| {
            let truncations = recorder.truncations.lock();
            // Ignore an append from before a truncation: `last` may now be a different entry.
            if is_written && *truncations != truncations_before {
                return;
            }

            recorder.reached.send_if_modified(|reached| {
                let next = match *reached {
                    DurableIndex::Index(index) if is_written => DurableIndex::Index(index.max(last)),
                    DurableIndex::Index(_) | DurableIndex::Broken => DurableIndex::Broken,
                };
                std::mem::replace(reached, next) != next
            });
        }
    }

    /// Registers a truncation of the entries after `last`, and immediately lowers the durable index
    /// to at most `last`. Returns a callback to invoke with whether the truncation was made
    /// durable. The truncation is pending until then, and a failure marks the log as broken.
    pub fn truncated(&self, last: u64) -> impl FnOnce(bool) + Send + 'static {
        self.pending_truncations.send_modify(|count| *count += 1);

        let mut truncations = self.truncations.lock();
        *truncations += 1;
        self.reached.send_if_modified(|reached| match reached {
            DurableIndex::Index(index) if *index > last => {
                *index = last;
                true
            }
            DurableIndex::Index(_) | DurableIndex::Broken => false,
        });
        drop(truncations);

        let recorder = self.clone();
        move |is_written| {
            if !is_written {
                recorder.reached.send_replace(DurableIndex::Broken);
            }
            recorder.pending_truncations.send_modify(|count| *count -= 1);
        }
    }
}

impl Durable {
    /// Returns this member's last durable vote. The member never accepts an earlier leader again,
    /// even after a restart.
    pub fn vote(&self) -> LeaderTerm {
        *self.vote.lock()
    }

    /// Waits until all entries up to `index` are durable.
    ///
    /// # Errors
    /// Fails if a write to the log has failed.
    pub async fn wait(&mut self, index: u64) -> io::Result<()> {
        let reached = self.reached.wait_for(|reached| match reached {
            DurableIndex::Index(durable) => *durable >= index,
            DurableIndex::Broken => true,
        });

        match reached.await.map(|reached| *reached) {
            Ok(DurableIndex::Index(_)) => Ok(()),
            Ok(DurableIndex::Broken) | Err(_) => {
                Err(io::Error::other(format!("the log failed before entry {index} was durable")))
            }
        }
    }

    /// Waits until all pending log truncations are durable.
    ///
    /// # Errors
    /// Fails if a write to the log has failed, as truncated entries may then reappear.
    pub async fn wait_for_truncations(&mut self) -> io::Result<()> {
        let all_completed = self.pending_truncations.wait_for(|count| *count == 0).await.is_ok();
        if all_completed && *self.reached.borrow() != DurableIndex::Broken {
            return Ok(());
        }
        Err(io::Error::other("the log failed before a truncation was durable"))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    /// Results with which the log completes an operation.
    const WRITTEN: bool = true;
    const FAILED: bool = false;

    /// Returns whether waiting for `index` succeeds, or `None` if it would block.
    fn is_durable(durable: &Durable, index: u64) -> Option<bool> {
        durable.clone().wait(index).now_or_never().map(|result| result.is_ok())
    }

    #[test]
    fn entry_is_durable_after_its_write_completes() {
        let recorder = DurabilityRecorder::new(3, LeaderTerm::default());
        let durable = recorder.durable();
        let first = recorder.appended(5);
        let second = recorder.appended(6);
        assert_eq!((is_durable(&durable, 3), is_durable(&durable, 4)), (Some(true), None));

        first(WRITTEN);
        assert_eq!((is_durable(&durable, 5), is_durable(&durable, 6)), (Some(true), None));

        second(WRITTEN);
        assert_eq!(is_durable(&durable, 6), Some(true));
    }

    #[test]
    fn write_from_before_a_truncation_is_ignored() {
        let recorder = DurabilityRecorder::new(3, LeaderTerm::default());
        let durable = recorder.durable();
        let old = recorder.appended(9);
        recorder.truncated(4)(WRITTEN);
        let new = recorder.appended(8);

        old(WRITTEN);
        assert_eq!(is_durable(&durable, 5), None);

        new(WRITTEN);
        assert_eq!((is_durable(&durable, 8), is_durable(&durable, 9)), (Some(true), None));

        recorder.truncated(6)(WRITTEN);
        assert_eq!((is_durable(&durable, 6), is_durable(&durable, 7)), (Some(true), None));
    }

    #[test]
    fn truncation_wait_covers_all_pending_truncations() {
        let recorder = DurabilityRecorder::new(9, LeaderTerm::default());
        let is_truncated =
            || recorder.durable().wait_for_truncations().now_or_never().map(|result| result.is_ok());
        assert_eq!(is_truncated(), Some(true));

        let first = recorder.truncated(7);
        let second = recorder.truncated(5);
        first(WRITTEN);
        assert_eq!(is_truncated(), None);

        second(WRITTEN);
        assert_eq!(is_truncated(), Some(true));

        recorder.truncated(3)(FAILED);
        assert_eq!(is_truncated(), Some(false));
    }

    #[test]
    fn log_failure_is_permanent() {
        let recorder = DurabilityRecorder::new(3, LeaderTerm::default());
        let durable = recorder.durable();
        let failed = recorder.appended(4);
        let late = recorder.appended(5);

        failed(FAILED);
        late(WRITTEN);

        assert_eq!(is_durable(&durable, 4), Some(false));
        drop(recorder);
    }
}
