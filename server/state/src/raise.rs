//! Skips revisions after a recovery or a migration, so that fencing tokens keep rising.
//!
//! The highest revision of a lost cluster is unknown, and the wall clock is all that two restores
//! of one backup share. The new revision is therefore the time in microseconds since 1970. No
//! cluster overtakes that clock unless it averages a million revisions per second.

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
/// Times that a correct clock can show, in microseconds: from the year 2001 to 2223. They are well
/// below 2^53, up to which a double holds every integer.
const PLAUSIBLE_TIMES: std::ops::Range<i64> = 1_000_000_000_000_000..8_000_000_000_000_000;

/// The revision at which a cluster continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target {
    pub revision: Revision,
    /// False if the clock is implausible or behind the known revision, and was not used.
    pub from_clock: bool,
}

/// Chooses the revision at which a recovered cluster resumes: the wall clock in microseconds, or
/// `known` plus a fixed margin if the clock is implausible or not ahead of `known`.
pub fn target(known: Revision, unix_ms: u64) -> Target {
    let now_us = i64::try_from(unix_ms.saturating_mul(1_000)).unwrap_or(i64::MAX);
    let from_clock = PLAUSIBLE_TIMES.contains(&now_us) && now_us > known.0.saturating_add(1);
    let revision = if from_clock { now_us } else { known.0.saturating_add(MARGIN) };
    Target { revision: Revision(revision), from_clock }
}

/// Returns the number of revisions that an offline restore can skip after `known`. A revision that
/// was derived from the wall clock gets no margin, so that it stays behind the clock.
pub fn offline_margin(known: Revision) -> i64 {
    if known.0 < PLAUSIBLE_TIMES.start { MARGIN } else { 0 }
}

impl Machine {
    /// Skips to the requested revision if it is higher, and compacts there if requested.
    pub(crate) fn raise_revision(&mut self, raise: &RevisionRaise) -> Applied {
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
