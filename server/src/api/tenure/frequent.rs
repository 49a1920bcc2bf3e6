//! The calls that a holder makes for every lock. The multiplexer and the JSON gateway have their
//! requests in memory, and take them through the pipeline to their handlers, without gRPC's framing.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use prost::Message;
use tonic::{Code, Status};

use super::locks::LocksService;
use super::sessions::SessionService;
use crate::api::local::Head;
use crate::api::pipeline::{Admitted, Pipeline};
use crate::api::status;
use crate::methods::{Method, Rpc};
use crate::retry::ErrorKind;

/// The encoded response of a call, or its error.
pub type Outcome = Result<Bytes, Status>;
type Handler = fn(Arc<FrequentCalls>, Admitted, Bytes) -> BoxFuture<'static, Outcome>;

/// The services that have frequent calls.
pub struct FrequentCalls {
    pub pipeline: Arc<Pipeline>,
    pub locks: LocksService,
    pub sessions: SessionService,
}

/// One frequent method, ready to be called.
pub struct FrequentCall {
    pub method: &'static Method,
    services: Arc<FrequentCalls>,
    handler: Handler,
}

impl FrequentCalls {
    /// Returns the call of `rpc`, or `None` if it is not a frequent one.
    pub fn find(self: &Arc<Self>, rpc: Rpc) -> Option<FrequentCall> {
        // A macro, because each handler has its own types of request, response and future.
        macro_rules! handler {
            ($service:ident.$handler:ident $(, $charge:ident)?) => {
                |services, admitted, message| {
                    Box::pin(async move {
                        let author = admitted.caller.author().map_err(status::denied)?;
                        let response = services.$service.$handler(author, decode(message)? $(, admitted.$charge)?).await?;
                        Ok(response.encode_to_vec().into())
                    })
                }
            };
        }

        let handler: Handler = match rpc {
            Rpc::LocksAcquire => handler!(locks.acquire_as, charge),
            Rpc::LocksRelease => handler!(locks.release_as),
            Rpc::SessionsBeat => handler!(sessions.beat_as),
            Rpc::SessionsEndAcquisitions => handler!(sessions.end_acquisitions_as),
            _ => return None,
        };
        Some(FrequentCall { method: Method::of(rpc), services: self.clone(), handler })
    }
}

impl FrequentCall {
    /// Runs the call with the encoded request `message`.
    pub async fn run(self, head: Arc<Head>, message: Bytes) -> Outcome {
        let FrequentCall { method, services, handler } = self;
        let pipeline = services.pipeline.clone();

        let handle = move |admitted, message| handler(services, admitted, message);
        let response = pipeline.run_local(method, head, message, handle).await?;
        pipeline.limits.check_response(method, response.len())?;
        Ok(response)
    }
}

/// Decodes a request. The error is the one that tonic returns for a unary call.
fn decode<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(|error| ErrorKind::Refused.status(Code::Internal, error.to_string()))
}
