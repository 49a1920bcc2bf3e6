//! etcd's KV service.

use std::pin::Pin;

use futures::future::Either;
use futures::{FutureExt, Stream};
use tenure_grpc::etcdserverpb::kv_server::Kv;
use tenure_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use tenure_proto::etcdserverpb::*;
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{Author, Command};
use tenure_state::{Response as Outcome, Revision, check, txn};
use tonic::{Code, Request, Response, Status};

use super::header::Headers;
use super::{caller, identity, reply, reserved, status};
use crate::budget::{Budget, Reservation};
use crate::bulk;
use crate::node::{Error, Permits, Quota, Read, Reader, Sweeper, Writer, Written};

pub struct KvService {
    pub headers: Headers,
    pub reader: Reader,
    pub writer: Writer,
    pub permits: Permits,
    pub quota: Quota,
    pub sweeper: Sweeper,
    pub budget: Budget,
    pub txn_operations_max: usize,
}

impl KvService {
    /// Proposes a write and waits for its result. The guards are evaluated when the log entry is
    /// applied.
    ///
    /// Not an async function, because its future would keep room for the command.
    fn write(
        &self,
        author: Author,
        operation: Operation,
        guards: Vec<Compare>,
    ) -> impl Future<Output = Result<Read<Outcome>, Status>> + Send {
        let may_read = matches!(operation, Operation::Txn(_) | Operation::DeleteRange(_));
        let command =
            Command { author: Some(author), guards, operation: Some(operation), ..Command::default() };
        if may_read || self.permits.is_by_stranger(&command) {
            return Either::Left(Box::pin(self.check_and_write(command)));
        }

        Either::Right(self.writer.write(command).map(|written| {
            let Written { response, revision, .. } = written.map_err(status::of)?;
            Ok(Read { response, revision, reservation: Reservation::default() })
        }))
    }

    async fn check_and_write(&self, command: Command) -> Result<Read<Outcome>, Status> {
        self.permits.proposal(&command).await.map_err(status::of)?;
        self.reader.check_response_size(&self.budget, &command).await.map_err(status::of)?;

        let written = self.writer.write(command).await.map_err(status::of)?;
        let revision = written.revision;
        self.reader.complete(Some(&self.budget), written).await.map_err(|error| match error {
            // Not `Unavailable`, after which clients may repeat the write.
            Error::Budget(refused) => Status::unknown(format!(
                "tenure: the write was applied at revision {revision}, but {refused}"
            )),
            error => status::of(error),
        })
    }

    async fn read(&self, author: &Author, request: &RangeRequest) -> Result<Read<RangeResponse>, Status> {
        let read = self.reader.range_within(Some(&self.budget), Some(author), request).await;
        let mut read = read.map_err(status::of)?;
        read.response.header = self.header(read.revision);
        Ok(read)
    }

    /// Returns the response to a write. What apply has read for it is charged now.
    fn reply<M: reply::Divisible>(&self, message: M, reservation: Reservation) -> Response<M> {
        if reservation.is_counted() {
            reply::unary(message, reservation)
        } else {
            reply::charged(message, &self.budget)
        }
    }

    fn header(&self, revision: Revision) -> Option<ResponseHeader> {
        Some(self.headers.at(revision))
    }
}

/// Returns the error for a response that does not match the request type. Only a bug in this server
/// causes it.
fn mismatched(outcome: &Outcome) -> Status {
    Status::internal(format!("tenure: the cluster answered another question: {outcome:?}"))
}

/// Changes the shape of a response, on a blocking thread if it is large.
async fn rearrange<T: Send + 'static>(
    reservation: &Reservation,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    if reservation.is_counted() { bulk::run(work).await.map_err(|_| status::stopped()) } else { Ok(work()) }
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let admit = if request.serializable { caller::admit_to_learner } else { caller::admit };
        admit(&metadata, &self.headers)?;
        let author = identity::author_in(&extensions)?;
        check::range(&request).map_err(|refusal| status::refused(&refusal))?;

        let Read { response, reservation, .. } = self.read(author, &request).await?;
        Ok(reply::unary(response, reservation))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        caller::admit(request.metadata(), &self.headers)?;
        let author = identity::author(&request)?;
        let guards = caller::guards(request.metadata())?;
        let request = request.into_inner();
        check::put(&request).map_err(|refusal| status::refused(&refusal))?;
        reserved::check(&request.key)?;
        self.quota.admit(request.key.len() + request.value.len()).await.map_err(status::of)?;

        let Read { response, revision, reservation } =
            self.write(author, Operation::Put(request), guards).await?;
        let Outcome::Put(response) = response else { return Err(mismatched(&response)) };
        Ok(self.reply(PutResponse { header: self.header(revision), ..response }, reservation))
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        caller::admit(request.metadata(), &self.headers)?;
        let author = identity::author(&request)?;
        let guards = caller::guards(request.metadata())?;
        let request = request.into_inner();
        check::delete_range(&request).map_err(|refusal| status::refused(&refusal))?;
        let operation = match reserved::remainder(&request)? {
            None => Operation::DeleteRange(request),
            Some(parts) => Operation::Txn(reserved::all(parts)),
        };

        let Read { response, revision, reservation } = self.write(author, operation, guards).await?;
        let response = match response {
            Outcome::DeleteRange(response) => response,
            Outcome::Txn(parts) => rearrange(&reservation, || reserved::sum(parts.responses)).await?,
            other => return Err(mismatched(&other)),
        };
        Ok(self.reply(DeleteRangeResponse { header: self.header(revision), ..response }, reservation))
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        caller::admit(request.metadata(), &self.headers)?;
        let author = identity::author(&request)?;
        let guards = caller::guards(request.metadata())?;
        let request = request.into_inner();
        check::txn(&request, self.txn_operations_max).map_err(|refusal| status::refused(&refusal))?;
        if txn::is_read_only(&request) && guards.is_empty() {
            let read = self.reader.txn(Some(&self.budget), Some(&author), &request).await;
            let Read { response, revision, reservation } = read.map_err(status::of)?;
            return Ok(reply::unary(TxnResponse { header: self.header(revision), ..response }, reservation));
        }

        self.quota.admit(txn::put_bytes(&request)).await.map_err(status::of)?;
        let (operation, asked) = match reserved::spare(&request)? {
            None => (request, None),
            Some(spared) => (spared, Some(request)),
        };

        let Read { response, revision, reservation } =
            self.write(author, Operation::Txn(operation), guards).await?;
        let Outcome::Txn(mut response) = response else { return Err(mismatched(&response)) };
        if let Some(asked) = asked {
            let restore = move || {
                reserved::restore_response(&asked, &mut response);
                response
            };
            response = rearrange(&reservation, restore).await?;
        }
        Ok(self.reply(TxnResponse { header: self.header(revision), ..response }, reservation))
    }

    async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        caller::admit(request.metadata(), &self.headers)?;
        let author = identity::author(&request)?;
        let request = request.into_inner();
        let revision = Revision(request.revision);
        let physical = request.physical;
        let written = self.write(author, Operation::Compact(request), Vec::new()).await?;
        if physical {
            self.sweeper.swept(revision).await.map_err(status::of)?;
        }
        Ok(Response::new(CompactionResponse { header: self.header(written.revision) }))
    }

    type RangeStreamStream = Pin<Box<dyn Stream<Item = Result<RangeStreamResponse, Status>> + Send>>;

    /// Returns the result of `range` in chunks. The last one carries the header, the count and
    /// `more`. A sort target without an order has the same effect as in `range`. Like etcd, this
    /// refuses other orders and filters.
    async fn range_stream(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        caller::admit(request.metadata(), &self.headers)?;
        let author = identity::author(&request)?;
        let request = request.into_inner();
        check::range(&request).map_err(|refusal| status::refused(&refusal))?;
        let sorted = match request.sort_order() {
            SortOrder::None => false,
            SortOrder::Ascend => request.sort_target() != SortTarget::Key,
            SortOrder::Descend => true,
        };
        let filtered = request.min_mod_revision != 0
            || request.max_mod_revision != 0
            || request.min_create_revision != 0
            || request.max_create_revision != 0;
        if sorted || filtered {
            let text = "tenure: RangeStream sends keys in order and unfiltered; use Range to sort or filter";
            return Err(Status::new(Code::Unimplemented, text));
        }

        let Read { response: whole, reservation, .. } = self.read(&author, &request).await?;
        Ok(reply::split(whole, chunks, reservation))
    }
}

/// Number of keys in the first message of a range stream, and approximate size in bytes of each
/// later one.
const FIRST_CHUNK_KEYS: usize = 10;
const CHUNK_BYTES: usize = 1 << 20;

fn chunks(mut whole: RangeResponse) -> Vec<RangeStreamResponse> {
    let kvs = std::mem::take(&mut whole.kvs);
    let mut chunks = Vec::new();
    let mut chunk = Vec::new();
    let mut bytes = 0;
    for kv in kvs {
        let full = if chunks.is_empty() { chunk.len() >= FIRST_CHUNK_KEYS } else { bytes >= CHUNK_BYTES };
        if full {
            chunks.push(RangeResponse { kvs: std::mem::take(&mut chunk), ..RangeResponse::default() });
            bytes = 0;
        }
        bytes += kv.key.len() + kv.value.len();
        chunk.push(kv);
    }
    chunks.push(RangeResponse { kvs: chunk, ..whole });
    chunks.into_iter().map(|chunk| RangeStreamResponse { range_response: Some(chunk) }).collect()
}
