//! A guarded write is stored only while its grant exists, and refused only after that has ended.

use super::replay::{Change, Keys, Replay, below};
use super::{CheckContext, Invariant};
use crate::applications::GUARDED;

#[derive(Default)]
pub struct Guards {
    replay: Replay,
    checked_refusals: usize,
}

impl Invariant for Guards {
    fn name(&self) -> &'static str {
        "a guard holds exactly as long as its grant"
    }

    fn check_step(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        self.replay.advance(context.history, check_writes)?;

        let refused = &context.applications.stale_guards;
        for (key, token) in &refused[self.checked_refusals..] {
            if exists(&self.replay.keys, &String::from_utf8_lossy(key), *token) {
                return Err(format!("a write was refused, although {key:?} still has the token {token}"));
            }
        }
        self.checked_refusals = refused.len();
        Ok(())
    }
}

fn check_writes(change: &Change<'_>) -> Result<(), String> {
    for (key, kv) in below(&change.puts, GUARDED) {
        let value = String::from_utf8_lossy(&kv.value);
        let guard =
            value.split_once(' ').and_then(|(token, holder_key)| Some((holder_key, token.parse().ok()?)));

        if !guard.is_some_and(|(holder_key, token)| exists(change.before, holder_key, token)) {
            return Err(format!("{key} was written under the ended grant {value}"));
        }
    }
    Ok(())
}

fn exists(keys: &Keys, holder_key: &str, token: i64) -> bool {
    keys.get(holder_key).is_some_and(|holder| holder.create_revision == token)
}
