//! Chooses the running member from which a backup is saved.

use std::cmp::Reverse;
use std::time::Duration;

use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use tenure_proto::etcdserverpb::{
    RangeRequest, ResponseHeader, SnapshotRequest, SnapshotResponse, StatusRequest,
};
use tokio::time::timeout;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};

use crate::connection::{Endpoints, MemberChannel, waiting_reason};
use crate::failure::{Failure, Obstacle};

/// Longest pause between two messages of a snapshot before the member counts as unreachable.
pub const IDLE_TIMEOUT: Duration = Duration::from_mins(1);
/// Time after which a member that has not responded, or not completed a read, is tried last.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// The metadata by which a backup counts only once it is stored.
const BACKUP_STAGE: &str = "tenure-backup";

/// A backup that a member has begun to send.
pub struct Download {
    pub address: String,
    /// The member's cluster ID and revision before the backup.
    pub header: ResponseHeader,
    /// The backup has all writes that were acknowledged before this command started.
    pub is_confirmed: bool,
    /// The member counts the backup only after [`report_stored`].
    pub is_pending: bool,
    pub stream: Streaming<SnapshotResponse>,
}

/// Requests a backup from the first member that a quorum confirms to be current, or else from the
/// one with the highest revision.
pub async fn open(endpoints: &Endpoints) -> Result<Download, Failure> {
    let mut unconfirmed = Vec::new();
    let mut slow = Vec::new();
    let mut failures = Vec::new();

    for address in endpoints.addresses() {
        let Ok(channel) = endpoints.open_channel(address).await else { continue };
        match Member::contact(endpoints, address, channel.clone(), PROBE_TIMEOUT).await {
            Some(Ok(member)) if member.lacks_quorum => unconfirmed.push(member),
            Some(Ok(member)) => match member.download().await {
                Ok(download) if download.is_confirmed => return Ok(download),
                Ok(_) => unconfirmed.push(member),
                Err(failure) => failures.push(failure),
            },
            Some(Err(failure)) => failures.push(failure),
            None => slow.push((address, channel)),
        }
    }

    unconfirmed.sort_by_key(|member| Reverse(member.header.revision));
    for member in unconfirmed {
        match member.download().await {
            Ok(download) => return Ok(download),
            Err(failure) => failures.push(failure),
        }
    }

    // A slow member would refuse the same password.
    if failures.iter().any(Failure::is_denied) {
        slow.clear();
    }
    for (address, channel) in slow {
        let contacted = Member::contact(endpoints, address, channel, IDLE_TIMEOUT).await;
        let download = async { contacted.ok_or_else(|| no_response(address))??.download().await };
        match download.await {
            Ok(download) => return Ok(download),
            Err(failure) => failures.push(failure),
        }
    }

    failures.sort_by_key(|failure| !failure.is_refusal());
    let mut messages: Vec<String> = failures.iter().map(Failure::message).collect();
    messages.dedup();
    match failures.into_iter().next() {
        Some(first) => Err(first.with_message(messages.join("; "))),
        // No member accepted a connection. `url` has the causes and the advice for that.
        None => Err(Failure::unreachable(format!("{} has only just started; retry", endpoints.url().await?))),
    }
}

/// A member that serves clients.
struct Member<'a> {
    address: &'a str,
    channel: MemberChannel,
    header: ResponseHeader,
    /// The member has no quorum to confirm a backup, so it is asked only if no other member can.
    lacks_quorum: bool,
}

impl<'a> Member<'a> {
    /// Logs in, queries the member's status and tries a read. Returns `None` if the status has not
    /// arrived within `limit`.
    async fn contact(
        endpoints: &Endpoints,
        address: &'a str,
        channel: Channel,
        limit: Duration,
    ) -> Option<Result<Member<'a>, Failure>> {
        let query = async {
            let channel = match endpoints.authenticate(channel.clone()).await {
                Err(failure) if failure.is_temporary() => {
                    return Err(explain_login(address, channel, failure).await);
                }
                login => login?,
            };
            let response = MaintenanceClient::new(channel.clone()).status(StatusRequest {}).await;
            let response = response.map_err(|status| request_failure(address, &status))?;
            if response.metadata().contains_key("tenure-waiting") {
                return Err(Failure::unreachable(format!(
                    "{address}: {}",
                    response.get_ref().errors.join(", ")
                )));
            }
            Ok((channel, response.into_inner()))
        };

        // The first poll of `query` may prompt for a password, so the timer starts after it.
        let (channel, status) = tokio::select! {
            biased;
            result = query => match result {
                Ok(contacted) => contacted,
                Err(failure) => return Some(Err(failure)),
            },
            () = async { tokio::time::sleep(limit).await } => return None,
        };

        let lacks_quorum = status.leader == 0 || is_read_unavailable(channel.clone()).await;
        Some(Ok(Member { address, channel, header: status.header.unwrap_or_default(), lacks_quorum }))
    }

    /// Requests a backup.
    async fn download(&self) -> Result<Download, Failure> {
        let mut client = MaintenanceClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
        let response = timeout(IDLE_TIMEOUT, client.snapshot(snapshot_request("pending"))).await;
        let response = response.map_err(|_| no_response(self.address))?;
        let response = response.map_err(|status| request_failure(self.address, &status))?;

        let is_confirmed =
            response.metadata().get("tenure-freshness").is_some_and(|value| value == "confirmed");
        let is_pending = is_confirmed && response.metadata().contains_key(BACKUP_STAGE);
        let stream = response.into_inner();
        Ok(Download {
            address: self.address.to_owned(),
            header: self.header,
            is_confirmed,
            is_pending,
            stream,
        })
    }
}

/// Tells the member at `address` that its backup is stored.
pub async fn report_stored(endpoints: &Endpoints, address: &str) -> Result<(), Failure> {
    let report = async {
        let channel = endpoints.open_channel(address).await.map_err(|_| no_response(address))?;
        let mut client = MaintenanceClient::new(endpoints.authenticate(channel).await?);
        let response = client.snapshot(snapshot_request("stored")).await;
        response.map(drop).map_err(|status| request_failure(address, &status))
    };
    timeout(IDLE_TIMEOUT, report).await.map_err(|_| no_response(address))?
}

fn snapshot_request(stage: &'static str) -> Request<SnapshotRequest> {
    let mut request = Request::new(SnapshotRequest {});
    request.metadata_mut().insert(BACKUP_STAGE, MetadataValue::from_static(stage));
    request
}

/// Returns whether a linearizable read fails for lack of a quorum. A learner refuses the read, but
/// can confirm its backup.
async fn is_read_unavailable(channel: MemberChannel) -> bool {
    let request = RangeRequest { key: vec![0].into(), count_only: true, ..RangeRequest::default() };
    match timeout(PROBE_TIMEOUT, KvClient::new(channel).range(request)).await {
        Ok(response) => response.is_err_and(|status| status.code() == Code::Unavailable),
        Err(_) => true,
    }
}

/// Explains a login that failed because the member waits, or else for lack of a quorum.
async fn explain_login(address: &str, channel: Channel, failure: Failure) -> Failure {
    if let Some(reason) = waiting_reason(channel).await {
        return Obstacle::Waits(reason).into();
    }

    let text = failure.to_string();
    failure.with_message(format!(
        "cannot log in at {address} ({text}): a login with a password needs a quorum; use a client \
         certificate, or stop the member and save with --data-dir"
    ))
}

fn request_failure(address: &str, status: &Status) -> Failure {
    Failure::of_call(status, format!("snapshot request to {address} failed: {}", status.message()))
}

fn no_response(address: &str) -> Failure {
    Failure::unreachable(format!("no response from {address}"))
}
