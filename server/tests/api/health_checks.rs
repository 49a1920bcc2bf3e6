//! Tests health checks of remote instances on real members, with scripted targets.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tenure_grpc::tenure_v1::registry_client::RegistryClient;
use tenure_harness::{Cluster, Deadline};
use tenure_proto::tenure::v1::health_check::Question;
use tenure_proto::tenure::v1::watch_instances_response::Event;
use tenure_proto::tenure::v1::*;
use tonic::Code;
use tonic::transport::Channel;

const TIMEOUT: Duration = Duration::from_mins(1);
const SERVICE: &str = "db";
const ALLOW_LOOPBACK: &str = "--check-networks=127.0.0.0/8";

/// Behaviour of a target towards each new connection.
#[derive(Clone, Copy, PartialEq)]
enum Behavior {
    Respond(&'static str),
    /// Accept, and never answer.
    Hang,
    /// Send one byte a second.
    Trickle,
    /// Answer every other time.
    Flap,
}

const HEALTHY: Behavior = Behavior::Respond("HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n");
const BROKEN: Behavior = Behavior::Respond("HTTP/1.1 500 Internal Server Error\r\ncontent-length: 0\r\n\r\n");
const BUSY: Behavior = Behavior::Respond("HTTP/1.1 429 Too Many Requests\r\ncontent-length: 0\r\n\r\n");

/// An HTTP server for checks.
struct Target {
    address: SocketAddr,
    behavior: Arc<Mutex<Behavior>>,
    requests: Arc<AtomicUsize>,
}

impl Target {
    fn start(behavior: Behavior) -> Target {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let behavior = Arc::new(Mutex::new(behavior));
        let requests = Arc::new(AtomicUsize::new(0));

        let shared_behavior = behavior.clone();
        let request_count = requests.clone();
        std::thread::spawn(move || {
            for connection in listener.incoming() {
                let behavior = *shared_behavior.lock();
                let number = request_count.fetch_add(1, Ordering::Relaxed);
                std::thread::spawn(move || serve(connection.unwrap(), behavior, number));
            }
        });

        Target { address, behavior, requests }
    }

    fn set(&self, behavior: Behavior) {
        *self.behavior.lock() = behavior;
    }
}

fn serve(mut connection: TcpStream, behavior: Behavior, number: usize) {
    let mut lines = BufReader::new(connection.try_clone().unwrap()).lines();
    while lines.next().is_some_and(|line| line.is_ok_and(|line| !line.is_empty())) {}

    let Behavior::Respond(healthy) = HEALTHY else { return };
    // The member may have closed the connection.
    let _ = match behavior {
        Behavior::Respond(response) => connection.write_all(response.as_bytes()),
        Behavior::Flap if number.is_multiple_of(2) => connection.write_all(healthy.as_bytes()),
        Behavior::Flap => Ok(()),
        Behavior::Hang => lines.next().map_or(Ok(()), |line| line.map(|_| ())),
        Behavior::Trickle => healthy.bytes().try_for_each(|byte| {
            std::thread::sleep(Duration::from_secs(1));
            connection.write_all(&[byte])
        }),
    };
}

async fn client(cluster: &Cluster, member: usize) -> RegistryClient<Channel> {
    RegistryClient::connect(cluster.members[member].endpoint()).await.unwrap()
}

async fn set_check(client: &mut RegistryClient<Channel>, down: u32) {
    let question = Some(Question::Http("/healthz".into()));
    let check = Some(HealthCheck { question, every_s: 1, timeout_ms: 500, ..HealthCheck::default() });
    let policy = Some(ServicePolicy { check, down, ..ServicePolicy::default() });
    let request = SetServicePolicyRequest { service: SERVICE.into(), policy, if_revision: 0 };
    client.set_service_policy(request).await.unwrap();
}

fn remote(id: &str, address: SocketAddr) -> RegisterRequest {
    let endpoint =
        Endpoint { host: address.ip().to_string(), port: address.port().into(), ..Endpoint::default() };
    let registration = Registration {
        service: SERVICE.into(),
        id: id.into(),
        incarnation: 1,
        endpoints: vec![endpoint],
        remote: true,
        ..Registration::default()
    };
    RegisterRequest { registration: Some(registration), ..RegisterRequest::default() }
}

async fn health_by_id(client: &mut RegistryClient<Channel>) -> BTreeMap<String, (Health, String)> {
    let request = LookupRequest { serializable: true, ..LookupRequest::default() };
    let instances = client.lookup(request).await.unwrap().into_inner().instances;
    let to_entry =
        |instance: Instance| (instance.registration.clone().unwrap().id, (instance.health(), instance.note));
    instances.into_iter().map(to_entry).collect()
}

/// Waits until the instances have these healths, and returns their notes.
async fn wait_for(
    client: &mut RegistryClient<Channel>,
    expected: &[(&str, Health)],
) -> BTreeMap<String, String> {
    let deadline = Deadline::after(TIMEOUT);
    loop {
        let actual = health_by_id(client).await;
        if expected.iter().all(|(id, health)| actual.get(*id).is_some_and(|(actual, _)| actual == health)) {
            return actual.into_iter().map(|(id, (_, note))| (id, note)).collect();
        }
        assert!(deadline.pause(), "{expected:?}: {actual:?}");
    }
}

/// Waits until each target has received `times` more checks.
fn wait_for_checks<'a>(targets: impl Iterator<Item = &'a Target> + Clone, times: usize) {
    let request_counts = || targets.clone().map(|target| target.requests.load(Ordering::Relaxed));
    let before: Vec<usize> = request_counts().collect();
    let deadline = Deadline::after(TIMEOUT);
    while request_counts().zip(&before).any(|(now, before)| now < before + times) {
        assert!(deadline.pause(), "a target is not checked any more");
    }
}

async fn assert_every_member_reports_checks(cluster: &Cluster) {
    for member in 0..3 {
        let mut client = client(cluster, member).await;
        let request =
            InspectChecksRequest { service: SERVICE.into(), ids: vec!["busy".into(), "fine".into()] };
        let [busy, healthy] =
            client.inspect_checks(request).await.unwrap().into_inner().checks.try_into().unwrap();

        assert_eq!(
            (busy.health(), busy.reason.as_str()),
            (Health::Warning, "GET /healthz: 429 Too Many Requests")
        );
        assert_eq!((healthy.health(), healthy.reason.as_str()), (Health::Passing, ""));
        assert!(healthy.latency_us > 0 && healthy.unix_ms > 0 && healthy.member_id != 0, "{healthy:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn members_check_health_of_remote_instances() {
    let mut cluster = Cluster::start_with(3, &[ALLOW_LOOPBACK]);
    let leader = cluster.leader().await;
    let mut client = client(&cluster, (leader + 1) % 3).await;

    let redirect_target = Target::start(HEALTHY);
    let redirect =
        format!("HTTP/1.1 302 Found\r\nlocation: http://{}/\r\n\r\n", redirect_target.address).leak();
    let behaviors = [
        ("fine", HEALTHY),
        ("broken", BROKEN),
        ("busy", BUSY),
        ("hanging", Behavior::Hang),
        ("redirecting", Behavior::Respond(redirect)),
        ("trickling", Behavior::Trickle),
        ("flapping", Behavior::Flap),
    ];

    let error = client.register(remote("early", redirect_target.address)).await.unwrap_err();
    assert_eq!(error.code(), Code::FailedPrecondition, "{error}");
    assert!(error.message().contains("tenure policy service db --check"), "{error}");

    set_check(&mut client, 2).await;
    let targets = behaviors.map(|(id, behavior)| (id, Target::start(behavior)));
    for (id, target) in &targets {
        let reply = client.register(remote(id, target.address)).await.unwrap().into_inner();
        assert_eq!(reply.instance.unwrap().health(), Health::Starting);
    }

    let passing = Health::Passing;
    let critical = Health::Critical;
    let expected = [
        ("fine", passing),
        ("broken", critical),
        // A warning does not count before the first pass.
        ("busy", Health::Starting),
        ("hanging", critical),
        ("redirecting", critical),
        ("trickling", critical),
        // After each failure, the second member's check passes.
        ("flapping", passing),
    ];
    let notes = wait_for(&mut client, &expected).await;
    assert_eq!(notes["broken"], "GET /healthz: 500 Internal Server Error");
    assert_eq!(notes["hanging"], "no response within 500 ms");
    assert_eq!(redirect_target.requests.load(Ordering::Relaxed), 0, "redirects are not followed");

    assert_every_member_reports_checks(&cluster).await;

    // Watchers receive no event until a health changes, even if the leader is replaced.
    let updates = client.watch(WatchInstancesRequest::default()).await;
    let mut updates = updates.unwrap().into_inner();
    while !matches!(updates.message().await.unwrap().unwrap().event, Some(Event::SnapshotEnd(_))) {}

    cluster.members[leader].kill();
    cluster.leader_other_than(Some(leader)).await;
    wait_for_checks(targets.iter().map(|(_, target)| target), 5);

    targets[0].1.set(BROKEN);
    let change = loop {
        match updates.message().await.unwrap().unwrap().event {
            Some(Event::Delta(delta)) => break delta,
            Some(Event::Bookmark(_)) => {}
            other => panic!("{other:?}"),
        }
    };
    let changed: Vec<(&str, Health)> = change
        .upserts
        .iter()
        .map(|instance| (instance.registration.as_ref().unwrap().id.as_str(), instance.health()))
        .collect();
    assert_eq!(changed, [("fine", critical)]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes too long for the default run"]
async fn member_that_reaches_no_target_does_not_fail_checks() {
    // The first member may connect to nothing here, as if it were cut off.
    let mut cluster = Cluster::prepared(3, &[ALLOW_LOOPBACK]);
    cluster.members[0].launch.extra_flags = vec!["--check-networks=192.0.2.0/24".into()];
    cluster.start_all();

    let mut client = client(&cluster, 1).await;
    set_check(&mut client, 1).await;
    let targets: Vec<Target> = (0..12).map(|_| Target::start(HEALTHY)).collect();
    let ids: Vec<String> = (0..12).map(|number| number.to_string()).collect();
    for (id, target) in ids.iter().zip(&targets) {
        client.register(remote(id, target.address)).await.unwrap();
    }

    let all: Vec<(&str, Health)> = ids.iter().map(|id| (id.as_str(), Health::Passing)).collect();
    wait_for(&mut client, &all).await;

    let before: Vec<usize> = targets.iter().map(|target| target.requests.load(Ordering::Relaxed)).collect();
    let deadline = Deadline::after(TIMEOUT);
    while targets
        .iter()
        .zip(&before)
        .any(|(target, before)| target.requests.load(Ordering::Relaxed) < before + 4)
    {
        let actual = health_by_id(&mut client).await;
        assert!(actual.values().all(|(health, _)| *health == Health::Passing), "{actual:?}");
        assert!(deadline.pause());
    }

    targets[3].set(BROKEN);
    wait_for(&mut client, &[("2", Health::Passing), ("3", Health::Critical)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn loopback_is_not_checked_by_default() {
    let cluster = Cluster::start(1);
    let mut client = client(&cluster, 0).await;
    set_check(&mut client, 1).await;
    let target = Target::start(HEALTHY);

    client.register(remote("local", target.address)).await.unwrap();
    let notes = wait_for(&mut client, &[("local", Health::Critical)]).await;
    assert_eq!(notes["local"], "health checks of 127.0.0.1 are not allowed; see --check-networks");
    assert_eq!(target.requests.load(Ordering::Relaxed), 0);
}
