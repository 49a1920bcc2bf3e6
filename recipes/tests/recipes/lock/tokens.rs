//! A call with a token concerns one grant, and never that of another holder.

use std::assert_matches;

use prost::Message;
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use tenure_proto::tenure::v1::{LockMode, LockRecord};
use tenure_recipes::lock::{self, BreakRequest, Converted, LockRequest, Owner};
use tenure_recipes::{Primitives, Token};

use crate::lock::fixture::{Fixture, exclusive, owner, permits, request, shared};

/// Asserts that no call finds a grant of lock `x` by this token and owner, or changes anything.
fn assert_no_grant(fixture: &Fixture, token: i64, owner: Option<Owner>) {
    let revision = fixture.store.revision();

    fixture.run(|store| async move {
        let owner = owner.as_ref();
        let at_once = BreakRequest { skip_delay: true, ..BreakRequest::default() };

        assert!(!lock::check(&store, "x", Token(token), owner).await.unwrap().current);
        assert!(!lock::request_release(&store, "x", Token(token), owner, &Default::default()).await.unwrap());
        for mode in [LockMode::Exclusive, LockMode::Shared] {
            let converted = lock::convert(&store, "x", Token(token), mode, owner, 0).await.unwrap();
            assert_matches!(converted, Converted::NotCurrent { .. });
        }
        assert_eq!(lock::break_grant(&store, "x", Token(token), owner, &at_once).await.unwrap(), None);
        assert_eq!(lock::release(&store, "x", Token(token), owner, 0, 0).await.unwrap(), None);
    });

    assert_eq!(fixture.store.revision(), revision);
}

fn break_grant(fixture: &Fixture, token: i64, owner: Owner) {
    fixture.run(|store| async move {
        let request = BreakRequest::default();
        assert!(
            lock::break_grant(&store, "x", Token(token), Some(&owner), &request).await.unwrap().is_some()
        );
    });
}

/// Creates all holder keys of lock `x` again in one revision, as 0.3.0 does. Returns their token.
fn equalize_tokens(fixture: &Fixture) -> i64 {
    let holders = fixture.store.keys(b"/_tenure/lock/x/holder/");
    let mut deletes = TxnRequest::default();
    let mut puts = TxnRequest::default();
    for kv in holders {
        let delete = DeleteRangeRequest { key: kv.key.clone(), ..Default::default() };
        deletes.success.push(RequestOp { request: Some(Request::RequestDeleteRange(delete)) });
        let put = PutRequest { key: kv.key, value: kv.value, lease: kv.lease, ..Default::default() };
        puts.success.push(RequestOp { request: Some(Request::RequestPut(put)) });
    }

    for txn in [deletes, puts] {
        fixture.run(|store| async move { store.txn(txn).await.unwrap() });
    }
    fixture.store.revision()
}

#[test]
fn waiters_that_one_release_admits_have_their_own_tokens() {
    for (all, part) in [(exclusive("x"), shared("x")), (permits("x", 3, 3), permits("x", 1, 3))] {
        let fixture = Fixture::with_sessions(&[1, 2, 3]);
        let first = fixture.hold(request(1, "first", &[all]));
        for session in 1..=3 {
            fixture.queue(request(session, "waiter", std::slice::from_ref(&part)));
        }

        fixture.release("x", first.token);
        let tokens: Vec<i64> = fixture.snapshot("x").holders.iter().map(|(.., token)| *token).collect();
        assert!(tokens.len() == 3 && tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");

        fixture.store.expire(2);
        assert_no_grant(&fixture, tokens[1], None);
    }
}

#[test]
fn session_or_owner_id_alone_selects_among_equal_tokens() {
    let fixture = Fixture::with_sessions(&[1, 2]);
    fixture.hold(request(1, "former", &[shared("x")]));
    fixture.hold(LockRequest { acquisition_id: 1, ..request(2, "alive", &[shared("x")]) });
    let token = equalize_tokens(&fixture);
    fixture.store.expire(1);

    for former in [owner(1, ""), owner(0, "former")] {
        assert_no_grant(&fixture, token, Some(former));
    }

    // The first call finds the grant, and the second its barrier.
    break_grant(&fixture, token, owner(2, ""));
    break_grant(&fixture, token, owner(0, "alive"));
    assert_no_grant(&fixture, token, Some(owner(1, "")));
}

#[test]
fn missing_token_matches_neither_a_grant_nor_a_revoked_one() {
    let fixture = Fixture::with_sessions(&[1]);
    let grant = fixture.hold(LockRequest { acquisition_id: 1, ..request(1, "a", &[exclusive("x")]) });
    fixture.queue(request(1, "b", &[exclusive("x")]));
    assert_no_grant(&fixture, 0, None);

    break_grant(&fixture, grant.token, owner(1, "a"));
    assert_no_grant(&fixture, 0, None);
}

#[test]
fn due_grants_are_read_from_an_encoded_record() {
    for more in [false, true] {
        let record = LockRecord { more, delay_lease: 1, revocations: 1, ..LockRecord::default() };
        assert_eq!(lock::has_due_grants(&record.encode_to_vec()), more);
    }
}
