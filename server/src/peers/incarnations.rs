//! Keeps a member that lost its log, and any cluster founded with its help, apart from the members
//! that knew it before.
//!
//! Every call between members carries all incarnations that the caller knows. The receiver refuses
//! the call if it knows another incarnation of any member, and otherwise adopts the new ones. A
//! member that learns of another incarnation of itself stops.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tenure_data::ids::MemberId;
use tenure_data::incarnations::{self, Table};
use tokio::sync::watch;

/// Name of the metadata that carries the caller's table.
pub const HEADER: &str = "tenure-incarnations";

/// Number of entries above which those of removed members are dropped.
const ENTRIES_KEPT: usize = 64;
/// Maximum number of entries. They take half of HTTP/2's 16 KiB for headers.
const ENTRIES_MAX: usize = 240;

/// Reason to refuse another member's call.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("this member is starting for the first time and is waiting for a quorum")]
    Waiting,
    #[error("member {0} has run with two different data directories")]
    Conflict(MemberId),
    #[error("the `{HEADER}` metadata is malformed")]
    Malformed,
}

/// Progress of a member from an empty log to its part in Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Withholds its incarnation, so that a start on a wrong directory leaves no trace at others.
    Unregistered,
    /// Has its incarnation recorded by the others.
    Registering,
    Admitted,
    /// Another member knows another incarnation of this one. This stage is final.
    Refused,
}

/// The incarnations that this member knows. Clones share their state.
#[derive(Clone, Debug)]
pub struct Incarnations {
    local_id: MemberId,
    stage: watch::Sender<Stage>,
    /// Set for good once this member may take part in Raft, even if it is refused later.
    was_admitted: Arc<AtomicBool>,
    known: watch::Sender<Table>,
    durable: watch::Sender<Table>,
    /// Members about which a conflict was logged.
    reported: Arc<Mutex<BTreeSet<u64>>>,
}

impl Incarnations {
    /// Creates an empty table that refuses nothing until [`Incarnations::restore`] is called.
    pub fn new(local_id: MemberId) -> Incarnations {
        Incarnations {
            local_id,
            stage: watch::Sender::new(Stage::Admitted),
            was_admitted: Arc::default(),
            known: watch::Sender::default(),
            durable: watch::Sender::default(),
            reported: Arc::default(),
        }
    }

    /// Initializes the table from its copy on disk. Must be called before serving peers.
    pub fn restore(&self, table: Table, stage: Stage) {
        self.known.send_replace(table.clone());
        self.set_durable(table);
        self.set_stage(stage);
    }

    pub fn stage(&self) -> Stage {
        *self.stage.borrow()
    }

    /// Sets the stage, unless this member was refused, which is final.
    pub fn set_stage(&self, next: Stage) {
        self.stage.send_modify(|stage| {
            if *stage != Stage::Refused {
                self.was_admitted.fetch_or(next == Stage::Admitted, Ordering::SeqCst);
                *stage = next;
            }
        });
    }

    /// Returns whether this member has been admitted, even if it was refused later.
    pub fn was_admitted(&self) -> bool {
        self.was_admitted.load(Ordering::SeqCst)
    }

    /// Waits until this member reaches the stage `wanted`.
    pub async fn reached(&self, wanted: Stage) {
        // Cannot fail, because `self` holds the sender.
        let _ = self.stage.subscribe().wait_for(|stage| *stage == wanted).await;
    }

    /// Returns a receiver for the whole table.
    pub fn known(&self) -> watch::Receiver<Table> {
        self.known.subscribe()
    }

    /// Returns the table to send to peers. Omits this member's own incarnation before registration
    /// and after a failed one, so that peers do not record a start on the wrong data directory.
    pub fn table_for_peers(&self) -> Table {
        let hides_own = match self.stage() {
            Stage::Unregistered => true,
            Stage::Registering | Stage::Admitted => false,
            // Raft runs until the member has stopped. Without the conflicting incarnation, peers
            // would accept its entries.
            Stage::Refused => !self.was_admitted(),
        };

        let mut table = self.known.borrow().clone();
        if hides_own {
            table.remove(&self.local_id.0);
        }
        table
    }

    /// Returns the value of [`HEADER`] for a call, in visible ASCII.
    pub fn header(&self) -> String {
        incarnations::format(&self.table_for_peers())
    }

    /// Merges the caller's incarnations from [`HEADER`]. Fails if the header is malformed or
    /// conflicts with the local table, or if this member has not been admitted to the cluster.
    pub fn check_call(&self, caller: MemberId, header: Option<&[u8]>) -> Result<(), Refusal> {
        let peer_table = str::from_utf8(header.unwrap_or_default()).ok().and_then(incarnations::parse);
        self.merge(caller, &peer_table.ok_or(Refusal::Malformed)?)?;

        match self.stage() {
            Stage::Admitted => Ok(()),
            Stage::Unregistered | Stage::Registering => Err(Refusal::Waiting),
            Stage::Refused => Err(Refusal::Conflict(self.local_id)),
        }
    }

    /// Adds the new entries of a peer's table. Fails without adding any if the tables disagree
    /// about a member. A disagreement about the local member also sets the stage to
    /// [`Stage::Refused`]. Entries beyond `ENTRIES_MAX` are ignored.
    pub fn merge(&self, peer: MemberId, peer_table: &Table) -> Result<(), Refusal> {
        let conflicts = self.add_unless_conflicting(peer_table);
        if conflicts.contains(&self.local_id.0) {
            self.set_stage(Stage::Refused);
            return Err(Refusal::Conflict(self.local_id));
        }

        let Some(&member) = conflicts.first() else { return Ok(()) };
        // Logs once per member, because the peer keeps calling.
        let is_first_report = self.reported.lock().insert(member);
        if is_first_report {
            tracing::error!(
                member = %MemberId(member), %peer,
                "a member was restarted without its data, so the history of this peer may differ; refusing \
                 its calls. Keep the members that have the data, then remove the others and add them again \
                 with empty data directories. Without a quorum, use --force-new-cluster on a member that \
                 has the data"
            );
        }
        Err(Refusal::Conflict(MemberId(member)))
    }

    /// Returns the members about which `peer_table` disagrees with the local table. If there are
    /// none, adds its new entries, up to a total of `ENTRIES_MAX`.
    fn add_unless_conflicting(&self, peer_table: &Table) -> Vec<u64> {
        let mut conflicts = Vec::new();
        // Check and extend the table under one lock. Subscribers are notified only if it grew.
        self.known.send_if_modified(|known| {
            let differs = |member: &u64| known.get(member).is_some_and(|ours| *ours != peer_table[member]);
            conflicts.extend(peer_table.keys().copied().filter(differs));
            if !conflicts.is_empty() {
                return false;
            }

            let len_before = known.len();
            let room = ENTRIES_MAX.saturating_sub(len_before);
            let new_entries: Vec<_> =
                peer_table.iter().filter(|(member, _)| !known.contains_key(member)).collect();
            known.extend(new_entries.into_iter().take(room));
            known.len() > len_before
        });
        conflicts
    }

    /// Drops the entries of removed members once the table is large.
    pub fn prune(&self, is_removed: impl Fn(u64) -> bool) {
        self.known.send_if_modified(|known| {
            let before = known.len();
            if before > ENTRIES_KEPT {
                known.retain(|member, _| *member == self.local_id.0 || !is_removed(*member));
            }
            known.len() < before
        });
    }

    pub fn set_durable(&self, table: Table) {
        self.durable.send_replace(table);
    }

    /// Waits until the table is on disk.
    pub async fn flushed(&self) {
        // Cannot fail, because `self` holds the sender.
        let _ = self.durable.subscribe().wait_for(|durable| *durable == *self.known.borrow()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: MemberId = MemberId(3);

    fn member_one(stage: Stage) -> Incarnations {
        let incarnations = Incarnations::new(MemberId(1));
        incarnations.restore(Table::from([(1, 0xa), (2, 0xb)]), stage);
        incarnations
    }

    #[test]
    fn conflicting_table_is_refused_as_a_whole() {
        let member = member_one(Stage::Admitted);
        assert_eq!(member.check_call(PEER, Some(b"2=f;3=c;")), Err(Refusal::Conflict(MemberId(2))));
        assert_eq!(member.check_call(PEER, Some(b"3=c")), Err(Refusal::Malformed));
        assert_eq!(member.header(), "1=a;2=b;");

        assert_eq!(member.check_call(PEER, None), Ok(()));
        assert_eq!(member.check_call(PEER, Some(b"2=b;3=c;")), Ok(()));
        assert_eq!(member.header(), "1=a;2=b;3=c;");
    }

    #[test]
    fn calls_are_refused_before_admission_and_after_a_conflict() {
        let member = member_one(Stage::Unregistered);
        assert_eq!(member.check_call(PEER, None), Err(Refusal::Waiting));
        assert_eq!(member.header(), "2=b;");

        assert_eq!(member.check_call(PEER, Some(b"1=f;")), Err(Refusal::Conflict(MemberId(1))));
        member.set_stage(Stage::Admitted);
        assert_eq!(member.check_call(PEER, None), Err(Refusal::Conflict(MemberId(1))));
    }

    #[test]
    fn refused_member_hides_its_incarnation_only_if_it_was_never_admitted() {
        for (stage, header) in [(Stage::Registering, "2=b;"), (Stage::Admitted, "1=a;2=b;")] {
            let member = member_one(stage);
            assert_eq!(member.check_call(PEER, Some(b"1=f;")), Err(Refusal::Conflict(MemberId(1))));
            assert_eq!(member.header(), header, "{stage:?}");
        }
    }

    #[test]
    fn table_is_bounded_and_drops_removed_members() {
        let member = member_one(Stage::Admitted);
        assert_eq!(member.merge(PEER, &(3..200).map(|id| (id, id)).collect()), Ok(()));
        assert_eq!(member.merge(PEER, &(3..1_000).map(|id| (id, id)).collect()), Ok(()));
        assert_eq!(member.table_for_peers().len(), ENTRIES_MAX);

        member.prune(|id| id > 2);
        assert_eq!(member.header(), "1=a;2=b;");
    }
}
