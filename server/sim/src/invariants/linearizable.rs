//! Every operation takes effect at one moment between its request and its response. Revisions give
//! the order of operations, so no search for a valid order is needed. Two conditions are checked:
//!
//! - A response matches the state at its revision.
//! - Once a client has received a revision, later requests return at least that revision, and a
//!   higher one if they change something.
//!
//! These are sufficient. Ordering the operations by revision, with the write of a revision before
//! its reads, is consistent with real time, and every response is correct in that order.

use super::{CheckContext, Invariant};
use crate::history::State;
use crate::journal::{ClientRequest, Exchange, Reply};

pub struct Linearizable;

impl Invariant for Linearizable {
    fn name(&self) -> &'static str {
        "responses are linearizable"
    }

    fn check_final(&mut self, context: &CheckContext<'_>) -> Result<(), String> {
        let exchanges = context.journal.exchanges();
        check_real_time_order(&exchanges)?;
        check_replies(context, &exchanges)
    }
}

/// Returns true unless the request is a serializable read, which may be stale.
fn is_linearizable(exchange: &Exchange) -> bool {
    !matches!(exchange.request, ClientRequest::Get { serializable: true, .. })
}

/// The start or the end of an exchange.
enum ExchangeEvent {
    Sent,
    Completed { revision: i64 },
}

/// Checks that no request returns a revision below one that any client had received before the
/// request was sent.
fn check_real_time_order(exchanges: &[Exchange]) -> Result<(), String> {
    // Order the requests and responses by time. `number` is an index into `exchanges`.
    let mut timeline = Vec::new();
    for (number, exchange) in exchanges.iter().enumerate().filter(|(_, exchange)| is_linearizable(exchange)) {
        if let Some((moment, reply)) = &exchange.reply
            && let Some(revision) = reply.revision()
        {
            timeline.push((exchange.sent, number, ExchangeEvent::Sent));
            timeline.push((*moment, number, ExchangeEvent::Completed { revision }));
        }
    }
    timeline.sort_unstable_by_key(|(moment, ..)| *moment);

    // A request's floor is the highest revision that any client had received when it was sent.
    let mut highest = 0;
    let mut floors = vec![0; exchanges.len()];
    for (_, number, event) in timeline {
        let ExchangeEvent::Completed { revision } = event else {
            floors[number] = highest;
            continue;
        };

        let exchange = &exchanges[number];
        let floor = floors[number];
        // A write must create a revision that no client has seen yet.
        let min_revision = if created_revision(exchange) { floor + 1 } else { floor };
        if revision < min_revision {
            return Err(format!("{exchange}; but a client had received revision {floor} before it was sent"));
        }
        highest = highest.max(revision);
    }
    Ok(())
}

/// Returns true if the request created a revision.
fn created_revision(exchange: &Exchange) -> bool {
    match exchange.reply.as_ref().map(|(_, reply)| reply) {
        Some(Reply::Put { .. } | Reply::Swapped { succeeded: true, .. }) => true,
        Some(Reply::Deleted { count, .. }) => *count > 0,
        _ => false,
    }
}

/// Checks that each response matches the state at its revision.
fn check_replies(context: &CheckContext<'_>, exchanges: &[Exchange]) -> Result<(), String> {
    let mut replies: Vec<(i64, &Exchange, &Reply)> = Vec::new();
    for exchange in exchanges {
        if let Some((_, reply)) = &exchange.reply
            && let Some(revision) = reply.revision()
        {
            replies.push((revision, exchange, reply));
        }
    }
    replies.sort_by_key(|(revision, ..)| *revision);

    let mut before = State::new();
    let mut state = State::new();
    // An empty store is at revision 1.
    let mut state_revision = 1;
    let mut revisions = context.history.revisions().peekable();

    for (revision, exchange, reply) in replies {
        // Replays the history up to the response's revision.
        while state_revision < revision {
            let Some((next, commit)) = revisions.next() else {
                return Err(format!("{exchange}; there is no such revision"));
            };
            before.clone_from(&state);
            commit.apply(&mut state);
            state_revision = next;
        }

        check_reply(exchange, reply, &before, &state)?;
    }
    Ok(())
}

/// Checks a response against the `state` at its revision and the state one revision `before`.
fn check_reply(exchange: &Exchange, reply: &Reply, before: &State, state: &State) -> Result<(), String> {
    let consistent = match (&exchange.request, reply) {
        (ClientRequest::Get { key, .. }, Reply::Got { entry, .. }) => state.get(key) == entry.as_ref(),
        (ClientRequest::Swap { key, revision, .. }, Reply::Swapped { succeeded: true, .. }) => {
            before.get(key).map_or(0, |entry| entry.revision) == *revision
        }
        (ClientRequest::Swap { key, revision, .. }, Reply::Swapped { succeeded: false, entry, .. }) => {
            state.get(key) == entry.as_ref() && state.get(key).map_or(0, |entry| entry.revision) != *revision
        }
        (ClientRequest::Delete { key }, Reply::Deleted { count: 0, .. }) => !state.contains_key(key),
        (ClientRequest::Delete { key }, Reply::Deleted { .. }) => {
            before.contains_key(key) && !state.contains_key(key)
        }
        _ => true,
    };

    if consistent {
        Ok(())
    } else {
        Err(format!(
            "{exchange}; but the key was {:?} at that revision",
            requested_key_state(exchange, state)
        ))
    }
}

fn requested_key_state<'a>(exchange: &Exchange, state: &'a State) -> Option<&'a crate::journal::KeyState> {
    match &exchange.request {
        ClientRequest::Put { key, .. }
        | ClientRequest::Get { key, .. }
        | ClientRequest::Swap { key, .. }
        | ClientRequest::Delete { key } => state.get(key),
        _ => None,
    }
}
