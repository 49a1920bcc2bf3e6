//! Writes a plan in as few transactions as the server's limits allow. Each transaction compares all
//! its keys, so a concurrent write is never overwritten.
//!
//! Readers can see an undo half done if it needs several transactions. In a nearly full store, its own writes
//! can have the previous values compacted. The plan is then their only copy, so it is not given up easily.

use std::pin::pin;
use std::time::Duration;

use tenure_client::when::{self, Is};
use tenure_client::{Client, Error, Kv, Txn};
use tenure_proto::EtcdError;

use super::plan::{Action, Step, exceeds_limit};
use crate::failure::Failure;
use crate::output::progress::KeyProgress;
use crate::output::{escape_bytes, warn};
use crate::signals::Signals;

/// Maximum number of keys and bytes per transaction, within the server's default limits.
const BATCH_KEYS_MAX: usize = 128;
const BATCH_BYTES_MAX: usize = 1 << 20;
const FULL_STORE_PAUSE: Duration = Duration::from_secs(1);
const ONLY_COPY: &str = "the previous values have been compacted, so only this command still has them";

/// Performs the writes among `steps`, which revert `revision`, and returns the revision of each
/// transaction. A step that cannot be performed becomes a conflict, with a warning. After an error,
/// the transactions that were already committed stay in effect.
pub async fn write(client: &Client, steps: &mut [Step], revision: i64) -> Result<Vec<i64>, Failure> {
    let kv = client.kv();
    let Some(first_key) = steps.iter().find(|step| step.is_write()).map(|step| step.key.clone()) else {
        return Ok(Vec::new());
    };

    let mut signals = Signals::listen()?;
    let mut writing = pin!(write_batches(&kv, steps, revision));
    let mut was_warned = false;
    loop {
        tokio::select! {
            result = &mut writing => return result,
            _ = signals.next() => {
                if was_warned || !is_compacted(&kv, &first_key, revision).await {
                    let sequel = if was_warned { "restore the rest from a backup" } else { "rerun the command to continue" };
                    return Err(Failure::failed(format!("interrupted; {sequel}")));
                }
                warn(&format!("continuing, because {ONLY_COPY}; a second signal gives them up"));
                was_warned = true;
            }
        }
    }
}

/// Returns whether the state before `revision` is known to be gone.
async fn is_compacted(kv: &Kv, key: &[u8], revision: i64) -> bool {
    matches!(kv.get(key).revision(revision - 1).await, Err(Error::Compacted { .. }))
}

async fn write_batches(kv: &Kv, steps: &mut [Step], revision: i64) -> Result<Vec<i64>, Failure> {
    let mut writes: Vec<&mut Step> = steps.iter_mut().filter(|step| step.is_write()).collect();
    let total = writes.len();
    let bar = KeyProgress::start("reverting", total as u64);

    let mut revisions = Vec::new();
    let mut position = 0;
    let mut keys_max = BATCH_KEYS_MAX;
    let mut has_waited = false;
    while position < total {
        let length = batch_length(&writes[position..], keys_max);
        let batch = &mut writes[position..position + length];

        let result = transaction(kv, batch, revision).commit().await;
        let conflict = match result {
            Ok(outcome) if outcome.succeeded => {
                revisions.push(outcome.revision);
                None
            }
            Ok(_) => Some("changed concurrently".to_owned()),
            Err(error) if exceeds_limit(&error) => Some(error.to_string()),
            Err(error)
                if error.etcd_error() == Some(EtcdError::NoSpace)
                    && is_compacted(kv, &batch[0].key, revision).await =>
            {
                if !std::mem::replace(&mut has_waited, true) {
                    warn(&format!(
                        "the store is full after {position} of {total} keys; waiting until other keys are deleted, because {ONLY_COPY}"
                    ));
                }
                tokio::time::sleep(FULL_STORE_PAUSE).await;
                continue;
            }
            Err(error) => return Err(interrupted(error, position, total)),
        };

        match (conflict, batch) {
            // The batch was written, so a reduced size may grow again.
            (None, _) => keys_max = (keys_max * 2).min(BATCH_KEYS_MAX),
            // A single key cannot be split further, so give up on it.
            (Some(reason), [step]) => {
                warn(&format!("cannot revert {}: {reason}", escape_bytes(&step.key)));
                step.action = Action::Conflict(reason);
            }
            // Halving the batch isolates the changed key, or fits a server with lower limits.
            (Some(_), _) => {
                keys_max = length / 2;
                continue;
            }
        }
        position += length;
        bar.set_progress(position as u64, total as u64);
    }
    Ok(revisions)
}

/// Returns how many of the first `steps` fit into one transaction, at least one.
fn batch_length(steps: &[&mut Step], keys_max: usize) -> usize {
    let mut bytes = 0;
    let fitting = steps.iter().take(keys_max).take_while(|step| {
        // The key occurs in the compare and in the write.
        bytes += 2 * step.key.len();
        if let Action::Restore(value) = &step.action {
            bytes += value.len();
        }
        bytes <= BATCH_BYTES_MAX
    });
    fitting.count().max(1)
}

/// Builds the transaction that reverts `batch`, provided that each key is as `revision` left it.
fn transaction(kv: &Kv, batch: &[&mut Step], revision: i64) -> Txn {
    batch.iter().fold(kv.txn(), |txn, step| {
        let key = &step.key;
        let unchanged =
            if step.was_deleted { when::absent(key) } else { when::changed(key, Is::Equal, revision) };

        match &step.action {
            Action::Restore(value) => txn.when(unchanged).then(kv.put(key, value)),
            Action::Delete => txn.when(unchanged).then(kv.delete(key)),
            Action::Done | Action::Skip(_) | Action::Conflict(_) => txn,
        }
    })
}

fn interrupted(error: Error, done: usize, total: usize) -> Failure {
    let failure = Failure::from(error);
    let text = format!("stopped after {done} of {total} keys: {failure}; rerun the command to continue");
    failure.with_message(text)
}
