//! Tests the access rules of the HTTP routes that are not methods.

use serde_json::{Value, json};
use tenure_harness::http::{Request, Response};

use super::fixture::Caller::{self, *};
use super::fixture::Fixture;
use crate::api::users::callers::basic_auth;

/// The least privileged caller that is permitted, a request, and the status of its success.
const ROUTES: &[(Caller, &str, u16)] = &[
    (Reader, "GET /v1/keys/b", 200),
    (Reader, "GET /v1/keys/b?wait=1s", 200),
    (Reader, "HEAD /v1/keys/b", 200),
    (Reader, "GET /v1/keys/b-missing", 404),
    (Writer, "DELETE /v1/keys/b", 204),
    (Writer, "PUT /v1/keys/b?ttl=1h", 204),
    (Writer, "PUT /v1/keys/b", 204),
    (Reader, "GET /v1/prometheus/sd?service=b", 200),
    (Reader, "GET /v1/prometheus/sd?service=b-missing", 404),
    (Reader, "GET /v1/prometheus/sd?prefix=b", 200),
    (Root, "GET /v1/prometheus/sd?service=a&service=b", 200),
    (Root, "GET /v1/prometheus/sd", 200),
    (Reader, "GET /v2/keys/b/k", 200),
    (Reader, "HEAD /v2/keys/b/k", 200),
    (Reader, "GET /v2/keys/b/missing", 404),
    (Reader, "GET /v2/keys/b?recursive=true&quorum=true", 200),
    (Reader, "GET /v2/keys/b/k?wait=true&waitIndex=1", 200),
    (Root, "GET /v2/keys/?recursive=true", 200),
    (Writer, "PUT /v2/keys/b/k?refresh=true&ttl=3600", 200),
    (Writer, "PUT /v2/keys/b/k?prevValue=1&value=2", 200),
    (Writer, "PUT /v2/keys/b/d?dir=true", 201),
    (Writer, "POST /v2/keys/b?value=1", 201),
    (Writer, "DELETE /v2/keys/b/k", 200),
    (Writer, "DELETE /v2/keys/b?recursive=true", 200),
    (Writer, CREATE_NODE, 201),
    (Neighbour, "GET /v2/members", 200),
    (Neighbour, "GET /v2/members/leader", 200),
    (Neighbour, "GET /v2/machines", 200),
    (Neighbour, "GET /v2/stats/self", 200),
    (Forged, "GET /version", 200),
    (Forged, "GET /metrics", 200),
    (Forged, "GET /health", 200),
    (Forged, "GET /livez?exclude=disk", 200),
    (Forged, "GET /livez/serializable_read", 200),
    (Forged, "GET /readyz?exclude=disk", 200),
    (Forged, "GET /readyz/non_learner", 200),
    (Forged, "GET /ui/", 200),
    (Forged, "GET /ui/settings", 200),
    (Forged, "GET /ui/status", 200),
    (Forged, "GET /ui/activity", 200),
];
const CREATE_NODE: &str = "PUT /v2/keys/b/k?value=1&ttl=3600";

#[test]
fn every_documented_route_has_a_request() {
    let reference: Value =
        serde_json::from_str(include_str!("../../../gateway/reference/base.json")).unwrap();

    for (path, operations) in reference["paths"].as_object().unwrap() {
        for method in operations.as_object().unwrap().keys().filter(|key| *key != "parameters") {
            let start = format!("{} {}", method.to_uppercase(), path.split('{').next().unwrap());
            assert!(ROUTES.iter().any(|route| route.1.starts_with(&start)), "add {start} to ROUTES");
        }
    }
}

#[tokio::test]
async fn routes_refuse_callers_without_permission() {
    let fixture = Fixture::create().await;
    let send = |request: &str, headers: &str| {
        let (method, path) = request.split_once(' ').unwrap();
        Request { method, path, host: "127.0.0.1", headers, body: "" }.send(fixture.port)
    };
    let token = |caller| {
        fixture.tokens.get(&caller).map(|token| format!("Authorization: {token}\r\n")).unwrap_or_default()
    };
    let password = |caller: Caller| basic_auth(&caller.name(), &caller.name());
    assert_eq!(send(CREATE_NODE, &token(Root)).status, 201);

    let before = fixture.state().await;
    for &(least, request, _) in ROUTES {
        for caller in Caller::ALL.into_iter().filter(|caller| !caller.covers(least)) {
            assert_refused(request, caller, &send(request, &token(caller)));
            if caller > Anonymous {
                assert_refused(request, caller, &send(request, &password(caller)));
            }
        }
    }
    assert_eq!(fixture.state().await, before, "a refused request changed something");

    // Each pass leaves the keys as it found them.
    for as_root in [true, false] {
        for &(least, request, status) in ROUTES {
            let response = send(request, &if as_root { password(Root) } else { token(least) });
            assert_eq!(response.status, status, "{request}, as root: {as_root}: {response:?}");
        }
    }
}

fn assert_refused(request: &str, caller: Caller, response: &Response) {
    let (_, cause) = caller.refusal();
    let (status, body) = if request.contains(" /v2/") {
        let message = "The request requires user authentication";
        (401, json!({"errorCode": 110, "message": message, "index": 0, "cause": cause}).to_string())
    } else if request.contains(" /v1/prometheus/") {
        (401, format!("{cause}; authenticate with basic_auth or a token"))
    } else {
        (if caller > Anonymous { 403 } else { 401 }, cause)
    };

    let body = if request.starts_with("HEAD") { "" } else { &body };
    assert_eq!((response.status, response.body.trim_end()), (status, body), "{caller:?} {request}");
}
