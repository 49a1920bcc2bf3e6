//! Passes a request body on in whole messages. A large message is charged to the request budget as
//! it arrives, and checked before tonic decodes it.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use parking_lot::Mutex;
use prost_reflect::MethodDescriptor;
use tenure_state::Refusal;
use tonic::body::Body;
use tonic::codegen::http::{Request, Uri};
use tonic::{Code, Status};

use super::elements::{self, Fault};
use super::{PREFIX_BYTES, message_length};
use crate::api::middleware::methods;
use crate::api::{reason, status};
use crate::budget::{Charge, FREE_BYTES};
use crate::retry::ErrorKind;
use crate::runtime::on_demand::OnDemand;

/// Number of list elements that every message may have, besides the lists of one transaction. The
/// longest list of another request has 10,000.
const ELEMENTS_FREE: usize = 10_240;
/// A message may have one more element for this many of its bytes. A decoded element takes up to
/// 150 bytes, however short its encoding is.
const BYTES_PER_ELEMENT: usize = 64;

/// The limits of request messages. Clones share the descriptors.
#[derive(Clone)]
pub struct RequestLimits(Arc<Shared>);

struct Shared {
    message_bytes_max: usize,
    elements_free: usize,
    methods: OnDemand<BTreeMap<String, MethodDescriptor>>,
}

impl RequestLimits {
    pub fn new(message_bytes_max: usize, txn_operations_max: usize) -> RequestLimits {
        // A transaction has three lists.
        let elements_free = txn_operations_max.saturating_mul(3).saturating_add(ELEMENTS_FREE);
        RequestLimits(Arc::new(Shared {
            message_bytes_max,
            elements_free,
            methods: OnDemand::new(methods::by_path),
        }))
    }

    /// Returns the request with a body that fails at the first message beyond a limit. The charge
    /// covers the largest message, since tonic keeps a buffer of that size while it has the body.
    pub fn apply(&self, request: Request<Body>) -> (Request<Body>, Arc<Mutex<Charge>>) {
        let (head, body) = request.into_parts();
        let charge = Arc::new(Mutex::new(Charge::new(head.uri.path())));
        let messages = Messages {
            body,
            unread: Bytes::new(),
            charge: charge.clone(),
            uri: head.uri.clone(),
            limits: self.clone(),
        };

        let frames = stream::try_unfold(messages, |mut messages| async move {
            let bytes = messages.next().await?;
            Ok::<_, Status>(bytes.map(|bytes| (Frame::data(bytes), messages)))
        });
        (Request::from_parts(head, Body::new(StreamBody::new(frames))), charge)
    }

    /// Refuses a message that would take memory out of proportion to its size when it is decoded.
    /// Returns the method's descriptor if the message was large enough to need it.
    pub async fn check(&self, path: &str, message: &[u8]) -> Result<Option<&MethodDescriptor>, Status> {
        let Shared { elements_free, methods, .. } = &*self.0;
        if message.len() <= FREE_BYTES {
            return Ok(None);
        }
        // Reflection has no descriptors here, and no lists in its requests.
        let Some(method) = methods.get().await.get(path) else { return Ok(None) };

        let elements_max = elements_free.saturating_add(message.len() / BYTES_PER_ELEMENT);
        elements::check(message, &method.input(), elements_max).map_err(|fault| match fault {
            Fault::Malformed => ErrorKind::Refused
                .status(Code::Internal, "failed to decode Protobuf message: invalid encoding or nesting"),
            Fault::TooMany(field) if field.parent_message().name() == "TxnRequest" => {
                status::from_refusal(&Refusal::TooManyOperations)
            }
            Fault::TooMany(field) => reason::invalid(format!(
                "tenure: the request has too many list elements, at `{}`; send fewer",
                field.name()
            )),
        })?;
        Ok(Some(method))
    }
}

/// The messages of one request body.
struct Messages {
    body: Body,
    /// Bytes that have arrived and are not examined yet.
    unread: Bytes,
    charge: Arc<Mutex<Charge>>,
    uri: Uri,
    limits: RequestLimits,
}

impl Messages {
    /// Returns one or more messages with their prefixes, or `None` at the end of the body.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        if !self.fill().await? {
            return Ok(None);
        }

        // Small messages need no check, and leave no large buffer behind.
        let mut small_bytes = 0;
        while let Some(length) = message_length(&self.unread[small_bytes..])
            && small_bytes + PREFIX_BYTES + length <= self.unread.len().min(FREE_BYTES)
        {
            small_bytes += PREFIX_BYTES + length;
        }
        if small_bytes > 0 {
            return Ok(Some(self.take(small_bytes)));
        }

        Box::pin(self.assemble()).await.map(Some)
    }

    /// Waits until there are unread bytes. Returns false at the end of the body.
    async fn fill(&mut self) -> Result<bool, Status> {
        while self.unread.is_empty() {
            let Some(frame) = self.body.frame().await.transpose()? else { return Ok(false) };
            self.unread = frame.into_data().unwrap_or_default();
        }
        Ok(true)
    }

    /// Removes up to `count` unread bytes. Keeps no reference to a buffer that is used up.
    fn take(&mut self, count: usize) -> Bytes {
        if count < self.unread.len() { self.unread.split_to(count) } else { std::mem::take(&mut self.unread) }
    }

    /// Reads and checks one message. One that the body's end cuts short is returned as it is, for
    /// tonic to report.
    async fn assemble(&mut self) -> Result<Bytes, Status> {
        let bytes_max = self.limits.0.message_bytes_max;
        let mut message = Vec::new();
        loop {
            let length = message_length(&message).unwrap_or(0);
            if length > bytes_max {
                // Clients match etcd's code and text.
                let text = format!("grpc: received message larger than max ({length} vs. {bytes_max})");
                return Err(ErrorKind::Refused.status(Code::ResourceExhausted, text));
            }

            let missing = PREFIX_BYTES + length - message.len();
            if missing == 0 {
                self.check(&message[PREFIX_BYTES..]).await?;
                return Ok(message.into());
            }
            if !self.fill().await? {
                return Ok(message.into());
            }

            let part = self.take(missing);
            self.charge.lock().raise(message.len() + part.len())?;
            message.extend_from_slice(&part);
        }
    }

    /// Checks a complete message.
    async fn check(&mut self, message: &[u8]) -> Result<(), Status> {
        let method = self.limits.check(self.uri.path(), message).await?;

        // The buffer of a stream lasts for as long as the client wants.
        if method.is_some_and(|method| !method.is_client_streaming()) {
            self.charge.lock().complete();
        }
        Ok(())
    }
}
