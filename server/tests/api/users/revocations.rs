//! Permissions for the reports and acknowledgements of tracked acquisitions.

use tenure_grpc::tenure_v1::locks_client::LocksClient;
use tenure_grpc::tenure_v1::sessions_client::SessionsClient;
use tenure_proto::tenure::v1::*;
use tonic::Code;

use super::callers::{Change, User, enable_auth, start_server};

#[tokio::test]
async fn only_users_of_a_lock_can_acknowledge_its_revocation() {
    let server = start_server(&[]);
    enable_auth(&server).await;
    let root = User::login(&server, "root").await;
    root.change(Change::Allow("app", "/_tenure/lock/x/", "/_tenure/lock/x0")).await;
    let app = User::login(&server, "app").await;
    let unauthorized = User::login(&server, "nobody").await;
    let mut sessions = SessionsClient::new(root.channel.clone());
    let mut locks = LocksClient::new(root.channel.clone());

    let opened = sessions.open(app.request(OpenSessionRequest { ttl: 600, ..Default::default() })).await;
    let session = opened.unwrap().into_inner().session.unwrap().id;
    let acquire = AcquireLockRequest {
        locks: vec![LockSpec { name: "x".into(), ..Default::default() }],
        session_id: session,
        owner_id: "o".into(),
        acquisition_id: 1,
        ..Default::default()
    };
    let token = locks.acquire(app.request(acquire)).await.unwrap().into_inner().grants[0].token;

    // A user with no other permission renews and follows its own session.
    let renewed = sessions
        .beat(app.request(BeatRequest { sessions: vec![session], report: true, known_revision: 0 }))
        .await;
    assert_eq!(renewed.unwrap().into_inner().beats.remove(0).report.unwrap().acquisitions[0].token, token);
    let follow = FollowSessionRequest { session };
    assert_eq!(
        sessions.follow(unauthorized.request(follow)).await.unwrap_err().code(),
        Code::PermissionDenied
    );
    let mut reports = sessions.follow(app.request(follow)).await.unwrap().into_inner();

    let killed = sessions.kill(root.request(KillSessionRequest { session, ..Default::default() })).await;
    assert!((1..=600).contains(&killed.unwrap().into_inner().max_wait_s));
    while reports.message().await.unwrap().unwrap().ended.is_none() {}

    let end = EndAcquisitionsRequest { session, acquisition_ids: vec![1] };
    let close = CloseSessionRequest { session };
    assert_eq!(
        sessions.end_acquisitions(unauthorized.request(end)).await.unwrap_err().code(),
        Code::PermissionDenied
    );
    assert_eq!(sessions.close(unauthorized.request(close)).await.unwrap_err().code(), Code::PermissionDenied);
    let inspect = || root.request(InspectLockRequest { name: "x".into(), limit: 0 });
    assert_eq!(locks.inspect(inspect()).await.unwrap().into_inner().lock.unwrap().revoked.len(), 1);

    sessions.close(app.request(close)).await.unwrap();
    assert_eq!(locks.inspect(inspect()).await.unwrap().into_inner().lock.unwrap().holder_count, 0);
}
