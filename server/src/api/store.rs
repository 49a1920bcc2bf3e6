//! The store as handlers see it. Its handles are private, and every way to the data takes the caller
//! and checks its permissions, so a handler that forgets its check does not compile.

use std::sync::Arc;

use prost::Message;
use tenure_proto::etcdserverpb::{Compare, RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{Author, Claims, Command};
use tenure_proto::tenure::v1::{Ended, LastChangesResponse, ListHistoryRequest, ListHistoryResponse};
use tenure_recipes::registry::Registry;
use tenure_state::{Access, Cost, LeaseId, Machine, Refusal, Response, Revision};
use tonic::{Code, Status};

use super::completion::kill_session;
use super::pipeline::authentication;
use super::{claims, status};
use crate::budget::{Budget, CostlyWrites, Refused, Reservation};
use crate::node::{
    Error, Leases, LocalStore, Node, Quota, Read, Reader, Recorder, TimeToLive, View, Writer, registry,
};
use crate::raft::Unavailable;
use crate::retry::{self, ErrorKind};

/// Size of a lease for the quota, in bytes; etcd's value.
const LEASE_BYTES: usize = 64;

#[derive(Clone)]
pub struct ClientStore(Arc<Handles>);

struct Handles {
    store: LocalStore,
    registry: Registry<LocalStore>,
    reader: Reader,
    recorder: Recorder,
    writer: Writer,
    leases: Leases,
    quota: Quota,
    budget: Budget,
    view: Arc<View>,
    costly_writes: CostlyWrites,
}

impl ClientStore {
    pub fn new(node: &Node, budget: Budget) -> ClientStore {
        ClientStore(Arc::new(Handles {
            store: node.store_for_clients(),
            registry: registry::open(node.store_for_clients()),
            reader: node.reader.clone(),
            recorder: node.recorder.clone(),
            writer: node.writer.clone(),
            leases: node.leases.clone(),
            quota: node.quota.clone(),
            budget,
            view: node.view.clone(),
            costly_writes: CostlyWrites::default(),
        }))
    }

    /// Checks that `author` has the permissions in `claims`, and returns a store for recipes that
    /// writes as `author`.
    pub async fn open(&self, author: &Author, claims: Claims) -> Result<LocalStore, Status> {
        self.0.store.on_behalf(author, claims).await.map_err(status::from_error)
    }

    /// Does [`ClientStore::open`] for the caller of a request, with claims from its message.
    pub async fn open_for<M>(
        &self,
        request: tonic::Request<M>,
        claims: impl FnOnce(&M) -> Claims,
    ) -> Result<(LocalStore, M), Status> {
        let (_, extensions, message) = request.into_parts();
        Ok((self.open(authentication::author_in(&extensions)?, claims(&message)).await?, message))
    }

    /// Does [`ClientStore::open`] for a recipe whose new leases belong to `author`.
    pub async fn open_as_lease_owner(&self, author: &Author, claims: Claims) -> Result<LocalStore, Status> {
        self.0.store.for_lease_owner(author, claims).await.map_err(status::from_error)
    }

    /// Checks that `author` may renew these leases, and returns the handles for that.
    pub async fn open_to_renew(
        &self,
        author: &Author,
        ids: &[LeaseId],
    ) -> Result<(&LocalStore, &Leases), Error> {
        self.0.store.authorize_renewal(author, ids).await?;
        Ok((&self.0.store, &self.0.leases))
    }

    /// Like [`Self::open_to_renew`], for etcd's request, which `--legacy-etcd-auth` can also allow.
    pub async fn open_to_keep_alive(
        &self,
        author: &Author,
        ids: &[LeaseId],
        has_legacy_auth: bool,
    ) -> Result<(&LocalStore, &Leases), Error> {
        match self.0.store.authorize_renewal(author, ids).await {
            // A refusal follows a catch-up with the leader, so the leases' keys are current.
            Err(Error::Refused(_)) if has_legacy_auth && self.0.store.is_legacy_renewal(author, ids) => {}
            result => result?,
        }
        Ok((&self.0.store, &self.0.leases))
    }

    /// Returns the registry on a store that was opened for a caller.
    pub fn registry(&self, store: &LocalStore) -> Registry<LocalStore> {
        self.0.registry.on(store.clone())
    }

    pub async fn range(&self, author: &Author, range: &RangeRequest) -> Result<Read<RangeResponse>, Status> {
        self.0.reader.range_within(Some(self.budget()), Some(author), range).await.map_err(status::from_error)
    }

    pub async fn read_txn(&self, author: &Author, txn: &TxnRequest) -> Result<Read<TxnResponse>, Status> {
        self.0.reader.txn(Some(self.budget()), Some(author), txn).await.map_err(status::from_error)
    }

    pub async fn last_changes(
        &self,
        author: &Author,
        range: &RangeRequest,
    ) -> Result<(LastChangesResponse, Revision), Status> {
        self.0.reader.last_changes(author, range).await.map_err(status::from_error)
    }

    /// Lists the events that `author` may read. Refuses a name if that is none of the listed kinds.
    pub async fn history(
        &self,
        author: &Author,
        request: &ListHistoryRequest,
    ) -> Result<ListHistoryResponse, Status> {
        let check = |machine: &Machine, kind, name: &str| {
            let access = machine.access(Some(author))?;
            if name.is_empty() {
                access.require_user()
            } else {
                access.check_claims(&claims::to_read_history(kind, name), machine.leases())
            }
        };
        let check_any = |machine: &Machine| {
            request
                .kinds()
                .map(|kind| check(machine, kind, &request.name))
                .reduce(Result::or)
                .unwrap_or(Ok(()))
        };

        self.catch_up().await?;
        self.0
            .store
            .authorizer()
            .check(author, |_, machine| check_any(machine))
            .await
            .map_err(status::from_error)?;
        Ok(self.0.recorder.list(request, &|machine, kind, name| check(machine, kind, name).is_ok()).await)
    }

    /// Proposes a write and waits until it is applied, which checks its permissions and guards. Then
    /// loads any large range results and previous values, which the apply step defers.
    pub fn write(
        &self,
        author: Author,
        operation: Operation,
        guards: Vec<Compare>,
    ) -> impl Future<Output = Result<Read<Response>, Status>> {
        // Boxed, because the future would otherwise hold several copies.
        let command =
            Command { author: Some(author), guards, operation: Some(operation), ..Command::default() };
        self.execute(Box::new(command))
    }

    async fn execute(&self, command: Box<Command>) -> Result<Read<Response>, Status> {
        let Handles { store, reader, writer, quota, budget, .. } = &*self.0;
        store.authorizer().check_proposal(&command).await.map_err(status::from_error)?;
        reader.check_response_size(budget, &command).await.map_err(status::from_error)?;

        let turn = match Cost::of(&command).map(|cost| cost.estimate(&self.0.view.machine())) {
            None => None,
            // Boxed, to keep the future of every put small.
            Some(work) => Box::pin(self.0.costly_writes.admit(work, command.encoded_len()))
                .await
                .map_err(|_| status::from_error(Unavailable::Busy.into()))?,
        };
        let space = quota.reserve(&command).await.map_err(status::from_error)?;
        let written = writer.write_in_turn(*command, turn).await.map_err(status::from_error)?;
        drop(space);

        let revision = written.revision;
        if written.deferred.is_none() {
            return Ok(Read { response: written.response, revision, reservation: Reservation::default() });
        }
        Box::pin(reader.complete(Some(budget), written)).await.map_err(|error| match error {
            Error::Budget(refused) => unanswered_write(revision, refused),
            error => retry::after_start(status::from_error(error)),
        })
    }

    /// Grants a lease that ends with its last key if `is_for_keys`. Returns its ID and TTL.
    pub async fn grant_lease(
        &self,
        author: Author,
        id: i64,
        ttl_s: i64,
        is_for_keys: bool,
    ) -> Result<(LeaseId, i64, Revision), Error> {
        self.0.quota.check_space(LEASE_BYTES).await?;
        if is_for_keys {
            self.0.leases.grant_for_keys(Some(author), id, ttl_s).await
        } else {
            self.0.leases.grant(Some(author), id, ttl_s).await
        }
    }

    /// Revokes a plain lease, or kills a session, whose successors must wait for its owner.
    pub async fn revoke_lease(&self, author: Author, id: LeaseId) -> Result<Revision, Status> {
        let store = &self.0.store;
        let may_revoke = |access: Access<'_>, machine: &Machine| access.check_lease_id(id, machine.leases());
        let is_session = store.is_session(id).await.map_err(status::from_error)?;
        store.authorizer().check(&author, may_revoke).await.map_err(status::from_error)?;
        if !is_session {
            return self.0.leases.revoke(Some(author), id).await.map_err(status::from_error);
        }

        let store = self.open(&author, claims::with_session(Claims::default(), id.0)).await?;
        let reason = "its lease was revoked".to_owned();
        let end = Ended { session: id.0, reason, unix_ms: self.unix_ms(), ..Ended::default() };
        match kill_session(store, end).await? {
            true => Ok(self.revision()),
            false => Err(status::from_error(Error::Refused(Refusal::LeaseNotFound))),
        }
    }

    pub async fn time_to_live(
        &self,
        author: &Author,
        id: LeaseId,
        with_keys: bool,
    ) -> Result<(Option<TimeToLive>, Revision), Status> {
        self.0.leases.time_to_live(Some(author), id, with_keys).await.map_err(status::from_error)
    }

    pub async fn list_leases(&self, author: &Author) -> Result<(Vec<LeaseId>, Revision), Status> {
        self.0.leases.list(Some(author)).await.map_err(status::from_error)
    }

    /// Waits until this member has applied everything committed so far.
    pub async fn catch_up(&self) -> Result<(), Status> {
        self.0.store.authorizer().catch_up().await.map_err(status::from_error)
    }

    /// Returns whether `author` lacks the role `root` while authentication is enabled.
    pub fn is_limited(&self, author: &Author) -> bool {
        self.0.store.authorizer().is_limited(author)
    }

    pub fn is_auth_enabled(&self) -> bool {
        self.0.store.authorizer().is_enabled()
    }

    pub fn revision(&self) -> Revision {
        self.0.store.revision()
    }

    pub fn unix_ms(&self) -> i64 {
        self.0.store.unix_ms()
    }

    pub fn budget(&self) -> &Budget {
        &self.0.budget
    }
}

/// Returns the error for an applied write whose response gets no memory. It avoids `Unavailable`,
/// after which clients would repeat the write.
pub fn unanswered_write(revision: Revision, refused: Refused) -> Status {
    let text = format!("tenure: the write was applied at revision {revision}, but {refused}");
    ErrorKind::Shed.status(Code::Unknown, text)
}
