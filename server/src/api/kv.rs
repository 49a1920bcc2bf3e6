//! etcd's KV service.

use std::pin::Pin;

use futures::Stream;
use futures::future::Either;
use tenure_grpc::etcdserverpb::kv_server::Kv;
use tenure_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use tenure_proto::etcdserverpb::*;
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{Author, Command};
use tenure_state::{Response as Outcome, Revision, check, txn};
use tonic::{Code, Request, Response, Status};

use super::header::Headers;
use super::{caller, identity, reply, reserved, status};
use crate::budget::Budget;
use crate::node::{Permits, Quota, Reader, Sweeper, Writer};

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
    ) -> impl Future<Output = Result<(Outcome, ResponseHeader), Status>> + Send {
        let operation = Some(operation);
        let command = Command { author: Some(author), guards, operation, ..Command::default() };
        let written = if self.permits.is_by_stranger(&command) {
            Either::Left(Box::pin(async move {
                self.permits.proposal(&command).await?;
                self.writer.write(command).await
            }))
        } else {
            Either::Right(self.writer.write(command))
        };
        async move {
            let written = written.await.map_err(status::of)?;
            Ok((written.response, self.headers.at(written.revision)))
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

/// Returns the approximate memory of a response in bytes.
fn memory(response: &RangeResponse) -> usize {
    response.kvs.iter().map(|kv| kv.key.len() + kv.value.len() + 150).sum()
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let admit = if request.serializable { caller::admit_to_learner } else { caller::admit };
        admit(&metadata, &self.headers)?;
        let author = identity::author_in(&extensions)?;
        check::range(&request).map_err(|refusal| status::refused(&refusal))?;
        let (mut response, revision) = self.reader.range(Some(author), &request).await.map_err(status::of)?;
        response.header = self.header(revision);
        let reservation = self.budget.reserve(memory(&response)).await?;
        Ok(reply::unary(response, reservation))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        caller::admit(request.metadata(), &self.headers)?;
        let (author, guards) = (identity::author(&request)?, caller::guards(request.metadata())?);
        let request = request.into_inner();
        check::put(&request).map_err(|refusal| status::refused(&refusal))?;
        reserved::check(&request.key)?;
        self.quota.admit(request.key.len() + request.value.len()).await.map_err(status::of)?;
        match self.write(author, Operation::Put(request), guards).await? {
            (Outcome::Put(response), header) => {
                Ok(reply::charged(PutResponse { header: Some(header), ..response }, &self.budget))
            }
            (other, _) => Err(mismatched(&other)),
        }
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        caller::admit(request.metadata(), &self.headers)?;
        let (author, guards) = (identity::author(&request)?, caller::guards(request.metadata())?);
        let request = request.into_inner();
        check::delete_range(&request).map_err(|refusal| status::refused(&refusal))?;
        let operation = match reserved::remainder(&request)? {
            None => Operation::DeleteRange(request),
            Some(parts) => Operation::Txn(reserved::all(parts)),
        };
        match self.write(author, operation, guards).await? {
            (Outcome::DeleteRange(response), header) => {
                Ok(reply::charged(DeleteRangeResponse { header: Some(header), ..response }, &self.budget))
            }
            (Outcome::Txn(parts), header) => {
                let response = reserved::sum(parts.responses);
                Ok(reply::charged(DeleteRangeResponse { header: Some(header), ..response }, &self.budget))
            }
            (other, _) => Err(mismatched(&other)),
        }
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        caller::admit(request.metadata(), &self.headers)?;
        let (author, guards) = (identity::author(&request)?, caller::guards(request.metadata())?);
        let request = request.into_inner();
        check::txn(&request, self.txn_operations_max).map_err(|refusal| status::refused(&refusal))?;
        if txn::is_read_only(&request) && guards.is_empty() {
            let (mut response, revision) =
                self.reader.txn(Some(&author), &request).await.map_err(status::of)?;
            response.header = self.header(revision);
            return Ok(reply::charged(response, &self.budget));
        }
        self.quota.admit(txn::put_bytes(&request)).await.map_err(status::of)?;
        let (operation, asked) = match reserved::spare(&request)? {
            None => (request, None),
            Some(spared) => (spared, Some(request)),
        };
        match self.write(author, Operation::Txn(operation), guards).await? {
            (Outcome::Txn(mut response), header) => {
                if let Some(asked) = asked {
                    reserved::restore_response(&asked, &mut response);
                }
                Ok(reply::charged(TxnResponse { header: Some(header), ..response }, &self.budget))
            }
            (other, _) => Err(mismatched(&other)),
        }
    }

    async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        caller::admit(request.metadata(), &self.headers)?;
        let author = identity::author(&request)?;
        let request = request.into_inner();
        let (revision, physical) = (Revision(request.revision), request.physical);
        let (_, header) = self.write(author, Operation::Compact(request), Vec::new()).await?;
        if physical {
            self.sweeper.swept(revision).await.map_err(status::of)?;
        }
        Ok(Response::new(CompactionResponse { header: Some(header) }))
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
        let (mut whole, revision) = self.reader.range(Some(&author), &request).await.map_err(status::of)?;
        whole.header = self.header(revision);
        let reservation = self.budget.reserve(memory(&whole)).await?;
        Ok(reply::split(whole, chunks, reservation))
    }
}

/// Number of keys in the first message of a range stream, and approximate size in bytes of each
/// later one.
const FIRST_CHUNK_KEYS: usize = 10;
const CHUNK_BYTES: usize = 1 << 20;

fn chunks(mut whole: RangeResponse) -> Vec<RangeStreamResponse> {
    let kvs = std::mem::take(&mut whole.kvs);
    let (mut chunks, mut chunk, mut bytes) = (Vec::new(), Vec::new(), 0);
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
