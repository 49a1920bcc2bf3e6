//! The log contains the entries of each leader together, ordered by term. Within one term,
//! openraft allows a member with a higher id to replace a leader with a lower one. A
//! leader is therefore identified by both term and id. No entry of a leader is applied after one of
//! its successor.

use std::collections::{BTreeMap, BTreeSet};

use super::{Invariant, Scene};

#[derive(Default)]
pub struct ElectionSafety {
    /// Term and id of the leader that wrote each entry, by index.
    writers: BTreeMap<u64, (u64, u64)>,
    /// Last index examined, by member and run.
    looked: BTreeMap<(usize, u64), u64>,
    led: BTreeSet<(u64, usize)>,
}

impl Invariant for ElectionSafety {
    fn law(&self) -> &'static str {
        "log entries are ordered by leader"
    }

    fn look(&mut self, context: &Scene<'_>) -> Result<(), String> {
        for probe in context.living() {
            let leadership = *probe.desk.consensus.leadership().borrow();
            if leadership.here {
                self.led.insert((leadership.term, probe.member));
            }

            let last = probe.applied();
            let checked = self.looked.entry((probe.member, probe.life)).or_insert(0);
            let from = std::mem::replace(checked, last.max(*checked)) + 1;
            for index in from..=last {
                let Some(id) = probe.wal.id(index) else { continue };
                self.place(index, (id.term, id.node))?;
            }
        }
        Ok(())
    }

    fn leaders(&self) -> usize {
        self.led.len()
    }
}

impl ElectionSafety {
    fn place(&mut self, index: u64, writer: (u64, u64)) -> Result<(), String> {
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
