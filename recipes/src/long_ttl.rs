//! Remembers the locks and elections that were granted under a long TTL in the last week. A backup
//! may lack their latest holder, who then outlasts the wait of a recovery, so the recovery withholds
//! these names for that TTL.
//!
//! A *note* is an empty key with the name and the TTL. The notes of one day share a lease, so a name
//! costs one write per day however often it is granted.

use tenure_proto::etcdserverpb::PutRequest;

use crate::key::{ROOT, derived_lease};
use crate::layout::InternalKey;
use crate::primitives::{Failure, Primitives, shared_timer_lease};
use crate::reads::{Freshness, Reads};
use crate::step::Step;
use crate::{election, lock};

/// Minimum time for which a recovery waits, in seconds. It covers the default TTLs of etcd's sessions
/// and of Patroni. A TTL up to it needs no note.
pub const RECOVERY_WAIT_MIN_S: i64 = 60;
/// Number of notes beyond which further names share the note of [`Subject::Others`].
pub const NOTES_MAX: usize = 2_000;
const DAY_S: i64 = 86_400;
/// The TTL of a day's lease, with which each of its notes lasts for at least a week.
const LEASE_TTL_S: i64 = 8 * DAY_S;
const KIND: &str = "long-ttl";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    Lock(String),
    Election(String),
    /// The names that found no room.
    Others,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Note {
    pub subject: Subject,
    pub ttl_s: i64,
}

/// Returns the range of all notes.
pub fn all() -> (Vec<u8>, Vec<u8>) {
    ROOT.below(&[KIND])
}

impl Subject {
    /// Returns the lock or election that a write of `key` grants, if that is a holder key.
    pub fn of_holder_key(key: &[u8]) -> Option<Subject> {
        match InternalKey::parse(key).filter(InternalKey::is_holder)? {
            InternalKey::Lock(name, _) => Some(Subject::Lock(name)),
            InternalKey::Election(name, _) => Some(Subject::Election(name)),
            _ => None,
        }
    }

    /// Returns the range of the subject's notes, which are ordered by their TTLs.
    pub fn notes(&self) -> (Vec<u8>, Vec<u8>) {
        match self {
            Subject::Lock(name) => ROOT.below(&[KIND, "lock", name]),
            Subject::Election(name) => ROOT.below(&[KIND, "election", name]),
            Subject::Others => ROOT.below(&[KIND, "others"]),
        }
    }

    /// Returns the writes that keep the subject from being granted while `lease` lasts. `read` returns
    /// the value of a key. No other write may be in progress.
    pub fn withhold(
        &self,
        lease: i64,
        ttl_s: i64,
        read: impl Fn(&[u8]) -> Option<Vec<u8>>,
    ) -> Vec<PutRequest> {
        match self {
            Subject::Lock(name) => lock::delay::imposed(name, lease, ttl_s, read),
            Subject::Election(name) => vec![election::recovery_delay(name, lease)],
            Subject::Others => Vec::new(),
        }
    }
}

impl Note {
    pub fn key(&self) -> Vec<u8> {
        let (prefix, _) = self.subject.notes();
        [prefix, format!("{:010}", self.ttl_s).into_bytes()].concat()
    }

    pub fn parse(key: &[u8]) -> Option<Note> {
        ROOT.parse(key, Note::from_segments)
    }

    fn from_segments(segments: &[&str]) -> Option<Note> {
        let (subject, ttl_s) = match *segments {
            [KIND, "lock", name, ttl_s] => (Subject::Lock(name.to_owned()), ttl_s),
            [KIND, "election", name, ttl_s] => (Subject::Election(name.to_owned()), ttl_s),
            [KIND, "others", ttl_s] => (Subject::Others, ttl_s),
            _ => return None,
        };
        Some(Note { subject, ttl_s: ttl_s.parse().ok()? })
    }

    /// Returns whether the note has to be written at `unix_ms`. `stored` returns the keys in a range,
    /// each with its lease.
    pub fn is_due(&self, unix_ms: i64, stored: impl Fn((Vec<u8>, Vec<u8>)) -> Vec<(Vec<u8>, i64)>) -> bool {
        let mut notes = stored(self.subject.notes());
        if notes.is_empty() {
            notes = stored(Subject::Others.notes());
        }

        let today = derived_lease(&[KIND.as_bytes(), &day(unix_ms)]);
        let covers = |key: &[u8]| Note::parse(key).is_some_and(|note| note.ttl_s >= self.ttl_s);
        !notes.iter().any(|(key, lease)| *lease == today && covers(key))
    }

    /// Stores the note on the lease of the day of `unix_ms`, in place of those with shorter TTLs.
    pub async fn write(mut self, primitives: &impl Primitives, unix_ms: i64) -> Result<(), Failure> {
        let reads = Reads::default().count(self.subject.notes()).count(all());
        let counts = reads.run(primitives, Freshness::Serializable).await?.counts;
        if matches!(counts[..], [0, all] if all >= NOTES_MAX) {
            self.subject = Subject::Others;
        }

        let parts: [&[u8]; 2] = [KIND.as_bytes(), &day(unix_ms)];
        let lease = shared_timer_lease(primitives, &parts, LEASE_TTL_S).await?;

        let mut step = Step::default();
        step.delete_range((self.subject.notes().0, self.key()));
        step.touch(self.key(), lease);
        step.commit(primitives).await.map(drop)
    }
}

/// Returns the number of the day, as a part of its lease's ID.
fn day(unix_ms: i64) -> [u8; 8] {
    (unix_ms / (DAY_S * 1_000)).to_be_bytes()
}
