//! Admits only members to the peer port once authentication has been enabled, also without TLS.
//!
//! Members derive a secret from the replicated key that signs tokens, and send it with their calls,
//! which go only to listed peer URLs. Its digest is public, so that a joining member can demand the
//! secret before it has any data. `Describe` stays open, because callers without a cluster need it.

use std::sync::OnceLock;
use std::task::{Context, Poll};

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::StreamExt;
use http_body_util::{BodyStream, StreamBody};
use parking_lot::Mutex;
use tenure_grpc::internal::joining_server::SERVICE_NAME as OPEN_SERVICE;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{BoxFuture, Service};
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};

use super::Peers;
use crate::transport::Services;

const HEADER: &str = "tenure-secret";
/// Maximum number of secrets in one call.
pub const CANDIDATES_MAX: usize = 32;

#[derive(Debug, Default)]
pub struct Secret {
    /// Marked as sensitive, so that they are not printed.
    sent: Mutex<Vec<MetadataValue<Ascii>>>,
    required_digest: OnceLock<Vec<u8>>,
}

impl Secret {
    /// Sends the secret of each key from now on. There are several only while it is unknown which
    /// one the cluster has committed.
    pub fn send(&self, keys: &[impl AsRef<[u8]>]) {
        *self.sent.lock() = keys.iter().map(|key| derive(key.as_ref())).collect();
    }

    /// Refuses calls without the secret of `key` from now on.
    pub fn require(&self, key: &[u8]) {
        self.require_digest(digest_of(&derive(key)));
    }

    /// Does [`Secret::require`] with another member's [`Secret::required_digest`], unless that is empty.
    pub fn require_digest(&self, digest: Vec<u8>) {
        if !digest.is_empty() {
            self.required_digest.get_or_init(|| digest);
        }
    }

    /// Returns the digest of the secret that callers need, or nothing if they need none.
    pub fn required_digest(&self) -> Vec<u8> {
        self.required_digest.get().cloned().unwrap_or_default()
    }

    pub(super) fn add_to(&self, metadata: &mut MetadataMap) {
        for secret in self.sent.lock().iter() {
            metadata.append(HEADER, secret.clone());
        }
    }

    pub fn admits(&self, metadata: &MetadataMap) -> bool {
        self.required_digest.get().is_none_or(|required| {
            metadata.get_all(HEADER).iter().take(CANDIDATES_MAX).any(|secret| digest_of(secret) == *required)
        })
    }
}

fn derive(key: &[u8]) -> MetadataValue<Ascii> {
    let text = STANDARD.encode(digest(&SHA256, &[HEADER.as_bytes(), key].concat()));
    let mut secret = MetadataValue::try_from(text).expect("base64 is visible ASCII");
    secret.set_sensitive(true);
    secret
}

fn digest_of(secret: &MetadataValue<Ascii>) -> Vec<u8> {
    digest(&SHA256, secret.as_bytes()).as_ref().to_vec()
}

fn refusal() -> Status {
    Status::unavailable("tenure: the peer port admits only members, and the call lacks their secret")
}

/// The node's services, behind the check of the secret.
#[derive(Clone)]
pub(super) struct Guarded {
    pub services: Services,
    pub peers: Peers,
}

impl Service<Request<Body>> for Guarded {
    type Response = Response<Body>;
    type Error = !;
    type Future = BoxFuture<Response<Body>, !>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), !>> {
        self.services.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if request.uri().path().split('/').nth(1) == Some(OPEN_SERVICE) {
            return self.services.call(request);
        }

        let peers = self.peers.clone();
        let metadata = MetadataMap::from_headers(request.headers().clone());
        let mut is_verified = peers.secret().required_digest.get().is_some();
        if !peers.secret().admits(&metadata) {
            // Send a due notice of removal even without the secret, so that a replaced cluster stops, and
            // so does a removed member that has never learnt the secret.
            let status = peers.present_caller(&metadata).err().unwrap_or_else(refusal);
            return Box::pin(std::future::ready(Ok(status.into_http())));
        }

        // A stream that began before the secret was required ends at its next message, unless it had it.
        let check = move |frame| {
            if !is_verified && peers.secret().required_digest.get().is_some() {
                if !peers.secret().admits(&metadata) {
                    return Err(refusal());
                }
                is_verified = true;
            }
            frame
        };
        self.services.call(request.map(|body| Body::new(StreamBody::new(BodyStream::new(body).map(check)))))
    }
}
