//! etcd's KV service.

use std::pin::Pin;

use futures::Stream;
use tenure_grpc::etcdserverpb::kv_server::Kv;
use tenure_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use tenure_proto::etcdserverpb::*;
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{Author, Command};
use tenure_recipes::guard;
use tenure_state::{Response as Outcome, Revision, check, txn};
use tokio::sync::SemaphorePermit;
use tonic::codegen::http::HeaderName;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Response, Status};

use super::reserved;
use crate::api::header::Headers;
use crate::api::middleware::{authentication, preconditions};
use crate::api::{Delegate, reason, reply, status};
use crate::budget::{Budget, Reservation};
use crate::node::{Authorizer, Error, Quota, Read, Reader, Sweeper, Writer, Written};
use crate::retry::{self, ErrorKind};
use crate::runtime::bulk;

/// Name of the metadata that carries guards. Static, because parsing it costs more than the lookup.
static GUARD: HeaderName = HeaderName::from_static("tenure-guard");

pub struct KvService {
    pub headers: Headers,
    pub reader: Reader,
    pub writer: Writer,
    pub authorizer: Authorizer,
    pub quota: Quota,
    pub sweeper: Sweeper,
    pub budget: Budget,
    pub txn_operations_max: usize,
}

impl KvService {
    /// Proposes a write and waits until it is applied. Then loads any large range results and
    /// previous values, which the apply step defers. `space` is the write's share of the quota.
    async fn write_and_read(
        &self,
        command: Command,
        space: Option<SemaphorePermit<'_>>,
    ) -> Result<Read<Outcome>, Status> {
        self.authorizer.check_proposal(&command).await.map_err(status::from_error)?;
        self.reader.check_response_size(&self.budget, &command).await.map_err(status::from_error)?;

        let written = self.writer.write(command).await.map_err(status::from_error)?;
        drop(space);

        let revision = written.revision;
        self.reader.complete(Some(&self.budget), written).await.map_err(|error| match error {
            // Avoid `Unavailable`: clients would retry a write that has already been applied.
            Error::Budget(refused) => ErrorKind::Shed.status(
                Code::Unknown,
                format!("tenure: the write was applied at revision {revision}, but {refused}"),
            ),
            error => retry::after_start(status::from_error(error)),
        })
    }

    /// Reads a range within the response budget, and sets the response header.
    async fn read(&self, author: &Author, request: &RangeRequest) -> Result<Read<RangeResponse>, Status> {
        let read = self.reader.range_within(Some(&self.budget), Some(author), request).await;
        let mut read = read.map_err(status::from_error)?;
        read.response.header = self.header(read.revision);
        Ok(read)
    }

    /// Wraps a write's response, charging it to the memory budget unless `reservation` covers it.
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

/// Builds a client's command. The guards are evaluated when its log entry is applied.
fn new_command(author: Author, operation: Operation, guards: Vec<Compare>) -> Command {
    Command { author: Some(author), guards, operation: Some(operation), ..Command::default() }
}

/// Parses the metadata `tenure-guard`. The request takes effect only if all guards hold.
fn parse_guards(metadata: &MetadataMap) -> Result<Vec<Compare>, Status> {
    let mut guards = Vec::new();
    for value in metadata.as_ref().get_all(&GUARD) {
        let text = value
            .to_str()
            .map_err(|_| reason::invalid("tenure: the tenure-guard metadata must be printable ASCII"))?;
        let parsed = guard::parse(text).map_err(|error| reason::invalid(format!("tenure: {error}")))?;

        guards.extend(parsed);
        if guards.len() > guard::GUARDS_MAX {
            return Err(reason::invalid("tenure: the request has more than 64 guards"));
        }
    }
    Ok(guards)
}

/// Returns the error for a response that does not match the request type. Only a bug in this server
/// causes it.
fn unexpected_response(outcome: &Outcome) -> Status {
    ErrorKind::Interrupted.status(Code::Internal, format!("tenure: unexpected response type: {outcome:?}"))
}

/// Runs `work` on a blocking thread if the response is large enough to count toward the budget.
async fn offload_if_large<T: Send + 'static>(
    reservation: &Reservation,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    if reservation.is_counted() { bulk::run(work).await.map_err(|_| status::stopped()) } else { Ok(work()) }
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        preconditions::check_range(metadata.as_ref(), &self.headers, request.serializable)?;
        let author = authentication::author_in(&extensions)?;
        if let Some(delegate) = extensions.get::<Delegate>() {
            return delegate.run(author).await;
        }

        check::range(&request).map_err(|refusal| status::from_refusal(&refusal))?;

        let Read { response, reservation, .. } = self.read(author, &request).await?;
        Ok(reply::unary(response, reservation))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let author = authentication::author(&request)?;
        if let Some(delegate) = request.extensions().get::<Delegate>() {
            return delegate.run(&author).await;
        }

        let guards = parse_guards(request.metadata())?;
        let request = request.into_inner();
        check::put(&request).map_err(|refusal| status::from_refusal(&refusal))?;
        reserved::check(&request.key)?;
        let _space =
            self.quota.reserve(request.key.len() + request.value.len()).await.map_err(status::from_error)?;

        let command = new_command(author, Operation::Put(request), guards);
        self.authorizer.check_proposal(&command).await.map_err(status::from_error)?;
        self.reader.check_response_size(&self.budget, &command).await.map_err(status::from_error)?;
        let Written { response, revision, .. } =
            self.writer.write(command).await.map_err(status::from_error)?;

        let Outcome::Put(response) = response else { return Err(unexpected_response(&response)) };
        Ok(reply::charged(PutResponse { header: self.header(revision), ..response }, &self.budget))
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let author = authentication::author(&request)?;
        if let Some(delegate) = request.extensions().get::<Delegate>() {
            return delegate.run(&author).await;
        }

        let guards = parse_guards(request.metadata())?;
        let request = request.into_inner();
        check::delete_range(&request).map_err(|refusal| status::from_refusal(&refusal))?;

        // A range that spans reserved keys becomes a transaction that deletes around them.
        let operation = match reserved::unreserved_parts(&request)? {
            None => Operation::DeleteRange(request),
            Some(parts) => Operation::Txn(reserved::to_txn(parts)),
        };

        let command = new_command(author, operation, guards);
        let Read { response, revision, reservation } = self.write_and_read(command, None).await?;
        let response = match response {
            Outcome::DeleteRange(response) => response,
            Outcome::Txn(parts) => {
                offload_if_large(&reservation, || reserved::merge_responses(parts.responses)).await?
            }
            other => return Err(unexpected_response(&other)),
        };
        Ok(self.reply(DeleteRangeResponse { header: self.header(revision), ..response }, reservation))
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let author = authentication::author(&request)?;
        let guards = parse_guards(request.metadata())?;
        let request = request.into_inner();
        check::txn(&request, self.txn_operations_max).map_err(|refusal| status::from_refusal(&refusal))?;

        // A read-only transaction bypasses the log, unless it has guards: those are checked on
        // apply.
        if txn::is_read_only(&request) && guards.is_empty() {
            let read = self.reader.txn(Some(&self.budget), Some(&author), &request).await;
            let Read { response, revision, reservation } = read.map_err(status::from_error)?;
            return Ok(reply::unary(TxnResponse { header: self.header(revision), ..response }, reservation));
        }

        let space = self.quota.reserve(txn::put_bytes(&request)).await.map_err(status::from_error)?;
        // Keep the client's transaction only if it had to be rewritten around reserved keys.
        let (proposed, original) = match reserved::exclude_from_txn(&request)? {
            None => (request, None),
            Some(rewritten) => (rewritten, Some(request)),
        };

        let command = new_command(author, Operation::Txn(proposed), guards);
        let Read { response, revision, reservation } = self.write_and_read(command, Some(space)).await?;
        let Outcome::Txn(mut response) = response else { return Err(unexpected_response(&response)) };

        // Deletions were split around reserved keys. Merge their responses to match the request.
        if let Some(original) = original {
            let restore = move || {
                reserved::restore_response(&original, &mut response);
                response
            };
            response = offload_if_large(&reservation, restore).await?;
        }
        Ok(self.reply(TxnResponse { header: self.header(revision), ..response }, reservation))
    }

    async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        let author = authentication::author(&request)?;
        let request = request.into_inner();
        let revision = Revision(request.revision);
        let physical = request.physical;

        let command = new_command(author, Operation::Compact(request), Vec::new());
        self.authorizer.check_proposal(&command).await.map_err(status::from_error)?;
        let written = self.writer.write(command).await.map_err(status::from_error)?;

        // A physical compaction responds only after this member has deleted the old records.
        if physical {
            self.sweeper.swept(revision).await.map_err(status::from_error)?;
        }
        Ok(Response::new(CompactionResponse { header: self.header(written.revision) }))
    }

    type RangeStreamStream = Pin<Box<dyn Stream<Item = Result<RangeStreamResponse, Status>> + Send>>;

    /// Streams the result of a range request in chunks. Only the last chunk carries the header,
    /// `count` and `more`. Like etcd, rejects revision filters and any explicit order but ascending
    /// by key.
    async fn range_stream(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let author = authentication::author(&request)?;
        let request = request.into_inner();
        check::range(&request).map_err(|refusal| status::from_refusal(&refusal))?;

        let has_custom_order = match request.sort_order() {
            SortOrder::None => false,
            SortOrder::Ascend => request.sort_target() != SortTarget::Key,
            SortOrder::Descend => true,
        };
        let is_filtered = request.min_mod_revision != 0
            || request.max_mod_revision != 0
            || request.min_create_revision != 0
            || request.max_create_revision != 0;
        if has_custom_order || is_filtered {
            let text = "tenure: RangeStream sends keys in order and unfiltered; use Range to sort or filter";
            return Err(ErrorKind::Refused.status(Code::Unimplemented, text));
        }

        let Read { response, reservation, .. } = self.read(&author, &request).await?;
        Ok(reply::split(response, split_into_chunks, reservation))
    }
}

/// Number of keys in the first message of a range stream, and approximate size in bytes of each
/// later one.
const FIRST_CHUNK_KEYS: usize = 10;
const CHUNK_BYTES: usize = 1 << 20;

/// Splits a range response into stream messages. Only the last has the header, count and `more`.
fn split_into_chunks(mut response: RangeResponse) -> Vec<RangeStreamResponse> {
    let kvs = std::mem::take(&mut response.kvs);
    let mut chunks = Vec::new();
    let mut chunk = Vec::new();
    let mut bytes = 0;

    for kv in kvs {
        // The first chunk is limited by its number of keys, and later ones by their size.
        let is_full = if chunks.is_empty() { chunk.len() >= FIRST_CHUNK_KEYS } else { bytes >= CHUNK_BYTES };
        if is_full {
            chunks.push(RangeResponse { kvs: std::mem::take(&mut chunk), ..RangeResponse::default() });
            bytes = 0;
        }
        bytes += kv.key.len() + kv.value.len();
        chunk.push(kv);
    }

    chunks.push(RangeResponse { kvs: chunk, ..response });
    chunks.into_iter().map(|chunk| RangeStreamResponse { range_response: Some(chunk) }).collect()
}
