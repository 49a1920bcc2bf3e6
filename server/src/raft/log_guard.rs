//! Stops a member whose log contradicts what it has acknowledged or committed. Raft assumes that
//! this cannot happen, and openraft does not check it. It does happen after a member has lost its
//! data or was started from an old copy.

use std::io;
use std::sync::{Arc, OnceLock};

use openraft::raft::AppendEntriesRequest;
use tenure_disk::wal::Inspector;

use super::codec;
use super::types::{LogId, TypeConfig, Vote};

const REPLACE_ADVICE: &str =
    "replace this member (tenure member replace), and start it with an empty --data-dir";

/// Checks a leader's requests against this member's log. Clones share the first failure.
#[derive(Clone)]
pub struct LogGuard {
    wal: Inspector,
    /// After a crash, the store may be ahead of the committed index in the log.
    applied_at_start: Arc<OnceLock<u64>>,
    failure: Arc<OnceLock<String>>,
    on_loss: Arc<OnceLock<Box<dyn Fn() + Send + Sync>>>,
}

impl LogGuard {
    pub fn new(wal: Inspector) -> LogGuard {
        LogGuard { wal, applied_at_start: Arc::default(), failure: Arc::default(), on_loss: Arc::default() }
    }

    pub fn set_applied_at_start(&self, index: u64) {
        self.applied_at_start.get_or_init(|| index);
    }

    /// Returns why this member must stop.
    pub fn failure(&self) -> Option<String> {
        self.failure.get().cloned()
    }

    pub fn on_lost_entries(&self, callback: impl Fn() + Send + Sync + 'static) {
        self.on_loss.get_or_init(|| Box::new(callback));
    }

    /// Returns whether `vote` is at least as recent as this member's own vote. The WAL records a
    /// vote before it is granted, so the result cannot miss a granted vote.
    pub fn is_current(&self, vote: &Vote) -> bool {
        self.wal.vote().is_none_or(|local| codec::from_disk_vote(local).leader_id <= vote.leader_id)
    }

    /// Checks that the log still has an entry that this member acknowledged to the current leader.
    /// A failed check is recorded in [`Self::failure`], which stops the member.
    pub fn check_acknowledged(&self, entry: &LogId) -> io::Result<()> {
        let last = self.wal.last().map(|id| id.index);
        if last >= Some(entry.index) && !self.differs(entry) {
            return Ok(());
        }

        if let Some(callback) = self.on_loss.get() {
            callback();
        }

        let message = format!(
            "the log has lost entry {}, which this member had acknowledged (it now ends at {}); the data directory was \
             emptied or replaced by an older copy, or the disk lost writes; {REPLACE_ADVICE}",
            entry.index,
            last.unwrap_or(0),
        );
        Err(self.fail(message))
    }

    /// Checks that a request of the current leader agrees with the committed entries. A failed
    /// check is recorded in [`Self::failure`], which stops the member.
    pub fn check_append(&self, request: &AppendEntriesRequest<TypeConfig>) -> io::Result<()> {
        let committed = self.committed();
        let ids = request.prev_log_id.iter().chain(request.entries.iter().map(|entry| &entry.log_id));

        // Logs that agree at one index agree at all earlier ones.
        match ids.take_while(|id| id.index <= committed).last() {
            Some(id) if self.differs(id) => Err(self.diverged(id.index)),
            _ => Ok(()),
        }
    }

    /// Checks that no entry after `last` is committed.
    pub fn check_truncation(&self, last: u64) -> io::Result<()> {
        if last < self.committed() { Err(self.diverged(last + 1)) } else { Ok(()) }
    }

    /// Returns the highest index known to be committed, according to the log or the store.
    fn committed(&self) -> u64 {
        let committed = self.wal.committed().map(|id| id.index);
        committed.max(self.applied_at_start.get().copied()).unwrap_or(0)
    }

    /// Returns whether the log has a different entry at this index. Entry 0 is exempt: each founder
    /// writes it under its own ID.
    fn differs(&self, entry: &LogId) -> bool {
        entry.index > 0 && self.wal.id(entry.index).is_some_and(|local| local != codec::to_disk_id(entry))
    }

    /// Records and returns the failure that the leader disagrees with the committed entry `index`.
    fn diverged(&self, index: u64) -> io::Error {
        let message = format!(
            "the leader would overwrite entry {index}, which is committed on this member; the leader was probably \
             elected by a member that had lost its data; this member may have the only copy of \
             acknowledged writes, so save them (tenure snapshot save --data-dir); then restore the \
             cluster from that file, or {REPLACE_ADVICE}"
        );
        self.fail(message)
    }

    /// Records `message` unless an earlier failure is recorded, and returns the recorded failure.
    fn fail(&self, message: String) -> io::Error {
        io::Error::other(self.failure.get_or_init(|| message).clone())
    }
}
