//! Tests who receives traffic: one table against every consumer, and the views of a protection.

use std::collections::BTreeMap;
use std::net::UdpSocket;
use std::time::Duration;

use serde_json::{Value, json};
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, Question, TYPE};
use tenure_harness::{Server, free_port};

use crate::fixture::run_ok;
use crate::fixture::running::until;

const TABLE: &str = include_str!("../../../conformance/traffic.json");
const PICKS: u64 = 10_000;

/// The positive weights by instance. Instance N has the address 10.0.0.N:N.
type Shares = BTreeMap<u64, u64>;

struct Member {
    server: Server,
    dns_port: u16,
}

impl Member {
    fn start() -> Member {
        let dns_port = free_port();
        Member {
            server: Server::start_with(&["--bcrypt-cost=4", &format!("--listen-dns=127.0.0.1:{dns_port}")]),
            dns_port,
        }
    }

    fn run(&self, args: &[&str]) -> String {
        run_ok(&[&["--endpoints", &self.server.endpoint()], args].concat())
    }

    fn call(&self, method: &str, request: &Value) {
        let path = format!("/v1/registry/{method}");
        let (head, body) = tenure_harness::post(self.server.launch.client_port, &path, &request.to_string());
        assert!(head.contains(" 200 "), "{method}: {body}");
    }

    /// Registers a row of the table as instance `number`.
    fn add(&self, service: &str, number: u64, row: &Value, ttl_s: u64) {
        let id = &row["id"];
        let endpoints = json!([{ "host": format!("10.0.0.{number}"), "port": number }]);
        let registration = json!({
            "service": service, "id": id, "incarnation": 1, "ttl_s": ttl_s, "weight": row["weight"], "endpoints": endpoints,
        });
        self.call("register", &json!({ "registration": registration, "health": row["health"][0] }));

        for health in &row["health"].as_array().unwrap()[1..] {
            let heartbeat = json!({ "service": service, "id": id, "incarnation": 1, "health": health });
            self.call("beat", &json!({ "heartbeats": [heartbeat] }));
        }
        for mut change in row["changes"].as_array().unwrap().clone() {
            change["service"] = service.into();
            change["id"] = id.clone();
            self.call("set-instance", &change);
        }
    }

    fn dns(&self, service: &str, kind: TYPE) -> Shares {
        let name = format!("{service}.service.tenure");
        let mut query = Packet::new_query(1);
        query.questions.push(Question::new(Name::new(&name).unwrap(), kind.into(), CLASS::IN.into(), false));

        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        socket.send_to(&query.build_bytes_vec().unwrap(), ("127.0.0.1", self.dns_port)).unwrap();
        let mut response = [0; 512];
        let length = socket.recv(&mut response).unwrap();

        let answers = Packet::parse(&response[..length]).unwrap().answers;
        let shares = answers.iter().map(|record| match &record.rdata {
            RData::A(record) => (u64::from(record.address % 256), 1),
            RData::SRV(record) => (u64::from(record.port), u64::from(record.weight)),
            other => panic!("{other:?}"),
        });
        shares.filter(|(_, weight)| *weight > 0).collect()
    }

    /// Returns the positive values of a label in Prometheus' service discovery.
    fn prometheus(&self, service: &str, label: &str) -> Shares {
        let path = format!("/v1/prometheus/sd?service={service}");
        let (_, body) = tenure_harness::get(self.server.launch.client_port, &path);
        let groups: Vec<Value> = serde_json::from_str(&body).unwrap();

        let values = groups
            .iter()
            .map(|group| (last_number(&group["targets"][0]), last_number(&group["labels"][label])));
        values.filter(|(_, value)| *value > 0).collect()
    }

    fn template(&self, service: &str) -> Shares {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("template");
        let source = r#"{ {% for i in service("NAME") %}{{ "" if loop.first else "," }}"{{ i.port }}": {{ i.weight }}{% endfor %} }"#;
        std::fs::write(&path, source.replace("NAME", service)).unwrap();

        serde_json::from_str(&self.run(&["render", "--dry-run", &format!("{0}={0}.out", path.display())]))
            .unwrap()
    }

    fn projected(&self, prefix: &str) -> Vec<Value> {
        let table = self.run(&["get", prefix, "--prefix"]);
        let values = table.split_whitespace().filter(|cell| cell.starts_with('{'));
        values.map(|value| serde_json::from_str(value).unwrap()).collect()
    }

    /// Returns how often the Rust library picks each instance.
    #[tokio::main(flavor = "current_thread")]
    async fn picks(&self, service: &str) -> Shares {
        let client = tenure_client::Client::connect(&self.server.endpoint()).unwrap();
        let resolver = client.registry().resolve(service).await.unwrap();

        let mut counts = Shares::new();
        for picked in (0..PICKS).filter_map(|_| resolver.pick()) {
            *counts.entry(picked.registration().endpoints[0].port.into()).or_default() += 1;
        }
        counts
    }
}

fn passing(id: &str) -> Value {
    json!({ "id": id, "weight": 1, "health": ["HEALTH_PASSING"], "changes": [] })
}

/// Parses a number in a string, or the port of an address.
fn last_number(text: &Value) -> u64 {
    text.as_str().unwrap().rsplit(':').next().unwrap().parse().unwrap()
}

#[test]
fn all_consumers_follow_the_traffic_table() {
    let member = Member::start();
    let table: Value = serde_json::from_str(TABLE).unwrap();

    for (service, rows) in table["services"].as_object().unwrap() {
        let projections = json!([{ "naming": { "target": service } }, { "skydns": { "domain": service } }]);
        member.call(
            "set-policy",
            &json!({ "service": service, "policy": { "down": 1, "projections": projections } }),
        );
        let mut expected = Shares::new();
        for (number, row) in (1..).zip(rows.as_array().unwrap()) {
            member.add(service, number, row, 600);
            expected.insert(number, row["share"].as_u64().unwrap());
        }
        expected.retain(|_, share| *share > 0);
        let unweighted: Shares = expected.keys().map(|number| (*number, 1)).collect();

        assert_eq!(member.dns(service, TYPE::A), unweighted, "{service}");
        assert_eq!(member.dns(service, TYPE::SRV), expected, "{service}");
        assert_eq!(member.template(service), expected, "{service}");
        assert_eq!(member.prometheus(service, "__meta_tenure_weight"), expected, "{service}");

        until(&format!("the projections of {service} are {expected:?}"), || {
            let naming = member.projected(&format!("{service}/"));
            let skydns = member.projected(&format!("/skydns/{service}/"));
            let share = |value: &Value| (value["port"].as_u64().unwrap(), value["weight"].as_u64().unwrap());
            naming.iter().map(|value| (last_number(&value["Addr"]), 1)).collect::<Shares>() == unweighted
                && skydns.iter().map(share).collect::<Shares>() == expected
        });

        let picks = member.picks(service);
        assert!(picks.keys().eq(expected.keys()), "{service}: {picks:?}");
        for (number, share) in &expected {
            let mean = PICKS * share / expected.values().sum::<u64>();
            assert!(picks[number].abs_diff(mean) < PICKS / 20, "{service}: {picks:?}");
        }
    }
}

#[test]
fn views_show_a_protection_until_it_is_ended() {
    let member = Member::start();
    for (number, id) in (1..).zip(["a", "b", "c"]) {
        member.add("web", number, &passing(id), 2);
    }

    for subcommand in ["why", "show"] {
        until("all instances are protected", || {
            member.run(&[subcommand, "web"]).contains("protection keeps a, b, c without heartbeats until 2")
        });
    }
    assert!(member.run(&["why", "web"]).contains("0 of 3 instances alive"));
    assert!(member.run(&["ls", "services"]).contains("until 1 is alive (now 0)"));
    assert_eq!(member.prometheus("web", "__meta_tenure_protected_until").len(), 3);

    assert!(member.run(&["end-protection", "web"]).contains("ended"));
    assert!(member.run(&["why", "web"]).contains("a is lost"));
    assert!(member.dns("web", TYPE::A).is_empty());
    assert!(member.run(&["end-protection", "web"]).contains("not protected"));
}

#[tokio::test(flavor = "multi_thread")]
async fn rust_resolver_outlasts_a_refusal() {
    let member = Member::start();
    member.run(&["user", "add", "root:password-of-root", "--role", "root"]);
    let client = tenure_client::Client::connect(&member.server.endpoint()).unwrap();
    let mut resolver = client.registry().resolve("web").await.unwrap();

    member.run(&["--user=root:password-of-root", "auth", "enable"]);
    let refused = tokio::time::timeout(Duration::from_mins(1), resolver.changed()).await;
    let error = refused.unwrap().unwrap_err();
    assert!(error.to_string().contains("user name is empty"), "{error}");

    member.run(&["--user=root:password-of-root", "auth", "disable"]);
    member.add("web", 1, &passing("a"), 600);
    until("the resolver finds the instance", || resolver.pick().is_some());
    resolver.changed().await.unwrap();
}
