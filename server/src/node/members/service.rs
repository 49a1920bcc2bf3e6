//! Membership services for the other members and for those that want to join, and the conversion of
//! their messages.

use tenure_data::ids::MemberId;
use tenure_data::recovery::{replaces, supersedes};
use tenure_grpc::internal::joining_client::JoiningClient;
use tenure_grpc::internal::joining_server::{Joining, JoiningServer};
use tenure_grpc::internal::reconfiguration_server::{Reconfiguration, ReconfigurationServer};
use tenure_proto::internal::membership_outcome::Refusal;
use tenure_proto::internal::{
    ClusterDescription, DescribeRequest, MembershipChange, MembershipOutcome, StoredMember, Vacancy,
};
use tenure_state::Member;
use tonic::{Request, Response, Status};

use super::{ChangeResult, Members, MembershipTracker, Refused};
use crate::node::error::Error;
use crate::peers::{Peers, Purpose};
use crate::raft::Unavailable;

/// Returns the gRPC service to which followers forward membership changes.
pub fn reconfiguration(members: Members) -> ReconfigurationServer<impl Reconfiguration> {
    ReconfigurationServer::new(ChangeService { members })
}

/// Returns the service that describes the cluster to joining members.
pub fn joining(members: Members) -> JoiningServer<impl Joining> {
    JoiningServer::new(DescribeService { members })
}

struct ChangeService {
    members: Members,
}

#[tonic::async_trait]
impl Reconfiguration for ChangeService {
    async fn change(
        &self,
        request: Request<MembershipChange>,
    ) -> Result<Response<MembershipOutcome>, Status> {
        self.members.membership.peers.caller(request.metadata())?;
        let change = self.members.change_as_leader(request.get_ref());
        let result = tokio::time::timeout(self.members.settings.timeout, change).await;
        encode_outcome(result.unwrap_or(Err(Unavailable::TimedOut.into()))).map(Response::new)
    }
}

struct DescribeService {
    members: Members,
}

#[tonic::async_trait]
impl Joining for DescribeService {
    /// Describes the cluster to a peer. Also stores the incarnations that a member sends along.
    async fn describe(
        &self,
        request: Request<DescribeRequest>,
    ) -> Result<Response<ClusterDescription>, Status> {
        let Members { membership: MembershipTracker { view, peers, .. }, consensus, clock, settings, .. } =
            &self.members;

        let has_secret = peers.secret().admits(request.metadata());
        let DescribeRequest { cluster, member, mut incarnations, .. } = request.into_inner();
        if !has_secret {
            // Let a caller without the secret, such as a joining member, register only itself, and only once.
            let is_new = view.machine().members().get(member).is_some()
                && !peers.incarnations().known().borrow().contains_key(&member);
            incarnations.retain(|id, _| is_new && *id == member);
        }

        let is_member = cluster == peers.cluster().0 && !view.machine().members().is_removed(member);
        // Store the caller's incarnations durably before confirming them. A conflict is not an
        // error here, because the caller sees it in the response.
        let is_merged = is_member && peers.incarnations().merge(MemberId(member), &incarnations).is_ok();
        if is_merged {
            peers.incarnations().flushed().await;
        }
        let incarnations = peers.incarnations().table_for_peers();
        let voters = consensus.voters();
        let dns_names = has_secret.then(|| self.members.dns_names());

        // Read before the members, so that the list is never older than this index.
        let applied = consensus.progress().applied;
        let machine = view.machine();
        let mut members: Vec<StoredMember> = machine.members().iter().map(encode_member).collect();
        if members.is_empty() {
            // List the founders, which must learn of the cluster before it can commit its first entry.
            let founders = settings.founders.clone().into_iter();
            members.extend(founders.map(|(id, peer_urls)| StoredMember {
                id,
                peer_urls,
                ..Default::default()
            }));
        }

        Ok(Response::new(ClusterDescription {
            cluster: peers.cluster().0,
            token: settings.token.clone(),
            members,
            removed: machine.members().removed().collect(),
            applied,
            unix_ms: clock.unix_ms(),
            member: peers.local_id().0,
            incarnations,
            voters,
            seed: None,
            vacancy: Vacancy::None.into(),
            timeline: peers.timeline().cloned(),
            process_id: peers.process_id(),
            secret_digest: peers.secret().required_digest().into(),
            dns_names,
        }))
    }
}

/// Asks `peer` whether this member has been removed, or its cluster replaced, and records that.
pub async fn check_removal(peers: &Peers, peer: u64) {
    let Some(channel) = peers.channel(peer, Purpose::Forwarding) else { return };
    let Ok(response) = JoiningClient::new(channel).describe(DescribeRequest::default()).await else { return };
    let description = response.into_inner();

    let cluster = peers.cluster();
    let responder = MemberId(description.member);
    let is_successor = |timeline| {
        replaces(timeline, responder, cluster, MemberId(peer), Some(&peers.address(peer)))
            || supersedes(timeline, peers.timeline())
    };
    if description.timeline.as_ref().is_some_and(is_successor) {
        peers.mark_replaced(responder);
    } else if description.cluster == cluster.0 && description.removed.contains(&peers.local_id().0) {
        peers.mark_removed();
    }
}

/// Encodes the leader's response. An unknown outcome becomes a gRPC error.
fn encode_outcome(result: Result<ChangeResult, Error>) -> Result<MembershipOutcome, Status> {
    let refused = |refusal: Refusal| MembershipOutcome { refusal: refusal as i32, ..Default::default() };
    match result {
        Ok((applied, members)) => {
            let members = members.iter().map(encode_member).collect();
            Ok(MembershipOutcome { refusal: Refusal::None as i32, applied, members })
        }
        Err(Error::Membership(reason)) => Ok(refused(encode_refusal(reason))),
        Err(Error::Unavailable(Unavailable::NoLeader)) => Ok(refused(Refusal::NotLeader)),
        Err(error) => Err(Status::unavailable(format!(
            "tenure: the outcome of the membership change is unknown: {error:?}"
        ))),
    }
}

/// Decodes the leader's response.
pub fn decode_outcome(outcome: MembershipOutcome) -> Result<ChangeResult, Error> {
    let refused = match outcome.refusal() {
        Refusal::None => {
            return Ok((outcome.applied, outcome.members.into_iter().map(decode_member).collect()));
        }
        Refusal::NotLeader => return Err(Unavailable::NoLeader.into()),
        Refusal::IdExists => Refused::IdExists,
        Refusal::PeerUrlsExist => Refused::PeerUrlsExist,
        Refusal::MemberNotFound => Refused::NotFound,
        Refusal::NotEnoughStarted => Refused::NotEnoughStarted,
        Refusal::Unhealthy => Refused::Unhealthy,
        Refusal::TooManyLearners => Refused::TooManyLearners,
        Refusal::NotALearner => Refused::NotALearner,
        Refusal::LearnerNotReady => Refused::LearnerNotReady,
        Refusal::BadPeerUrls => Refused::BadPeerUrls,
    };
    Err(refused.into())
}

fn encode_refusal(refused: Refused) -> Refusal {
    match refused {
        Refused::IdExists => Refusal::IdExists,
        Refused::PeerUrlsExist | Refused::HostRunsCopy => Refusal::PeerUrlsExist,
        Refused::NotFound => Refusal::MemberNotFound,
        Refused::NotEnoughStarted => Refusal::NotEnoughStarted,
        Refused::Unhealthy => Refusal::Unhealthy,
        Refused::TooManyLearners => Refusal::TooManyLearners,
        Refused::NotALearner => Refusal::NotALearner,
        Refused::LearnerNotReady => Refusal::LearnerNotReady,
        Refused::BadPeerUrls => Refusal::BadPeerUrls,
    }
}

fn encode_member(member: &Member) -> StoredMember {
    let Member { id, name, peer_urls, client_urls, is_learner } = member.clone();
    StoredMember { id, name, client_urls, peer_urls, is_learner, ..StoredMember::default() }
}

fn decode_member(stored: StoredMember) -> Member {
    let StoredMember { id, name, client_urls, peer_urls, is_learner, .. } = stored;
    Member { id, name, peer_urls, client_urls, is_learner }
}
