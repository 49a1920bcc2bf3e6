//! What the clients and watchers observed agrees with the stored revisions. The harness checks
//! this, as it does for real servers: each request is applied at most once, responses are
//! linearizable, watches are complete, leases end with all their keys, and headers never go back.

use tenure_harness::history::check::{self, Guarantee, LeaseHeaders};
use tenure_harness::history::{Change, Event, FinalHistory, Recording};

use super::{CheckContext, Invariant};
use crate::history::{Commit, History};
use crate::watcher::Watcher;

/// Prefixes of the keys that change without a recorded request. Every change of another key needs
/// one.
const UNRECORDED_PREFIXES: &[&[u8]] = &[b"/_tenure/", b"once/", b"guarded/"];

#[derive(Default)]
pub struct ClientHistory {
    violated: Option<Guarantee>,
}

impl Invariant for ClientHistory {
    fn name(&self) -> &'static str {
        match self.violated {
            Some(Guarantee::AtMostOnce) => "each proposal is applied at most once",
            Some(Guarantee::Linearizability | Guarantee::Search) => "responses are linearizable",
            Some(Guarantee::Watch) => "watchers receive all events in order",
            Some(Guarantee::Lease) => "leases end as promised, with all their keys",
            Some(Guarantee::Header) => "revisions never decrease",
            Some(Guarantee::Agreement | Guarantee::Recovery) | None => "clients observe the stored history",
        }
    }

    fn check_final(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        let recording = Recording {
            operations: context.journal.recorder.read(|operations| operations.to_vec()),
            watches: context.watchers.iter().flat_map(Watcher::watches).collect(),
        };
        let verdict = check::all(&recording, &final_history(context.history), LeaseHeaders::Linearizable);

        let Some(finding) = verdict.findings.into_iter().next() else { return Ok(()) };
        self.violated = Some(finding.guarantee);
        Err(finding.message)
    }
}

fn final_history(history: &History) -> FinalHistory {
    let changes = history.revisions().map(|(revision, commit)| recorded_change(revision, commit));
    FinalHistory::new(changes.collect())
}

/// Returns a revision's events as a watch reports them, without those of unrecorded requests.
fn recorded_change(revision: i64, commit: &Commit) -> Change {
    let mut events = Vec::new();
    for event in &commit.events {
        let kv = &event.kv;
        if UNRECORDED_PREFIXES.iter().any(|prefix| kv.key.starts_with(prefix)) {
            continue;
        }

        if event.record_id.tombstone {
            events.push(Event::deletion(kv.key.clone(), revision));
        } else {
            events.push(Event::put(kv.clone()));
        }
    }
    Change { revision, events }
}
