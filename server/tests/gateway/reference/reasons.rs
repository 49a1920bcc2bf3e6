//! The reasons of errors. Names and codes are read from the server's source; meanings are here.

use std::collections::{BTreeMap, BTreeSet};

use super::sources::{code, literals, rust_files};

/// The only file that attaches reasons to errors.
const CONVERSION: &str = "server/src/api/reason.rs";
const REFUSALS: &str = "recipes/src/refusal.rs";

pub const MEANINGS: &[(&str, &str)] = &[
    ("ACQUISITION_ENDED", "The acquisition has ended and cannot be continued. Start one with a new id."),
    ("ALREADY_REGISTERED", "Another live process has registered this instance id."),
    ("CAPACITY_MISMATCH", "The request expects another number of permits than the lock has."),
    (
        "CLUSTER_CHANGED",
        "The member belongs to another cluster than `tenure-cluster-id` names. Nothing was executed.",
    ),
    ("COMPACTED", "The revision was compacted. Read the current state, and continue from its revision."),
    ("FORBIDDEN", "The alarm CORRUPT is active, or a member is too old for the request."),
    ("IDENTITY_CONFLICT", "This identity was already used for a different request."),
    ("ID_INVALID", "An id is empty, too long or malformed."),
    ("INVALID", "Another part of the request is invalid; the message names it."),
    ("INVALID_RUN", "The key of a job holds no record of a run. Deleting it resets the job."),
    ("JOB_CHANGED", "The job was triggered, paused or resumed since it was inspected. Inspect it again."),
    ("LABELS_INVALID", "There are too many labels, or a key or value is invalid."),
    ("LEADER_CHANGED", "The Raft leader changed during the request. Retry."),
    ("LEASE_EXISTS", "A lease with this id already exists."),
    ("NAME_INVALID", "The name of a lock, election or service is empty, too long or malformed."),
    ("NOT_FOUND", "No object with this name or id exists."),
    ("NOT_SERVING", "The member is starting, and the text says what it waits for. Nothing was executed."),
    ("NO_LEADER", "The member knows no Raft leader. Retry on this or another member."),
    ("NO_QUORUM", "Too few members responded in time. Retry on this or another member."),
    ("NO_RUNNER", "No runner waits for the job, so it cannot be triggered. Start one."),
    ("OUTCOME_UNKNOWN", "The request may have taken effect. Repeat it unchanged to learn the outcome."),
    ("OVERLOADED", "The cluster is overloaded, or too many clients change the same keys. Retry later."),
    ("PERMISSION_DENIED", "The user lacks a permission that the request needs."),
    ("POLICY_CONFLICT", "A remote instance needs a health check, or the prefixes of projections overlap."),
    ("QUEUE_FULL", "The queue has reached its maximum length. Retry later."),
    ("QUOTA", "The storage quota or another limit is exceeded; the message names it."),
    ("RESERVED", "The request writes to keys of Tenure's own services. Use those services instead."),
    ("SESSION_GONE", "The session has ended, with everything that it held. Open a new one."),
    ("SHUTTING_DOWN", "The member is stopping. Retry on another member."),
    ("SLOT_IN_FUTURE", "A job's slot is too far ahead of the server's clock. Correct the clock or the slot."),
    ("SLOT_IN_PAST", "A job's slot is too far behind the recorded one. Correct it, or delete the record."),
    ("STALE_TOKEN", "The grant with this token or guard has ended. Stop the work that it protected."),
    ("TTL_OUT_OF_RANGE", "The TTL is outside the range that the message states."),
    ("WRONG_MODE", "The lock or grant has another mode than the request needs."),
];

/// Returns the name of the gRPC code of each reason in the source.
pub fn codes() -> BTreeMap<String, String> {
    let conversion = code(CONVERSION);
    let (_, match_of_refusals) = conversion.split_once("pub fn from_refusal").unwrap();
    let mut codes = BTreeMap::new();

    // Reasons of the recipes get their code from an arm in `from_refusal`.
    for line in code(REFUSALS).lines() {
        if let [name] = names(line)[..] {
            let variant = line.split_whitespace().next().unwrap();
            let mut words = match_of_refusals.split_whitespace().skip_while(|word| *word != variant);
            codes.insert(name.to_owned(), words.find_map(code_name).unwrap());
        }
    }

    // The others are written beside their code, except for those of the function `unavailable`.
    for line in conversion.lines() {
        for name in names(line) {
            let is_outage = line.contains("Cause::") || line.contains("unavailable(");
            let code = if is_outage { Some("Unavailable".to_owned()) } else { code_name(line) };
            codes.insert(name.to_owned(), code.unwrap_or_else(|| panic!("cannot find the code of {name}")));
        }
    }
    codes
}

fn names(line: &str) -> Vec<&str> {
    literals(line, |character| character.is_ascii_uppercase() || character == '_')
}

fn code_name(text: &str) -> Option<String> {
    let (_, rest) = text.split_once("Code::")?;
    Some(rest.chars().take_while(char::is_ascii_alphabetic).collect())
}

#[test]
fn every_reason_in_the_source_has_a_meaning() {
    let explained: BTreeSet<String> = MEANINGS.iter().map(|(name, _)| (*name).to_owned()).collect();
    assert_eq!(codes().into_keys().collect::<BTreeSet<_>>(), explained, "update MEANINGS");

    let attaches_reasons = |path: &String| code(path).contains("with_error_info");
    let files: Vec<String> = rust_files("server/src").into_iter().filter(attaches_reasons).collect();
    assert_eq!(files, [CONVERSION], "reasons in other files would be missing from docs/reference/api.md");
}
