//! Tests of remote instances, which the members check, on a server in memory.

use tenure_proto::tenure::v1::health_check::Question;
use tenure_proto::tenure::v1::{
    Health, HealthCheck, RegisterRequest, Registration, ServicePolicy, SetServicePolicyRequest,
};

use super::fixture::{Fixture, SERVICE, endpoint, instance};
use crate::support::run;

#[test]
fn remote_instance_requires_a_health_check() {
    let mut fixture = Fixture::with_reconciler();
    let endpoints = vec![endpoint("", "10.0.0.9", 22)];
    let remote = Registration { remote: true, endpoints, ..instance("router", 1) };
    let registry = fixture.registry.clone();
    let request = RegisterRequest { registration: Some(remote.clone()), ..Default::default() };
    let error = run(async move { registry.register(request).await }).unwrap_err().to_string();
    assert!(error.contains("tenure policy service web --check tcp"), "{error}");

    let check = HealthCheck { question: Some(Question::Tcp(true)), every_s: 30, ..HealthCheck::default() };
    fixture.set_policy(ServicePolicy { check: Some(check), ..ServicePolicy::default() });
    let reply = fixture.register(remote.clone());
    // Six intervals, but at most two minutes.
    assert_eq!((reply.ttl_s, reply.instance.unwrap().health()), (120, Health::Starting));
    fixture.heartbeat(["router".to_owned()], Health::Passing);
    assert_eq!(fixture.routable(), 1);

    let lease = fixture.register(remote.clone()).instance.unwrap().lease;
    let updated = fixture.register(Registration { sequence: remote.sequence + 1, ..remote });
    assert_eq!(updated.instance.unwrap().lease, lease, "an update keeps the lease");

    let empty_check = ServicePolicy { check: Some(HealthCheck::default()), ..ServicePolicy::default() };
    let registry = fixture.registry.clone();
    let service = SERVICE.to_owned();
    let request = SetServicePolicyRequest { service, policy: Some(empty_check), if_revision: 0 };
    let error = run(async move { registry.set_policy(request).await }).unwrap_err().to_string();
    assert!(error.contains("has no type"), "{error}");
}

#[test]
fn registering_a_remote_instance_again_keeps_its_state() {
    let check = HealthCheck { question: Some(Question::Tcp(true)), ..HealthCheck::default() };
    let mut fixture = Fixture::with_policy(ServicePolicy { check: Some(check), ..ServicePolicy::default() });
    let request = |incarnation, version: &str, port| {
        let endpoints = vec![endpoint("", "10.0.0.9", port)];
        let registration =
            Registration { remote: true, endpoints, version: version.into(), ..instance("db", incarnation) };
        RegisterRequest { registration: Some(registration), takeover: true, ..Default::default() }
    };
    fixture.register_as(request(1, "1", 5432));
    fixture.heartbeat(["db".to_owned()], Health::Passing);

    let revision = fixture.store.revision();
    assert!(fixture.register_as(request(2, "1", 5432)).instance.unwrap().routable);
    assert_eq!(fixture.store.revision(), revision, "nothing is written");

    assert!(fixture.register_as(request(3, "2", 5432)).instance.unwrap().routable, "the target is the same");
    assert_eq!(fixture.register_as(request(4, "2", 5433)).instance.unwrap().health(), Health::Starting);
}

#[test]
fn health_check_headers_cannot_inject_request_content() {
    let question = Some(Question::Http("/".into()));
    let too_long = "secret".repeat(1_000);
    for (name, value) in
        [("a", "secret\r\nb: c"), ("a b", "secret"), ("Content-Length", "5"), ("a", &too_long)]
    {
        let headers = [(name.to_owned(), value.to_owned())].into();
        let check = HealthCheck { question: question.clone(), headers, ..HealthCheck::default() };
        let error = tenure_recipes::registry::validate_check(&check).unwrap_err().to_string();
        assert!(error.contains("header") && !error.contains("secret"), "{error}");
    }
}
