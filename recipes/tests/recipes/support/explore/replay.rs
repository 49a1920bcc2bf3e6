//! Repeats the path to a state on the whole server in memory and compares the resulting keys. This
//! shows that results found with the simplified store hold for the server too.

use std::collections::BTreeSet;

use tenure_proto::mvccpb::KeyValue;
use tenure_recipes::Primitives;

use super::client::Call;
use super::fingerprint::FIRST_REVISION;
use super::state::SystemState;
use super::store::TTL_S;
use super::trace::TraceEvent;
use crate::support::{Store, run};

pub fn replay(state: &SystemState) {
    let store = Store::at(FIRST_REVISION);
    for event in state.trace.events() {
        match event {
            TraceEvent::Prepared(request) => repeat(&store, request),
            TraceEvent::Called(_, client) => {
                if let Some(request) = client.pending() {
                    repeat(&store, request.clone());
                }
            }
            TraceEvent::Expired(lease) => store.expire(lease),
        }
    }

    let without_versions = |kvs: Vec<KeyValue>| -> Vec<KeyValue> {
        kvs.into_iter().map(|kv| KeyValue { version: 0, ..kv }).collect()
    };
    assert_eq!(without_versions(store.keys(b"")), state.store.keys(), "the server's keys differ");
    assert_eq!(store.revision(), state.store.revision(), "the server's revision differs");

    let leases = store.with(|solo| solo.leases()).leases.into_iter().map(|lease| lease.id);
    assert_eq!(
        leases.collect::<BTreeSet<i64>>(),
        state.store.leases().collect(),
        "the server's leases differ"
    );
}

/// Repeats a request. The response is ignored, because a difference would show in the final keys.
fn repeat(store: &Store, request: Call) {
    let store = store.clone();
    run(async move {
        match request {
            Call::Txn(txn) => drop(store.txn(txn).await),
            Call::Grant(lease) => drop(store.grant(lease, TTL_S).await),
            Call::Revoke(lease) => drop(store.revoke(lease).await),
            Call::Range(_)
            | Call::KeepAlive(_)
            | Call::TimeToLive(_)
            | Call::Next { .. }
            | Call::AwaitExpiry => {}
        }
    });
}
