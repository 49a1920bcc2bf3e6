//! The one account of what the source has and the target lacks. The last line and the exit code
//! follow from it alone.

use crate::failure::Failure;
use crate::output::{self, warn};

/// A difference that remains although the target has the source's v3 keys of one revision.
#[derive(Clone)]
pub enum Gap {
    /// A client still writes this key at the source, or renews its lease.
    Writer(String),
    /// The source has or may have v2 keys that were not copied. They are not required if the
    /// operator has excluded them, or if nothing suggests that any exist.
    V2Keys { reason: String, are_required: bool },
    /// Something other than keys that the two sides cannot exchange, such as passwords.
    Omitted(String),
}

/// Prints the last line. Fails if clients that move now would miss keys or, at a cutover, would act
/// beside a client of the source.
pub fn conclude(gaps: &[Gap], revision: i64, is_cutover: bool) -> Result<(), Failure> {
    let mut writer = None;
    let mut v2_keys = None;
    let mut omissions = Vec::new();
    for gap in gaps {
        match gap {
            Gap::Writer(key) => writer = writer.or(Some(key)),
            Gap::V2Keys { reason, are_required } => v2_keys = Some((reason, *are_required)),
            Gap::Omitted(subject) => omissions.push(subject.as_str()),
        }
    }

    let mut verdict = match writer {
        Some(key) if is_cutover => {
            return Err(Failure::failed(format!(
                "the source is still being written to (first key: {key}); stop all writers, including those \
                 that only renew a lease or TTL, and rerun with --again"
            )));
        }
        Some(key) => {
            warn(&format!(
                "the source has changed since the copy (first key: {key}); rerun with --again before a cutover"
            ));
            format!("the target matches revision {revision} of the source")
        }
        None if v2_keys.is_some() => "the v3 data agrees".to_owned(),
        None => "both sides agree".to_owned(),
    };

    if !omissions.is_empty() {
        verdict = format!("{verdict}, except for {}", omissions.join(" and "));
    }
    if v2_keys.is_some() {
        verdict.push_str("; the v2 keys were not copied");
    }
    output::print_line(&output::escape(&verdict))?;

    match v2_keys {
        Some((reason, true)) => Err(Failure::failed(format!(
            "the migration is incomplete: {reason}. If no client needs v2 keys, pass --skip-v2"
        ))),
        Some((_, false)) | None => Ok(()),
    }
}
