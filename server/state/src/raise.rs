//! Skips revisions after a recovery or a migration, and before the first grant of each Raft term,
//! so that fencing tokens keep rising.
//!
//! The highest revision of a lost cluster is unknown, and the wall clock is all that two restores
//! of one backup share. The new revision is therefore a time, in *ticks* of 10 µs since 2026. No
//! cluster overtakes that clock unless it averages 100,000 revisions per second. Ticks have at most
//! 14 digits until September 2057, which is all that Lua's JSON encoders write.
//!
//! If the clock is implausible or behind the known revision, a recovery skips a fixed margin and a
//! grant skips nothing, with a warning. A clock that is behind only the lost revisions goes
//! unnoticed.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use bytes::Bytes;
use tenure_proto::internal::RevisionRaise;

use crate::change::{Effect, Write};
use crate::machine::Machine;
use crate::outcome::{Applied, Refusal, Response};
use crate::revision::Revision;
use crate::{level, stored};

/// Highest revision that an operator may ask for. It leaves room for any number of later writes.
pub const REQUESTED_MAX: Revision = Revision(i64::MAX / 2);
/// Number of revisions to skip without the help of a clock.
const MARGIN: i64 = 1_000_000_000;
/// Start of the ticks, 2026-01-01 UTC, in milliseconds since 1970.
const TICKS_START_MS: u64 = 1_767_225_600_000;
/// Ticks that a correct clock can show. The first hours are left to the margin.
pub const TICKS: Range<i64> = 2 * MARGIN..100_000_000_000_000;
/// Microseconds since 1970 that a correct clock can show: from the year 2001 to 2223. They are well
/// below 2^53, up to which a double holds every integer.
pub const MICROSECONDS: Range<i64> = 1_000_000_000_000_000..8_000_000_000_000_000;

/// The way in which a cluster chooses its next revision: the value of `--revision-skip`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Skip {
    /// Ticks, or microseconds if the known revision already has their size.
    Clock,
    Microseconds,
    /// A fixed number of revisions, for clients that keep revisions in 32 bits.
    By(i64),
}

impl FromStr for Skip {
    type Err = String;

    fn from_str(text: &str) -> Result<Skip, String> {
        match (text, text.parse()) {
            ("clock", _) => Ok(Skip::Clock),
            ("microseconds", _) => Ok(Skip::Microseconds),
            (_, Ok(count)) if (1..TICKS.end).contains(&count) => Ok(Skip::By(count)),
            _ => Err(format!("expected clock, microseconds, or a number from 1 to {}", TICKS.end - 1)),
        }
    }
}

impl fmt::Display for Skip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Skip::Clock => f.write_str("clock"),
            Skip::Microseconds => f.write_str("microseconds"),
            Skip::By(count) => write!(f, "{count}"),
        }
    }
}

/// The revision at which a cluster continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target {
    pub revision: Revision,
    /// False if a fixed number was skipped, so that a second recovery of the same data would choose
    /// the same revision.
    pub from_clock: bool,
}

/// Chooses the revision at which a recovered cluster resumes. A clock that is implausible, or not
/// ahead of `known`, is replaced by a fixed margin.
pub fn target(known: Revision, unix_ms: u64, skip: Skip) -> Target {
    let skipping = |count| Target { revision: Revision(known.0.saturating_add(count)), from_clock: false };
    let now = match skip {
        Skip::By(count) => return skipping(count),
        Skip::Clock if known.0 < MICROSECONDS.start => ticks(unix_ms),
        Skip::Clock | Skip::Microseconds => microseconds(unix_ms),
    };

    match now {
        Some(now) if now > known.0.saturating_add(1) => Target { revision: Revision(now), from_clock: true },
        _ => skipping(MARGIN),
    }
}

/// Returns whether `revision` follows the clock, but a recovery at `unix_ms` could not exceed it by that.
pub fn is_ahead_of_clock(revision: Revision, unix_ms: u64, skip: Skip) -> bool {
    /// Time by which this clock may be behind the one that has raised the revision.
    const SKEW_MS: u64 = 60_000;

    let scale = if skip == Skip::Microseconds { skip } else { Skip::Clock };
    revision.0 >= TICKS.start && !target(revision, unix_ms.saturating_add(SKEW_MS), scale).from_clock
}

/// Converts a time to ticks. Returns `None` if it is implausible.
fn ticks(unix_ms: u64) -> Option<i64> {
    let ticks = unix_ms.checked_sub(TICKS_START_MS)?.checked_mul(100)?;
    i64::try_from(ticks).ok().filter(|ticks| TICKS.contains(ticks))
}

/// Converts a time to microseconds. Returns `None` if it is implausible.
fn microseconds(unix_ms: u64) -> Option<i64> {
    i64::try_from(unix_ms.checked_mul(1_000)?).ok().filter(|now| MICROSECONDS.contains(now))
}

/// Returns the number of revisions that an offline restore skips after `known`, in case an earlier
/// version starts on it. A revision in microseconds gets no margin, so that it stays behind the
/// clock.
pub fn offline_margin(known: Revision) -> i64 {
    if known.0 < MICROSECONDS.start { MARGIN } else { 0 }
}

impl Machine {
    /// Skips to the requested revision if it is higher, and compacts there if requested.
    pub(crate) fn raise_revision(&mut self, raise: &RevisionRaise, term: u64) -> Applied {
        if self.level() < level::REVISION_RAISE {
            return self.refused(Refusal::UnknownCommand);
        }

        let mut effects = Vec::new();
        let mut writes = Vec::new();
        if raise.completes_restore {
            // The entry may be proposed more than once, but a restore raises the revision once.
            if self.restore_completed {
                return self.succeeded(Response::RevisionRaised, effects, writes);
            }
            self.restore_completed = true;
            let key = Bytes::from_static(stored::RESTORE_COMPLETED);
            writes.push(Write::Meta { key, value: Some(Bytes::new()) });
        }

        let revision = Revision(raise.revision).max(self.revision());
        if self.level() >= level::CLOCK_TOKENS {
            writes.push(self.record_skip(revision, term));
        }
        if revision > self.revision() {
            self.set_revision(revision);
            effects.push(Effect::RevisionRaised { revision });
        }
        if raise.compact {
            let physical = false;
            let compaction = self.compact(revision, physical);
            effects.extend(compaction.effects);
        }
        self.succeeded(Response::RevisionRaised, effects, writes)
    }
}
