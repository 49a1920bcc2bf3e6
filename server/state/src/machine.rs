//! The replicated state machine. [`Machine::apply`] is the only way for commands to change it. The
//! same entries produce the same state, responses and writes on every member. No input from a
//! client can make it fail.

use tenure_proto::etcdserverpb::alarm_request::AlarmAction;
use tenure_proto::etcdserverpb::{
    AlarmRequest, AlarmType, PutRequest, RangeRequest, RangeResponse, TxnRequest,
};
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{
    AuthChange, Author, Command, LeaseCheckpoint, LeaseExpire, LeaseGrant, LevelRaise, MemberPublish,
};

use crate::alarm::Alarms;
use crate::answer::{Applied, Refusal, Response};
use crate::auth::{Access, Auth, AuthRefusal};
use crate::change::{Effect, LeaseId, Previous, Write};
use crate::draft::Draft;
use crate::index::Index;
use crate::internal::Floors;
use crate::lease::{LeaseOwner, Leases};
use crate::level;
use crate::member::{Member, Members};
use crate::proposals::{Admission, ProposalId, Proposals};
use crate::records::{Fatal, Records};
use crate::revision::{Place, Revision};
use crate::scan::{Scan, Step};
use crate::txn;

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
    index: Index,
    pub(crate) leases: Leases,
    alarms: Alarms,
    members: Members,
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

    /// Applies one committed command. A refused command changes nothing.
    pub fn apply(
        &mut self,
        at: Position,
        command: &Command,
        records: &dyn Records,
    ) -> Result<Applied, Fatal> {
        let Some(operation) = &command.operation else { return Ok(self.refused(Refusal::UnknownCommand)) };
        // Before everything else, so that a refusal reveals nothing about keys.
        let access = self.auth.access(command.author.as_ref());
        if let Err(refusal) = access.and_then(|access| access.command(command, &self.leases)) {
            return Ok(self.refused(refusal.into()));
        }
        if !command.guards.is_empty() && !txn::holds(self, &command.guards, records)? {
            return Ok(self.refused(Refusal::GuardFailed));
        }
        let own =
            (command.author.is_none() || command.claims.is_some()) && self.level >= level::INTERNAL_HISTORY;
        if let Err(refusal) = self.alarms.permit(operation, own) {
            return Ok(self.refused(refusal));
        }
        let user = self.recorded_user(command);
        match operation {
            Operation::Put(put) => self.put(put, records, user),
            Operation::DeleteRange(delete) => {
                self.change(records, user, |draft| draft.delete_range(delete).map(Response::DeleteRange))
            }
            Operation::Txn(txn) => self.txn(txn, records, user),
            Operation::Compact(request) => Ok(self.compact(Revision(request.revision), request.physical)),
            Operation::CompactInternal(request) => Ok(self.compact_internal(Revision(request.revision))),
            Operation::RevisionRaise(raise) => Ok(self.raise_revision(raise)),
            Operation::LeaseGrant(grant) => Ok(self.grant(grant, at.index, command.author.as_ref())),
            Operation::LeaseRevoke(revoke) => self.revoke(LeaseId(revoke.id), records, user),
            Operation::LeaseExpire(expire) => self.expire(at, expire, records),
            Operation::LeaseCheckpoint(checkpoint) => Ok(self.checkpoint(at, checkpoint)),
            Operation::Alarm(request) => Ok(self.alarm(request)),
            Operation::MemberPublish(publish) => Ok(self.publish(publish)),
            Operation::LevelRaise(raise) => self.raise_level(raise),
            Operation::AuthChange(change) => Ok(self.change_auth(change)),
        }
    }

    /// Decides whether to apply a command that was proposed with an id. Call it exactly once per
    /// entry, right before [`Machine::apply`].
    pub fn admit(&mut self, id: ProposalId) -> Admission {
        if self.level < level::PROPOSALS_ONCE { Admission::First } else { self.proposals.admit(id) }
    }

    /// Returns the write that stores which proposals of a member were admitted. One write can cover
    /// many entries, but must be committed together with their other writes.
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
        let mut scan = match Scan::new(request, self) {
            Ok(scan) => scan,
            Err(refusal) => return Ok(Err(refusal)),
        };
        match scan.step(self, records, usize::MAX)? {
            Step::Overtaken => Ok(Err(Refusal::Compacted)),
            Step::Done | Step::More => Ok(Ok(scan.finish())),
        }
    }

    /// Returns true if a read at the compaction floor or later may need this record. Other records
    /// may still be in the store until they are swept.
    pub fn keeps(&self, key: &[u8], place: Place) -> bool {
        self.index.keeps(key, place, self.floors().of(key))
    }

    /// Returns the key's state before revision `main`, for watchers of a change in that revision.
    /// If the change creates the key (`begins`), it replaced nothing, even if the same revision
    /// deleted the key before. This is etcd's rule.
    pub fn previous(&self, key: &[u8], main: i64, begins: bool) -> Previous {
        let before = self.index.get(key).filter(|_| !begins);
        before.and_then(|history| history.at(Revision(main - 1))).map_or(Previous::Nothing, Previous::At)
    }

    pub fn revision(&self) -> Revision {
        self.revision
    }

    pub fn compacted(&self) -> Revision {
        self.compacted
    }

    pub fn floors(&self) -> Floors {
        Floors { all: self.compacted, internal: self.internal_floor }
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

    /// Returns what the author may do. `None` stands for the cluster itself.
    ///
    /// # Errors
    /// The author's token or certificate is void.
    pub fn access(&self, author: Option<&Author>) -> Result<Access<'_>, AuthRefusal> {
        self.auth.access(author)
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

    pub(crate) fn advance(&mut self, revision: Revision) {
        self.revision = revision;
    }

    pub(crate) fn restore_floor(&mut self, revision: Revision, compacted: Revision) {
        self.revision = self.revision.max(revision).max(compacted);
        self.compacted = self.compacted.max(compacted);
    }

    pub(crate) fn restore_parts(&mut self) -> (&mut Index, &mut Leases, &mut Alarms, &mut Members) {
        (&mut self.index, &mut self.leases, &mut self.alarms, &mut self.members)
    }

    /// Checks that the lease named in a put exists.
    pub(crate) fn check_lease(&self, put: &PutRequest) -> Result<(), Refusal> {
        let named = put.lease != 0 && !put.ignore_lease;
        if named && self.leases.get(LeaseId(put.lease)).is_none() {
            return Err(Refusal::LeaseNotFound);
        }
        Ok(())
    }

    /// Checks that the key exists if the put keeps its value or lease.
    pub(crate) fn check_kept(&self, put: &PutRequest) -> Result<(), Refusal> {
        let keeps = put.ignore_value || put.ignore_lease;
        if keeps && self.index.get(&put.key).and_then(|history| history.live()).is_none() {
            return Err(Refusal::KeyNotFound);
        }
        Ok(())
    }

    /// Returns the name to store with each change of a command, which may be empty.
    fn recorded_user<'a>(&self, command: &'a Command) -> &'a str {
        match &command.author {
            Some(author) if self.auth.is_enabled() && self.level >= level::CHANGED_BY => &author.user,
            _ => "",
        }
    }

    fn put(&mut self, put: &PutRequest, records: &dyn Records, user: &str) -> Result<Applied, Fatal> {
        match self.check_lease(put).and(self.check_kept(put)) {
            Ok(()) => self.change(records, user, |draft| draft.put(put).map(Response::Put)),
            Err(refusal) => Ok(self.refused(refusal)),
        }
    }

    fn txn(&mut self, txn: &TxnRequest, records: &dyn Records, user: &str) -> Result<Applied, Fatal> {
        match txn::plan(self, txn, records)? {
            Ok(path) => self.change(records, user, |draft| {
                txn::run(draft, txn, &mut path.into_iter()).map(Response::Txn)
            }),
            Err(refusal) => Ok(self.refused(refusal)),
        }
    }

    /// Runs a command that can no longer be refused. It creates at most one revision.
    fn change(
        &mut self,
        records: &dyn Records,
        user: &str,
        run: impl FnOnce(&mut Draft<'_>) -> Result<Response, Fatal>,
    ) -> Result<Applied, Fatal> {
        let mut draft = Draft::new(self, records, user);
        let response = run(&mut draft)?;
        let (effects, writes) = draft.finish();
        Ok(Applied { answer: Ok(response), revision: self.revision, effects, writes })
    }

    pub(crate) fn compact(&mut self, revision: Revision, physical: bool) -> Applied {
        if revision <= self.compacted {
            return self.refused(Refusal::Compacted);
        }
        if revision > self.revision {
            return self.refused(Refusal::FutureRevision);
        }
        self.compacted = revision;
        self.granted(
            Response::Compacted { physical },
            vec![Effect::Compacted { revision, physical }],
            Vec::new(),
        )
    }

    fn grant(&mut self, grant: &LeaseGrant, epoch: u64, author: Option<&Author>) -> Applied {
        let (id, ttl_s) = (LeaseId(grant.id), grant.ttl);
        let owner = match author {
            None if self.level >= level::AUTH => LeaseOwner::Internal,
            Some(author) if self.auth.is_enabled() => LeaseOwner::User(author.user.as_str().into()),
            None | Some(_) => LeaseOwner::Unknown,
        };
        match self.leases.grant(id, ttl_s, epoch, owner) {
            Ok(write) => self.granted(
                Response::LeaseGranted { id: id.0, ttl_s },
                vec![Effect::LeaseGranted { id, ttl_s, epoch }],
                vec![write],
            ),
            Err(refusal) => self.refused(refusal),
        }
    }

    fn revoke(&mut self, id: LeaseId, records: &dyn Records, user: &str) -> Result<Applied, Fatal> {
        if self.leases.get(id).is_none() {
            return Ok(self.refused(Refusal::LeaseNotFound));
        }
        self.change(records, user, |draft| {
            remove_lease(draft, id);
            Ok(Response::LeaseRevoked)
        })
    }

    /// Removes expired leases. An expiry is valid only in the term of the leader that proposed it,
    /// and only if the lease's epoch is unchanged. It is void after a change of leader, or if the
    /// lease was granted again under the same id.
    fn expire(
        &mut self,
        at: Position,
        expire: &LeaseExpire,
        records: &dyn Records,
    ) -> Result<Applied, Fatal> {
        let in_office = expire.term == at.term;
        self.change(records, "", |draft| {
            let mut removed = 0;
            for expired in &expire.leases {
                let id = LeaseId(expired.id);
                let lease = draft.machine.leases.get(id);
                if in_office && lease.is_some_and(|lease| lease.epoch == expired.epoch) {
                    remove_lease(draft, id);
                    removed += 1;
                } else if lease.is_some() {
                    draft.effects.push(Effect::ExpiryDropped { id });
                }
            }
            Ok(Response::LeasesExpired { removed })
        })
    }

    fn checkpoint(&mut self, at: Position, checkpoint: &LeaseCheckpoint) -> Applied {
        let (mut effects, mut writes) = (Vec::new(), Vec::new());
        if checkpoint.term == at.term {
            for lease in &checkpoint.leases {
                let id = LeaseId(lease.id);
                if let Some(write) = self.leases.checkpoint(id, lease.epoch, lease.remaining_ttl, at.index) {
                    writes.push(write);
                    effects.push(Effect::LeaseCheckpointed {
                        id,
                        remaining_s: lease.remaining_ttl,
                        epoch: at.index,
                    });
                }
            }
        }
        self.granted(Response::LeasesCheckpointed, effects, writes)
    }

    fn alarm(&mut self, request: &AlarmRequest) -> Applied {
        let alarm = AlarmType::try_from(request.alarm).unwrap_or(AlarmType::None);
        let (members, effects, writes) = match AlarmAction::try_from(request.action) {
            Ok(AlarmAction::Activate) => self.alarms.raise(request.member_id, alarm),
            Ok(AlarmAction::Deactivate) => self.alarms.clear(request.member_id, alarm),
            Ok(AlarmAction::Get) | Err(_) => {
                (self.alarms.list(request.member_id, alarm), Vec::new(), Vec::new())
            }
        };
        self.granted(Response::Alarm(members), effects, writes)
    }

    fn publish(&mut self, publish: &MemberPublish) -> Applied {
        match self.members.publish(publish) {
            Some(write) => {
                let effects = vec![Effect::MemberPublished { id: publish.id }];
                self.granted(Response::MemberPublished, effects, vec![write])
            }
            None => self.refused(Refusal::MemberNotFound),
        }
    }

    fn change_auth(&mut self, change: &AuthChange) -> Applied {
        let Some(change) = &change.change else { return self.refused(Refusal::UnknownCommand) };
        if self.level < level::AUTH {
            return self.refused(Refusal::AuthNotKnownByAll);
        }
        match self.auth.change(change) {
            Ok(writes) => self.granted(Response::AuthChanged, vec![Effect::AuthChanged], writes),
            Err(refusal) => self.refused(refusal.into()),
        }
    }

    /// Raises the feature level, unless a member has joined that is not in the request: it may not
    /// know the level.
    fn raise_level(&mut self, raise: &LevelRaise) -> Result<Applied, Fatal> {
        let all_know = self.members.iter().all(|member| raise.members.contains(&member.id));
        let mut writes = Vec::new();
        if all_know && raise.level > self.level {
            self.level = level::check(raise.level)?;
            writes.push(level::write(self.level));
        }
        Ok(self.granted(Response::Level(self.level), Vec::new(), writes))
    }

    pub(crate) fn granted(&self, response: Response, effects: Vec<Effect>, writes: Vec<Write>) -> Applied {
        Applied { answer: Ok(response), revision: self.revision, effects, writes }
    }

    pub(crate) fn refused(&self, refusal: Refusal) -> Applied {
        Applied { answer: Err(refusal), revision: self.revision, effects: Vec::new(), writes: Vec::new() }
    }
}

/// Removes the lease and deletes its keys in order.
fn remove_lease(draft: &mut Draft<'_>, id: LeaseId) {
    if let Some((keys, write)) = draft.machine.leases.remove(id) {
        draft.delete_keys(keys);
        draft.effects.push(Effect::LeaseGone { id });
        draft.writes.push(write);
    }
}
