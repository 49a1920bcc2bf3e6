//! A token is the revision of one stored grant, and a holder has a greater token than each conflicting
//! one that acted before it. Epochs count the terms.

use std::collections::BTreeMap;

use super::exclusion::conflict;
use super::replay::{Change, Replay, held_name, segments};
use super::{CheckContext, Invariant, is_due};
use crate::applications::Holding;

#[derive(Default)]
pub struct Tokens {
    replay: Replay,
    stored: StoredGrants,
    /// Number of holdings that were compared with all earlier ones.
    checked: usize,
}

#[derive(Default)]
struct StoredGrants {
    /// By name and token.
    holder_keys: BTreeMap<(String, i64), String>,
    epochs: BTreeMap<String, i64>,
}

impl Invariant for Tokens {
    fn name(&self) -> &'static str {
        "tokens grow, and identify one grant"
    }

    fn check_step(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        self.replay.advance(context.history, |change| self.stored.add(change))?;
        if is_due(context) { self.check_final(context) } else { Ok(()) }
    }

    fn check_final(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        let record = context.applications;
        for (index, holding) in record.holdings.iter().enumerate().skip(self.checked) {
            let stored = self.stored.holder_keys.get(&(holding.name.clone(), holding.token));
            if stored.is_none_or(|key| key.as_bytes() != holding.holder_key) {
                return Err(format!("the token of {holding:?} belongs to {stored:?}"));
            }

            // The response with an unfenced grant may arrive after that of its successor.
            let is_overtaken = |earlier: &&Holding| {
                earlier.token > holding.token && earlier.name == holding.name && conflict(&[earlier, holding])
            };
            if let Some(earlier) = record.holdings[..index].iter().find(is_overtaken)
                && !record.is_unfenced(holding)
            {
                return Err(format!("{holding:?} acted after {earlier:?}"));
            }
        }

        self.checked = record.holdings.len();
        Ok(())
    }

    fn grants(&self) -> usize {
        self.stored.holder_keys.len()
    }
}

impl StoredGrants {
    fn add(&mut self, change: &Change<'_>) -> Result<(), String> {
        for (key, _) in change.created() {
            let Some(name) = held_name(key) else { continue };
            if let Some(other) = self.holder_keys.insert((name.to_owned(), change.revision), key.clone()) {
                return Err(format!("{key} and {other} got the same token"));
            }

            if let ["election", .., epoch] = segments(key)[..] {
                let last = self.epochs.entry(name.to_owned()).or_default();
                *last += 1;
                if epoch.parse() != Ok(*last) {
                    return Err(format!("term {last} has the key {key}"));
                }
            }
        }
        Ok(())
    }
}
