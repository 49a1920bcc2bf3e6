//! The generated gRPC clients of Tenure's own services, without a limit on the size of responses.

use tenure_grpc::tenure_v1::elections_client::ElectionsClient;
use tenure_grpc::tenure_v1::jobs_client::JobsClient;
use tenure_grpc::tenure_v1::locks_client::LocksClient;
use tenure_grpc::tenure_v1::registry_client::RegistryClient;
use tenure_grpc::tenure_v1::sessions_client::SessionsClient;
use tenure_proto::tenure::v1::multiplexed_request::Method;
use tenure_proto::tenure::v1::{
    AcquireLockRequest, AcquireLockResponse, ReleaseLockRequest, ReleaseLockResponse,
};
use tonic::{Request, Response, Status};

use crate::connection::login::Channel;

pub(crate) fn sessions(channel: Channel) -> SessionsClient<Channel> {
    SessionsClient::new(channel).max_decoding_message_size(usize::MAX)
}

pub(crate) fn locks(channel: Channel) -> LocksClient<Channel> {
    LocksClient::new(channel).max_decoding_message_size(usize::MAX)
}

pub(crate) fn elections(channel: Channel) -> ElectionsClient<Channel> {
    ElectionsClient::new(channel).max_decoding_message_size(usize::MAX)
}

pub(crate) fn jobs(channel: Channel) -> JobsClient<Channel> {
    JobsClient::new(channel)
}

pub(crate) fn registry(channel: Channel) -> RegistryClient<Channel> {
    RegistryClient::new(channel).max_decoding_message_size(usize::MAX)
}

/// Sends `Locks.Acquire`, on the multiplexer's stream if possible.
pub(crate) async fn acquire_lock(
    channel: Channel,
    request: Request<AcquireLockRequest>,
) -> Result<Response<AcquireLockResponse>, Status> {
    if let Some(response) = channel.multiplex(Method::Acquire, request.get_ref()).await? {
        return Ok(Response::new(response));
    }
    locks(channel).acquire(request).await
}

/// Sends `Locks.Release`, on the multiplexer's stream if possible.
pub(crate) async fn release_lock(
    channel: Channel,
    request: Request<ReleaseLockRequest>,
) -> Result<Response<ReleaseLockResponse>, Status> {
    if let Some(response) = channel.multiplex(Method::Release, request.get_ref()).await? {
        return Ok(Response::new(response));
    }
    locks(channel).release(request).await
}
