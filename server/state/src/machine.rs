//! The replicated state machine. Commands change it only through a [`crate::Execution`]. The
//! same entries produce the same state, responses and writes on every member. No input from a
//! client can make it fail.

use tenure_proto::etcdserverpb::alarm_request::AlarmAction;
use tenure_proto::etcdserverpb::{AlarmRequest, AlarmType, RangeRequest, RangeResponse};
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{
    AuthChange, Author, LeaseCheckpoint, LeaseGrant, LevelRaise, MemberPublish, StoredSkips, auth_change,
};
use tenure_proto::mvccpb::KeyValue;

use crate::alarm::Alarms;
use crate::auth::{Access, Auth, AuthRefusal};
use crate::change::{Effect, LeaseId, Previous, Write};
use crate::events::Events;
use crate::index::Index;
use crate::internal::Floors;
use crate::lease::{LeaseOwner, Leases};
use crate::level;
use crate::member::{Member, Members};
use crate::outcome::{Applied, Refusal, Response};
use crate::proposals::{Admission, AdmissionUndo, ProposalId, Proposals};
use crate::records::{Fatal, Records};
use crate::retention::Retention;
use crate::revision::{RecordId, Revision};
use crate::scan::{self, Scan};

/// Position of a command in the Raft log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    pub term: u64,
    pub index: u64,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Machine {
    revision: Revision,
    /// Reads below this revision are refused. 0 before the first compaction.
    compacted: Revision,
    /// Reads of internal keys below this revision are refused too, if it is higher than
    /// `compacted`.
    internal_floor: Revision,
    pub(crate) retention: Retention,
    pub(crate) skips: StoredSkips,
    pub(crate) events: Events,
    index: Index,
    pub(crate) leases: Leases,
    pub(crate) alarms: Alarms,
    pub(crate) members: Members,
    pub(crate) auth: Auth,
    level: u32,
    pub(crate) proposals: Proposals,
    /// This cluster was restored from a backup, and has raised its revision since.
    pub(crate) restore_completed: bool,
}

impl Machine {
    /// Creates an empty machine. `record_bytes_max` limits the memory for the newest records.
    pub fn new(record_bytes_max: usize) -> Machine {
        Machine {
            revision: Revision::EMPTY,
            compacted: Revision(0),
            internal_floor: Revision(0),
            retention: Retention::default(),
            skips: StoredSkips::default(),
            events: Events::default(),
            index: Index::new(record_bytes_max),
            leases: Leases::default(),
            alarms: Alarms::default(),
            members: Members::default(),
            auth: Auth::default(),
            level: 0,
            proposals: Proposals::default(),
            restore_completed: false,
        }
    }

    /// Applies an operation that changes no keys, after its permissions and guards were checked.
    pub(crate) fn apply_keyless(
        &mut self,
        position: Position,
        operation: &Operation,
        author: Option<&Author>,
    ) -> Result<Applied, Fatal> {
        match operation {
            Operation::Put(_)
            | Operation::DeleteRange(_)
            | Operation::Txn(_)
            | Operation::LeaseRevoke(_)
            | Operation::LeaseExpire(_) => unreachable!("the operation changes keys"),
            Operation::Compact(request) => Ok(self.compact(Revision(request.revision), request.physical)),
            Operation::CompactInternal(request) => Ok(self.compact_internal(Revision(request.revision))),
            Operation::AutoCompact(request) => Ok(self.auto_compact(request)),
            Operation::RevisionAges(ages) => Ok(self.record_ages(ages)),
            Operation::RecordEvents(command) => Ok(self.record_events(command)),
            Operation::RevisionRaise(raise) => Ok(self.raise_revision(raise, position.term)),
            Operation::LeaseGrant(grant) => Ok(self.grant_lease(grant, position.index, author)),
            Operation::LeaseCheckpoint(checkpoint) => Ok(self.checkpoint_leases(position, checkpoint)),
            Operation::Alarm(request) => Ok(self.apply_alarm(request)),
            Operation::MemberPublish(publish) => Ok(self.publish_member(publish)),
            Operation::LevelRaise(raise) => self.raise_level(raise),
            Operation::AuthChange(change) => Ok(self.change_auth(change)),
        }
    }

    /// Saves the deduplication state of a member's proposals, so that [`Machine::undo_admission`]
    /// can restore it.
    pub fn before_admission(&self, member: u64) -> AdmissionUndo {
        self.proposals.checkpoint(member)
    }

    pub fn undo_admission(&mut self, undo: AdmissionUndo) {
        self.proposals.roll_back(undo);
    }

    /// Checks whether a forwarded proposal is a duplicate, and records it as applied if not. Must
    /// be called exactly once per entry, right before [`Machine::apply`].
    pub fn deduplicate_proposal(&mut self, id: ProposalId) -> Admission {
        if self.level < level::PROPOSALS_ONCE { Admission::First } else { self.proposals.deduplicate(id) }
    }

    /// Returns the write that persists the deduplication state of a member's proposals. The write
    /// must be committed atomically with the writes of those proposals.
    pub fn write_proposals(&self, member: u64) -> Option<Write> {
        self.proposals.write(member)
    }

    /// Sets the membership from the log. Members that stay keep their names and client addresses.
    pub fn set_members(&mut self, members: Vec<Member>) -> Vec<Write> {
        self.members.replace(members)
    }

    /// Reads a range of keys in one call. [`Scan`] does the same in steps.
    pub fn range(
        &self,
        request: &RangeRequest,
        records: &dyn Records,
    ) -> Result<Result<RangeResponse, Refusal>, Fatal> {
        match Scan::new(request, self) {
            Ok(scan) => scan.complete(&self.index, records).map(Ok),
            Err(refusal) => Ok(Err(refusal)),
        }
    }

    /// Reads the current value of one key without the store. Returns `None` if that is not possible,
    /// and `Some(None)` if the key does not exist.
    pub fn get_cached(&self, key: &[u8]) -> Option<Option<KeyValue>> {
        let Some(history) = self.index.get(key) else { return Some(None) };
        let Some(record_id) = history.at(self.revision()) else { return Some(None) };

        // The newest change may belong to a large entry that is not visible yet.
        let newest = Some(history.newest()).filter(|newest| newest.record_id() == record_id)?;
        scan::decode(newest.record.get()?.clone()).ok().map(Some)
    }

    /// Returns true if a read at the compaction floor or later may need this record. Other records
    /// may still be in the store until they are swept.
    pub fn keeps(&self, key: &[u8], record_id: RecordId) -> bool {
        self.index.keeps(key, record_id, self.floors().of(key))
    }

    /// Locates the `prev_kv` for a watch event on `key` at revision `main`. As in etcd, an event
    /// that `creates` the key has no previous value, even if the key was deleted earlier in the
    /// same revision.
    pub fn previous(&self, key: &[u8], main: i64, creates: bool) -> Previous {
        let before = self.index.get(key).filter(|_| !creates);
        before.and_then(|history| history.at(Revision(main - 1))).map_or(Previous::Nothing, Previous::At)
    }

    pub fn revision(&self) -> Revision {
        self.revision
    }

    pub fn compacted(&self) -> Revision {
        self.compacted
    }

    pub fn floors(&self) -> Floors {
        let v2 = self.retention.v2_floor(self.compacted, self.internal_floor);
        Floors { all: self.compacted, internal: self.internal_floor, v2 }
    }

    pub(crate) fn set_internal_floor(&mut self, floor: Revision) {
        self.internal_floor = floor;
    }

    pub fn index(&self) -> &Index {
        &self.index
    }

    pub fn leases(&self) -> &Leases {
        &self.leases
    }

    pub fn alarms(&self) -> &Alarms {
        &self.alarms
    }

    pub fn members(&self) -> &Members {
        &self.members
    }

    pub fn auth(&self) -> &Auth {
        &self.auth
    }

    /// Returns the access rights of a command's author. `None` means an internal command.
    ///
    /// # Errors
    /// The author's token or certificate is invalid.
    pub fn access(&self, author: Option<&Author>) -> Result<Access<'_>, AuthRefusal> {
        self.auth.access(author, self.level)
    }

    /// Returns the current feature level. `apply` uses it to choose between old and new behavior:
    /// see [`crate::level`].
    pub fn level(&self) -> u32 {
        self.level
    }

    pub(crate) fn restore_level(&mut self, level: u32) {
        self.level = level;
    }

    pub(crate) fn index_mut(&mut self) -> &mut Index {
        &mut self.index
    }

    pub(crate) fn set_revision(&mut self, revision: Revision) {
        debug_assert!(revision > self.revision);
        self.revision = revision;
    }

    /// Raises the revision and the compaction floor to at least these values.
    pub(crate) fn restore_revisions(&mut self, revision: Revision, compacted: Revision) {
        self.revision = self.revision.max(revision).max(compacted);
        self.compacted = self.compacted.max(compacted);
    }

    /// Raises the compaction floor. The records below it are removed later, by a sweep.
    pub(crate) fn compact(&mut self, revision: Revision, physical: bool) -> Applied {
        if revision <= self.compacted {
            return self.refused(Refusal::Compacted);
        }
        if revision > self.revision {
            return self.refused(Refusal::FutureRevision);
        }

        self.compacted = revision;
        self.succeeded(
            Response::Compacted { physical },
            vec![Effect::Compacted { revision, physical }],
            Vec::new(),
        )
    }

    /// Creates a lease and records its owner. `epoch` is the log index of the grant.
    fn grant_lease(&mut self, grant: &LeaseGrant, epoch: u64, author: Option<&Author>) -> Applied {
        let id = LeaseId(grant.id);
        let ttl_s = grant.ttl;
        // A command without an author comes from the server's own services.
        let owner = match author {
            None if self.level >= level::AUTH => LeaseOwner::Internal,
            Some(author) if self.auth.is_enabled() => LeaseOwner::User(author.user.as_str().into()),
            None | Some(_) => LeaseOwner::Unknown,
        };

        let ends_with_keys = grant.ends_with_keys && self.level >= level::LEASES_END_WITH_KEYS;
        match self.leases.grant(id, ttl_s, epoch, owner, ends_with_keys) {
            Ok(write) => self.succeeded(
                Response::LeaseGranted { id: id.0, ttl_s },
                vec![Effect::LeaseGranted { id, ttl_s, epoch }],
                vec![write],
            ),
            Err(refusal) => self.refused(refusal),
        }
    }

    /// Stores the remaining times of leases. Ignores a checkpoint computed in another term,
    /// because the leases may have been renewed since.
    fn checkpoint_leases(&mut self, position: Position, checkpoint: &LeaseCheckpoint) -> Applied {
        let mut effects = Vec::new();
        let mut writes = Vec::new();
        if checkpoint.term != position.term {
            return self.succeeded(Response::LeasesCheckpointed, effects, writes);
        }

        for lease in &checkpoint.leases {
            let id = LeaseId(lease.id);
            let remaining_s = lease.remaining_ttl;
            let write = self.leases.checkpoint(id, lease.epoch, remaining_s, position.index);
            if let Some(write) = write {
                writes.push(write);
                effects.push(Effect::LeaseCheckpointed { id, remaining_s, epoch: position.index });
            }
        }

        self.succeeded(Response::LeasesCheckpointed, effects, writes)
    }

    fn apply_alarm(&mut self, request: &AlarmRequest) -> Applied {
        let alarm = AlarmType::try_from(request.alarm).unwrap_or(AlarmType::None);
        let (members, effects, writes) = match AlarmAction::try_from(request.action) {
            Ok(AlarmAction::Activate) => self.alarms.raise(request.member_id, alarm),
            Ok(AlarmAction::Deactivate) => self.alarms.clear(request.member_id, alarm),
            Ok(AlarmAction::Get) | Err(_) => {
                (self.alarms.list(request.member_id, alarm), Vec::new(), Vec::new())
            }
        };
        self.succeeded(Response::Alarm(members), effects, writes)
    }

    fn publish_member(&mut self, publish: &MemberPublish) -> Applied {
        match self.members.publish(publish) {
            Some(write) => {
                let effects = vec![Effect::MemberPublished { id: publish.id }];
                self.succeeded(Response::MemberPublished, effects, vec![write])
            }
            None => self.refused(Refusal::MemberNotFound),
        }
    }

    fn change_auth(&mut self, change: &AuthChange) -> Applied {
        let Some(change) = &change.change else { return self.refused(Refusal::UnknownCommand) };
        if self.level < level::AUTH {
            return self.refused(Refusal::UnknownCommand);
        }

        if let auth_change::Change::UserGrantRole(grant) = change
            && self.level < level::BUILT_IN_ROLES
            && self.auth.is_built_in(&grant.role)
            && self.auth.user(&grant.user).is_some()
        {
            return self.refused(AuthRefusal::RoleNotFound.into());
        }

        match self.auth.change(change) {
            Ok(writes) => self.succeeded(Response::AuthChanged, vec![Effect::AuthChanged], writes),
            Err(refusal) => self.refused(refusal.into()),
        }
    }

    /// Raises the feature level. Does nothing if the cluster has a member that `raise` does not
    /// list, because that member may not support the level. Responds with the resulting level, and
    /// fails fatally if this version does not support it.
    fn raise_level(&mut self, raise: &LevelRaise) -> Result<Applied, Fatal> {
        let all_support = self.members.iter().all(|member| raise.members.contains(&member.id));
        let mut writes = Vec::new();
        if all_support && raise.level > self.level {
            if self.level < level::EVENT_HISTORY && raise.level >= level::EVENT_HISTORY {
                writes.extend(self.begin_events());
            }
            self.level = level::check(raise.level)?;
            writes.push(level::write(self.level));
        }

        // Report the signing key as changed, because the level decides whether it protects the peer port.
        let effects = self.auth.signing_key().map(|_| Effect::AuthChanged).into_iter().collect();
        Ok(self.succeeded(Response::Level(self.level), effects, writes))
    }

    pub(crate) fn succeeded(&self, response: Response, effects: Vec<Effect>, writes: Vec<Write>) -> Applied {
        Applied { result: Ok(response), revision: self.revision, effects, writes }
    }

    pub(crate) fn refused(&self, refusal: Refusal) -> Applied {
        Applied { result: Err(refusal), revision: self.revision, effects: Vec::new(), writes: Vec::new() }
    }
}
