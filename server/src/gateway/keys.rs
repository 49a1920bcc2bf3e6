//! Serves single keys over plain HTTP: `curl -T colour.txt localhost:2379/v1/keys/config/colour`
//! writes a file, and `curl localhost:2379/v1/keys/config/colour` returns it. The key's revision is
//! the ETag.
//!
//! | request  | effect                                                                             |
//! |----------|------------------------------------------------------------------------------------|
//! | `GET`    | returns the value; `?wait=30s` waits that long for one other than `If-None-Match`  |
//! | `PUT`    | writes the body; `?ttl=30s` removes the key after that time                        |
//! | `DELETE` | removes the key                                                                    |
//!
//! `If-Match` and `If-None-Match` are conditions of a transaction. All requests become calls
//! with the caller's credentials, so permissions, quota and limits are the same.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use http_body_util::{BodyStream, StreamBody};
use percent_encoding::percent_decode_str;
use prost::Message;
use tenure_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use tenure_proto::etcdserverpb::request_op::Request as Operation;
use tenure_proto::etcdserverpb::response_op::Response as Outcome;
use tenure_proto::etcdserverpb::watch_request::RequestUnion;
use tenure_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest,
    LeaseRevokeResponse, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
    WatchCreateRequest, WatchRequest, WatchResponse,
};
use tenure_proto::mvccpb::KeyValue;
use tonic::body::Body;
use tonic::codegen::http::header::{
    ALLOW, CONTENT_LENGTH, CONTENT_TYPE, ETAG, HeaderName, HeaderValue, IF_MATCH, IF_NONE_MATCH,
    WWW_AUTHENTICATE,
};
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{Method, Request, Response, StatusCode};
use tonic::{Code, Status};

use super::body::{self, Unread};
use super::frames::{Unframer, frame};
use super::{call, errors, text_response};
use crate::api::{self, Api};
use crate::budget::Reservation;
use crate::methods::{self, Rpc};
use crate::node::Read;
use crate::retry::{self, ErrorKind};

pub const PATH: &str = "/v1/keys/";
/// Maximum time that a request waits for a change. Proxies end longer ones.
const WAIT_MAX: Duration = Duration::from_mins(10);

/// A value of `If-Match` or `If-None-Match`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Tag {
    /// `*`: the key exists.
    Any,
    /// The key was last changed at this revision.
    Revision(i64),
}

/// The parsed address and headers of a request.
#[derive(Debug, Default, PartialEq, Eq)]
struct KeyRequest {
    key: Vec<u8>,
    ttl: Option<Duration>,
    wait: Option<Duration>,
    if_match: Option<Tag>,
    if_none_match: Option<Tag>,
}

/// Serves a request for one key.
pub async fn handle(api: &Arc<Api>, request: Request<Body>) -> Response<Body> {
    let (mut head, body) = request.into_parts();
    // The caller never learns the ID of a lease, so it could not revoke one.
    head.extensions.insert(api::LeaseForKeys);
    let value_bytes_max = api.message_bytes_max();
    let key_request = match KeyRequest::parse(&head) {
        Ok(key_request) => key_request,
        Err(text) => return text_response(StatusCode::BAD_REQUEST, text),
    };

    let client = KeyClient { api, head: &head };
    let result = match head.method {
        Method::GET | Method::HEAD => client.read(&key_request).await,
        Method::PUT => match body::read(&head, body, value_bytes_max).await {
            Ok(value) => client.write(&key_request, value).await,
            Err(Unread::Failed(status)) if status.code() == Code::Unavailable => Err(status),
            Err(Unread::Failed(status)) => {
                return text_response(
                    StatusCode::BAD_REQUEST,
                    format!("the value cannot be read: {status}\n"),
                );
            }
            Err(Unread::TooLarge) => {
                let text =
                    format!("the value is larger than {value_bytes_max} bytes; see --max-request-bytes\n");
                return text_response(StatusCode::PAYLOAD_TOO_LARGE, text);
            }
        },
        Method::DELETE => client.delete(&key_request).await,
        _ => {
            let mut response = text_response(StatusCode::METHOD_NOT_ALLOWED, "use GET, PUT or DELETE\n");
            response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD, PUT, DELETE"));
            return response;
        }
    };
    result.unwrap_or_else(|status| error_response(&status))
}

impl KeyRequest {
    /// Parses the key, query parameters and conditional headers. The error is a message for the
    /// client.
    fn parse(head: &Parts) -> Result<KeyRequest, String> {
        let key = head.uri.path().strip_prefix(PATH).unwrap_or_default();
        let mut request = KeyRequest { key: percent_decode_str(key).collect(), ..KeyRequest::default() };
        if request.key.is_empty() {
            return Err(format!("missing key; use {PATH}KEY\n"));
        }

        let is_put = head.method == Method::PUT;
        for (name, value) in url::form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes()) {
            let duration =
                || tenure_units::parse_duration(&value).map_err(|error| format!("{name}={value}: {error}\n"));
            match &*name {
                "ttl" if is_put => request.ttl = Some(duration()?),
                "wait" if !is_put => request.wait = Some(duration()?),
                _ => {
                    return Err(format!(
                        "unsupported parameter {name}={value}; PUT accepts ttl=30s, and GET accepts wait=30s\n"
                    ));
                }
            }
        }
        if request.wait.is_some_and(|wait| wait > WAIT_MAX) {
            return Err(format!("wait must be at most {} s\n", WAIT_MAX.as_secs()));
        }

        request.if_match = parse_etag(head, &IF_MATCH)?;
        request.if_none_match = parse_etag(head, &IF_NONE_MATCH)?;
        Ok(request)
    }

    /// Converts `If-Match` and `If-None-Match` to the comparisons of a transaction.
    fn compares(&self) -> Vec<Compare> {
        let compare = |target: CompareTarget, result: CompareResult, operand: TargetUnion| Compare {
            key: self.key.clone().into(),
            target: target.into(),
            result: result.into(),
            target_union: Some(operand),
            ..Compare::default()
        };

        // A key exists if its version is greater than 0.
        let if_match = self.if_match.map(|tag| match tag {
            Tag::Any => compare(CompareTarget::Version, CompareResult::Greater, TargetUnion::Version(0)),
            Tag::Revision(revision) => {
                compare(CompareTarget::Mod, CompareResult::Equal, TargetUnion::ModRevision(revision))
            }
        });
        let if_none_match = self.if_none_match.map(|tag| match tag {
            Tag::Any => compare(CompareTarget::Version, CompareResult::Equal, TargetUnion::Version(0)),
            Tag::Revision(revision) => {
                compare(CompareTarget::Mod, CompareResult::NotEqual, TargetUnion::ModRevision(revision))
            }
        });
        if_match.into_iter().chain(if_none_match).collect()
    }

    fn range(&self) -> RangeRequest {
        RangeRequest { key: self.key.clone().into(), ..RangeRequest::default() }
    }
}

/// Parses a conditional header, which is `*` or one quoted revision.
fn parse_etag(head: &Parts, name: &HeaderName) -> Result<Option<Tag>, String> {
    let Some(header) = head.headers.get(name) else { return Ok(None) };
    let text = header.to_str().unwrap_or_default().trim();
    if text == "*" {
        return Ok(Some(Tag::Any));
    }

    let revision = text.strip_circumfix('"', '"');
    match revision.and_then(|revision| revision.parse().ok()) {
        Some(revision) => Ok(Some(Tag::Revision(revision))),
        None => Err(format!("{name}: invalid ETag {text:?}; send * or a quoted revision such as \"17\"\n")),
    }
}

/// gRPC calls on behalf of the caller.
struct KeyClient<'a> {
    api: &'a Arc<Api>,
    head: &'a Parts,
}

impl KeyClient<'_> {
    async fn unary<R: Message + Default>(&self, rpc: Rpc, request: &impl Message) -> Result<R, Status> {
        call::unary(self.api, rpc, self.head, request).await
    }

    /// Reads a range, whose share of the response budget then covers the HTTP response.
    async fn range(&self, range: RangeRequest) -> Result<Read<RangeResponse>, Status> {
        let store = self.api.store.clone();
        let logged = range.clone();
        let read = |author| async move { store.range(&author, &range).await };
        self.api.call(methods::Method::of(Rpc::KvRange), call::local_head(self.head), &logged, read).await
    }

    /// Serves a GET. With `wait`, first waits for the key to differ from the caller's version.
    async fn read(&self, request: &KeyRequest) -> Result<Response<Body>, Status> {
        let Read { response: range, reservation, .. } = self.range_after_wait(request).await?;

        let Some(record) = range.kvs.first() else { return Ok(not_found()) };
        if let Some(expected) = request.if_match
            && !etag_matches(expected, record.mod_revision)
        {
            return Ok(with_etag(
                text_response(StatusCode::PRECONDITION_FAILED, PRECONDITION_FAILED),
                record.mod_revision,
            ));
        }
        if !is_modified(request, &range) {
            return Ok(with_etag(empty_response(StatusCode::NOT_MODIFIED), record.mod_revision));
        }

        let mut response = Response::new(api::reserved_body(record.value.clone(), reservation));
        let headers = response.headers_mut();
        headers.insert(CONTENT_LENGTH, record.value.len().into());
        // A browser must not run a value as a page or a script.
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
        headers.insert("x-content-type-options", HeaderValue::from_static("nosniff"));
        Ok(with_etag(response, record.mod_revision))
    }

    /// Reads the key. If the caller has its current version and has set `wait`, waits up to that
    /// long for a change. After a timeout, the returned record has only its `mod_revision`.
    async fn range_after_wait(&self, request: &KeyRequest) -> Result<Read<RangeResponse>, Status> {
        let mut read = self.range(request.range()).await?;
        let Some(wait) = request.wait.filter(|_| !is_modified(request, &read.response)) else {
            return Ok(read);
        };

        // Keep only the revision during the wait, to save memory. The client already has the value.
        let revision_only = |kv: &KeyValue| KeyValue { mod_revision: kv.mod_revision, ..KeyValue::default() };
        read.response.kvs = read.response.kvs.iter().map(revision_only).collect();
        read.reservation = Reservation::default();

        let waited = tokio::time::timeout(wait, self.next_change(request, read.revision.next().0)).await;
        // After a timeout, the first response is still current.
        let Ok(changed) = waited else { return Ok(read) };
        changed?;
        self.range(request.range()).await
    }

    /// Waits until the key is changed at this revision or later. Fails if the watch is cancelled or
    /// the member stops.
    async fn next_change(&self, request: &KeyRequest, start_revision: i64) -> Result<(), Status> {
        let key = request.key.clone().into();
        let create = WatchCreateRequest { key, start_revision, ..WatchCreateRequest::default() };
        let watch_request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let first = http_body::Frame::data(frame(&watch_request.encode_to_vec()));
        // Keep the request stream open for as long as the watch is needed.
        let requests = stream::iter([Ok::<_, Status>(first)]).chain(stream::pending());
        let message = Body::new(StreamBody::new(Box::pin(requests)));

        let response = self.api.clone().serve(call::grpc_request(Rpc::Watch, self.head, message)).await;
        if let Some(status) = retry::error_in(response.headers()) {
            return Err(status);
        }

        let mut body = BodyStream::new(response.into_body());
        let mut messages = Unframer::default();
        while let Some(chunk) = body.next().await {
            messages.push(&chunk?.into_data().unwrap_or_default());
            while let Some(message) = messages.next() {
                let update = WatchResponse::decode(message)
                    .map_err(|error| ErrorKind::Interrupted.status(Code::Internal, error.to_string()))?;
                if update.canceled {
                    // A read fails with the proper status if the caller has lost its permission.
                    let count = RangeRequest { count_only: true, ..request.range() };
                    self.range(count).await?;
                    return Err(ErrorKind::Interrupted.status(Code::Unavailable, update.cancel_reason));
                }
                if !update.events.is_empty() {
                    return Ok(());
                }
            }
        }
        Err(ErrorKind::Interrupted.status(Code::Unavailable, "the member is stopping; retry"))
    }

    /// Serves a PUT. With `ttl`, attaches the key to a new lease, which ends with this value.
    async fn write(&self, request: &KeyRequest, value: Bytes) -> Result<Response<Body>, Status> {
        let lease = match request.ttl {
            Some(ttl) => {
                // Round up to whole seconds.
                let ttl = ttl.as_millis().div_ceil(1_000).try_into().unwrap_or(i64::MAX);
                let grant = LeaseGrantRequest { ttl, ..LeaseGrantRequest::default() };
                self.unary::<LeaseGrantResponse>(Rpc::LeaseGrant, &grant).await?.id
            }
            // The lease ID 0 means no lease.
            None => 0,
        };

        let put = PutRequest { key: request.key.clone().into(), value, lease, ..PutRequest::default() };
        let outcome = self.conditional_txn(request, Operation::RequestPut(put)).await;
        if lease != 0 && was_rejected(&outcome) {
            // Revoke the unused lease. Errors can be ignored, because the lease expires anyway.
            let revoke = LeaseRevokeRequest { id: lease };
            let _ = self.unary::<LeaseRevokeResponse>(Rpc::LeaseRevoke, &revoke).await;
        }

        let written = outcome?;
        if !written.succeeded {
            return Ok(condition_failed(&written));
        }

        let revision = written.header.map_or(0, |header| header.revision);
        Ok(with_etag(empty_response(StatusCode::NO_CONTENT), revision))
    }

    /// Serves a DELETE. Responds with 412 if a condition fails, and 404 if the key is missing.
    async fn delete(&self, request: &KeyRequest) -> Result<Response<Body>, Status> {
        let delete = DeleteRangeRequest { key: request.key.clone().into(), ..DeleteRangeRequest::default() };
        let deleted = self.conditional_txn(request, Operation::RequestDeleteRange(delete)).await?;
        if !deleted.succeeded {
            return Ok(condition_failed(&deleted));
        }

        let removed = deleted.responses.first().is_some_and(|outcome| {
            matches!(&outcome.response, Some(Outcome::ResponseDeleteRange(range)) if range.deleted > 0)
        });
        Ok(if removed { empty_response(StatusCode::NO_CONTENT) } else { not_found() })
    }

    /// Runs `operation` if the request's conditions hold, and otherwise reads the key's revision.
    async fn conditional_txn(
        &self,
        request: &KeyRequest,
        operation: Operation,
    ) -> Result<TxnResponse, Status> {
        let success = vec![RequestOp { request: Some(operation) }];
        let mut txn = TxnRequest { compare: request.compares(), success, failure: Vec::new() };

        // Permissions are checked for both branches. Add the read only if there is a condition,
        // so that an unconditional write needs no read permission.
        if !txn.compare.is_empty() {
            let read_revision = Operation::RequestRange(RangeRequest { keys_only: true, ..request.range() });
            txn.failure.push(RequestOp { request: Some(read_revision) });
        }
        self.unary(Rpc::KvTxn, &txn).await
    }
}

/// Returns whether the key has changed from the client's copy, as identified by `If-None-Match`.
/// A missing key counts as changed only if the client sent that header.
fn is_modified(request: &KeyRequest, range: &RangeResponse) -> bool {
    let Some(cached) = request.if_none_match else { return !range.kvs.is_empty() };

    // The deletion of the key counts as a modification.
    range.kvs.first().is_none_or(|record| !etag_matches(cached, record.mod_revision))
}

fn etag_matches(tag: Tag, revision: i64) -> bool {
    tag == Tag::Any || tag == Tag::Revision(revision)
}

fn empty_response(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}

fn not_found() -> Response<Body> {
    text_response(StatusCode::NOT_FOUND, "key not found\n")
}

/// Adds the revision of a key's last change as the ETag.
fn with_etag(mut response: Response<Body>, revision: i64) -> Response<Body> {
    if let Ok(tag) = HeaderValue::try_from(format!("\"{revision}\"")) {
        response.headers_mut().insert(ETAG, tag);
    }
    response
}

const PRECONDITION_FAILED: &str = "the key does not satisfy If-Match or If-None-Match; nothing was changed\n";

/// Returns whether a write certainly had no effect, so that its lease can safely be revoked.
/// Timeouts and similar errors return false, because the write may still have been applied.
fn was_rejected(result: &Result<TxnResponse, Status>) -> bool {
    match result {
        Ok(response) => !response.succeeded,
        Err(status) => !matches!(
            status.code(),
            Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown | Code::Internal
        ),
    }
}

/// Returns status 412, with the key's current ETag if the key exists.
fn condition_failed(txn: &TxnResponse) -> Response<Body> {
    let response = text_response(StatusCode::PRECONDITION_FAILED, PRECONDITION_FAILED);
    let range = txn.responses.first().and_then(|outcome| outcome.response.as_ref());
    match range {
        Some(Outcome::ResponseRange(range)) if !range.kvs.is_empty() => {
            with_etag(response, range.kvs[0].mod_revision)
        }
        _ => response,
    }
}

/// Returns an error as plain text, with a Basic challenge if the caller is not authenticated.
fn error_response(status: &Status) -> Response<Body> {
    let text = format!("{}\n", status.message());
    if !api::lacks_credentials(status) {
        return super::with_hints(text_response(errors::http_status(status.code()), text), status);
    }

    let mut response = super::with_hints(text_response(StatusCode::UNAUTHORIZED, text), status);
    response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"tenure\""));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_request(method: &str, uri: &str, headers: &[(&str, &str)]) -> Result<KeyRequest, String> {
        let mut request = Request::builder().method(method).uri(uri);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        KeyRequest::parse(&request.body(()).unwrap().into_parts().0)
    }

    #[test]
    fn key_is_the_decoded_path_after_the_prefix() {
        let key = |uri| parse_request("GET", uri, &[]).unwrap().key;
        assert_eq!(key("/v1/keys/config/colour"), b"config/colour");
        assert_eq!(key("/v1/keys//registry/a%20b%FF+"), b"/registry/a b\xff+");
        assert!(parse_request("GET", "/v1/keys/", &[]).is_err());
    }

    #[test]
    fn invalid_parameters_and_etags_are_rejected() {
        let ttl = parse_request("PUT", "/v1/keys/a?ttl=1m", &[]).unwrap().ttl;
        assert_eq!(ttl, Some(Duration::from_mins(1)));

        for (method, uri) in [
            ("GET", "/v1/keys/a?ttl=1s"),
            ("PUT", "/v1/keys/a?wait=1s"),
            ("PUT", "/v1/keys/a?ttl=soon"),
            ("GET", "/v1/keys/a?wiat=1s"),
            ("GET", "/v1/keys/a?wait=1h"),
        ] {
            assert!(parse_request(method, uri, &[]).is_err(), "{method} {uri}");
        }

        let tags = [("If-Match", "\"17\""), ("If-None-Match", "*")];
        let both = parse_request("GET", "/v1/keys/a", &tags).unwrap();
        assert_eq!((both.if_match, both.if_none_match), (Some(Tag::Revision(17)), Some(Tag::Any)));
        assert!(parse_request("GET", "/v1/keys/a", &[("If-Match", "17")]).is_err());
    }
}
