//! Compares the responses and events of random requests with those of etcd 3.4.
//!
//! In a transcript, an index is the number of successful writes up to it. In a request, `@2` is the
//! index of the write before the latest, and `@k` the `modifiedIndex` of the request's key.

use std::process::Command;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use tenure_harness::{OLD, Server};

use super::{Client, ENABLE, json};

const RECORDING: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/gateway/v2/etcd-3.4.23.txt");
const WATCHES: [&str; 4] = ["/?recursive=true", "/a?recursive=true", "/a/b?", "/a/_h?recursive=true"];
const HEADERS: [&str; 4] = ["x-etcd-cluster-id", "x-etcd-index", "x-raft-index", "x-raft-term"];
const INVALID: &str = "ttl=-1 ttl=x prevIndex=x prevIndex= waitIndex=-1 prevValue= prevExist=maybe dir=yes \
                       refresh=2 refresh=true recursive= sorted=x quorum=x stream=x wait=x value=%zz value=a;b";

#[test]
fn responses_match_etcd_recording() {
    let recording = std::fs::read_to_string(RECORDING).unwrap();
    let requests: Vec<String> =
        recording.lines().filter(|line| !line.starts_with(' ')).map(String::from).collect();
    assert!(requests.len() >= 300);

    assert_same(&recording, &transcript(&Server::start_with(&[ENABLE]), &requests));
}

/// With `TENURE_RECORD` set, also replaces the recording.
#[test]
#[ignore = "needs etcd from .ci/peers.sh"]
fn random_requests_match_etcd() {
    let first_seed = tenure_harness::seed();
    for round in 0..if tenure_harness::long() { 40 } else { 2 } {
        let seed = first_seed.wrapping_add(round);
        eprintln!("TENURE_SEED={seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let requests: Vec<String> = (0..400).map(|_| random_request(&mut rng)).collect();

        let expected = transcript(&start_etcd(), &requests);
        if round == 0 && std::env::var_os("TENURE_RECORD").is_some() {
            std::fs::write(RECORDING, &expected).unwrap();
        }
        assert_same(&expected, &transcript(&Server::start_with(&[ENABLE]), &requests));
    }
}

#[test]
#[ignore = "needs etcd from .ci/peers.sh"]
fn expiry_and_etcdctl_match_etcd() {
    let commands = "mkdir /d,mk /d/k 1,mk /d/k 2,set /d/k 3 --swap-with-value 1,update /d/k 4 --ttl 99,get /d/k,\
                    updatedir /d --ttl 99,setdir /e,ls -r -p --sort,rmdir /d,rm /d/k --with-value 4,rm -r /d,get /d";
    let [expected, actual] = [start_etcd(), Server::start_with(&[ENABLE])].map(|server| {
        let etcdctl = |command: &str| {
            let mut etcdctl = Command::new(OLD.etcdctl());
            etcdctl.env("ETCDCTL_API", "2").args([
                "--timeout=30s",
                "--total-timeout=30s",
                "-C",
                &server.endpoint(),
            ]);
            let output = etcdctl.args(command.split(' ')).output().unwrap();
            format!("{command}: {} {}", output.status, String::from_utf8_lossy(&output.stdout))
        };
        assert!(etcdctl("member list").contains("isLeader=true"));
        assert!(etcdctl("cluster-health").contains("cluster is healthy"));
        let output: String = commands.split(',').map(etcdctl).collect();

        let mut player = Player { client: Client::of(&server), writes: Vec::new(), names: Vec::new() };
        player.play("PUT /t/k value=1");
        let mut events = player.client.stream("/t/k?");
        player.client.ok("PUT /t dir=true&prevExist=true&ttl=1");
        output + &player.normalize(events.next().unwrap(), true)
    });
    assert_same(&expected, &actual);
}

fn start_etcd() -> Server {
    Server::start_configured(|launch| {
        launch.program = OLD.server();
        launch.extra_flags = vec![ENABLE.to_owned()];
    })
}

fn assert_same(expected: &str, actual: &str) {
    let mut previous = "";
    for (etcd, tenure) in expected.lines().zip(actual.lines()) {
        assert!(etcd == tenure, "after {previous}\n  etcd: {etcd}\ntenure: {tenure}");
        previous = etcd;
    }
    assert_eq!(expected.lines().count(), actual.lines().count());
}

fn random_request(rng: &mut StdRng) -> String {
    // Returns one of the words. A dash means nothing.
    let mut pick = |words: &'static str| {
        let words: Vec<&str> = words.split(' ').collect();
        words[rng.random_range(0..words.len())].trim_start_matches('-')
    };

    let method = pick("GET GET GET PUT PUT PUT PUT PUT PUT PUT POST DELETE DELETE DELETE");
    let key =
        pick("/ /a /a/ /a/b /a/b /a/b /a/b/c /a/b/c/d /a/b.c /a/b.c /a/_h /a/_h/x /_g /k /k /k/%C3%A9%20+");
    let mut fields = match method {
        "GET" => vec![pick("- recursive=true"), pick("- sorted=true"), pick("- quorum=1")],
        "DELETE" => vec![pick("- dir=true dir=true recursive=true recursive=True")],
        _ => vec![
            pick("- value=x value=x value=y value=%22%3C%0A%C3%A9+%26 refresh=true&ttl=1000"),
            pick("- - - ttl= ttl=1000 ttl=2000"),
            pick("- - - - - - dir=false dir=true"),
            pick("- - - prevExist=true prevExist=false"),
        ],
    };
    if method != "GET" {
        fields.push(pick("- - - - - - prevValue=x prevValue=y"));
        fields.push(pick("- - - - - - - prevIndex=0 prevIndex=@k prevIndex=@k prevIndex=@2"));
    }
    match pick("- - - - - - - - - - - - - - invalid quiet") {
        "invalid" => fields.insert(0, pick(INVALID)),
        "quiet" if method != "POST" => fields.push("noValueOnSuccess=true"),
        _ => {}
    }

    fields.retain(|field| !field.is_empty());
    let in_body = matches!(method, "PUT" | "POST") && pick("body query") == "body" && !fields.is_empty();
    format!("{method} {key}{}{}", if in_body { " " } else { "?" }, fields.join("&"))
}

/// Returns each request with its response, and then the events of [`WATCHES`].
fn transcript(server: &Server, requests: &[String]) -> String {
    let mut player = Player { client: Client::of(server), writes: Vec::new(), names: Vec::new() };
    player.play("PUT /_first value=1");
    player.play("PUT /_first value=2");
    let streams = WATCHES.map(|target| player.client.stream(target));

    let mut lines: Vec<String> =
        requests.iter().map(|request| format!("{request}\n  {}", player.play(request))).collect();

    for request in ["DELETE /a?recursive=true", "PUT /a/b value=end", "PUT /a/_h value=end"] {
        player.play(request);
    }
    for (target, stream) in WATCHES.iter().zip(streams) {
        let mut events: Vec<Value> = stream.take_while(|event| event["node"]["value"] != "end").collect();
        // etcd reports the removal of the watched node twice.
        if server.launch.program.ends_with("etcd") {
            events.dedup();
        }
        lines.extend(events.into_iter().map(|event| format!("  {target} {}", player.normalize(event, true))));
    }
    lines.join("\n") + "\n"
}

struct Player {
    client: Client,
    /// The indexes of the successful writes.
    writes: Vec<u64>,
    /// The names of the in-order keys.
    names: Vec<String>,
}

impl Player {
    fn play(&mut self, request: &str) -> String {
        let mut request = request.to_owned();
        if request.contains('@') {
            let earlier = self.writes[self.writes.len() - 2];
            let key = request.split([' ', '?']).nth(1).unwrap();
            let own = json(&self.client.request(&format!("GET {key}")))["node"]["modifiedIndex"].as_u64();
            request = request
                .replace("@2", &earlier.to_string())
                .replace("@k", &own.unwrap_or(earlier).to_string());
        }

        let response = self.client.request(&request);
        let body = json(&response);
        let index = response.header("x-etcd-index").unwrap().parse().unwrap();
        if response.status < 300 && !request.starts_with("GET") {
            self.record_write(&request, &body, index);
        }

        let headers = HEADERS.iter().filter(|name| response.header(name).is_some()).count();
        let body = self.normalize(body, request.contains("sorted=true"));
        format!("{} index={} headers={headers} {body}", response.status, self.rank(index))
    }

    /// Notes a write, and checks that the history returns the same event as its response.
    fn record_write(&mut self, request: &str, body: &Value, index: u64) {
        self.writes.push(index);
        let Some(key) = body["node"]["key"].as_str() else { return };
        if request.starts_with("POST") {
            self.names.push(key.rsplit('/').next().unwrap().to_owned());
        }

        if key.is_ascii() && !request.contains("refresh") {
            let event = self.client.ok(&format!("GET {key}?wait=true&waitIndex={index}"));
            assert_eq!(self.normalize(event, true), self.normalize(body.clone(), true));
        }
    }

    fn rank(&self, index: u64) -> usize {
        self.writes.partition_point(|write| *write <= index)
    }

    fn normalize(&self, mut body: Value, is_sorted: bool) -> String {
        self.normalize_fields(&mut body, is_sorted);
        body.sort_all_objects();
        let names = self.names.iter().enumerate();
        names.fold(body.to_string(), |text, (number, name)| text.replace(name, &format!("#{number}")))
    }

    fn normalize_fields(&self, object: &mut Value, is_sorted: bool) {
        let is_comparison = object["errorCode"] == 101;
        for (name, value) in object.as_object_mut().unwrap() {
            match name.as_str() {
                "index" | "createdIndex" | "modifiedIndex" => {
                    *value = self.rank(value.as_u64().unwrap()).into()
                }
                "ttl" => *value = value.as_u64().unwrap().next_multiple_of(1_000).into(),
                "expiration" => *value = value.as_str().unwrap().ends_with('Z').into(),
                "cause" if is_comparison => {
                    let rank = |word: &str| {
                        word.parse().map_or(word.to_owned(), |index| self.rank(index).to_string())
                    };
                    let spaced = value.as_str().unwrap().replace('[', "[ ").replace(']', " ]");
                    *value = spaced.split(' ').map(rank).collect::<Vec<_>>().join(" ").into();
                }
                "node" | "prevNode" => self.normalize_fields(value, is_sorted),
                "nodes" => {
                    let nodes = value.as_array_mut().unwrap();
                    if !is_sorted {
                        nodes.sort_by_key(|node| node["key"].as_str().unwrap().to_owned());
                    }
                    nodes.iter_mut().for_each(|node| self.normalize_fields(node, is_sorted));
                }
                _ => {}
            }
        }
    }
}
