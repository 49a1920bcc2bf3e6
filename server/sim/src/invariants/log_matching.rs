//! If two logs contain the same entry, all entries before it are the same too. No two members apply
//! different entries at the same index.

use std::collections::BTreeMap;

use tenure_disk::wal::{LogId, Wal};

use super::{CheckContext, Invariant, MemberProbe};

/// Interval between two comparisons of whole logs, in milliseconds.
const INTERVAL_MS: u64 = 100;

#[derive(Default)]
pub struct LogMatching {
    /// Applied entries, by index.
    applied: BTreeMap<u64, LogId>,
    /// Last index examined, by member and run.
    checked: BTreeMap<(usize, u64), u64>,
}

impl Invariant for LogMatching {
    fn name(&self) -> &'static str {
        "logs match"
    }

    /// Checks newly applied entries on every step, and compares the logs of all pairs of members
    /// every [`INTERVAL_MS`].
    fn check_step(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        for probe in context.running() {
            self.compare_applied(probe)?;
        }

        if !context.now_ms.is_multiple_of(INTERVAL_MS) {
            return Ok(());
        }

        let running: Vec<&MemberProbe> = context.running().collect();
        for (index, one) in running.iter().enumerate() {
            for other in &running[index + 1..] {
                compare(&one.wal, &other.wal).map_err(|error| {
                    format!("members {} and {}: {error}", one.member + 1, other.member + 1)
                })?;
            }
        }
        Ok(())
    }
}

impl LogMatching {
    /// Checks a member's newly applied entries against those applied at the same indexes before.
    fn compare_applied(&mut self, probe: &MemberProbe) -> Result<(), String> {
        let last = probe.applied;
        let checked = self.checked.entry((probe.member, probe.run)).or_insert(0);
        let from = *checked + 1;
        *checked = last.max(*checked);

        for index in from..=last {
            // Purged entries were compared when they were applied.
            let Some(id) = probe.wal.id(index) else { continue };
            let known = *self.applied.entry(index).or_insert(id);
            if known != id {
                let member = probe.member + 1;
                return Err(format!(
                    "entry {index} was applied as {known:?}, and as {id:?} by member {member}"
                ));
            }
        }
        Ok(())
    }
}

/// Checks that two logs agree on every entry before the last one that they have in common.
fn compare(one: &Wal, other: &Wal) -> Result<(), String> {
    let last_purged_index = |wal: &Wal| wal.state().last_purged.map_or(0, |id| id.index);
    let last_index = |wal: &Wal| wal.state().last.map_or(0, |id| id.index);
    let overlap_start = last_purged_index(one).max(last_purged_index(other));
    let overlap_end = last_index(one).min(last_index(other));

    // Scan backwards. The logs may differ at their ends, but not below the highest match.
    let mut matched = None;
    for index in (overlap_start..=overlap_end).rev() {
        let (Some(id), Some(other_id)) = (one.id(index), other.id(index)) else { continue };
        if id == other_id {
            matched.get_or_insert(index);
        } else if let Some(matched) = matched {
            return Err(format!(
                "the logs match at index {matched}, but have {id:?} and {other_id:?} before it"
            ));
        }
    }
    Ok(())
}
