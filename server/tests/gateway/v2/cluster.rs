//! Tests v2 requests on three members: concurrent writers, expiry and the loss of members.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tenure_harness::{Cluster, eventually};

use super::{Client, ENABLE, TIMEOUT};

/// Runs `work` for `rounds` on each of six threads, two per member.
fn concurrently(cluster: &Cluster, rounds: usize, work: impl Fn(Client) + Sync) {
    std::thread::scope(|scope| {
        for client in cluster.members.iter().map(Client::of).cycle().take(6) {
            let work = &work;
            scope.spawn(move || (0..rounds).for_each(|_| work(client)));
        }
    });
}

#[test]
fn concurrent_writes_are_atomic_and_leave_no_leases() {
    // A change of leader would make the outcome of a write unknown.
    let cluster = Cluster::start_with(3, &[ENABLE, "--election-timeout=3000"]);
    let reader = Client::of(&cluster.members[0]);
    reader.ok("PUT /count value=0");

    let rounds = tenure_harness::size(3, 10);
    concurrently(&cluster, rounds, |client| {
        client.ok("POST /queue value=job");
        client.ok(&format!("PUT /hot value=1&ttl={}", client.port));
        client.ok("PUT /tree/a/b value=1&ttl=1000");
        assert!([0, 100].contains(&client.code("DELETE /tree?recursive=true")));

        eventually("an increment", TIMEOUT, || {
            let count: u32 = client.ok("GET /count")["node"]["value"].as_str()?.parse().ok()?;
            (client.code(&format!("PUT /count value={}&prevValue={count}", count + 1)) == 0).then_some(())
        });
    });

    assert_eq!(reader.ok("GET /count")["node"]["value"], (6 * rounds).to_string());
    let queue = reader.ok("GET /queue")["node"]["nodes"].as_array().unwrap().clone();
    assert_eq!(queue.len(), 6 * rounds);
    assert!(queue.is_sorted_by_key(|node| node["createdIndex"].as_u64()));
    assert!(!reader.ok("GET /?recursive=true").to_string().contains("tree"));
    assert_eq!(reader.v3("lease/leases", &json!({}))["leases"].as_array().unwrap().len(), 1);
}

#[tokio::test]
async fn nodes_expire_one_by_one_after_a_change_of_leader() {
    let mut cluster = Cluster::start_with(3, &[ENABLE]);
    let leader = cluster.leader().await;
    let survivors = [1, 2].map(|offset| Client::of(&cluster.members[(leader + offset) % 3]));
    let client = survivors[0];
    let from = client.ok("PUT /dir/sub/key value=1&ttl=1000")["node"]["modifiedIndex"].clone();
    client.ok("PUT /dir dir=true&prevExist=true&ttl=2");
    client.ok("PUT /file value=1&ttl=1000");
    client.ok("PUT /file refresh=true&ttl=2");
    cluster.members[leader].kill();
    eventually("both expiries", TIMEOUT, || {
        (super::json(&client.request("GET /"))["node"] == json!({"dir": true})).then_some(())
    });

    let [first, second] = survivors.map(|client| {
        let events = client.stream(&format!("/?recursive=true&waitIndex={from}")).take(5);
        events.filter(|event| event["action"] == "expire").collect::<Vec<Value>>()
    });
    assert_eq!(first, second);
    assert_ne!(first[0]["node"]["modifiedIndex"], first[1]["node"]["modifiedIndex"]);
    assert_eq!(client.code("GET /dir/sub/key"), 100);
}

#[test]
#[ignore = "takes too long for the default run"]
fn member_without_quorum_ends_watches_and_delays_its_error() {
    let mut cluster = Cluster::start_with(3, &[ENABLE]);
    let client = Client::of(&cluster.members[0]);
    assert_eq!(client.send("GET", "/v2/machines", "").body.split(", ").count(), 3);
    let mut events = client.stream("/key?");
    cluster.members[1].kill();
    cluster.members[2].kill();
    assert_eq!(events.next(), None);

    let started = Instant::now();
    assert_eq!(client.code("GET /key"), 300);
    assert!(started.elapsed() >= Duration::from_secs(7));
}
