//! Every operation takes effect at one moment between its request and its response. Revisions give
//! the order of operations, so no search for a valid order is needed. Two conditions are checked:
//!
//! - A response matches the state at its revision.
//! - Once a client has received a revision, later requests return at least that revision, and a
//!   higher one if they change something.
//!
//! These are sufficient. Ordering the operations by revision, with the write of a revision before
//! its reads, is consistent with real time, and every response is correct in that order.

use super::{Invariant, Scene};
use crate::journal::{Ask, Exchange, Told};
use crate::truth::State;

pub struct Linearizable;

impl Invariant for Linearizable {
    fn law(&self) -> &'static str {
        "responses are linearizable"
    }

    fn conclude(&mut self, context: &Scene<'_>) -> Result<(), String> {
        let exchanges = context.journal.exchanges();
        in_time(&exchanges)?;
        right(context, &exchanges)
    }
}

/// Returns false for serializable reads, which may be outdated and promise nothing to other
/// clients.
fn counts(exchange: &Exchange) -> bool {
    !matches!(exchange.ask, Ask::Get { serializable: true, .. })
}

fn in_time(exchanges: &[Exchange]) -> Result<(), String> {
    let mut moments = Vec::new();
    for (number, exchange) in exchanges.iter().enumerate().filter(|(_, exchange)| counts(exchange)) {
        if let Some((moment, reply)) = &exchange.told
            && let Some(revision) = reply.at()
        {
            moments.push((exchange.asked, number, None));
            moments.push((*moment, number, Some(revision)));
        }
    }
    moments.sort_unstable_by_key(|(moment, ..)| *moment);

    // A request's floor is the highest revision that any client had received when it was sent.
    let mut highest = 0;
    let mut floors = vec![0; exchanges.len()];
    for (_, number, revision) in moments {
        let Some(revision) = revision else {
            floors[number] = highest;
            continue;
        };

        let exchange = &exchanges[number];
        let floor = floors[number];
        let min_revision = if changed(exchange) { floor + 1 } else { floor };
        if revision < min_revision {
            return Err(format!("{exchange}; but a client had received revision {floor} before it was sent"));
        }
        highest = highest.max(revision);
    }
    Ok(())
}

/// Returns true if the request created a revision.
fn changed(exchange: &Exchange) -> bool {
    match exchange.told.as_ref().map(|(_, reply)| reply) {
        Some(Told::Put { .. } | Told::Swapped { done: true, .. }) => true,
        Some(Told::Deleted { count, .. }) => *count > 0,
        _ => false,
    }
}

/// Checks that each response matches the state at its revision.
fn right(context: &Scene<'_>, exchanges: &[Exchange]) -> Result<(), String> {
    let mut replies: Vec<(i64, &Exchange, &Told)> = Vec::new();
    for exchange in exchanges {
        if let Some((_, reply)) = &exchange.told
            && let Some(revision) = reply.at()
        {
            replies.push((revision, exchange, reply));
        }
    }
    replies.sort_by_key(|(revision, ..)| *revision);

    let mut before = State::new();
    let mut state = State::new();
    let mut state_revision = 1;
    let mut revisions = context.truth.revisions().peekable();
    for (revision, exchange, reply) in replies {
        while state_revision < revision {
            let Some((next, commit)) = revisions.next() else {
                return Err(format!("{exchange}; there is no such revision"));
            };
            before.clone_from(&state);
            commit.apply(&mut state);
            state_revision = next;
        }
        check(exchange, reply, &before, &state)?;
    }
    Ok(())
}

fn check(exchange: &Exchange, reply: &Told, before: &State, state: &State) -> Result<(), String> {
    let consistent = match (&exchange.ask, reply) {
        (Ask::Get { key, .. }, Told::Got { held: entry, .. }) => state.get(key) == entry.as_ref(),
        (Ask::Swap { key, at: revision, .. }, Told::Swapped { done: true, .. }) => {
            before.get(key).map_or(0, |entry| entry.at) == *revision
        }
        (Ask::Swap { key, at: revision, .. }, Told::Swapped { done: false, held: entry, .. }) => {
            state.get(key) == entry.as_ref() && state.get(key).map_or(0, |entry| entry.at) != *revision
        }
        (Ask::Delete { key }, Told::Deleted { count: 0, .. }) => !state.contains_key(key),
        (Ask::Delete { key }, Told::Deleted { .. }) => before.contains_key(key) && !state.contains_key(key),
        _ => true,
    };

    if consistent {
        Ok(())
    } else {
        Err(format!("{exchange}; but the key was {:?} at that revision", key_in(exchange, state)))
    }
}

fn key_in<'a>(exchange: &Exchange, state: &'a State) -> Option<&'a crate::journal::Held> {
    match &exchange.ask {
        Ask::Put { key, .. } | Ask::Get { key, .. } | Ask::Swap { key, .. } | Ask::Delete { key } => {
            state.get(key)
        }
        _ => None,
    }
}
