//! Checks guards and endpoints against the vectors that all client libraries share.

use serde_json::{Value, json};
use tenure_client::proto::etcdserverpb::Compare;
use tenure_client::{Client, endpoint_url};
use tenure_recipes::{Token, guard};

use crate::fixture::Cluster;

const GUARDS: &str = include_str!("../../../conformance/guards.json");
const ENDPOINTS: &str = include_str!("../../../conformance/endpoints.json");

fn vectors(file: &str, kind: &str) -> Vec<Value> {
    serde_json::from_str::<Value>(file).unwrap()[kind].as_array().unwrap().clone()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

#[tokio::test]
async fn grants_have_the_shared_guard_texts() {
    let cluster = Cluster::single();
    let client = cluster.client();

    // This library acquires one lock per call.
    for vector in vectors(GUARDS, "grants").iter().filter(|vector| vector["locks"][1].is_null()) {
        let (held, owner) = if let Some(name) = vector["election"].as_str() {
            let candidate = client.election(name).candidate("a");
            (candidate.run(|term| async move { (*term).clone() }).await.unwrap(), String::new())
        } else {
            let mut lock = client.lock(text(&vector["locks"][0]));
            if let Some((permits, capacity)) = vector["permits"].as_u64().zip(vector["of"].as_u64()) {
                lock = lock.permits(permits as u32, capacity as u32);
            }
            let locked = lock.acquire().await.unwrap();
            (locked.held(), lock.inspect().await.unwrap().holders[0].owner_id.clone())
        };

        let expected = text(&vector["text"])
            .replace("SESSION", &format!("{:016x}", held.session().id()))
            .replace("OWNER", &owner)
            .replace("TOKEN", &held.token().to_string());
        assert_eq!(held.guard().text, expected);
    }
}

#[test]
fn guard_texts_are_parsed_as_in_all_libraries() {
    for vector in vectors(GUARDS, "accepted") {
        let compare = |one: &Value| {
            guard::compare(text(&one["key"]).as_bytes(), Token(text(&one["token"]).parse().unwrap()))
        };
        let expected: Vec<Compare> = vector["guards"].as_array().unwrap().iter().map(compare).collect();
        assert_eq!(guard::parse(text(&vector["text"])).unwrap(), expected, "{vector}");
    }
    for vector in vectors(GUARDS, "refused") {
        assert!(guard::parse(text(&vector)).is_err(), "{vector}");
    }
}

#[tokio::test]
async fn endpoints_are_parsed_as_in_all_libraries() {
    for vector in vectors(ENDPOINTS, "accepted") {
        let expected = vector["endpoints"].as_array().unwrap().iter().map(|endpoint| {
            let scheme = if endpoint["tls_name"].is_null() { "http" } else { "https" };
            let host = text(&endpoint["host"]);
            let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
            format!("{scheme}://{host}:{}", endpoint["port"])
        });

        // A client splits the list, but refuses https:// without TLS settings.
        let list = text(&vector["text"]);
        let client = Client::connect(list);
        let addresses = client.as_ref().map_or(list.split(',').collect(), Client::endpoints);
        let is_tls = vector["has_ca"] == json!(true) || client.is_err();
        let url = |address| endpoint_url(address, is_tls).unwrap().to_lowercase();
        assert_eq!(addresses.into_iter().map(url).collect::<Vec<_>>(), expected.collect::<Vec<_>>());
    }

    for vector in vectors(ENDPOINTS, "refused") {
        let Err(error) = Client::connect(text(&vector["text"])) else { panic!("{vector} is accepted") };
        assert!(!error.to_string().contains("secret"), "{error}");
    }
}
