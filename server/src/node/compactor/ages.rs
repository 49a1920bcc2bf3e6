//! The ages of sampled revisions.
//!
//! Every member samples, and lets its samples age by its monotonic clock. The leader records its
//! samples in the replicated state, and the others adopt them. The wall clock is used once, at
//! start, for the time since the last record. So downtime counts, but a jump of a running member's
//! clock does not.
//!
//! A member whose wall clock is ahead when it starts can therefore shorten the history by as much.

use std::time::Duration;

use tenure_proto::internal::{RevisionAge, RevisionAges};
use tenure_state::{Machine, Revision};

use crate::runtime::clock::Clock;

/// Maximum number of samples. Beyond it, they are thinned out, which keeps history up to 1 % longer.
const SAMPLES_MAX: usize = 256;

pub struct Ages {
    /// The oldest first, with their ages at `updated_ms`.
    samples: Vec<RevisionAge>,
    updated_ms: u64,
    /// The last record in the state, and the last that this member proposed.
    seen: RevisionAges,
    proposed: RevisionAges,
}

impl Ages {
    /// Continues from the last record. One from the future counts as just written.
    pub fn resume(record: &RevisionAges, clock: &dyn Clock) -> Ages {
        let mut ages = Ages {
            samples: record.samples.clone(),
            updated_ms: clock.now_ms(),
            seen: record.clone(),
            proposed: RevisionAges::default(),
        };
        ages.add(clock.unix_ms().saturating_sub(record.unix_ms));
        ages
    }

    /// Brings the ages up to date, adopts another member's new record, and drops compacted samples.
    pub fn update(&mut self, machine: &Machine, clock: &dyn Clock) {
        self.advance(clock);

        let record = machine.revision_ages();
        if *record != self.seen {
            self.seen = record.clone();
            if *record != self.proposed {
                self.samples = record.samples.clone();
            }
        }
        self.samples.retain(|sample| sample.revision > machine.compacted().0);
    }

    /// Adds the current revision, if it is new.
    pub fn sample(&mut self, machine: &Machine, clock: &dyn Clock) {
        self.advance(clock);
        let revision = machine.revision().0;
        if revision > self.samples.last().map_or(machine.compacted().0, |last| last.revision) {
            self.samples.push(RevisionAge { revision, age_ms: 0 });
        }

        // Drop the sample whose loss leaves the smallest gap.
        let gap_ms = |at: &usize| self.samples[at - 1].age_ms.saturating_sub(self.samples[at + 1].age_ms);
        if self.samples.len() > SAMPLES_MAX
            && let Some(at) = (1..SAMPLES_MAX).min_by_key(gap_ms)
        {
            self.samples.remove(at);
        }
    }

    /// Returns the record to propose, or `None` if all history is compacted.
    pub fn record(&mut self, clock: &dyn Clock) -> Option<RevisionAges> {
        if self.samples.is_empty() {
            return None;
        }

        self.proposed = RevisionAges { unix_ms: clock.unix_ms(), samples: self.samples.clone() };
        Some(self.proposed.clone())
    }

    /// Returns the newest revision that is known to be at least this old.
    pub fn older_than(&self, age: Duration) -> Option<Revision> {
        let newest = self.samples.iter().rfind(|sample| Duration::from_millis(sample.age_ms) >= age);
        newest.map(|sample| Revision(sample.revision))
    }

    fn advance(&mut self, clock: &dyn Clock) {
        let now_ms = clock.now_ms();
        self.add(now_ms.saturating_sub(self.updated_ms));
        self.updated_ms = now_ms;
    }

    fn add(&mut self, elapsed_ms: u64) {
        for sample in &mut self.samples {
            sample.age_ms = sample.age_ms.saturating_add(elapsed_ms);
        }
    }
}
