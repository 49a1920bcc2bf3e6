//! etcd's KV service.

use std::pin::Pin;

use futures::Stream;
use tenure_grpc::etcdserverpb::kv_server::Kv;
use tenure_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use tenure_proto::etcdserverpb::*;
use tenure_proto::internal::command::Operation;
use tenure_recipes::guard;
use tenure_state::{Response as Outcome, Revision, check, txn};
use tonic::codegen::http::HeaderName;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Response, Status};

use super::reserved;
use crate::api::header::Headers;
use crate::api::pipeline::authentication;
use crate::api::store::{ClientStore, unanswered_write};
use crate::api::{reason, reply, status};
use crate::budget::{FREE_BYTES, Reservation};
use crate::node::{Read, Sweeper};
use crate::retry::ErrorKind;
use crate::runtime::bulk;

/// Names of the metadata that carries guards. The second is spelt like the variable `TENURE_GUARD`, and
/// ignoring it would leave a write unfenced. Static, because parsing costs more than the lookup.
pub static GUARDS: [HeaderName; 2] =
    [HeaderName::from_static("tenure-guard"), HeaderName::from_static("tenure_guard")];

pub struct KvService {
    pub headers: Headers,
    pub store: ClientStore,
    pub sweeper: Sweeper,
    pub txn_operations_max: usize,
}

impl KvService {
    /// Wraps a write's response, after waiting for memory unless `reservation` covers it.
    async fn reply<M: reply::Divisible>(
        &self,
        message: M,
        revision: Revision,
        mut reservation: Reservation,
    ) -> Result<Response<M>, Status> {
        if !reservation.is_counted() {
            let bytes = message.encoded_len();
            if bytes <= FREE_BYTES {
                return Ok(Response::new(message));
            }

            let reserved = self.store.budget().reserve(bytes).await;
            reservation = reserved.map_err(|refused| unanswered_write(revision, refused))?;
        }
        Ok(reply::unary(message, reservation))
    }

    fn header(&self, revision: Revision) -> Option<ResponseHeader> {
        Some(self.headers.at(revision))
    }
}

/// Parses the metadata `tenure-guard`. The request takes effect only if all guards hold.
fn parse_guards(metadata: &MetadataMap) -> Result<Vec<Compare>, Status> {
    let mut guards = Vec::new();
    for value in GUARDS.iter().flat_map(|name| metadata.as_ref().get_all(name)) {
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
        let (_, extensions, request) = request.into_parts();
        let author = authentication::author_in(&extensions)?;
        check::range(&request).map_err(|refusal| status::from_refusal(&refusal))?;

        let Read { mut response, revision, reservation } = self.store.range(author, &request).await?;
        response.header = self.header(revision);
        Ok(reply::unary(response, reservation))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let author = authentication::author(&request)?;
        let guards = parse_guards(request.metadata())?;
        let request = request.into_inner();
        check::put(&request).map_err(|refusal| status::from_refusal(&refusal))?;
        reserved::check(&request.key)?;

        let Read { response, revision, reservation } =
            self.store.write(author, Operation::Put(request), guards).await?;
        let Outcome::Put(response) = response else { return Err(unexpected_response(&response)) };
        self.reply(PutResponse { header: self.header(revision), ..response }, revision, reservation).await
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let author = authentication::author(&request)?;
        let guards = parse_guards(request.metadata())?;
        let request = request.into_inner();
        check::delete_range(&request).map_err(|refusal| status::from_refusal(&refusal))?;

        // A range that spans reserved keys becomes a transaction that deletes around them.
        let operation = match reserved::unreserved_parts(&request)? {
            None => Operation::DeleteRange(request),
            Some(parts) => Operation::Txn(reserved::to_txn(parts)),
        };

        let Read { response, revision, reservation } = self.store.write(author, operation, guards).await?;
        let response = match response {
            Outcome::DeleteRange(response) => response,
            Outcome::Txn(parts) => {
                offload_if_large(&reservation, || reserved::merge_responses(parts.responses)).await?
            }
            other => return Err(unexpected_response(&other)),
        };
        self.reply(DeleteRangeResponse { header: self.header(revision), ..response }, revision, reservation)
            .await
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let author = authentication::author(&request)?;
        let guards = parse_guards(request.metadata())?;
        let request = request.into_inner();
        check::txn(&request, self.txn_operations_max).map_err(|refusal| status::from_refusal(&refusal))?;

        // A read-only transaction bypasses the log, unless it has guards: those are checked on
        // apply.
        if txn::is_read_only(&request) && guards.is_empty() {
            let Read { response, revision, reservation } = self.store.read_txn(&author, &request).await?;
            return Ok(reply::unary(TxnResponse { header: self.header(revision), ..response }, reservation));
        }

        // Keep the client's transaction only if it had to be rewritten around reserved keys.
        let (proposed, original) = match reserved::exclude_from_txn(&request)? {
            None => (request, None),
            Some(rewritten) => (rewritten, Some(request)),
        };

        let Read { response, revision, reservation } =
            self.store.write(author, Operation::Txn(proposed), guards).await?;
        let Outcome::Txn(mut response) = response else { return Err(unexpected_response(&response)) };

        // Deletions were split around reserved keys. Merge their responses to match the request.
        if let Some(original) = original {
            let restore = move || {
                reserved::restore_response(&original, &mut response);
                response
            };
            response = offload_if_large(&reservation, restore).await?;
        }
        self.reply(TxnResponse { header: self.header(revision), ..response }, revision, reservation).await
    }

    async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        let author = authentication::author(&request)?;
        let request = request.into_inner();
        let revision = Revision(request.revision);
        let physical = request.physical;

        let written = self.store.write(author, Operation::Compact(request), Vec::new()).await?;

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

        let Read { mut response, revision, reservation } = self.store.range(&author, &request).await?;
        response.header = self.header(revision);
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
