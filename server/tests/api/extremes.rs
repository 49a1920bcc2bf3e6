//! Sets every field of every method to its extremes: over gRPC and JSON, as an anonymous caller, a
//! limited user and root. The cases come from the protobuf descriptors, so a new method or field is
//! covered without a change here. The seed chooses their order, their text and the member.
//! `TENURE_METHODS=N` tests only so many methods, which the seed chooses too, and
//! `TENURE_SERVICE=Jobs` only those of one service.
//!
//! | file      | content                                                          |
//! |-----------|------------------------------------------------------------------|
//! | `cases`   | the extremes of each kind of field, in both encodings            |
//! | `fixture` | the objects that a method needs, and its valid request           |
//! | `wire`    | sends encoded requests, and reads their results                  |

mod cases;
mod fixture;
mod wire;

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use prost_reflect::{DescriptorPool, MethodDescriptor};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use tenure_harness::{Cluster, eventually};
use tonic::Code;

use fixture::{Fixture, Users};
use wire::{Member, Outcome, Protocol};

/// The memory of a small member, and the settings that suit it. Those of the budgets are the
/// defaults in a container of this size.
const MEMORY_BYTES: u64 = 256 << 20;
const FLAGS: [&str; 6] = [
    "--request-budget-bytes=32MiB",
    "--response-budget-bytes=32MiB",
    "--max-response-bytes=64MiB",
    "--value-cache-bytes=16MiB",
    "--bcrypt-cost=4",
    // A busy machine must not cause elections, because their errors would hide the real results.
    "--election-timeout=3000",
];

/// Methods without a request that succeeds in this cluster. For all others, the fixture must provide
/// one, or the extremes would be refused before they reach anything.
const NEVER_SUCCEEDING: [&str; 3] =
    ["etcdserverpb.Cluster.MemberPromote", "etcdserverpb.Maintenance.Downgrade", "tenure.v1.Jobs.Trigger"];

fn public_methods() -> Vec<MethodDescriptor> {
    let pool = DescriptorPool::decode(tenure_proto::DESCRIPTORS).unwrap();
    let services = pool.services().filter(|service| service.package_name() != "tenure.internal");
    services.flat_map(|service| service.methods().collect::<Vec<_>>()).collect()
}

/// Returns each combination of a protocol and a caller's token. The first is root over gRPC.
fn senders<'a>(method: &MethodDescriptor, users: &'a Users) -> Vec<(Protocol, &'a str)> {
    let tokens = [users.root.as_str(), &users.limited, ""];
    wire::protocols(method)
        .into_iter()
        .flat_map(|protocol| tokens.map(|token| (protocol.clone(), token)))
        .collect()
}

/// Returns what is wrong with an outcome, if anything.
fn fault(method: &MethodDescriptor, outcome: &Outcome) -> Option<&'static str> {
    let Outcome::Refused { code, message } = outcome else { return None };
    match code {
        _ if message.is_empty() => Some("the error has no text"),
        _ if message.len() > 4 << 10 => Some("the error is too long for gRPC libraries"),
        // gRPC has this code for a message that it cannot decode, and etcd the next for some refusals.
        Code::Internal if message.starts_with("failed to decode Protobuf") => None,
        Code::Unknown if !method.full_name().starts_with("tenure.") => None,
        Code::Internal | Code::Unknown => Some("the error is not a refusal"),
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::DataLoss => {
            Some("the member did not decide")
        }
        _ => None,
    }
}

fn leader<'a>(members: &'a [Member], users: &Users) -> &'a Member {
    let leads = |member: &&Member| {
        let status = member.call("/v3/maintenance/status", &json!({}), &users.root);
        status["leader"] == status["header"]["member_id"]
    };
    eventually("a leader", Duration::from_mins(1), || members.iter().find(leads))
}

fn check_members(cluster: &mut Cluster, last_case: &str) {
    for member in &mut cluster.members {
        // A debug build survives most panics, whereas a release build aborts.
        let log = member.log();
        if let Some(line) =
            log.lines().find(|line| line.contains(r#""level":"panic""#) || line.len() > 16 << 10)
        {
            panic!("a member has logged a panic or a huge line after {last_case}: {line:.400}");
        }
        assert!(member.is_running(), "a member has ended after {last_case}");
        let peak = member.peak_memory().unwrap_or(0);
        assert!(peak < MEMORY_BYTES, "a member has taken {} MiB after {last_case}", peak >> 20);
    }
}

#[tokio::test]
#[ignore = "takes too long for the default run"]
async fn members_survive_the_extremes_of_every_field() {
    let seed = tenure_harness::seed();
    println!("TENURE_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut cluster = Cluster::start_with(3, &FLAGS);
    let members: Vec<Member> = cluster.members.iter().map(Member::connect).collect();
    let mut users = Users::create(&members[0]);

    let mut methods = public_methods();
    if let Ok(service) = std::env::var("TENURE_SERVICE") {
        methods.retain(|method| method.parent_service().name() == service);
    }
    methods.shuffle(&mut rng);
    if let Ok(count) = std::env::var("TENURE_METHODS") {
        methods.truncate(count.parse().expect("TENURE_METHODS must be a whole number"));
    }
    let (mut faults, mut never_succeeding, mut calls) = (Vec::new(), BTreeSet::new(), 0);

    for method in &methods {
        let filler = ["a", "/", "%", "é"][rng.random_range(0..4)];
        let mut fixture = Fixture::create(leader(&members, &users), &mut users, method);
        never_succeeding.insert(method.full_name());

        for case in cases::of(&method.input()) {
            let label = format!("{} with {case}", method.full_name());
            let request = case.encode(&method.input(), &fixture, filler);
            let member = if fixture.needs_leader() {
                leader(&members, &users)
            } else {
                &members[rng.random_range(0..3)]
            };

            let mut senders = senders(method, &users);
            // To keep the test short, only the long form sends each extreme in all its variants.
            if !request.is_valid && !tenure_harness::long() {
                senders[1..].shuffle(&mut rng);
                senders.truncate(if request.message.protobuf.len() > 1 << 20 { 2 } else { 3 });
            }
            let sent =
                senders.into_iter().map(|(protocol, token)| member.send(method, protocol, &request, token));
            let outcomes = join_all(sent).await;
            calls += outcomes.len();
            check_members(&mut cluster, &label);

            let found = outcomes
                .iter()
                .filter_map(|outcome| Some(format!("{label}: {}: {outcome}", fault(method, outcome)?)));
            faults.extend(found.take(1));
            if outcomes.contains(&Outcome::Succeeded) {
                never_succeeding.remove(method.full_name());
                if fixture.is_used_up() {
                    fixture = Fixture::create(leader(&members, &users), &mut users, method);
                }
            }
        }
    }

    println!("{calls} calls of {} methods", methods.len());
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    let names = methods.iter().map(MethodDescriptor::full_name);
    let expected = names.filter(|name| NEVER_SUCCEEDING.contains(name)).collect();
    assert_eq!(never_succeeding, expected, "extend the fixture for the additional methods");
    restart_and_compare(&mut cluster, &members);
}

/// Kills and restarts all members, and waits until they report the same hash.
fn restart_and_compare(cluster: &mut Cluster, members: &[Member]) {
    cluster.members.iter_mut().for_each(|member| member.kill());
    cluster.start_all();

    let root = Users::login(&members[0], "root");
    eventually("equal hashes", Duration::from_mins(1), || {
        let hashes = members.iter().map(|member| member.call("/v3/maintenance/hashkv", &json!({}), &root));
        let hashes: BTreeSet<String> = hashes.map(|response| response["hash"].to_string()).collect();
        (hashes.len() == 1 && !hashes.contains("null")).then_some(())
    });
    check_members(cluster, "the restart");
}
