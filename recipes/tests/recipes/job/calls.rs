//! Tests the writes of a job's record under faults.

use std::assert_matches;

use tenure_proto::job::Record;
use tenure_proto::tenure::v1::{FinishJobRequest, JobTrigger};
use tenure_recipes::job::{self, Runner, Slot, Start};
use tenure_recipes::{Error, Failure, Reason, Token};

use crate::lock::fixture::{Fixture, exclusive, request, shared};
use crate::support::Fault;

fn start(fixture: &Fixture, token: i64) -> Result<Start, Error> {
    let slot = Slot::of(&JobTrigger { slot: Some(60), retry: true, ..JobTrigger::default() }).unwrap();
    let runner = Runner { host: "web-1".into(), pid: 1, token: Token(token), unix_ms: 60_000 };
    fixture.run(|store| async move { job::start(&store, "job", &slot, &runner).await })
}

fn finish(fixture: &Fixture, token: i64, exit_code: i64) -> Result<Record, Error> {
    let request = FinishJobRequest { name: "job".into(), token, exit_code: Some(exit_code), error: None };
    fixture.run(|store| async move { job::finish(&store, &request, 61_000).await })
}

fn reason<T>(result: Result<T, Error>) -> Option<Reason> {
    if let Err(Error::Refused(refusal)) = result { Some(refusal.reason) } else { None }
}

/// Injects a fault into the next call's write, which follows its reads of the job and the holder.
fn on_write(fixture: &Fixture, fault: Fault) {
    fixture.store.on_txn(2, fault);
}

#[test]
fn repeated_and_late_calls_write_nothing() {
    for fault in [Fault::ReplyLost, Fault::RequestLost] {
        let fixture = Fixture::with_sessions(&[1]);
        let token = fixture.hold(request(1, "a", &[exclusive("job")])).token;

        on_write(&fixture, fault);
        assert_matches!(start(&fixture, token), Err(Error::Failed(Failure::Unknown(_))));
        assert_eq!(fixture.store.keys(b"once/").len(), usize::from(fault == Fault::ReplyLost));
        assert_matches!(start(&fixture, token), Ok(Start::Started(run)) if run.attempt == 1);

        on_write(&fixture, fault);
        assert!(finish(&fixture, token, 3).is_err());
        let failed = finish(&fixture, token, 3).unwrap();
        assert_matches!(start(&fixture, token), Ok(Start::Skipped { .. }));

        fixture.release("job", token);
        assert_eq!(finish(&fixture, token, 0), Ok(failed));
        assert_eq!(fixture.store.keys(b"once/")[0].version, 2);
    }
}

#[test]
fn only_a_current_exclusive_holder_writes() {
    let fixture = Fixture::with_sessions(&[1, 2, 3]);
    let reader = fixture.hold(request(1, "a", &[shared("job")])).token;
    assert_eq!(reason(start(&fixture, reader)), Some(Reason::WrongMode));
    fixture.release("job", reader);

    let first = fixture.hold(request(1, "b", &[exclusive("job")])).token;
    assert_eq!(reason(finish(&fixture, first, 0)), Some(Reason::NotFound));
    on_write(&fixture, Fault::Expires(1));
    assert_eq!(reason(start(&fixture, first)), Some(Reason::StaleToken));
    assert!(fixture.store.keys(b"once/").is_empty());

    let second = fixture.hold(request(2, "c", &[exclusive("job")])).token;
    start(&fixture, second).unwrap();
    on_write(&fixture, Fault::Expires(2));
    assert_eq!(reason(finish(&fixture, second, 0)), Some(Reason::StaleToken));
    assert_eq!(reason(start(&fixture, second)), Some(Reason::StaleToken));

    let third = fixture.hold(request(3, "d", &[exclusive("job")])).token;
    assert_matches!(start(&fixture, third), Ok(Start::Started(run)) if run.attempt == 2 && run.is_failing(false));
    assert!(!finish(&fixture, third, 0).unwrap().is_failing(false));
}
