//! Connections to single members, for the subcommands that do not use the library's failover.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use tenure_client::connect_to_address;
use tenure_grpc::dial::{Lookup, OnFailure, Resolver};
use tenure_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use tenure_grpc::health::health_client::HealthClient;
use tenure_grpc::root_cause;
use tenure_grpc::tenure_v1::members_client::MembersClient;
use tenure_proto::EtcdError;
use tenure_proto::etcdserverpb::StatusRequest;
use tenure_proto::health::HealthCheckRequest;
use tenure_proto::health::health_check_response::ServingStatus;
use tenure_proto::tenure::v1::ProbeRequest;
use tokio::time::timeout;
use tonic::Request;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::metadata::MetadataValue;
use tonic::transport::{Channel, Endpoint};

use crate::failure::Obstacle;

/// Minimum time for a lookup. The system's resolver tries its second name server only after 5 s.
const LOOKUP_TIME_MIN: Duration = Duration::from_secs(7);

/// A subcommand may connect to a member several times, but should wait for a slow name server once.
static HOSTS: Resolver<String, SocketAddr> = Resolver::new(OnFailure::Keep);

/// The reaction of a member that has accepted a connection, from the best to the worst.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub enum Probe {
    Responds,
    Learner,
    /// It does not serve clients yet.
    Waits,
    Silent,
}

/// Connects to an endpoint. If its name has several addresses, prefers a voter that serves clients.
/// Allows the time `limit` for TCP and again for TLS.
pub async fn dial(endpoint: Endpoint, limit: Duration) -> Result<Channel, String> {
    let authority = endpoint.uri().authority().map(ToString::to_string).unwrap_or_default();
    let name = authority.clone();
    let lookup =
        || -> Lookup<SocketAddr> { Box::pin(async { Ok(tokio::net::lookup_host(name).await?.collect()) }) };
    let found = timeout(LOOKUP_TIME_MIN.max(2 * limit), HOSTS.resolve(authority, lookup)).await;
    let addresses = found.map_err(|_| "the name lookup timed out")?.map_err(|error| error.to_string())?;

    let attempt = async |address| {
        let connected = timeout(2 * limit, connect_to_address(&endpoint, address, limit)).await.map_err(|_| {
            "the TLS handshake timed out: the member is paused, or has not caught up with a leader since its start"
        })?;
        let channel = connected.map_err(|error| root_cause(&error))?;
        let has_choice = addresses.len() > 1;
        Ok((if has_choice { probe(channel.clone(), limit).await } else { Probe::Responds }, channel))
    };
    let mut attempts: FuturesUnordered<_> = addresses.iter().map(|address| attempt(*address)).collect();

    let mut others = Vec::new();
    let mut last_error = "the host name has no address".to_owned();
    while let Some(result) = attempts.next().await {
        match result {
            Ok((Probe::Responds, channel)) => return Ok(channel),
            Ok(other) => others.push(other),
            Err(error) => last_error = error,
        }
    }
    others
        .into_iter()
        .min_by(|left, right| left.0.cmp(&right.0))
        .map(|(_, channel)| channel)
        .ok_or(last_error)
}

/// Checks that a member responds within `limit`, which a paused one does not although its port
/// accepts connections.
pub async fn probe(channel: Channel, limit: Duration) -> Probe {
    let probe = async {
        if waiting_reason(channel.clone()).await.is_some() {
            return Probe::Waits;
        }

        let is_learner = match MaintenanceClient::new(channel.clone()).status(StatusRequest {}).await {
            Ok(status) => status.get_ref().is_learner,
            Err(_) => refusal(channel).await == Some(EtcdError::NotForLearner),
        };
        if is_learner { Probe::Learner } else { Probe::Responds }
    };
    timeout(limit, probe).await.unwrap_or(Probe::Silent)
}

/// Returns the reason why a member would not complete a login. Needs no login itself.
pub async fn find_obstacle(channel: Channel) -> Option<Obstacle> {
    match waiting_reason(channel.clone()).await {
        Some(reason) => Some(Obstacle::Waits(reason)),
        None => lacks_leader(channel).await.then_some(Obstacle::NoLeader),
    }
}

/// Returns the reason why a member does not serve yet, if it does not. This needs no login, which such
/// a member would delay.
pub async fn waiting_reason(mut channel: Channel) -> Option<String> {
    let request = http::Request::get("/version").body(Body::empty()).ok()?;
    poll_fn(|context| channel.poll_ready(context)).await.ok()?;
    let response = channel.call(request).await.ok()?;

    Some(response.headers().get("tenure-waiting")?.to_str().ok()?.to_owned())
}

/// Returns whether a member responds, but has no leader. This needs no login.
pub async fn lacks_leader(channel: Channel) -> bool {
    let refusal = refusal(channel.clone()).await;
    if refusal != Some(EtcdError::NotForLearner) {
        return refusal == Some(EtcdError::NoLeader);
    }

    let health = HealthClient::new(channel).check(HealthCheckRequest::default()).await;
    health.is_ok_and(|health| health.get_ref().status() == ServingStatus::NotServing)
}

/// Returns the error of a call that needs a voter with a leader, but no login.
async fn refusal(channel: Channel) -> Option<EtcdError> {
    let mut request = Request::new(ProbeRequest {});
    request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
    EtcdError::parse(MembersClient::new(channel).probe(request).await.err()?.message())
}
