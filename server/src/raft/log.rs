//! openraft's log storage on our write-ahead log. Entries are readable when `append` returns, and
//! durable when the log's own thread reports it. Votes go through the same queue.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};

use bytes::Bytes;
use futures::{Stream, TryStreamExt, stream};
use openraft::EntryPayload;
use openraft::storage::{EntryResponder, IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use tenure_data::entry::Proposal;
use tenure_disk::wal::{self, Wal};
use tokio::sync::oneshot;

use super::codec;
use super::durable::{DurabilityRecorder, Durable};
use super::log_guard::LogGuard;
use super::own_vote::OwnVote;
use super::revocations::Revocations;
use super::sole_voter::SoleVoter;
use super::types::{Entry, LeaderTerm, LogId, TypeConfig, Vote};
use crate::runtime::simulation;

/// Maximum size of the entries that are read at once for a peer or for apply, in bytes. At least
/// one entry is read.
const READ_BYTES_MAX: u64 = 2 << 20;
/// Maximum number of entries that are read at once for apply.
const APPLY_ENTRIES_MAX: u64 = 4_096;
/// Size up to which commands may wait for apply in memory, instead of being read a second time.
const SMALL_COMMAND_BYTES: usize = 4 << 10;

#[derive(Clone)]
pub struct Log {
    wal: Wal,
    guard: LogGuard,
    recorder: DurabilityRecorder,
    own_vote: OwnVote,
    pub sole_voter: SoleVoter,
    pub revocations: Revocations,
}

impl Log {
    pub fn new(wal: Wal, sole_voter: SoleVoter, own_vote: OwnVote) -> Log {
        let vote = wal.vote().map(|vote| LeaderTerm { term: vote.term, member: vote.node });
        let recorder =
            DurabilityRecorder::new(wal.state().last.map_or(0, |id| id.index), vote.unwrap_or_default());
        let revocations = Revocations::new(sole_voter.member);
        Log { guard: LogGuard::new(wal.inspector()), wal, recorder, own_vote, sole_voter, revocations }
    }

    pub fn guard(&self) -> LogGuard {
        self.guard.clone()
    }

    /// Returns a handle that tells which entries and which vote are on this member's disk.
    pub fn durable(&self) -> Durable {
        self.recorder.durable()
    }

    /// Wakes the log writer after the currently runnable tasks have run, so that concurrent appends
    /// share one fsync.
    ///
    /// If `leads_others` is set, yields once more so that replication starts first, because the
    /// followers' writes take longest to complete.
    fn wake_writer(&self, leads_others: bool) {
        let wal = self.wal.clone();
        tokio::spawn(async move {
            if leads_others {
                tokio::task::yield_now().await;
            }
            wal.wake();
        });
    }

    /// Saves a vote, and waits until it is durable.
    async fn write_vote(&self, vote: wal::Vote) -> io::Result<()> {
        let (done, durable) = oneshot::channel();
        self.wal.save_vote(vote, move |outcome| {
            // Fails only if the member is stopping and no longer waits.
            let _ = done.send(outcome);
        });
        durable.await.map_err(|_| io::Error::other("the log was closed while a vote was being saved"))??;

        self.recorder.voted(LeaderTerm { term: vote.term, member: vote.node });
        Ok(())
    }

    /// Reads the commands of the first of these consecutive entries, up to [`READ_BYTES_MAX`].
    /// Returns the number of entries that can now be applied.
    ///
    /// openraft keeps up to 2,048 entries in memory before they are applied, whatever their size. With
    /// their commands, these could take gigabytes on a member whose store is behind.
    pub async fn load_commands(&self, entries: &mut [EntryResponder<TypeConfig>]) -> io::Result<usize> {
        let lacks_command = |(entry, _): &EntryResponder<TypeConfig>| match &entry.payload {
            EntryPayload::Normal(Proposal(command)) => command.is_empty(),
            _ => false,
        };
        let Some(complete) = entries.iter().position(lacks_command) else { return Ok(entries.len()) };

        let incomplete = &mut entries[complete..];
        let start = incomplete[0].0.log_id.index;
        let loaded = self.read(start..start + incomplete.len() as u64, READ_BYTES_MAX).await?;
        if loaded.first().is_none_or(|entry| entry.log_id != incomplete[0].0.log_id) {
            return Err(io::Error::other(format!("the committed entry {start} is no longer in the log")));
        }

        let count = loaded.len();
        for ((entry, _), loaded) in incomplete.iter_mut().zip(loaded) {
            assert_eq!(entry.log_id.index, loaded.log_id.index, "a command is loaded from its own entry");
            *entry = loaded;
        }
        Ok(complete + count)
    }

    /// Reads entries, on a blocking thread unless they are in memory.
    async fn read(&self, range: Range<u64>, bytes_max: u64) -> io::Result<Vec<Entry>> {
        let located = self.wal.locate(range, bytes_max);
        let in_memory = located.is_in_memory();
        let read =
            move || located.read()?.into_iter().map(|(id, bytes)| codec::decode_entry(id, bytes)).collect();
        if in_memory { read() } else { simulation::blocking(read).await.map_err(io::Error::other)? }
    }
}

/// Empties the commands of a batch, unless all are small. A small command beside a large one could
/// keep their common buffer alive.
fn without_large_commands(mut entries: Vec<Entry>) -> Vec<Entry> {
    let is_large = |entry: &Entry| match &entry.payload {
        EntryPayload::Normal(Proposal(command)) => command.len() > SMALL_COMMAND_BYTES,
        _ => false,
    };
    if !entries.iter().any(is_large) {
        return entries;
    }

    for entry in &mut entries {
        if let EntryPayload::Normal(command) = &mut entry.payload {
            *command = Proposal(Bytes::new());
        }
    }
    entries
}

/// Converts any range of log indexes to a half-open one.
fn to_index_range(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

impl RaftLogReader<TypeConfig> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        self.read(to_index_range(&range), u64::MAX).await
    }

    /// Streams the entries to apply, without large commands: see [`Log::load_commands`].
    async fn entries_stream<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> impl Stream<Item = io::Result<Entry>> + Send {
        let log = &*self;
        let Range { start, end } = to_index_range(&range);
        let first = log.wal.state().last_purged.map_or(start, |purged| start.max(purged.index + 1));

        let batches = stream::try_unfold(first, move |next| async move {
            if next >= end {
                return io::Result::Ok(None);
            }
            if next > first {
                tokio::task::yield_now().await;
            }

            let batch_end = end.min(next.saturating_add(APPLY_ENTRIES_MAX));
            let entries = log.read(next..batch_end, READ_BYTES_MAX).await?;
            // The byte limit may end a batch early, so continue after the last entry that was read.
            let Some(last) = entries.last() else { return Ok(None) };
            debug_assert!((next..batch_end).contains(&last.log_id.index));
            let resume_at = last.log_id.index + 1;
            Ok(Some((stream::iter(without_large_commands(entries).into_iter().map(Ok)), resume_at)))
        });
        batches.try_flatten()
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.wal.vote().map(codec::from_disk_vote))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read(start..end, READ_BYTES_MAX).await
    }
}

impl RaftLogStorage<TypeConfig> for Log {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let state = self.wal.state();
        Ok(LogState {
            last_purged_log_id: state.last_purged.map(codec::from_disk_id),
            last_log_id: state.last.map(codec::from_disk_id),
        })
    }

    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.own_vote.saving(*vote);
        let disk_vote = codec::to_disk_vote(vote);

        // The vote itself is durable already. A member that forgets who won has broken no promise, so
        // the result shares a sync with the leader's first entry.
        if vote.committed && self.wal.vote() == Some(wal::Vote { committed: false, ..disk_vote }) {
            self.wal.commit_vote();
        } else {
            self.write_vote(disk_vote).await?;
        }

        self.own_vote.saved(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.wal.save_committed(committed.as_ref().map(codec::to_disk_id));
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.wal.committed().map(codec::from_disk_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        // Memberships and revocations must be recorded before any other member can receive them.
        let encode = |entry: Entry| {
            if let EntryPayload::Membership(membership) = &entry.payload {
                self.sole_voter.on_membership(entry.log_id.committed_leader_id().node_id, membership);
            }
            self.revocations.record(&entry);
            (codec::to_disk_id(&entry.log_id), codec::encode_entry(&entry))
        };
        let entries: Vec<_> = entries.into_iter().map(encode).collect();

        let leads_others = entries.last().is_some_and(|(last, _)| self.sole_voter.leads_others(last.node));
        let on_durable = entries.last().map(|(last, _)| self.recorder.appended(last.index));
        let writer_idle = self.wal.append_without_wake(entries, move |outcome| {
            if let Some(on_durable) = on_durable {
                on_durable(outcome.is_ok());
            }
            callback.io_completed(outcome);
        });

        if writer_idle {
            self.wake_writer(leads_others);
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.guard.check_truncation(last.map_or(0, |id| id.index))?;

        // The truncation may remove the membership entry that made this member the sole voter.
        self.sole_voter.end();
        let on_durable = self.recorder.truncated(last.map_or(0, |id| id.index));
        self.wal.truncate_after(last.map(|id| id.index));
        // The log completes its operations in order, so this empty append reports when the
        // truncation is durable.
        self.wal.append(Vec::new(), move |outcome| on_durable(outcome.is_ok()));
        Ok(())
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        self.wal.purge(codec::to_disk_id(&upto));
        Ok(())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::path::Path;
    use std::sync::Arc;
    use std::time::Duration;

    use tenure_disk::FakeDisk;
    use tenure_disk::wal::{WalOptions, Workers};
    use tenure_proto::etcdserverpb::PutRequest;
    use tenure_proto::internal::{Command, command::Operation};

    use super::*;

    fn id(index: u64) -> wal::LogId {
        wal::LogId { term: 1, node: 1, index }
    }

    /// Returns a log with the entries 1 to 6, of which only the last ones are in memory.
    pub fn log(value_bytes: usize) -> Log {
        let options = WalOptions {
            workers: Workers::Caller,
            segment_bytes: 1 << 20,
            tail_bytes_max: 3 << 20,
            ..WalOptions::default()
        };
        let wal = Wal::open(Arc::new(FakeDisk::default()), Path::new("/wal"), options).unwrap();

        let put = PutRequest { value: vec![0; value_bytes].into(), ..PutRequest::default() };
        let payload =
            Proposal::encode(Command { operation: Some(Operation::Put(put)), ..Command::default() }, 0);
        wal.append((1..=6).map(|index| (id(index), payload.clone().into())).collect(), Result::unwrap);
        Log::new(wal, SoleVoter::new(1), OwnVote::new(Duration::ZERO))
    }

    #[tokio::test]
    async fn small_entries_wait_for_apply_with_their_commands() {
        let mut log = log(256);
        let stored = log.try_get_log_entries(1..7).await.unwrap();

        let streamed: Vec<_> = log.entries_stream(1..7).await.try_collect().await.unwrap();
        assert_eq!(streamed, stored);
    }

    #[tokio::test]
    async fn large_entries_wait_for_apply_without_their_commands() {
        let mut log = log(900 << 10);
        assert!(!log.wal.locate(1..2, READ_BYTES_MAX).is_in_memory());
        let stored = log.try_get_log_entries(1..7).await.unwrap();
        let loaded_indexes = |entries: &[EntryResponder<TypeConfig>]| -> Vec<u64> {
            let loaded = entries.iter().filter(|(entry, _)| stored.contains(entry));
            loaded.map(|(entry, _)| entry.log_id.index).collect()
        };

        let stream = log.entries_stream(1..7).await.map_ok(|entry| (entry, None));
        let mut entries: Vec<_> = stream.try_collect().await.unwrap();
        assert_eq!((entries.len(), loaded_indexes(&entries)), (6, vec![]));

        assert_eq!(log.load_commands(&mut entries).await.unwrap(), 2);
        assert_eq!(loaded_indexes(&entries), [1, 2]);

        log.wal.purge(id(3));
        let error = log.load_commands(&mut entries[2..]).await.unwrap_err();
        assert_eq!(error.to_string(), "the committed entry 3 is no longer in the log");
    }

    #[tokio::test]
    async fn truncation_of_committed_or_applied_entries_is_fatal() {
        for (committed, applied) in [(4, 2), (2, 4)] {
            let mut log = log(1);
            log.wal.save_committed(Some(id(committed)));
            log.guard.set_applied_at_start(applied);
            log.truncate_after(Some(codec::from_disk_id(id(4)))).await.unwrap();

            log.truncate_after(Some(codec::from_disk_id(id(3)))).await.unwrap_err();
            assert!(log.guard.failure().unwrap().contains("overwrite entry 4"));
            assert_eq!(log.wal.state().last, Some(id(4)));
        }
    }
}
