//! Withholds the locks and elections that were [granted under a long TTL](tenure_recipes::long_ttl).
//! The recovered data may lack their latest holder, for whom the wait of the recovery is too short.

use std::cell::Cell;
use std::collections::BTreeMap;

use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{LeaseGrant, Timeline};
use tenure_recipes::long_ttl::{self, NOTES_MAX, Note, Subject};
use tenure_state::{Fatal, Interval, LeaseId, Machine, Records};

use super::holders::{NAMED_MAX, derive_lease};
use crate::load;

/// Returns the longest TTL of each subject, if that exceeds `wait_s`.
fn longest_ttls(machine: &Machine, wait_s: u64) -> BTreeMap<Subject, i64> {
    let (start, end) = long_ttl::all();
    let interval = Interval::new(&start, &end);
    let keys = machine.index().range(&interval).filter(|(_, history)| history.live().is_some());

    // A subject's notes are ordered by their TTLs, so the longest replaces the others.
    let notes = keys.filter_map(|(key, _)| Note::parse(key));
    notes.filter(|note| note.ttl_s.unsigned_abs() > wait_s).map(|note| (note.subject, note.ttl_s)).collect()
}

/// Returns the warnings about the names that a recovery withholds after `wait_s`, and those that it cannot.
pub(super) fn describe(machine: &Machine, wait_s: u64) -> Vec<String> {
    let mut names = Vec::new();
    let mut warnings = Vec::new();
    for (subject, ttl_s) in longest_ttls(machine, wait_s) {
        match subject {
            Subject::Lock(name) => names.push((ttl_s, format!("the lock {name:?} for {ttl_s} s"))),
            Subject::Election(name) => names.push((ttl_s, format!("the election {name:?} for {ttl_s} s"))),
            Subject::Others => warnings.push(format!(
                "more than {NOTES_MAX} locks and elections were granted under TTLs of up to {ttl_s} s, and the \
                 further ones are not withheld; to cover their holders, start the members with \
                 --recovery-wait={ttl_s}s"
            )),
        }
    }

    names.sort_by_key(|(ttl_s, _)| std::cmp::Reverse(*ttl_s));
    let mut named: Vec<String> = names.iter().take(NAMED_MAX).map(|(_, text)| text.clone()).collect();
    if names.len() > NAMED_MAX {
        named.push(format!("{} more", names.len() - NAMED_MAX));
    }
    if !named.is_empty() {
        warnings.push(format!(
            "the recovered cluster withholds {}, because a holder with such a TTL may still work; if it has \
             stopped, run `tenure break NAME --skip-delay`",
            named.join(", ")
        ));
    }
    warnings
}

/// Returns the operations that start the delays, or none if an interrupted start has applied them.
pub(super) fn operations(
    machine: &Machine,
    records: &dyn Records,
    timeline: &Timeline,
) -> Result<Vec<Operation>, Fatal> {
    let failure = Cell::new(None);
    let read = |key: &[u8]| {
        let value = load::value(machine, records, key).map_err(|fatal| failure.set(Some(fatal)));
        value.ok()?.map(Vec::from)
    };

    let mut operations = Vec::new();
    for (subject, ttl_s) in longest_ttls(machine, timeline.wait_s) {
        let id = derive_lease(&[&timeline.cluster.to_be_bytes()[..], &subject.notes().0].concat());
        let puts = subject.withhold(id, ttl_s, read);
        if !puts.is_empty() && machine.leases().get(LeaseId(id)).is_none() {
            operations.push(Operation::LeaseGrant(LeaseGrant { id, ttl: ttl_s, ends_with_keys: true }));
            operations.extend(puts.into_iter().map(Operation::Put));
        }
    }
    failure.take().map_or(Ok(operations), Err)
}
