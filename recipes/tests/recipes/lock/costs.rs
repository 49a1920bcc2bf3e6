//! A call about one acquisition reads equally many keys in a small and in a large session or lock.
//!
//! docs/reference/limits.md lists the main exceptions. Besides those, `EndAcquisitions` checks a
//! permission for each unacknowledged revocation, and a call with a token but no owner searches the
//! shared holders, because their index has no order by token.

use tenure_proto::tenure::v1::LockSpec;
use tenure_recipes::lock::keys::Keys;
use tenure_recipes::lock::{self, BreakRequest, LockRequest};
use tenure_recipes::{SessionId, Token, acquisitions};
use tenure_state::solo::Solo;

use crate::lock::fixture::{Fixture, exclusive, owner, permits, request, shared};

const SIZES: [i64; 2] = [40, 400];

/// Returns the first acquisition id of a slot.
fn id(slot: i64) -> i64 {
    slot << 40 | 1
}

fn tracked(session: i64, acquisition_id: i64, locks: &[LockSpec]) -> LockRequest {
    LockRequest { acquisition_id, ..request(session, &acquisition_id.to_string(), locks) }
}

fn holder_key(session: i64, id: &str) -> Vec<u8> {
    Keys::new("x").holder(&owner(session, id), false)
}

fn end(fixture: &Fixture, session: i64, ids: Vec<i64>) {
    fixture.run(|store| async move { acquisitions::end(&store, SessionId(session), &ids, 0).await.unwrap() });
}

fn break_grant(fixture: &Fixture, name: String, token: i64) {
    fixture.run(|store| async move {
        lock::break_grant(&store, &name, Token(token), None, &BreakRequest::default()).await.unwrap()
    });
}

/// Creates the sessions 1 to 3, of which the first holds the lock `x` as `size` owners.
fn with_holders(size: i64, spec: &LockSpec) -> Fixture {
    let mut fixture = Fixture::with_sessions(&[1, 2, 3]);
    for slot in 0..size {
        fixture.hold(tracked(1, id(slot), std::slice::from_ref(spec)));
    }
    fixture.start_reconciler();
    fixture
}

/// Ends a session, and returns the number of keys that the reconciler reads in response.
fn expire(fixture: &mut Fixture, session: i64) -> usize {
    fixture.tasks.settle();
    fixture.store.expire(session);
    fixture.store.keys_read_by(|| fixture.tasks.settle())
}

#[test]
fn ending_breaking_and_acknowledging_ignore_the_rest_of_the_session() {
    let [small, large] = SIZES.map(|size| {
        let fixture = Fixture::with_sessions(&[1]);
        let hold = |slot: i64| fixture.hold(tracked(1, id(slot), &[exclusive(&slot.to_string())])).token;
        let tokens: Vec<i64> = (0..size).map(hold).collect();
        for slot in size / 2..size {
            break_grant(&fixture, slot.to_string(), tokens[slot as usize]);
        }

        let costs = [
            fixture.store.keys_read_by(|| end(&fixture, 1, vec![id(0)])),
            fixture.store.keys_read_by(|| break_grant(&fixture, "1".into(), tokens[1])),
            fixture.store.keys_read_by(|| end(&fixture, 1, vec![id(1)])),
        ];
        assert!(fixture.snapshot("0").record.is_none() && fixture.snapshot("1").record.is_none());
        assert_eq!(fixture.snapshot("2").holders.len(), 1);

        // More ids than one transaction can read.
        end(&fixture, 1, (0..size).map(id).collect());
        assert!(fixture.store.keys(b"/_tenure/lock/").iter().all(|kv| !kv.key.ends_with(b"/state")));
        assert!(fixture.store.keys(b"/_tenure/revoked/").is_empty());
        costs
    });
    assert_eq!(small, large);
}

#[test]
fn acquisition_is_found_after_a_restart_and_behind_a_later_one_in_its_slot() {
    let fixture = Fixture::with_sessions(&[1]);
    fixture.hold(tracked(1, 1, &[exclusive("a"), shared("b")]));
    fixture.hold(tracked(1, 2, &[exclusive("c")]));
    fixture.queue(tracked(1, 3, &[exclusive("c")]));
    // This owner's holder key is written again, for another acquisition.
    let token = fixture.hold(tracked(1, 4, &[exclusive("d")])).token;
    fixture.release("d", token);
    fixture.hold(LockRequest { acquisition_id: 5, ..tracked(1, 4, &[exclusive("d")]) });

    fixture.store.with(|solo| {
        let restarted = Solo::restore(*solo.settings(), solo.memory().clone(), solo.now());
        assert_eq!(restarted.machine().leases(), solo.machine().leases());
        *solo = restarted;
    });

    end(&fixture, 1, vec![1, 3, 4]);
    let holders = ["a", "b", "c", "d"].map(|name| fixture.snapshot(name).holders.len());
    assert_eq!(holders, [0, 0, 1, 1]);
    end(&fixture, 1, vec![2, 5]);
    assert!(fixture.is_clean());
}

#[test]
fn calls_about_one_owner_ignore_the_other_holders() {
    let [small, large] = SIZES.map(|size| {
        let mut fixture = with_holders(size, &shared("x"));
        let token = fixture.hold(request(2, "released", &[shared("x")])).token;
        fixture.hold(request(2, "lost", &[shared("x")]));
        fixture.queue(tracked(3, id(0), &[exclusive("x")]));

        let oldest = fixture.snapshot("x").holders.iter().map(|(_, _, token)| *token).min().unwrap();
        let check = |store| async move {
            let checked = lock::check(&store, "x", Token(token), Some(&owner(2, "released"))).await.unwrap();
            assert!(checked.current && checked.floor == Token(oldest), "{checked:?}");
        };
        let costs = [
            fixture.store.keys_read_by(|| fixture.run(check)),
            fixture.store.keys_read_by(|| end(&fixture, 3, vec![id(0)])),
            fixture.store.keys_read_by(|| assert!(fixture.release("x", token))),
            expire(&mut fixture, 2),
        ];

        let snapshot = fixture.snapshot("x");
        snapshot.check("x", true);
        assert_eq!(snapshot.marks.len() as i64, size);
        costs
    });
    assert_eq!(small, large);
}

#[test]
fn losing_all_holders_reads_each_a_few_times() {
    let [_, size] = SIZES;
    let fixture = with_holders(size, &shared("x"));
    fixture.store.expire(1);

    let keys_read = fixture.store.keys_read_by(|| fixture.reconcile("x"));
    assert!(fixture.is_clean());
    assert!(keys_read < 3 * size as usize, "{keys_read}");
}

#[test]
fn lost_holder_that_is_not_suspected_still_delays_the_lock() {
    let permit = [permits("x", 1, 42)];
    let fixture = with_holders(40, &permit[0]);
    fixture.hold(request(2, "a", &permit));
    let suspect = holder_key(2, "a");
    fixture.hold(LockRequest { delay_s: Some(5), ..request(3, "b", &permit) });
    fixture.queue(request(1, "waiter", &permit));

    fixture.store.expire(2);
    fixture.store.expire(3);
    fixture.run(|store| async move { lock::reconcile_after(&store, "x", &[suspect], 0).await.unwrap() });

    let snapshot = fixture.snapshot("x");
    assert!(snapshot.delayed && snapshot.marks.len() == 40 && snapshot.waiters.len() == 1, "{snapshot:?}");
}

#[test]
fn suspected_holder_stays_counted_while_it_has_a_key_or_a_barrier() {
    let fixture = with_holders(40, &shared("x"));
    fixture.hold(tracked(2, id(0), &[shared("x")]));
    let revoked = fixture.hold(tracked(2, id(1), &[shared("x")]));
    break_grant(&fixture, "x".into(), revoked.token);

    let suspects = [id(0), id(1)].map(|id| holder_key(2, &id.to_string()));
    fixture.run(|store| async move { lock::reconcile_after(&store, "x", &suspects, 0).await.unwrap() });
    assert_eq!(fixture.snapshot("x").record.unwrap().holders, 42);

    end(&fixture, 2, vec![id(1)]);
    assert_eq!(fixture.snapshot("x").record.unwrap().holders, 41);
}
