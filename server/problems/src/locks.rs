//! The rule for locks.

use std::collections::BTreeMap;

use tenure_proto::tenure::v1::LockQueued;

use super::{Code, PATIENCE_MS, Problem};

#[derive(Default)]
pub(super) struct Locks {
    /// The time at which each lock's first waiter with a time limit arrived.
    waits: BTreeMap<String, i64>,
}

impl Locks {
    pub fn has_waiter(&self, name: &str) -> bool {
        self.waits.contains_key(name)
    }

    /// A waiter without a time limit is a standby, which may wait for months.
    pub fn add_waiter(&mut self, name: &str, waiter: &LockQueued) {
        if waiter.has_deadline {
            self.waits.insert(name.to_owned(), waiter.since_unix_ms);
        }
    }

    pub fn problems(&self, now_unix_ms: i64) -> impl Iterator<Item = Problem> {
        self.waits.iter().filter_map(move |(name, &since)| {
            let waited_ms = now_unix_ms.saturating_sub(since);
            (since > 0 && waited_ms >= PATIENCE_MS).then(|| {
                let predicate = format!("has kept a client waiting for {} minutes", waited_ms / 60_000);
                Problem::new(Code::LockLongWait, name, predicate).since(since)
            })
        })
    }
}
