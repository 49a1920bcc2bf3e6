//! A model of requests that is independent of the server's: it computes a request's events and
//! response from the keys at a revision.

use tenure_proto::mvccpb::KeyValue;

use crate::history::{Event, FinalHistory, Request, Response};

/// Returns the events of a request that creates `revision`, in order.
pub fn events(request: &Request, history: &FinalHistory, revision: i64) -> Vec<Event> {
    let before = revision - 1;
    let deletion = |key| Event::deletion(key, revision);

    match request {
        Request::Put { key, value, lease } => {
            let previous = history.at(key, before);
            vec![Event::put(KeyValue {
                key: key.clone(),
                create_revision: previous.map_or(revision, |previous| previous.create_revision),
                mod_revision: revision,
                version: previous.map_or(0, |previous| previous.version) + 1,
                value: value.clone(),
                lease: *lease,
            })]
        }
        Request::Delete { key, range_end } => {
            history.range(key, range_end, before).into_iter().map(|kv| deletion(kv.key)).collect()
        }
        Request::Txn { key, mod_revision, then, otherwise } => {
            let branch = if last_change(history, key, before) == *mod_revision { then } else { otherwise };
            branch.iter().flat_map(|request| events(request, history, revision)).collect()
        }
        Request::Revoke { lease } => history.keys_of(*lease, before).into_iter().map(deletion).collect(),
        Request::Get { .. }
        | Request::Compact { .. }
        | Request::Grant { .. }
        | Request::Renew { .. }
        | Request::TimeToLive { .. } => Vec::new(),
    }
}

/// Returns the response to a request that is executed right after `revision`, or `None` if the keys
/// do not determine it.
pub fn response(request: &Request, history: &FinalHistory, revision: i64) -> Option<Response> {
    match request {
        Request::Put { .. } => Some(Response::Put),
        Request::Delete { key, range_end } => {
            Some(Response::Deleted { count: history.range(key, range_end, revision).len() as i64 })
        }
        Request::Get { key, .. } => Some(Response::Got(history.at(key, revision).cloned())),
        Request::Txn { key, mod_revision, then, otherwise } => {
            let succeeded = last_change(history, key, revision) == *mod_revision;
            let branch = if succeeded { then } else { otherwise };
            let responses = branch.iter().filter_map(|request| response(request, history, revision));
            Some(Response::Txn { succeeded, responses: responses.collect() })
        }
        Request::Compact { .. }
        | Request::Grant { .. }
        | Request::Renew { .. }
        | Request::Revoke { .. }
        | Request::TimeToLive { .. } => None,
    }
}

/// Returns the key's `mod_revision` right after `revision`, or 0 if it does not exist.
fn last_change(history: &FinalHistory, key: &[u8], revision: i64) -> i64 {
    history.at(key, revision).map_or(0, |kv| kv.mod_revision)
}
