//! Tests what `--legacy-etcd-auth` allows without a valid login, and what it does not.

use futures::stream;
use tenure_grpc::etcdserverpb::cluster_client::ClusterClient;
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_grpc::etcdserverpb::lease_client::LeaseClient;
use tenure_grpc::tenure_v1::sessions_client::SessionsClient;
use tenure_proto::etcdserverpb::*;
use tenure_proto::tenure::v1::BeatRequest;
use tonic::{Code, Status};

use super::callers::{User, enable_auth, start_server};

const LEASE: i64 = 7;

async fn renew(user: &User, id: i64) -> Result<i64, Status> {
    let requests = user.request(stream::iter([LeaseKeepAliveRequest { id }]));
    let responses = LeaseClient::new(user.channel.clone()).lease_keep_alive(requests).await?;
    Ok(responses.into_inner().message().await?.unwrap().ttl)
}

async fn count_members(user: &User) -> Result<usize, Status> {
    let request = user.request(MemberListRequest::default());
    Ok(ClusterClient::new(user.channel.clone()).member_list(request).await?.into_inner().members.len())
}

async fn put_with_lease(user: &User) {
    let grant = user.request(LeaseGrantRequest { id: LEASE, ttl: 600 });
    LeaseClient::new(user.channel.clone()).lease_grant(grant).await.unwrap();
    let put = PutRequest { key: "/app/leader".into(), lease: LEASE, ..PutRequest::default() };
    KvClient::new(user.channel.clone()).put(user.request(put)).await.unwrap();
}

/// Returns callers without a valid login, each with the code of its refusals.
fn strangers(anonymous: User) -> [(User, Code); 2] {
    [(anonymous.with_token("expired.1"), Code::Unauthenticated), (anonymous, Code::InvalidArgument)]
}

#[tokio::test]
async fn both_requests_need_a_login_by_default() {
    let server = start_server(&[]);
    enable_auth(&server).await;
    put_with_lease(&User::login(&server, "app").await).await;

    for (stranger, refusal) in strangers(User::anonymous(&server).await) {
        assert_eq!(count_members(&stranger).await.unwrap_err().code(), refusal);
        assert_eq!(renew(&stranger, LEASE).await.unwrap_err().code(), refusal);
    }
}

#[tokio::test]
async fn flag_allows_the_member_list_and_plain_renewals_only() {
    let server = start_server(&["--legacy-etcd-auth"]);
    enable_auth(&server).await;
    let app = User::login(&server, "app").await;
    put_with_lease(&app).await;
    let session = app.open_session().await;

    for (stranger, refusal) in strangers(User::anonymous(&server).await) {
        assert_eq!(count_members(&stranger).await.unwrap(), 1);
        assert_eq!(renew(&stranger, LEASE).await.unwrap(), 600);

        assert_eq!(renew(&stranger, session).await.unwrap_err().code(), refusal);
        let beat = stranger.request(BeatRequest { sessions: vec![session], ..BeatRequest::default() });
        let beaten = SessionsClient::new(stranger.channel.clone()).beat(beat).await;
        assert_eq!(beaten.unwrap_err().code(), refusal);

        let revoke = stranger.request(LeaseRevokeRequest { id: LEASE });
        let revoked = LeaseClient::new(stranger.channel.clone()).lease_revoke(revoke).await;
        assert_eq!(revoked.unwrap_err().code(), refusal);
        assert_eq!(stranger.put("/app/leader").await.unwrap_err().code(), refusal);
    }

    let other_user = User::login(&server, "nobody").await;
    assert_eq!(renew(&other_user, LEASE).await.unwrap_err().code(), Code::PermissionDenied);
}
