//! Tests recipes that a client runs itself, with their keys under its own root. A [`Remote`] must
//! provide everything that recipes need from a store.

use tenure_client::Remote;
use tenure_client::proto::tenure::v1::LockSpec;
use tenure_harness::conformance;
use tenure_recipes::lock::{self, Acquired, Owner, Waited, request::LockRequest};
use tenure_recipes::{Primitives, Root};

use crate::fixture::{Cluster, TIMEOUT};

fn root() -> Root {
    Root::at("/mine/")
}

fn request(session: i64, id: &str) -> LockRequest {
    let owner = Owner { session, id: id.into() };
    LockRequest {
        locks: vec![LockSpec { name: "x".into(), ..LockSpec::default() }],
        owner,
        ..LockRequest::default()
    }
}

#[tokio::test]
async fn remote_store_passes_conformance_suite() {
    let cluster = Cluster::with_members(3);
    let client = cluster.client();
    let compact = async |revision| client.kv().compact(revision).await.unwrap();
    conformance::check_conformance(Remote::new(client.clone()), compact).await;
}

#[tokio::test]
async fn lock_is_handed_over_in_the_revision_of_its_release() {
    let cluster = Cluster::single();
    let first = Remote::new(cluster.client());
    let second = Remote::new(cluster.client());
    first.grant(1, 600).await.unwrap();
    second.grant(2, 600).await.unwrap();

    let Acquired::Granted { grants, .. } =
        lock::acquire(&first, &root(), request(1, "a"), true).await.unwrap()
    else {
        panic!("expected a grant")
    };
    let Acquired::Queued(waiter) = lock::acquire(&second, &root(), request(2, "b"), true).await.unwrap()
    else {
        panic!("expected to be queued")
    };

    let root = root();
    let waiting = tokio::time::timeout(TIMEOUT, lock::wait(&second, &root, &waiter));
    let releasing = lock::release(&first, &root, "x", grants[0].token, None, 0);
    let (waited, released) = tokio::join!(waiting, releasing);

    let Waited::Granted { grants: next, .. } = waited.unwrap().unwrap() else { panic!("expected a grant") };
    assert_eq!(released.unwrap(), Some(next[0].token), "release and grant must share a revision");

    let repeated = lock::release(&first, &root, "x", grants[0].token, None, 0).await.unwrap();
    assert_eq!(repeated, None, "that grant has ended");
}

#[tokio::test]
async fn ended_session_frees_the_lock_for_the_next_waiter() {
    let cluster = Cluster::single();
    let remote = Remote::new(cluster.client());
    for session in [1, 2] {
        remote.grant(session, 600).await.unwrap();
    }

    lock::acquire(&remote, &root(), request(1, "a"), true).await.unwrap();
    let Acquired::Queued(waiter) = lock::acquire(&remote, &root(), request(2, "b"), true).await.unwrap()
    else {
        panic!("expected to be queued")
    };

    assert!(remote.revoke(1).await.unwrap());
    // The first client that notices the end of the session grants the lock to the next waiter. No
    // other client runs here, so the test does it.
    lock::reconcile(&remote, &root(), "x", 0).await.unwrap();

    let root = root();
    let waited = tokio::time::timeout(TIMEOUT, lock::wait(&remote, &root, &waiter)).await.unwrap().unwrap();
    assert!(matches!(waited, Waited::Granted { .. }), "{waited:?}");
}
