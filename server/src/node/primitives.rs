//! Interface for recipes on any member, leader or not. It uses the same handles as the API, and
//! classifies errors by what a recipe must know: whether the operation was certainly not done.
//! Knows no recipe.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use tenure_proto::etcdserverpb::{
    RangeRequest, RangeResponse, ResponseHeader, TxnRequest, TxnResponse, request_op,
};
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{Author, Claims, Command};
use tenure_proto::mvccpb::{self, event::EventType};
use tenure_proto::range::prefix_end;
use tenure_recipes::{
    Cause, Change, Changes, Failure, Outage, Primitives, RangeCache, TimeLeft, WritePermit,
};
use tenure_state::internal::{Floors, V2_PREFIX};
use tenure_state::{
    CreateError, Delivery, Event, Interval, LeaseId, LeaseOwner, Piece, RecordId, Refusal, Response,
    Revision, WatchSpec, check, txn,
};
use tokio::sync::{Semaphore, watch};

use super::authorizer::Authorizer;
use super::error::Error;
use super::leases::{Leases, Renewed, TimeToLive};
use super::quota::Quota;
use super::reader::Reader;
use super::renewal::Forfeitures;
use super::token_clock::TokenClock;
use super::watches::{Next, WatchClass, WatchStream, Watches};
use super::write_queues::WriteQueues;
use super::writer::Writer;
use crate::raft::{Leadership, Unavailable, View};
use crate::runtime::clock::Clock;
use crate::runtime::offload;

/// Maximum number of compares, and of operations in a branch, per transaction. etcd's limit, which
/// is independent of the flags for clients.
const OPERATIONS_MAX: usize = 128;
/// Bytes that a lease counts against the quota, as in etcd.
const LEASE_BYTES: usize = 64;
/// Number of invisible keys after which [`LocalStore::prefix_exists`] gives up.
const INVISIBLE_KEYS_MAX: usize = 4_096;

/// The store as seen from this member. Cheap to clone, because every waiting call keeps one.
#[derive(Clone)]
pub struct LocalStore {
    pub(super) node: Arc<Handles>,
    /// `None` for the cluster itself.
    caller: Option<Arc<CallerContext>>,
    /// The state is recent enough for the current call; see [`LocalStore::caught_up`].
    pub(super) has_caught_up: bool,
}

/// The parts of the node that recipes need.
pub(super) struct Handles {
    /// False for the member's own tasks, which no limit of clients may stop.
    pub(super) serves_clients: bool,
    pub(super) view: Arc<View>,
    pub(super) reader: Reader,
    pub(super) writer: Writer,
    pub(super) leases: Leases,
    pub(super) watches: Watches,
    pub(super) quota: Quota,
    pub(super) leadership: watch::Receiver<Leadership>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) authorizer: Authorizer,
    pub(super) forfeitures: Forfeitures,
    pub(super) token_clock: Arc<TokenClock>,
    pub(super) write_queues: Arc<WriteQueues>,
    /// Admits one writer of the notes about long TTLs.
    pub(super) long_ttl_turn: Semaphore,
    pub(super) cluster_id: u64,
    pub(super) recovered_unix_ms: Option<i64>,
}

/// The caller for whom a recipe writes, and the permissions that this caller needs.
#[derive(Default, PartialEq)]
pub struct CallerContext {
    author: Author,
    claims: Claims,
    /// The caller owns the leases that are granted. Otherwise they belong to the cluster.
    owns_leases: bool,
}

/// The caller of most requests while authentication is disabled.
static ANONYMOUS: LazyLock<Arc<CallerContext>> = LazyLock::new(Arc::default);

impl Primitives for LocalStore {
    type Changes = LocalWatch;

    fn term_unix_ms(&self) -> i64 {
        self.unix_ms()
    }

    fn cluster_id(&self) -> u64 {
        self.node.cluster_id
    }

    fn recovered_unix_ms(&self) -> Option<i64> {
        self.node.recovered_unix_ms
    }

    fn feature_level(&self) -> u32 {
        self.node.view.machine().level()
    }

    async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Failure> {
        let deferrable = false;
        self.transact(request, deferrable).await
    }

    async fn txn_deferrable(&self, request: TxnRequest) -> Result<TxnResponse, Failure> {
        let deferrable = true;
        self.transact(request, deferrable).await
    }

    async fn acquire_write_permit(
        &self,
        key: &Bytes,
        may_overlap: bool,
    ) -> Result<Option<Box<dyn WritePermit>>, Failure> {
        match self.node.write_queues.acquire(key, may_overlap).await {
            // A full queue only costs the member's own tasks a conflict.
            Err(_) if !self.node.serves_clients => Ok(None),
            result => result.map(Some),
        }
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Failure> {
        check::range(&request).map_err(|refusal| self.refusal_failure(&refusal))?;
        let author = None;
        let result = self.node.reader.range(author, &request).await;
        let (mut response, revision) = result.map_err(|error| match error {
            Error::Refused(Refusal::Compacted) => {
                let interval = Interval::new(&request.key, &request.range_end);
                Failure::Compacted { at: self.node.view.machine().floor(&interval).0 }
            }
            error => self.read_failure(error),
        })?;

        // A recipe that receives many keys continues on a blocking thread.
        offload::charge(response.kvs.len().max(1)).await;
        response.header = response_header(revision);
        Ok(response)
    }

    async fn get_cached(&self, keys: &[RangeRequest]) -> Option<(Vec<Vec<mvccpb::KeyValue>>, i64)> {
        // The limit of a transaction also bounds the time under the lock.
        if keys.len() > OPERATIONS_MAX {
            return None;
        }

        let mut found = Vec::with_capacity(keys.len());
        let revision = {
            let machine = self.node.view.machine();
            for request in keys {
                found.push(Vec::from_iter(machine.get_cached(&request.key)?));
            }
            machine.revision()
        };

        // A recipe that reads many keys continues on a blocking thread.
        offload::charge(keys.len()).await;
        Some((found, revision.0))
    }

    async fn watch(&self, key: Vec<u8>, range_end: Vec<u8>, from: i64) -> Result<LocalWatch, Failure> {
        if from <= 0 {
            return Err(Failure::Invalid(format!(
                "the start revision of a watch must be positive, got {from}"
            )));
        }
        if self.node.leadership.borrow().long_lost {
            return Err(Failure::Unavailable(Cause::NoLeader.into()));
        }

        let class = if key.starts_with(V2_PREFIX) { WatchClass::Keys } else { WatchClass::Recipes };
        let author = None;
        let stream = self.node.watches.open(author, self.node.serves_clients.then_some(class));
        let spec = WatchSpec::new(Interval::new(&key, &range_end), Revision(from));
        stream.create(&spec).map_err(|error| match error {
            CreateError::TooMany | CreateError::TooManyOnConnection => {
                Failure::Unavailable(Outage::new(Cause::Overloaded, error.to_string()))
            }
            error => Failure::Invalid(error.to_string()),
        })?;

        Ok(LocalWatch {
            stream,
            buffered: VecDeque::new(),
            failure: None,
            reached: 0,
            leadership: self.node.leadership.clone(),
        })
    }

    async fn grant(&self, lease: i64, ttl_s: i64) -> Result<i64, Failure> {
        let granted = self.node.leases.grant(self.owner_of_new_lease(lease)?, lease, ttl_s).await;
        granted.map(|(_, ttl_s, _)| ttl_s).map_err(|error| self.write_failure(error))
    }

    async fn grant_for_keys(&self, lease: i64, ttl_s: i64) -> Result<i64, Failure> {
        if self.knows_lease(lease) {
            return Err(Failure::LeaseExists);
        }
        let granted = self.node.leases.grant_for_keys(self.owner_of_new_lease(lease)?, lease, ttl_s).await;
        granted.map(|(_, ttl_s, _)| ttl_s).map_err(|error| self.write_failure(error))
    }

    async fn keep_alive(&self, lease: i64) -> Result<Option<i64>, Failure> {
        Ok(self.keep_alive_all(&[lease]).await?.first().copied().flatten())
    }

    async fn keep_alive_all(&self, leases: &[i64]) -> Result<Vec<Option<i64>>, Failure> {
        if let Some(caller) = self.caller.as_ref().filter(|_| self.authorizer().is_enabled()) {
            let leases = self.client_leases(leases);
            self.authorize_renewal(&caller.author, &leases)
                .await
                .map_err(|error| self.read_failure(error))?;
        }

        let Renewed { mut completed, delayed } = self.renew(leases).await?;
        if !delayed.is_empty() {
            let ttls = self.renew_waiting(&delayed).await?;
            completed.extend(delayed.into_iter().zip(ttls));
        }

        // Restore the order of the request. A TTL of 0 means that the lease does not exist.
        let ttls: HashMap<LeaseId, i64> = completed.into_iter().collect();
        let ttl = |lease: &i64| ttls.get(&LeaseId(*lease)).copied().filter(|ttl_s| *ttl_s > 0);
        Ok(leases.iter().map(ttl).collect())
    }

    async fn revoke(&self, lease: i64) -> Result<bool, Failure> {
        match self.node.leases.revoke(None, LeaseId(lease)).await {
            Ok(_) => Ok(true),
            Err(Error::Refused(Refusal::LeaseNotFound)) => Ok(false),
            Err(error) => Err(self.write_failure(error)),
        }
    }

    async fn has_lease(&self, lease: i64) -> Result<bool, Failure> {
        Ok(self.knows_lease(lease) || self.time_to_live(lease).await?.is_some())
    }

    async fn time_to_live(&self, lease: i64) -> Result<Option<TimeLeft>, Failure> {
        let with_keys = false;
        let ttl = self.lease(lease, with_keys).await?;
        Ok(ttl.map(|ttl| TimeLeft { remaining_s: ttl.remaining_s, granted_s: ttl.granted_s }))
    }

    async fn check_space(&self, bytes: usize) -> Result<(), Failure> {
        self.node.quota.check_space(LEASE_BYTES + bytes).await.map_err(|error| self.read_failure(error))
    }

    fn substitute_for_lease(&self, lease: i64) -> Option<i64> {
        let machine = self.node.view.machine();
        let is_users = matches!(machine.leases().get(LeaseId(lease))?.owner, LeaseOwner::User(_));
        is_users.then(|| self.next_lease_id())
    }

    fn range_cache(&self) -> Option<&RangeCache> {
        Some(self.node.watches.range_cache())
    }

    async fn charge(&self, entries: usize) {
        offload::charge(entries).await;
    }
}

/// Operations that [`Primitives`] does not have.
impl LocalStore {
    /// Returns a store that acts as the cluster itself, without permission checks.
    pub(super) fn new(node: Arc<Handles>) -> LocalStore {
        LocalStore { node, caller: None, has_caught_up: false }
    }

    /// Returns a store that writes on behalf of `author`. Fails if `author` lacks a permission in
    /// `claims`. The permissions are checked again when each write is applied.
    pub async fn on_behalf(&self, author: &Author, claims: Claims) -> Result<LocalStore, Error> {
        let owns_leases = false;
        self.with_caller(author, claims, owns_leases).await
    }

    /// Returns a store like [`LocalStore::on_behalf`], whose granted leases belong to `author`.
    pub async fn for_lease_owner(&self, author: &Author, claims: Claims) -> Result<LocalStore, Error> {
        let owns_leases = true;
        self.with_caller(author, claims, owns_leases).await
    }

    /// Checks the claims and returns a store that writes as `author`. Writes name their author even
    /// while authentication is disabled, because it may be enabled before they are applied.
    ///
    /// With `owns_leases`, the leases that the store grants belong to `author`.
    async fn with_caller(
        &self,
        author: &Author,
        claims: Claims,
        owns_leases: bool,
    ) -> Result<LocalStore, Error> {
        let claims = if self.node.authorizer.is_enabled() {
            self.node.authorizer.check_claims(author, &claims).await?;
            claims
        } else if author.user.is_empty() {
            // Apply refuses an anonymous author whatever it claims, so the entry can stay small.
            Claims::default()
        } else {
            claims
        };

        let caller = CallerContext { author: author.clone(), claims, owns_leases };
        let caller = if caller == **ANONYMOUS { ANONYMOUS.clone() } else { Arc::new(caller) };
        Ok(LocalStore { caller: Some(caller), ..self.as_system() })
    }

    /// Checks that the caller still has the permissions with which this store was created. Without
    /// a caller, it succeeds only while authentication is disabled.
    pub async fn check_caller(&self) -> Result<(), Error> {
        let caller = self.caller.as_ref().unwrap_or(&ANONYMOUS);
        self.node.authorizer.check_claims(&caller.author, &caller.claims).await
    }

    /// Returns a store that acts as the cluster itself, whatever the caller's permissions are.
    pub fn as_system(&self) -> LocalStore {
        LocalStore::new(self.node.clone())
    }

    pub fn authorizer(&self) -> &Authorizer {
        &self.node.authorizer
    }

    /// Returns a receiver that is notified of each change of users and roles.
    pub fn auth_changes(&self) -> watch::Receiver<u64> {
        self.node.watches.auth_changes()
    }

    /// Returns an ID that no lease has or ever had.
    pub fn next_lease_id(&self) -> i64 {
        self.node.leases.next_id().0
    }

    /// Returns the time of the member's monotonic clock.
    pub fn now(&self) -> std::time::Duration {
        std::time::Duration::from_millis(self.node.clock.now_ms())
    }

    /// Returns the wall clock's time. No grant may depend on it.
    pub fn unix_ms(&self) -> i64 {
        i64::try_from(self.node.clock.unix_ms()).unwrap_or(i64::MAX)
    }

    /// Returns the store's revision that this member has applied.
    pub fn revision(&self) -> Revision {
        self.node.view.machine().revision()
    }

    /// Returns a lease with its remaining time and, if requested, its keys. Returns `None` if it
    /// does not exist.
    pub async fn lease(&self, lease: i64, with_keys: bool) -> Result<Option<TimeToLive>, Failure> {
        let result = self.node.leases.time_to_live(None, LeaseId(lease), with_keys).await;
        let (found, _) = result.map_err(|error| self.read_failure(error))?;
        // A recipe that receives many keys continues on a blocking thread.
        offload::charge(1 + found.as_ref().map_or(0, |lease| lease.keys.len())).await;
        Ok(found)
    }

    /// Renews leases. Those that cannot be renewed immediately are returned in `delayed`.
    pub async fn renew(&self, leases: &[i64]) -> Result<Renewed, Failure> {
        let leases: Vec<LeaseId> = leases.iter().copied().map(LeaseId).collect();
        self.node.leases.renew(&leases).await.map_err(|error| self.read_failure(error))
    }

    /// Renews leases, waiting for any pending log entries that affect them. Returns each TTL in
    /// seconds, or 0 if the lease does not exist.
    pub async fn renew_waiting(&self, leases: &[LeaseId]) -> Result<Vec<i64>, Failure> {
        self.node.leases.renew_waiting(leases).await.map_err(|error| self.read_failure(error))
    }

    /// Returns the leases that belong to clients. The others belong to recipes, and a caller's claims
    /// cover them.
    fn client_leases(&self, leases: &[i64]) -> Vec<LeaseId> {
        let machine = self.node.view.machine();
        let is_of_client = |id: &LeaseId| {
            // Earlier versions marked a session as internal if authentication was off.
            machine
                .leases()
                .get(*id)
                .is_some_and(|lease| lease.owner != LeaseOwner::Internal || lease.is_session())
        };
        leases.iter().copied().map(LeaseId).filter(is_of_client).collect()
    }

    /// Runs a transaction: as a read if it is read-only, otherwise through the log.
    async fn transact(&self, request: TxnRequest, deferrable: bool) -> Result<TxnResponse, Failure> {
        check::txn(&request, OPERATIONS_MAX).map_err(|refusal| self.refusal_failure(&refusal))?;

        let (mut response, revision) = if txn::is_read_only(&request) {
            self.read_txn(request).await?
        } else {
            self.write_txn(request, deferrable).await?
        };

        // A recipe that receives many keys continues on a blocking thread.
        offload::charge(offload::keys_in(&response)).await;
        response.header = response_header(revision);
        Ok(response)
    }

    /// Runs a read-only transaction as the cluster itself, without a memory budget.
    async fn read_txn(&self, mut request: TxnRequest) -> Result<(TxnResponse, Revision), Failure> {
        for operation in request.success.iter_mut().chain(&mut request.failure) {
            if let Some(request_op::Request::RequestRange(range)) = &mut operation.request {
                range.serializable |= self.has_caught_up;
            }
        }

        let budget = None;
        let author = None;
        let result = self.node.reader.txn(budget, author, &request).await;
        let read = result.map_err(|error| self.read_failure(error))?;
        Ok((read.response, read.revision))
    }

    /// Commits a transaction through the log, on behalf of the caller if there is one.
    async fn write_txn(
        &self,
        request: TxnRequest,
        deferrable: bool,
    ) -> Result<(TxnResponse, Revision), Failure> {
        // After this failure, the transaction was certainly not proposed.
        self.node.token_clock.prepare(&request).await.map_err(|error| self.read_failure(error))?;
        self.remember_long_ttls(&request).await?;

        let command = Command {
            author: self.caller.as_ref().map(|caller| caller.author.clone()),
            claims: self.caller.as_ref().map(|caller| caller.claims.clone()),
            operation: Some(Operation::Txn(request)),
            ..Command::default()
        };
        let result = if deferrable {
            self.node.writer.write_deferrable(command).await
        } else {
            self.node.writer.write(command).await
        };
        let written = result.map_err(|error| self.write_failure(error))?;

        // Run the large reads that apply left out of the response.
        let budget = None;
        let completed =
            self.node.reader.complete(budget, written).await.map_err(|error| self.write_failure(error))?;
        match completed.response {
            Response::Txn(response) => Ok((response, completed.revision)),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Checks the ID of a new lease. Returns its owner, or `None` for the server's own services.
    fn owner_of_new_lease(&self, lease: i64) -> Result<Option<Author>, Failure> {
        if lease == 0 {
            return Err(Failure::Invalid("lease ID must not be 0".into()));
        }

        let owner = self.caller.as_ref().filter(|caller| caller.owns_leases);
        Ok(owner.map(|caller| caller.author.clone()))
    }

    /// Returns false if this member's state certainly has no key with this prefix.
    pub(super) fn may_have_keys_below(&self, prefix: &[u8]) -> bool {
        self.prefix_exists(prefix).unwrap_or(true)
    }

    /// Returns whether a key has this prefix in this member's state, or `None` if too many keys of
    /// a partly applied entry would have to be skipped.
    pub(super) fn prefix_exists(&self, prefix: &[u8]) -> Option<bool> {
        let interval = Interval::new(prefix, &prefix_end(prefix));
        let machine = self.node.view.machine();
        let until = RecordId::first_of(machine.revision().next());
        let mut histories = machine.index().candidates(&interval, None, until);

        let exists = histories
            .by_ref()
            .take(INVISIBLE_KEYS_MAX)
            .any(|(_, history)| history.at(machine.revision()).is_some());
        let is_conclusive = exists || histories.next().is_none();
        is_conclusive.then_some(exists)
    }

    /// Converts a write error into a recipe failure. If the write may have been proposed and no
    /// response arrived, the result is [`Failure::Unknown`].
    fn write_failure(&self, error: Error) -> Failure {
        match error {
            Error::Unavailable(Unavailable::NoLeader) => Failure::Unavailable(Cause::NoLeader.into()),
            Error::Unavailable(Unavailable::Busy) => Failure::Unavailable(Cause::Overloaded.into()),
            Error::Unavailable(unavailable) => Failure::Unknown(outage_cause(unavailable).into()),
            Error::Fatal(_) => Failure::Unknown(Cause::Stopping.into()),
            error => self.read_failure(error),
        }
    }

    /// Converts the error of an operation that can always be repeated, such as a read.
    pub(super) fn read_failure(&self, error: Error) -> Failure {
        match error {
            Error::Refused(refusal) => self.refusal_failure(&refusal),
            Error::Unavailable(unavailable) => Failure::Unavailable(outage_cause(unavailable).into()),
            Error::TooLarge => Failure::Invalid("the request is larger than --max-request-bytes".into()),
            Error::Budget(_) => Failure::Unavailable(Cause::Overloaded.into()),
            Error::Fatal(_) => Failure::Unavailable(Cause::Stopping.into()),
            Error::NotLeader | Error::BadTransferee | Error::TransferFailed | Error::Membership(_) => {
                Failure::Invalid(format!("unexpected error type: {error:?}"))
            }
        }
    }

    fn refusal_failure(&self, refusal: &Refusal) -> Failure {
        match refusal {
            Refusal::Compacted => {
                let Floors { all, internal, .. } = self.node.view.machine().floors();
                Failure::Compacted { at: all.max(internal).0 }
            }
            Refusal::LeaseNotFound => Failure::LeaseUnknown,
            Refusal::LeaseExists => Failure::LeaseExists,
            Refusal::NoSpace => Failure::Exhausted(
                "the storage quota is exceeded; delete keys and compact, or raise --quota-backend-bytes or the \
                 members' memory, as `tenure doctor` says"
                    .into(),
            ),
            Refusal::Corrupt => Failure::Forbidden("the members have different data (alarm CORRUPT)".into()),
            Refusal::Auth(refusal) => Failure::Denied(refusal.error().into()),
            Refusal::UnknownCommand => Failure::Forbidden(
                "a member does not support this command; upgrade it to the version of the other members"
                    .into(),
            ),
            other => Failure::Invalid(format!("the store rejected the request: {other:?}")),
        }
    }
}

fn outage_cause(unavailable: Unavailable) -> Cause {
    match unavailable {
        Unavailable::NoLeader => Cause::NoLeader,
        Unavailable::Busy => Cause::Overloaded,
        Unavailable::LeaderChanged => Cause::LeaderChanged,
        Unavailable::TimedOut | Unavailable::CutOff => Cause::NoQuorum,
        Unavailable::Stopped => Cause::Stopping,
    }
}

/// A watch on this member.
pub struct LocalWatch {
    stream: WatchStream,
    /// Received changes that were not returned yet, each a whole revision.
    buffered: VecDeque<Change>,
    failure: Option<Failure>,
    /// Latest revision reported in response to [`Changes::ask_reached`].
    reached: i64,
    leadership: watch::Receiver<Leadership>,
}

impl Changes for LocalWatch {
    async fn next(&mut self) -> Result<Change, Failure> {
        loop {
            if let Some(change) = self.buffered.pop_front() {
                return Ok(change);
            }
            if let Some(failure) = &self.failure {
                return Err(failure.clone());
            }

            let next = tokio::select! {
                biased;
                next = self.stream.next() => next,
                () = wait_for_long_outage(&mut self.leadership) => {
                    self.failure = Some(Failure::Unavailable(Cause::NoLeader.into()));
                    continue;
                }
            };

            match next {
                Ok(Next::Events(delivery)) => self.buffer(&delivery),
                Ok(Next::Canceled { compact_revision, .. }) => {
                    self.failure = Some(Failure::Compacted { at: compact_revision.0 });
                }
                Ok(Next::Denied { refusal, .. }) => {
                    self.failure = Some(Failure::Denied(refusal.error().into()));
                }
                // All earlier changes have been returned, because the stream is read only when none
                // is left.
                Ok(Next::Progress { revision, .. }) => self.reached = revision.0,
                Ok(Next::Stopping) | Err(_) => {
                    self.failure = Some(Failure::Unavailable(Cause::Stopping.into()))
                }
            }
        }
    }

    fn ask_reached(&mut self) {
        self.stream.request_progress();
    }

    fn reached(&self) -> i64 {
        self.reached
    }
}

impl LocalWatch {
    fn buffer(&mut self, delivery: &Delivery) {
        let change = |piece: &Piece| Change {
            revision: piece.revision().0,
            events: piece.events().map(encode_event).collect(),
        };
        self.buffered.extend(delivery.pieces.iter().map(change));
    }
}

/// Waits until the cluster has been leaderless for so long that the local state may be stale.
async fn wait_for_long_outage(leadership: &mut watch::Receiver<Leadership>) {
    if leadership.wait_for(|state| state.long_lost).await.is_err() {
        // The member is stopping, which ends its watches anyway.
        std::future::pending().await
    }
}

fn encode_event(event: &Event) -> mvccpb::Event {
    let kind = if event.record_id.tombstone { EventType::Delete } else { EventType::Put };
    mvccpb::Event { r#type: kind.into(), kv: Some(event.key_value()), prev_kv: None }
}

fn response_header(revision: Revision) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision: revision.0, ..ResponseHeader::default() })
}

/// Builds the failure for a response that does not match its request, which indicates a bug.
fn unexpected_response(response: &Response) -> Failure {
    Failure::Unknown(Outage::new(Cause::NoQuorum, format!("unexpected response type: {response:?}")))
}
