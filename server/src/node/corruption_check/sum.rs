//! Checksum over a window of this member's history. It is the same on every member, whatever each
//! has already removed after compactions. It reads the store and not the values in memory, because
//! the next start will load what is on disk.

use std::sync::Arc;

use tenure_data::checksum::{Checksum, Internal, Selection};
use tenure_proto::internal::history_sum_response::Outcome as Wire;
use tenure_proto::internal::{HistorySum, HistorySumRequest, HistorySumResponse};
use tenure_state::{Fatal, Revision};

use crate::node::hash::walk::{Users, Walk};
use crate::raft::View;

/// Range of the checksum: changes with `after` < revision <= `upto`. At or below `floor`, a change
/// counts only if it is still its key's value at `upto`. So does every change of the server's own
/// keys, because members remove their history at different times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    pub after: Revision,
    pub upto: Revision,
    pub floor: Revision,
    /// Also counts users and roles, which must have this revision. 0 leaves them out.
    pub auth_revision: u64,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    Sum(HistorySum),
    /// A compaction on this member may have removed history above the window's floor.
    Compacted(Revision),
    /// This member has not reached the end of the window.
    Behind(Revision),
}

impl Window {
    pub fn to_request(self) -> HistorySumRequest {
        HistorySumRequest {
            after: self.after.0,
            upto: self.upto.0,
            floor: self.floor.0,
            internal_values: true,
            auth_revision: self.auth_revision,
        }
    }

    /// Decodes a request. Revisions are clamped so that none is negative and `upto.next()` cannot
    /// overflow.
    pub fn from_request(request: HistorySumRequest) -> Window {
        Window {
            after: Revision(request.after.max(0)),
            upto: Revision(request.upto.clamp(0, i64::MAX - 1)),
            floor: Revision(request.floor.max(0)),
            auth_revision: request.auth_revision,
        }
    }
}

impl Outcome {
    pub fn into_response(self) -> HistorySumResponse {
        let outcome = match self {
            Outcome::Sum(sum) => Wire::Sum(sum),
            Outcome::Compacted(floor) => Wire::Compacted(floor.0),
            Outcome::Behind(revision) => Wire::Behind(revision.0),
        };
        HistorySumResponse { outcome: Some(outcome) }
    }

    /// Decodes a response. Returns `None` if its `outcome` field is unset.
    pub fn from_response(response: HistorySumResponse) -> Option<Outcome> {
        Some(match response.outcome? {
            Wire::Sum(sum) => Outcome::Sum(sum),
            Wire::Compacted(floor) => Outcome::Compacted(Revision(floor)),
            Wire::Behind(revision) => Outcome::Behind(Revision(revision)),
        })
    }
}

/// Computes the checksum of a window. Reads the store in steps, concurrently with other work.
///
/// Returns `Behind` if this member has not reached the window's end or has another revision of
/// users and roles, and `Compacted` if history that the checksum needs is gone.
pub async fn compute(view: &Arc<View>, window: Window) -> Result<Outcome, Fatal> {
    let (current, auth_bytes) = {
        let machine = view.machine();
        let auth = machine.auth();
        let has_requested_auth = auth.revision() == window.auth_revision;
        (machine.revision(), has_requested_auth.then(|| auth.to_bytes()))
    };
    // An auth revision of 0 means that the checksum leaves out users and roles.
    let lacks_requested_auth = window.auth_revision != 0 && auth_bytes.is_none();
    if current < window.upto || lacks_requested_auth {
        return Ok(Outcome::Behind(current));
    }

    let mut sum = Checksum::start();
    sum.add_bytes(&auth_bytes.unwrap_or_default());

    // Keep the values that internal keys had at `upto` during the scan. If they are gone, no part of
    // the window can be compared, so all of it counts as compacted.
    let Some(_pin) = view.pin(window.upto) else { return Ok(Outcome::Compacted(window.upto.next())) };

    let selection = Selection { floor: window.floor, upto: window.upto, internal: Internal::Values };
    let walk = Walk::open(view.clone(), window.after.next(), selection, sum).await?;

    // Checked after the scan has taken its snapshot: if the floor has not risen by now, the
    // snapshot has everything above it.
    let compacted = view.machine().compacted();
    if compacted > window.floor {
        return Ok(Outcome::Compacted(compacted));
    }

    let (hash, records) = walk.finish(Users::Included).await?;
    // The keys' values at the end of the window are known only while that revision is not
    // compacted.
    let compacted = view.machine().compacted();
    if compacted > window.upto {
        return Ok(Outcome::Compacted(compacted));
    }
    Ok(Outcome::Sum(HistorySum { hash, records }))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tempfile::TempDir;
    use tenure_disk::store::{Store, StoreOptions};
    use tenure_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest};
    use tenure_proto::internal::auth_change::Change;
    use tenure_proto::internal::command::Operation;
    use tenure_proto::internal::{AuthChange, Command, LevelRaise, UserAdd};
    use tenure_state::level::AUTH;
    use tenure_state::{Machine, Position, Records, Write};

    use tenure_state::RecordId;

    use super::*;

    /// A member that applied the same commands as all others, but compacted and swept at its own
    /// time.
    struct Replica {
        view: Arc<View>,
        _dir: TempDir,
    }

    fn operations() -> Vec<Operation> {
        let put = |number: u8| {
            let key = Bytes::from(vec![b'a' + number % 7]);
            let value = Bytes::from(vec![number]);
            Operation::Put(PutRequest { key, value, ..PutRequest::default() })
        };
        let delete = |key: &'static [u8]| {
            Operation::DeleteRange(DeleteRangeRequest {
                key: Bytes::from_static(key),
                ..DeleteRangeRequest::default()
            })
        };

        let mut operations: Vec<Operation> = (0..40).map(put).collect();
        operations.insert(10, delete(b"a"));
        operations.insert(20, delete(b"b"));
        operations.push(delete(b"c"));
        operations
    }

    /// Creates a replica that is compacted at revision `compacted`, or not at all if that is 0.
    fn compacted_replica(compacted: i64, swept: bool) -> Replica {
        let compaction = (compacted > 0)
            .then(|| Operation::Compact(CompactionRequest { revision: compacted, physical: false }));
        replica_after(compaction.into_iter().collect(), swept.then_some(compacted))
    }

    /// Creates a replica whose store is modified by `corrupt`, bypassing the state machine.
    fn corrupted_replica(corrupt: impl Fn(&Store)) -> Replica {
        let replica = intact_replica();
        corrupt(replica.view.store());
        replica
    }

    /// Creates a replica with its complete, unmodified history.
    fn intact_replica() -> Replica {
        replica_after(Vec::new(), None)
    }

    /// Creates a replica that has applied all operations and these. `swept` is the compaction whose
    /// records it then removes.
    fn replica_after(extra_operations: Vec<Operation>, swept: Option<i64>) -> Replica {
        let dir = TempDir::new().unwrap();
        let store = Store::open(dir.path(), StoreOptions::default()).unwrap();
        let mut machine = Machine::new(0);

        for (index, operation) in operations().into_iter().chain(extra_operations).enumerate() {
            let command = Command { operation: Some(operation), ..Command::default() };
            let at = Position { term: 1, index: index as u64 + 1 };
            let applied = machine.apply(at, &command, &store).unwrap();
            applied.result.unwrap();
            store.write(applied.writes, Bytes::from_static(b"applied")).unwrap();
        }

        if let Some(compacted) = swept {
            let (writes, rest) = machine.sweep(None, usize::MAX);
            assert!(compacted < 20 || !writes.is_empty() && rest.is_none(), "the sweep must remove records");
            store.write(writes, Bytes::from_static(b"applied")).unwrap();
        }
        Replica { view: Arc::new(View::new(machine, store)), _dir: dir }
    }

    async fn sum(replica: &Replica, after: i64, upto: i64, floor: i64) -> Outcome {
        let window =
            Window { after: Revision(after), upto: Revision(upto), floor: Revision(floor), auth_revision: 0 };
        compute(&replica.view, window).await.unwrap()
    }

    fn expect_checksum(outcome: Outcome) -> HistorySum {
        match outcome {
            Outcome::Sum(sum) => sum,
            other => panic!("expected a checksum, got {other:?}"),
        }
    }

    #[tokio::test]
    async fn checksum_ignores_compaction_and_sweep_progress() {
        let last = intact_replica().view.machine().revision().0;
        for floor in [0, 1, 2, 13, 22, 30, last] {
            let reference = intact_replica();
            for compacted in [0, floor / 2, floor] {
                for swept in [false, true] {
                    let other = compacted_replica(compacted, swept);
                    for (after, upto) in [(0, last), (12, 35), (25, 30), (last - 1, last)] {
                        if upto < floor {
                            continue;
                        }
                        let window = (after, upto, floor);
                        let expected = expect_checksum(sum(&reference, after, upto, floor).await);
                        let actual = expect_checksum(sum(&other, after, upto, floor).await);
                        assert_eq!(
                            actual, expected,
                            "window {window:?}, compacted at {compacted}, swept: {swept}"
                        );
                    }
                }
            }
        }
    }

    #[tokio::test]
    async fn checksum_detects_lost_and_modified_records() {
        let at = RecordId { main: 30, sub: 0, tombstone: false };
        let reference = intact_replica();
        let lost = corrupted_replica(|store| {
            store.write(vec![Write::DropRecord { at }], Bytes::from_static(b"applied")).unwrap();
        });
        let changed = corrupted_replica(|store| {
            let mut bytes = store.record(at).unwrap().unwrap().to_vec();
            *bytes.last_mut().unwrap() ^= 1;
            let write = Write::Record { at, bytes: bytes.into() };
            store.write(vec![write], Bytes::from_static(b"applied")).unwrap();
        });

        let expected = expect_checksum(sum(&reference, 20, 40, 0).await);
        for other in [lost, changed] {
            assert_ne!(expect_checksum(sum(&other, 20, 40, 0).await), expected);
            assert_eq!(
                expect_checksum(sum(&other, 30, 40, 0).await),
                expect_checksum(sum(&reference, 30, 40, 0).await),
                "the corrupt record is outside this window"
            );
        }
    }

    #[tokio::test]
    async fn checksum_covers_users_at_the_requested_auth_revision() {
        let with_user = |name: &str| {
            let add = UserAdd { name: name.to_owned(), no_password: true, ..UserAdd::default() };
            let raise = Operation::LevelRaise(LevelRaise { level: AUTH, members: Vec::new() });
            let add = Operation::AuthChange(AuthChange { change: Some(Change::UserAdd(add)) });
            replica_after(vec![raise, add], None)
        };
        let ann = with_user("ann");
        let bob = with_user("bob");
        let last = ann.view.machine().revision();
        let window = Window { after: last, upto: last, floor: last, auth_revision: 2 };
        let checksum = async |replica: &Replica, auth_revision| {
            compute(&replica.view, Window { auth_revision, ..window }).await.unwrap()
        };

        assert_eq!(checksum(&ann, 2).await, checksum(&with_user("ann"), 2).await);
        assert_ne!(checksum(&ann, 2).await, checksum(&bob, 2).await);
        assert_eq!(checksum(&ann, 0).await, checksum(&bob, 0).await);
        assert_eq!(checksum(&ann, 3).await, Outcome::Behind(last));
    }

    #[tokio::test]
    async fn unavailable_window_reports_compacted_or_behind() {
        let swept = true;
        let compacted = compacted_replica(20, swept);
        assert_eq!(sum(&compacted, 0, 30, 10).await, Outcome::Compacted(Revision(20)));
        assert_eq!(sum(&compacted, 0, 10, 30).await, Outcome::Compacted(Revision(20)));

        let current = compacted.view.machine().revision();
        assert_eq!(sum(&compacted, 0, current.0 + 1, 20).await, Outcome::Behind(current));
    }
}
