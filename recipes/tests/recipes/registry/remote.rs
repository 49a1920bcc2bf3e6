//! Tests of remote instances, which the members check, on a server in memory.

use tenure_proto::tenure::v1::health_check::Question;
use tenure_proto::tenure::v1::{
    Health, HealthCheck, RegisterRequest, Registration, ServicePolicy, SetServicePolicyRequest,
};

use super::world::{SERVICE, World, endpoint, instance};
use crate::support::run;

#[test]
fn a_remote_instance_needs_a_check_and_starts_without_a_verdict() {
    let mut world = World::with_steward();
    let endpoints = vec![endpoint("", "10.0.0.9", 22)];
    let remote = Registration { remote: true, endpoints, ..instance("router", 1) };
    let registry = world.registry.clone();
    let request = RegisterRequest { registration: Some(remote.clone()), ..Default::default() };
    let refused = run(async move { registry.register(request).await }).unwrap_err().to_string();
    assert!(refused.contains("tenure policy service web --check tcp"), "{refused}");

    let check = HealthCheck { question: Some(Question::Tcp(true)), every_s: 30, ..HealthCheck::default() };
    world.set_policy(ServicePolicy { check: Some(check), ..ServicePolicy::default() });
    let reply = world.register(remote);
    // Six intervals, but at most two minutes.
    assert_eq!((reply.ttl_s, reply.instance.unwrap().health()), (120, Health::Starting));
    world.beat(["router".to_owned()], Health::Passing);
    assert_eq!(world.routable(), 1);

    let nothing = ServicePolicy { check: Some(HealthCheck::default()), ..ServicePolicy::default() };
    let registry = world.registry.clone();
    let service = SERVICE.to_owned();
    let request = SetServicePolicyRequest { service, policy: Some(nothing), if_revision: 0 };
    let refused = run(async move { registry.set_policy(request).await }).unwrap_err().to_string();
    assert!(refused.contains("asks nothing"), "{refused}");
}
