//! Tests recipes that a client runs itself, with their keys under its own root. A [`Remote`] must
//! provide everything that recipes need from a store.

use tenure_client::Remote;
use tenure_client::proto::tenure::v1::LockSpec;
use tenure_harness::conformance;
use tenure_recipes::lock::{self, Acquired, Owner, Waited, request::LockRequest};
use tenure_recipes::{Primitives, Root};

use crate::fixture::{BOUND, Cluster};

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
async fn a_connection_is_a_store_as_recipes_want_it() {
    let cluster = Cluster::of(3);
    let client = cluster.client();
    let compact = async |revision| client.kv().compact(revision).await.unwrap();
    conformance::conforms(Remote::new(client.clone()), compact).await;
}

#[tokio::test]
async fn a_lock_is_handed_over_in_the_revision_of_its_release() {
    let cluster = Cluster::single();
    let one = Remote::new(cluster.client());
    let other = Remote::new(cluster.client());
    one.grant(1, 600).await.unwrap();
    other.grant(2, 600).await.unwrap();
    let Acquired::Granted { grants, .. } = lock::acquire(&one, &root(), request(1, "a"), true).await.unwrap()
    else {
        panic!("nobody else wants it")
    };
    let Acquired::Queued(place) = lock::acquire(&other, &root(), request(2, "b"), true).await.unwrap() else {
        panic!("it is held")
    };
    let root = root();
    let waiting = tokio::time::timeout(BOUND, lock::wait(&other, &root, &place));
    let releasing = lock::release(&one, &root, "x", grants[0].token, None, 0);
    let (waited, released) = tokio::join!(waiting, releasing);
    let Waited::Granted { grants: next, .. } = waited.unwrap().unwrap() else { panic!("it was released") };
    assert_eq!(released.unwrap(), Some(next[0].token), "A out and B in are one revision");
    let again = lock::release(&one, &root, "x", grants[0].token, None, 0).await.unwrap();
    assert_eq!(again, None, "that grant has ended");
}

#[tokio::test]
async fn a_session_that_ends_makes_way() {
    let cluster = Cluster::single();
    let remote = Remote::new(cluster.client());
    for session in [1, 2] {
        remote.grant(session, 600).await.unwrap();
    }
    lock::acquire(&remote, &root(), request(1, "a"), true).await.unwrap();
    let Acquired::Queued(place) = lock::acquire(&remote, &root(), request(2, "b"), true).await.unwrap()
    else {
        panic!("it is held")
    };
    assert!(remote.revoke(1).await.unwrap());
    // The first client that notices the end of the session grants the lock to the next waiter. No
    // other client runs here, so the test does it.
    lock::reconcile(&remote, &root(), "x", 0).await.unwrap();
    let root = root();
    let waited = tokio::time::timeout(BOUND, lock::wait(&remote, &root, &place)).await.unwrap().unwrap();
    assert!(matches!(waited, Waited::Granted { .. }), "{waited:?}");
}
