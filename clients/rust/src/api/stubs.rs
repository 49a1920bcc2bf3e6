//! The generated gRPC clients of Tenure's own services, without a limit on the size of responses.

use tenure_grpc::tenure_v1::elections_client::ElectionsClient;
use tenure_grpc::tenure_v1::locks_client::LocksClient;
use tenure_grpc::tenure_v1::registry_client::RegistryClient;
use tenure_grpc::tenure_v1::sessions_client::SessionsClient;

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

pub(crate) fn registry(channel: Channel) -> RegistryClient<Channel> {
    RegistryClient::new(channel).max_decoding_message_size(usize::MAX)
}
