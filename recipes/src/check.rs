//! Limits shared by all recipes, checked before anything is sent to the store.

use std::collections::BTreeMap;
use std::fmt::Display;

use crate::numbers::SessionId;
use crate::refusal::{Reason, Refusal};

/// Maximum length of a lock's, election's or service's name in bytes.
pub const NAME_BYTES_MAX: usize = 256;
/// Maximum length of an id chosen by a client, such as an owner id, in bytes.
pub const ID_BYTES_MAX: usize = 128;
/// Maximum number of labels, and maximum length of a label's key and value in bytes.
pub const LABELS_MAX: usize = 32;
pub const LABEL_BYTES_MAX: usize = 256;
/// Maximum length of a reason given by a person, in bytes.
pub const NOTE_BYTES_MAX: usize = 1024;
/// Maximum TTL in seconds.
pub const TTL_S_MAX: i64 = 86_400;

/// Checks a name. `kind` is used in the error: "lock", "election" or "service".
pub fn name(kind: &str, name: &str) -> Result<(), Refusal> {
    check_length(Reason::NameInvalid, format_args!("the {kind} name"), name, 1, NAME_BYTES_MAX)
}

/// Checks an id. `kind` is used in the error, for example "owner", "candidate" or "instance".
pub fn id(kind: &str, id: &str) -> Result<(), Refusal> {
    check_length(Reason::IdInvalid, format_args!("the {kind} id"), id, 1, ID_BYTES_MAX)
}

/// Checks an id that may be empty.
pub fn optional_id(kind: &str, id: &str) -> Result<(), Refusal> {
    check_length(Reason::IdInvalid, format_args!("the {kind} id"), id, 0, ID_BYTES_MAX)
}

/// Checks a name, id, zone or host that is about to be stored. Those that are stored already stay usable
/// for reading and removal, so the checks above allow control characters.
pub fn printable(reason: Reason, field: &str, text: &str) -> Result<(), Refusal> {
    if !text.contains(char::is_control) {
        return Ok(());
    }
    Err(Refusal::new(reason, format!("{field} must not contain control characters, got {text:?}")))
}

/// Does [`printable`] for the names of labels, and for the host among their values.
pub fn printable_labels(labels: &BTreeMap<String, String>) -> Result<(), Refusal> {
    labels.keys().try_for_each(|name| printable(Reason::LabelsInvalid, "a label name", name))?;
    labels.get("host").map_or(Ok(()), |host| printable(Reason::LabelsInvalid, "the label `host`", host))
}

/// Checks free text given by a person.
pub fn note(note: &str) -> Result<(), Refusal> {
    check_length(Reason::Invalid, "the reason", note, 0, NOTE_BYTES_MAX)
}

/// Checks up to `count_max` names of one host.
pub fn hosts(names: &[String], count_max: usize) -> Result<(), Refusal> {
    if names.len() > count_max {
        let text = format!("a host can have at most {count_max} names here, got {}", names.len());
        return Err(Refusal::new(Reason::Invalid, text));
    }
    names.iter().try_for_each(|name| host(name).and_then(|()| printable(Reason::Invalid, "the host", name)))
}

/// Checks the host name of a process, which may be empty.
pub fn host(host: &str) -> Result<(), Refusal> {
    check_length(Reason::Invalid, "the host", host, 0, LABEL_BYTES_MAX)
}

pub fn labels(labels: &BTreeMap<String, String>) -> Result<(), Refusal> {
    if labels.len() > LABELS_MAX {
        let text = format!("at most {LABELS_MAX} labels are allowed, got {}", labels.len());
        return Err(Refusal::new(Reason::LabelsInvalid, text));
    }

    for (name, value) in labels {
        check_length(Reason::LabelsInvalid, "a label name", name, 1, LABEL_BYTES_MAX)?;
        check_length(Reason::LabelsInvalid, "a label value", value, 0, LABEL_BYTES_MAX)?;
    }
    Ok(())
}

/// Checks a TTL in seconds. The store raises a TTL below the cluster's minimum.
pub fn ttl_s(ttl_s: i64) -> Result<(), Refusal> {
    if (1..=TTL_S_MAX).contains(&ttl_s) {
        return Ok(());
    }
    let text = format!("TTL must be between 1 and {TTL_S_MAX} seconds, got {ttl_s}");
    Err(Refusal::new(Reason::TtlOutOfRange, text))
}

/// Checks that a call names a session.
pub fn session(session: SessionId) -> Result<(), Refusal> {
    if session != SessionId::NONE {
        return Ok(());
    }
    Err(Refusal::new(Reason::Invalid, "a session id is required; open a session first"))
}

fn check_length(
    reason: Reason,
    field: impl Display,
    text: &str,
    min: usize,
    max: usize,
) -> Result<(), Refusal> {
    if (min..=max).contains(&text.len()) {
        return Ok(());
    }
    Err(Refusal::new(reason, format!("{field} must be {min} to {max} bytes long, got {}", text.len())))
}
