//! Reduces operations to steps on the value of a single key, for the search.

use std::collections::BTreeMap;

use bytes::Bytes;
use tenure_proto::mvccpb::KeyValue;
use tenure_state::Interval;

use crate::history::{Moment, Operation, Outcome, Request, Response};

/// The value of a key; `None` if the key does not exist.
pub type Value<'a> = Option<&'a Bytes>;

/// One operation on one key.
#[derive(Clone, Copy, Debug)]
pub struct Step<'a> {
    pub sent_at: Moment,
    /// `None` if the outcome is unknown: the operation may take effect at any later time, or never.
    pub completed_at: Option<Moment>,
    pub effect: Effect<'a>,
}

#[derive(Clone, Copy, Debug)]
pub enum Effect<'a> {
    Set(Value<'a>),
    Read(Value<'a>),
    /// A deletion that found the key.
    Remove,
    /// A swap that succeeded, or whose outcome is unknown.
    Swap {
        from: Value<'a>,
        to: Value<'a>,
    },
    /// A swap that failed because it found another value than `expected`.
    Miss {
        expected: Value<'a>,
        found: Value<'a>,
    },
}

impl<'a> Effect<'a> {
    /// Returns the key's value after this operation, or `None` if the operation cannot happen now.
    pub fn apply(self, current: Value<'a>) -> Option<Value<'a>> {
        match self {
            Effect::Set(value) => Some(value),
            Effect::Read(value) => (current == value).then_some(current),
            Effect::Remove => current.is_some().then_some(None),
            Effect::Swap { from, to } => (current == from).then_some(to),
            Effect::Miss { expected, found } => (current == found && current != expected).then_some(current),
        }
    }
}

/// Returns the steps on `key`, in the order of `operations`. Returns `None` if the key cannot be
/// searched: keys of leases also disappear without a request, and of transactions only swaps are
/// modelled.
pub fn of_key<'a>(key: &Bytes, operations: &'a [Operation]) -> Option<Vec<Step<'a>>> {
    // The values that clients have read, by client and `mod_revision`.
    let mut reads: BTreeMap<(usize, i64), Value<'a>> = BTreeMap::new();
    let mut steps = Vec::new();

    for operation in operations {
        if matches!(operation.outcome, Outcome::Refused(_)) || !touches(&operation.request, key) {
            continue;
        }

        let response = operation.response();
        if let Some(Response::Got(Some(kv))) = response {
            reads.insert((operation.client, kv.mod_revision), Some(&kv.value));
        }

        let effect = match (&operation.request, response) {
            (Request::Put { value, lease: 0, .. }, _) => Effect::Set(Some(value)),
            (Request::Put { .. }, _) => return None,
            (Request::Delete { .. }, Some(Response::Deleted { count: 0 })) => Effect::Read(None),
            (Request::Delete { range_end, .. }, Some(_)) if range_end.is_empty() => Effect::Remove,
            (Request::Delete { .. }, _) => Effect::Set(None),
            (Request::Get { serializable: false, .. }, Some(Response::Got(kv))) => Effect::Read(value_of(kv)),
            (Request::Txn { mod_revision, .. }, _) => {
                let read = reads.get(&(operation.client, *mod_revision)).copied();
                let expected = if *mod_revision == 0 { Some(None) } else { read };
                swap_effect(swapped_value(&operation.request)?, expected, response)
            }
            _ => continue,
        };
        let completed_at = response.and(operation.completed_at);
        steps.push(Step { sent_at: operation.sent_at, completed_at, effect });
    }
    Some(steps)
}

/// Returns true if the request may read or write the key.
fn touches(request: &Request, searched: &Bytes) -> bool {
    match request {
        Request::Put { key, .. } | Request::Get { key, .. } => key == searched,
        Request::Delete { key, range_end } => Interval::new(key, range_end).contains(searched),
        Request::Txn { then, otherwise, .. } => {
            then.iter().chain(otherwise).any(|request| touches(request, searched))
        }
        _ => false,
    }
}

/// Returns the value that a swap puts, or `None` if the request is not a swap.
fn swapped_value(request: &Request) -> Option<&Bytes> {
    let Request::Txn { key, mod_revision, then, .. } = request else { return None };
    let Some(Request::Put { value, .. }) = then.first() else { return None };
    (*request == Request::swap(key.clone(), *mod_revision, value.clone())).then_some(value)
}

/// Returns the effect of a swap to `value`. `expected` is the value at the revision that it
/// compares with. If its client has not read that value, the comparison may have either result.
fn swap_effect<'a>(
    value: &'a Bytes,
    expected: Option<Value<'a>>,
    response: Option<&'a Response>,
) -> Effect<'a> {
    if let Some(Response::Txn { succeeded: false, responses }) = response
        && let [Response::Got(kv)] = responses.as_slice()
    {
        let found = value_of(kv);
        return expected.map_or(Effect::Read(found), |expected| Effect::Miss { expected, found });
    }

    let to = Some(value);
    expected.map_or(Effect::Set(to), |from| Effect::Swap { from, to })
}

fn value_of(kv: &Option<KeyValue>) -> Value<'_> {
    kv.as_ref().map(|kv| &kv.value)
}
