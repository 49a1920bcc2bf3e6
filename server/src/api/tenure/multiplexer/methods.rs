//! The methods that can be multiplexed, with their handlers.

use bytes::Bytes;
use prost::Message;
use tenure_proto::tenure::v1::multiplexed_request::Method as MethodId;
use tonic::{Code, Status};

use crate::api::middleware::direct::Method;
use crate::api::status;
use crate::api::tenure::locks::LocksService;
use crate::api::tenure::sessions::SessionService;
use crate::retry::ErrorKind;

pub struct Handlers {
    pub locks: LocksService,
    pub sessions: SessionService,
}

/// Returns the method that `id` stands for, if there is one.
pub fn find(id: MethodId) -> Option<Method<Handlers>> {
    // A macro, because each handler has its own types of request, response and future.
    macro_rules! method {
        ($path:literal, $service:ident.$handler:ident) => {
            Some(Method {
                path: $path,
                handle: |handlers, caller, message| {
                    Box::pin(async move {
                        let request = decode(message)?;
                        let author = caller.author().map_err(status::denied)?;
                        Ok(handlers.$service.$handler(author, request).await?.encode_to_vec().into())
                    })
                },
            })
        };
    }

    match id {
        MethodId::Acquire => method!("/tenure.v1.Locks/Acquire", locks.acquire_as),
        MethodId::Release => method!("/tenure.v1.Locks/Release", locks.release_as),
        MethodId::Beat => method!("/tenure.v1.Sessions/Beat", sessions.beat_as),
        MethodId::EndAcquisitions => {
            method!("/tenure.v1.Sessions/EndAcquisitions", sessions.end_acquisitions_as)
        }
        MethodId::Cancel | MethodId::Unspecified => None,
    }
}

/// Decodes a request. The error is the one that tonic returns for a unary call.
fn decode<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(|error| ErrorKind::Refused.status(Code::Internal, error.to_string()))
}
