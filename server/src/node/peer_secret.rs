//! Gives the peer port its secret from the replicated state; `peers/secret.rs` describes its use.
//!
//! A member may have the key only in its log, while another has applied it and refuses calls without
//! it. If the first has the longer log, neither could win an election. A member whose log stays
//! unapplied therefore sends the keys in it.

use std::sync::Arc;

use bytes::Bytes;
use tenure_data::entry::Payload;
use tenure_disk::wal::{LogId, Wal};
use tenure_proto::internal::auth_change::Change;
use tenure_proto::internal::command::Operation;
use tenure_recipes::planted::{self, Bug};
use tenure_state::level;

use crate::peers::{Peers, SECRETS_MAX};
use crate::raft::View;
use crate::runtime::simulation;

/// Maximum size of the entries read at a time, in bytes.
const READ_BYTES: u64 = 4 << 20;

#[derive(Clone)]
pub struct PeerSecret {
    pub view: Arc<View>,
    pub peers: Peers,
}

impl PeerSecret {
    /// Follows the applied state. Call this after every change of the key or the feature level.
    pub fn refresh(&self) {
        let machine = self.view.machine();
        let Some(key) = machine.auth().signing_key() else { return };
        self.peers.secret().send(&[&key.0]);
        if machine.level() >= level::PEER_SECRET {
            self.peers.secret().require(&key.0);
        }
    }

    /// Sends the keys in the log whenever nothing was applied for a while. Returns once the state has one.
    pub async fn search_log(self, wal: Wal) {
        let mut search = Search::default();
        let mut earlier_applied = None;
        loop {
            tokio::time::sleep(self.peers.response_timeout() / 2).await;
            let (has_key, applied) = {
                let (machine, applied) = self.view.machine_with_index();
                (machine.auth().signing_key().is_some(), applied)
            };
            if has_key || planted::is(Bug::UnappliedSecret) {
                return;
            }

            let is_stalled = earlier_applied.replace(applied) == Some(applied);
            if is_stalled && wal.state().last.is_some_and(|last| last.index > applied) {
                let wal = wal.clone();
                let Ok(continued) = simulation::blocking(move || search.advance(&wal, applied)).await else {
                    return;
                };
                search = continued;
                self.peers.secret().send(&search.keys);
                // Replace these candidates if the committed key was applied during the search.
                self.refresh();
            }
        }
    }
}

/// The keys in the log up to an entry.
#[derive(Default)]
struct Search {
    reached: Option<LogId>,
    keys: Vec<Bytes>,
}

impl Search {
    /// Reads the entries after `applied` that it has not seen. Blocks on disk I/O.
    fn advance(mut self, wal: &Wal, applied: u64) -> Search {
        if self
            .reached
            .is_some_and(|reached| reached.index <= applied || wal.id(reached.index) != Some(reached))
        {
            self = Search::default();
        }

        let end = wal.state().last.map_or(0, |last| last.index + 1);
        loop {
            let next = self.reached.map_or(applied, |reached| reached.index) + 1;
            // After a concurrent truncation, the next search starts again.
            let entries =
                if next < end { wal.read(next..end, READ_BYTES).unwrap_or_default() } else { Vec::new() };
            let Some((last, _)) = entries.last() else { return self };

            self.reached = Some(*last);
            self.keys.extend(entries.into_iter().filter_map(|(id, bytes)| signing_key(id, bytes)));
            self.keys.truncate(SECRETS_MAX);
        }
    }
}

fn signing_key(id: LogId, entry: Bytes) -> Option<Bytes> {
    let Payload::Command(proposal) = Payload::decode(id, entry).ok()? else { return None };
    let Operation::AuthChange(change) = proposal.command(id.index).ok()?.0.operation? else { return None };
    match change.change? {
        Change::Enable(enable) => Some(enable.signing_key),
        Change::SigningKey(key) => Some(key),
        _ => None,
    }
}
