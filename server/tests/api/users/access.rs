//! Tests the access rule of every method through every entrance, from outside the server.
//!
//! `access/calls.txt` has valid requests for all methods. Callers with too few permissions must get
//! exactly their error, and change nothing. The same requests must then succeed for a permitted
//! caller, which shows that nothing else was wrong with them.

mod entrances;
mod fixture;
mod routes;

use prost_reflect::MethodDescriptor;
use tenure_harness::Deadline;
use tenured::methods::{Access, Method, Rpc};
use tonic::Code;

use super::TIMEOUT;
use crate::gateway::reference::services::{self, POOL};
use entrances::Entrance;
use fixture::{Caller, Fixture};

/// A line of `calls.txt` or `objects.txt`.
struct Call {
    caller: Caller,
    method: MethodDescriptor,
    request: &'static str,
}

fn parse(text: &'static str) -> impl Iterator<Item = Call> {
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(|line| {
        let (caller, rest) = line.split_once(' ').expect(line);
        let (name, request) = rest.split_once(' ').expect(line);
        let caller = Caller::ALL.into_iter().find(|known| known.name() == caller).expect(line);
        Call { caller, method: method(name), request }
    })
}

fn calls() -> impl Iterator<Item = Call> {
    parse(include_str!("access/calls.txt"))
}

/// Returns the method `Service.Method`.
fn method(name: &str) -> MethodDescriptor {
    let (service, method) = name.split_once('.').expect(name);
    let service = services::public().into_iter().find(|known| known.name() == service).expect(name);
    service.methods().find(|known| known.name() == method).expect(name)
}

#[test]
fn every_method_has_a_valid_request() {
    let mut covered: Vec<_> = calls().map(|call| call.method).collect();
    // The multiplexer is an entrance: its stream is public, and each of its calls is checked.
    covered.push(method("Multiplexer.Run"));

    for service in services::public() {
        for method in service.methods() {
            assert!(covered.contains(&method), "add a request for {} to calls.txt", method.full_name());
        }
    }

    let multiplexed = POOL.get_enum_by_name("tenure.v1.MultiplexedRequest.Method").unwrap();
    for id in multiplexed.values().filter(|id| !["METHOD_UNSPECIFIED", "CANCEL"].contains(&id.name())) {
        let mut known = covered.iter().filter_map(entrances::multiplexed);
        assert!(known.any(|known| known as i32 == id.number()), "add {} to entrances.rs", id.name());
    }
}

#[test]
fn built_in_roles_serve_exactly_where_the_table_of_permissions_says() {
    for rpc in Rpc::ALL {
        let signature = rpc.signature();
        let is_of_rpc = |call: &Call| {
            call.method.name() == signature.name
                && call.method.parent_service().full_name() == signature.service
        };
        let mut tested: Vec<_> =
            calls().filter(is_of_rpc).filter_map(|call| call.caller.built_in_role()).collect();
        tested.dedup();

        let listed = match Method::of(*rpc).access {
            Access::Backup => Some("tenure:backup"),
            Access::Operator(_) => Some("tenure:operator"),
            Access::Permission(text) => Some("tenure:operator").filter(|role| text.contains(role)),
            Access::Anyone | Access::User | Access::Root => None,
        };
        assert_eq!(tested, Vec::from_iter(listed), "{rpc:?}");
    }
}

async fn assert_refusals(fixture: &Fixture, entrance: Entrance) {
    let before = fixture.state().await;

    let mut failures = Vec::new();
    for call in calls().filter(|call| entrance.serves(&call.method)) {
        for caller in Caller::ALL.into_iter().filter(|caller| !caller.covers(call.caller)) {
            let result = fixture.send(entrance, caller, &call.method, call.request).await;
            if result != Err(caller.refusal()) {
                failures.push(format!("{caller:?} {} {}: {result:?}", call.method.full_name(), call.request));
            }
        }
    }

    assert!(failures.is_empty(), "not refused as expected:\n{}", failures.join("\n"));
    assert_eq!(fixture.state().await, before, "a refused call changed something");
}

async fn assert_successes(fixture: &Fixture, entrance: Entrance, caller_of: fn(&Call) -> Caller) {
    let mut failures = Vec::new();
    for call in calls().filter(|call| entrance.serves(&call.method)) {
        let deadline = Deadline::after(TIMEOUT);
        while let Err(error) = fixture.send(entrance, caller_of(&call), &call.method, call.request).await {
            match (call.method.name(), error.0) {
                // The learner may still be catching up.
                ("MemberPromote", Code::FailedPrecondition) if deadline.pause() => continue,
                ("Downgrade", Code::Unimplemented) => {}
                // A waiting runner would be work in the background.
                ("Trigger", Code::FailedPrecondition) if error.1.contains("no runner waits") => {}
                _ => failures.push(format!("{} {}: {error:?}", call.method.full_name(), call.request)),
            }
            break;
        }
    }

    assert!(failures.is_empty(), "permitted calls failed:\n{}", failures.join("\n"));
}

async fn assert_rules(entrance: Entrance) {
    let fixture = Fixture::create().await;
    assert_refusals(&fixture, entrance).await;
    assert_successes(&fixture, entrance, |_| Caller::Root).await;
}

#[tokio::test]
async fn grpc_refuses_callers_without_permission() {
    assert_rules(Entrance::Grpc).await;
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn json_refuses_callers_without_permission() {
    assert_rules(Entrance::Json).await;
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn websocket_refuses_callers_without_permission() {
    assert_rules(Entrance::WebSocket).await;
}

#[tokio::test]
async fn multiplexer_refuses_callers_without_permission() {
    assert_rules(Entrance::Multiplexer).await;
}

#[tokio::test]
async fn least_permission_suffices() {
    assert_successes(&Fixture::create().await, Entrance::Grpc, |call| call.caller).await;
}
