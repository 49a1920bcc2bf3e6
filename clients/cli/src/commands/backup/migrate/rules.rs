//! The rules that the copies of users and of policies share.

use tenure_client::Error;
use tonic::Code;

use crate::failure::Failure;

/// The treatment of data that the target already has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Existing {
    /// Refuse to start if anything differs from the source.
    Refuse,
    /// Make it equal to the source (`--again`).
    Replace,
    /// Overwrite what differs, but remove nothing (`--keep-others`).
    Merge,
}

/// The reason why users or policies were not copied.
pub enum CopyError {
    /// One side cannot provide or store them. The migration continues without them.
    Skipped(String),
    Failed(Failure),
}

impl From<Failure> for CopyError {
    fn from(failure: Failure) -> CopyError {
        CopyError::Failed(failure)
    }
}

impl CopyError {
    /// Classifies an error of the target, which may be etcd or an earlier release.
    pub fn from_target(subject: &str, error: Error) -> CopyError {
        if is_unsupported(&error) {
            return CopyError::Skipped(format!(
                "{subject} were not copied, because the target does not support them"
            ));
        }

        let failure = Failure::from(error);
        let text = format!("cannot copy {subject} to the target: {failure}");
        CopyError::Failed(failure.with_message(text))
    }
}

/// Returns whether the target lacks a call, or the feature level for it. The other failed
/// preconditions of these calls either have a reason or are etcd's.
fn is_unsupported(error: &Error) -> bool {
    let Error::Refused { code, reason, .. } = error else { return false };
    let lacks_level = *code == Code::FailedPrecondition && reason.is_empty() && error.etcd_error().is_none();
    *code == Code::Unimplemented || lacks_level
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_call_or_feature_level_is_skipped() {
        for (code, reason, text, expected) in [
            (Code::Unimplemented, "", "unknown service", true),
            (Code::FailedPrecondition, "", "tenure: any text about versions", true),
            (Code::FailedPrecondition, "", "etcdserver: role name not found", false),
            (Code::FailedPrecondition, "POLICY_CONFLICT", "upgrade all members", false),
            (Code::PermissionDenied, "", "etcdserver: permission denied", false),
        ] {
            let error = Error::Refused { code, reason: reason.to_owned(), text: text.to_owned() };
            assert_eq!(is_unsupported(&error), expected, "{error:?}");
        }
    }
}
