//! Writes the [notes](tenure_recipes::long_ttl) that a grant under a long TTL needs, before the grant.

use futures::FutureExt;
use futures::future::BoxFuture;
use tenure_proto::etcdserverpb::TxnRequest;
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_recipes::long_ttl::{Note, RECOVERY_WAIT_MIN_S, Subject};
use tenure_recipes::{Failure, level};
use tenure_state::{Interval, LeaseId, Machine};

use super::primitives::LocalStore;

impl LocalStore {
    /// Stores the notes for the grants in `txn`. A failure means that `txn` must not be proposed.
    pub(super) async fn remember_long_ttls(&self, txn: &TxnRequest) -> Result<(), Failure> {
        if self.due_notes(txn).is_empty() {
            return Ok(());
        }

        // Simultaneous callers take turns, because most of them need the same note.
        let _turn = self.node.long_ttl_turn.acquire().await;
        self.write_notes(self.due_notes(txn)).await
    }

    fn due_notes(&self, txn: &TxnRequest) -> Vec<Note> {
        let mut notes = Vec::new();
        add_due_notes(&self.node.view.machine(), txn, &|| self.unix_ms(), &mut notes);
        notes
    }

    /// Returns a boxed future, because a note is itself written by a transaction.
    fn write_notes(&self, notes: Vec<Note>) -> BoxFuture<'static, Result<(), Failure>> {
        let store = self.as_system();
        let write = async move {
            for note in notes {
                note.write(&store, store.unix_ms()).await.map_err(|failure| match failure {
                    // Only the note's outcome is unknown. The grant has not been proposed.
                    Failure::Unknown(outage) => Failure::Unavailable(outage),
                    Failure::LeaseUnknown => Failure::contended("the lease of a note has just ended; retry"),
                    failure => failure,
                })?;
            }
            Ok(())
        };
        write.boxed()
    }
}

fn add_due_notes(machine: &Machine, txn: &TxnRequest, unix_ms: &dyn Fn() -> i64, notes: &mut Vec<Note>) {
    let stored = |(start, end): (Vec<u8>, Vec<u8>)| {
        let interval = Interval::new(&start, &end);
        let keys = machine.index().range(&interval);
        keys.filter_map(|(key, history)| Some((key.to_vec(), history.live()?.lease))).collect()
    };

    for operation in txn.success.iter().chain(&txn.failure) {
        match &operation.request {
            Some(Request::RequestPut(put)) if put.lease != 0 && machine.level() >= level::LONG_TTLS => {
                let ttl_s = machine.leases().get(LeaseId(put.lease)).map_or(0, |lease| lease.ttl_s);
                if ttl_s > RECOVERY_WAIT_MIN_S {
                    let note = Subject::of_holder_key(&put.key).map(|subject| Note { subject, ttl_s });
                    notes.extend(note.filter(|note| note.is_due(unix_ms(), stored)));
                }
            }
            Some(Request::RequestTxn(nested)) => add_due_notes(machine, nested, unix_ms, notes),
            _ => {}
        }
    }
}
