//! Tests that a process which is no member cannot use the peer port once authentication is enabled,
//! while members still join, catch up and recover.

use std::time::Duration;

use futures::channel::mpsc;
use serde_json::json;
use tenure_data::entry::{Proposal, ProposalTrailer};
use tenure_grpc::internal::audit_client::AuditClient;
use tenure_grpc::internal::facts_client::FactsClient;
use tenure_grpc::internal::forwarding_client::ForwardingClient;
use tenure_grpc::internal::joining_client::JoiningClient;
use tenure_grpc::internal::reconfiguration_client::ReconfigurationClient;
use tenure_grpc::internal::replication_client::ReplicationClient;
use tenure_harness::http::Request as HttpRequest;
use tenure_harness::{Cluster, Server, eventually};
use tenure_proto::etcdserverpb::PutRequest;
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::*;
use tenure_state::ProposalId;
use tenure_state::level::LATEST;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use super::support::{
    TIMEOUT, add_member, call, has_key, own_id, wait_for_level, wait_for_snapshot, write_key,
};

const REFUSAL: &str = "the peer port admits only members";
const STRANGER_ID: u64 = 1;
const ROOT: &str = "Authorization: Basic cm9vdDpyb290\r\n";

/// Calls a member with all that its open description reveals.
struct Stranger {
    channel: Channel,
    description: ClusterDescription,
}

impl Stranger {
    async fn connect(member: &Server) -> Stranger {
        // The stranger pings like a member, because the peer port closes a silent connection.
        let endpoint = Endpoint::from_shared(member.launch.peer_url())
            .unwrap()
            .http2_keep_alive_interval(Duration::from_millis(200))
            .keep_alive_timeout(TIMEOUT)
            .keep_alive_while_idle(true);
        let channel = endpoint.connect().await.unwrap();
        let described = JoiningClient::new(channel.clone()).describe(DescribeRequest::default()).await;
        Stranger { channel, description: described.unwrap().into_inner() }
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let ClusterDescription { cluster, member, secret_digest, .. } = &self.description;
        let mut request = Request::new(message);
        for (name, id) in [("tenure-cluster", cluster), ("tenure-from", &STRANGER_ID), ("tenure-to", member)]
        {
            request.metadata_mut().insert(name, format!("{id:x}").parse().unwrap());
        }
        let guess = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, secret_digest);
        request.metadata_mut().insert("tenure-secret", guess.parse().unwrap());
        request
    }

    /// Opens a stream of proposals. Returns a function that sends a numbered put, and the stream's end.
    async fn propose(&self) -> Result<(impl Fn(u64) + use<>, impl Future<Output = Status> + use<>), Status> {
        let (sender, proposals) = mpsc::unbounded();
        let mut client = ForwardingClient::new(self.channel.clone());
        let mut refusals = client.propose(self.request(proposals)).await?.into_inner();
        let term = refusals.message().await?.unwrap().term;

        let put = move |number| {
            let operation = Some(Operation::Put(PutRequest { key: "key".into(), ..PutRequest::default() }));
            let mut proposal = Proposal::encode(Command { operation, ..Command::default() }, 0);
            ProposalTrailer::append_id(
                ProposalId { member: STRANGER_ID, run: 1, number, floor: 1 },
                &mut proposal,
            );
            let payloads = vec![proposal.into()];
            // The member may have ended the stream already.
            let _ = sender.unbounded_send(ForwardedProposals { term, payloads, deferrable: Vec::new() });
        };
        Ok((put, async move { refusals.message().await.unwrap_err() }))
    }

    async fn assert_refused(&self) {
        let channel = || self.channel.clone();
        let add = AddMember { id: 7, peer_urls: vec!["http://127.0.0.1:1".to_owned()], is_learner: true };
        let add = MembershipChange {
            operation: Some(membership_change::Operation::Add(add)),
            repeated_wish: false,
        };

        for error in [
            self.propose().await.err(),
            ReconfigurationClient::new(channel()).change(self.request(add)).await.err(),
            ReplicationClient::new(channel()).append(self.request(futures::stream::empty())).await.err(),
            ReplicationClient::new(channel()).install(self.request(futures::stream::empty())).await.err(),
            ReplicationClient::new(channel()).ballot(self.request(BallotRequest::default())).await.err(),
            ForwardingClient::new(channel()).lease_order(self.request(LeaseOrderRequest {})).await.err(),
            AuditClient::new(channel()).sum_history(self.request(HistorySumRequest::default())).await.err(),
            FactsClient::new(channel()).get(self.request(FactsRequest {})).await.err(),
        ] {
            assert!(error.as_ref().is_some_and(|error| error.message().contains(REFUSAL)), "{error:?}");
        }
    }
}

fn enable_auth(member: &Server) {
    call(member, "/v3/auth/user/add", &json!({"name": "root", "password": "root"}));
    call(member, "/v3/auth/user/grant", &json!({"user": "root", "role": "root"}));
    call(member, "/v3/auth/enable", &json!({}));
}

fn call_as_root(member: &Server, path: &str, body: &str) -> String {
    eventually(path, TIMEOUT, || {
        let response =
            HttpRequest { headers: ROOT, ..HttpRequest::post(path, body) }.send(member.launch.client_port);
        (response.status == 200).then_some(response.body)
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stranger_can_neither_write_nor_read_once_authentication_is_enabled() {
    let mut cluster = Cluster::start_with(3, &["--bcrypt-cost=4"]);
    wait_for_level(&cluster, LATEST);
    let leader = &cluster.members[cluster.leader().await];

    let (put, end) = Stranger::connect(leader).await.propose().await.unwrap();
    put(1);
    eventually("the stranger's write", TIMEOUT, || has_key(leader).then_some(()));
    call(leader, "/v3/kv/deleterange", &json!({"key": "a2V5"}));

    enable_auth(leader);
    put(2);
    let end = end.await;
    assert!(end.message().contains(REFUSAL), "{end}");

    for member in &cluster.members {
        assert!(!call_as_root(member, "/v3/kv/range", r#"{"key": "a2V5"}"#).contains("kvs"));
        let stranger = Stranger::connect(member).await;
        stranger.assert_refused().await;

        // A member that learns of another incarnation of itself would stop.
        let ClusterDescription { cluster, member, ref incarnations, .. } = stranger.description;
        let forged = DescribeRequest {
            cluster,
            member,
            incarnations: [(member, 1), (7, 1)].into(),
            inviter: Vec::new(),
        };
        let described = JoiningClient::new(stranger.channel.clone()).describe(forged).await.unwrap();
        assert_eq!(described.into_inner().incarnations, *incarnations);
    }
    for member in &mut cluster.members {
        call_as_root(member, "/v3/kv/put", r#"{"key": "YQ=="}"#);
        assert!(member.is_running());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes too long for the default run"]
async fn members_without_the_secret_join_catch_up_and_recover() {
    let flags = [
        "--bcrypt-cost=4",
        "--snapshot-count=100",
        "--snapshot-catchup-entries=1",
        "--strict-reconfig-check=false",
    ];
    let mut cluster = Cluster::start_with(3, &flags);
    wait_for_level(&cluster, LATEST);
    let added = add_member(&mut cluster);
    cluster.members[2].kill();
    for _ in 0..1_300 {
        write_key(&cluster.members[0]);
    }
    enable_auth(&cluster.members[0]);

    for member in [2, added] {
        cluster.members[member].restart();
        wait_for_snapshot(&cluster.members[member]);
        call_as_root(&cluster.members[member], "/v3/kv/put", r#"{"key": "a2V5"}"#);
        Stranger::connect(&cluster.members[member]).await.assert_refused().await;
    }

    // Recovered data has no key, so the new cluster draws another before it serves.
    let before = Stranger::connect(&cluster.members[0]).await.description.secret_digest;
    cluster.members.iter_mut().for_each(Server::kill);
    cluster.members[0].launch.extra_flags.push("--force-new-cluster".to_owned());
    cluster.members[0].restart();
    let stranger = Stranger::connect(&cluster.members[0]).await;
    stranger.assert_refused().await;
    assert_ne!(stranger.description.secret_digest, before);

    cluster.members[1].spawn();
    assert_eq!(cluster.members[1].wait_for_exit(), Some(1));
    assert!(cluster.members[1].latest_log().contains("a cluster that a recovery has replaced"));
}

#[test]
fn member_that_missed_the_enabling_learns_of_its_removal() {
    let mut cluster = Cluster::start_with(3, &["--bcrypt-cost=4", "--strict-reconfig-check=false"]);
    wait_for_level(&cluster, LATEST);
    let removal = json!({"ID": own_id(&cluster.members[2])}).to_string();
    cluster.members[2].kill();
    write_key(&cluster.members[0]);
    enable_auth(&cluster.members[0]);
    call_as_root(&cluster.members[0], "/v3/cluster/member/remove", &removal);

    cluster.members[2].spawn();
    cluster.members[2].wait_for_exit();
    assert!(cluster.members[2].latest_log().contains("removed"), "{}", cluster.members[2].latest_log());
}
