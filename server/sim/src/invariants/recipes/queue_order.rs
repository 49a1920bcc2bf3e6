//! A lock is granted to the head of its queue, and never to a request that was made after another one
//! had joined the queue. Only an upgrade passes the waiters.

use std::collections::BTreeMap;

use tenure_proto::tenure::v1::LockQueued;

use super::replay::{Change, INTERNAL, Replay, decode, segments};
use super::{CheckContext, Invariant};

#[derive(Default)]
pub struct QueueOrder {
    replay: Replay,
    /// The waiters that each grant has left in the queue, by name and token: the oldest one's key and
    /// revision.
    passed: BTreeMap<(String, i64), (String, i64)>,
    checked_holdings: usize,
}

impl Invariant for QueueOrder {
    fn name(&self) -> &'static str {
        "queues keep their order"
    }

    fn check_step(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        self.replay.advance(context.history, |change| check_grants(change, &mut self.passed))?;

        let holdings = &context.applications.holdings;
        for holding in &holdings[self.checked_holdings..] {
            let Some((waiter, revision)) = self.passed.get(&(holding.name.clone(), holding.token)) else {
                continue;
            };
            let joined = context.history.at(*revision).map(|commit| commit.applied_at);
            if joined.is_some_and(|joined| joined < holding.requested) {
                return Err(format!("{holding:?} passed {waiter}, which had joined at {joined:?}"));
            }
        }
        self.checked_holdings = holdings.len();
        Ok(())
    }
}

fn check_grants(
    change: &Change<'_>,
    passed: &mut BTreeMap<(String, i64), (String, i64)>,
) -> Result<(), String> {
    for (key, _) in change.created() {
        let ["lock", name, "holder" | "upgraded", session, owner] = segments(key)[..] else { continue };
        let own_key = |role: &str| {
            let prefix = format!("{INTERNAL}lock/{name}/{role}/");
            let suffix = format!("/{session}/{owner}");
            change.deleted.keys().find(|key| key.starts_with(&prefix) && key.ends_with(&suffix))
        };
        if own_key("holder").or(own_key("upgraded")).is_some() {
            continue;
        }

        let queue = format!("{INTERNAL}lock/{name}/queue/");
        let waiters: Vec<_> =
            change.kept(&queue).filter(|(_, kv)| !decode::<LockQueued>(kv).leaving).collect();
        if let Some((head, _)) = waiters.first()
            && own_key("queue").is_none_or(|own| *head < own)
        {
            return Err(format!("{key} was granted before {head}"));
        }

        let oldest = waiters.iter().min_by_key(|(_, kv)| kv.create_revision);
        let grant = (name.to_owned(), change.revision);
        passed.extend(oldest.map(|(waiter, kv)| (grant, ((*waiter).clone(), kv.create_revision))));
    }
    Ok(())
}
