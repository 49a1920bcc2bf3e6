//! Compares the holders' journals with the final sets. Acknowledged elements must be present,
//! refused ones must not, and no lock may be granted to another holder before a write under it.

use std::collections::BTreeSet;
use std::fmt;

/// State of an element. The variants' names are part of the journal format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ElementState {
    /// The holder has the lock and has read the set.
    Holds,
    /// The write was acknowledged.
    Wrote,
    /// The guard refused the write: the holder no longer had the lock.
    Refused,
    /// The outcome of the write is unknown.
    Unsure,
}

/// A line of a holder's journal.
#[derive(Clone, Debug)]
pub struct Entry {
    pub state: ElementState,
    pub set: usize,
    pub element: String,
    pub token: i64,
    /// Revision of the acknowledged write, otherwise 0.
    pub revision: i64,
}

/// Result of the comparison.
#[derive(Default)]
pub struct Verdict {
    /// Acknowledged elements that are missing.
    pub lost: Vec<String>,
    /// Other violations.
    pub violations: Vec<String>,
    pub acknowledged: usize,
    pub refused: usize,
    unknown: usize,
    unknown_present: usize,
}

pub fn check_sets(entries: &[Entry], sets: &[BTreeSet<String>], guarded: bool) -> Verdict {
    let mut verdict = Verdict::default();
    for Entry { state, set, element, .. } in entries {
        let present = sets[*set].contains(element);
        match state {
            ElementState::Holds => {}
            ElementState::Wrote => {
                verdict.acknowledged += 1;
                if !present {
                    verdict.lost.push(element.clone());
                }
            }
            ElementState::Refused => {
                verdict.refused += 1;
                if present {
                    verdict.violations.push(format!("{element} was refused and is in set {set}"));
                }
            }
            ElementState::Unsure => {
                verdict.unknown += 1;
                verdict.unknown_present += usize::from(present);
            }
        }
    }

    if guarded {
        for set in 0..sets.len() {
            verdict.violations.extend(overlaps(entries, set));
        }
    }
    verdict
}

/// Reports acknowledged writes that happened after the same lock had been granted to another
/// holder.
fn overlaps(entries: &[Entry], set: usize) -> Vec<String> {
    let of_set = || entries.iter().filter(|entry| entry.set == set);
    let tokens: BTreeSet<i64> = of_set().map(|entry| entry.token).collect();

    let written = of_set().filter(|entry| entry.state == ElementState::Wrote);
    let overlapped = written.filter_map(|entry| {
        let other = tokens.range(entry.token + 1..entry.revision).next()?;
        Some(format!("{entry} was written though {other} had been granted set {set}"))
    });
    overlapped.collect()
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Entry { state, set, element, token, revision } = self;
        write!(f, "{state:?} {set} {element} {token} {revision}")
    }
}

impl Entry {
    /// Returns `None` if the line is incomplete.
    pub fn parse(line: &str) -> Option<Entry> {
        let words: Vec<&str> = line.split(' ').collect();
        let [state, set, element, token, revision] = words[..] else { return None };
        let all = [ElementState::Holds, ElementState::Wrote, ElementState::Refused, ElementState::Unsure];
        Some(Entry {
            state: all.into_iter().find(|candidate| format!("{candidate:?}") == state)?,
            set: set.parse().ok()?,
            element: element.to_owned(),
            token: token.parse().ok()?,
            revision: revision.parse().ok()?,
        })
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Verdict { lost, violations, acknowledged, refused: error, unknown, unknown_present } = self;
        write!(
            f,
            "{acknowledged} acknowledged, {} of them lost; {error} refused; {unknown} without a response, {unknown_present} of them \
             present; {} other findings",
            lost.len(),
            violations.len()
        )
    }
}

#[test]
fn checker_detects_lost_refused_and_overlapping_writes() {
    let entry = |state, element: &str, token, revision| Entry {
        state,
        set: 0,
        element: element.to_owned(),
        token,
        revision,
    };
    let present: BTreeSet<String> = ["a", "refused", "b"].map(str::to_owned).into();

    let valid = [entry(ElementState::Wrote, "a", 3, 4), entry(ElementState::Wrote, "b", 6, 7)];
    let verdict = check_sets(&valid, std::slice::from_ref(&present), true);
    assert!(verdict.lost.is_empty() && verdict.violations.is_empty());

    let invalid = [
        entry(ElementState::Wrote, "a", 3, 9),
        entry(ElementState::Wrote, "b", 6, 7),
        entry(ElementState::Refused, "refused", 10, 0),
        entry(ElementState::Wrote, "lost", 12, 13),
    ];
    let verdict = check_sets(&invalid, &[present], true);
    assert_eq!((verdict.lost, verdict.violations.len()), (vec!["lost".to_owned()], 2));
}
