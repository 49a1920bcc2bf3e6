//! The log contains the entries of each leader together, ordered by term. Within one term,
//! openraft allows a member with a higher id to replace a leader with a lower one. A
//! leader is therefore identified by both term and id. No entry of a leader is applied after one of
//! its successor.

use std::collections::{BTreeMap, BTreeSet};

use super::{CheckContext, Invariant};

#[derive(Default)]
pub struct ElectionSafety {
    /// Term and id of the leader that wrote each entry, by index.
    writers: BTreeMap<u64, (u64, u64)>,
    /// Last index examined, by member and run.
    checked: BTreeMap<(usize, u64), u64>,
    leaders: BTreeSet<(u64, usize)>,
}

impl Invariant for ElectionSafety {
    fn name(&self) -> &'static str {
        "log entries are ordered by leader"
    }

    /// Records the current leaders, and checks the writer of each entry that a member has applied
    /// since the last step.
    fn check_step(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        for probe in context.running() {
            let leadership = *probe.handles.consensus.leadership().borrow();
            if leadership.is_leader {
                self.leaders.insert((leadership.term, probe.member));
            }

            let last = probe.applied;
            let checked = self.checked.entry((probe.member, probe.run)).or_insert(0);
            let from = *checked + 1;
            *checked = last.max(*checked);

            for index in from..=last {
                // Skips entries that were purged or replaced by a snapshot.
                let Some(id) = probe.wal.id(index) else { continue };
                self.record_writer(index, (id.term, id.node))?;
            }
        }
        Ok(())
    }

    fn leaders(&self) -> usize {
        self.leaders.len()
    }
}

impl ElectionSafety {
    /// Records the leader that wrote an entry, and checks its order against adjacent entries.
    /// `writer` is the leader's term and id, which must not decrease along the log.
    fn record_writer(&mut self, index: u64, writer: (u64, u64)) -> Result<(), String> {
        let before = self.writers.range(..index).next_back().map(|(index, writer)| (*index, *writer));
        let after = self.writers.range(index + 1..).next().map(|(index, writer)| (*index, *writer));
        self.writers.insert(index, writer);

        let ordered = before.is_none_or(|(_, before)| before <= writer)
            && after.is_none_or(|(_, after)| writer <= after);
        if ordered {
            return Ok(());
        }
        Err(format!("entry {index} was written by leader {writer:x?}, between {before:x?} and {after:x?}"))
    }
}
