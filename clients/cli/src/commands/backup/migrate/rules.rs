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
        let is_unsupported = matches!(&error, Error::Refused { code, text, .. }
            if *code == Code::Unimplemented || text.contains("upgrade all members"));
        if is_unsupported {
            return CopyError::Skipped(format!(
                "{subject} were not copied, because the target does not support them"
            ));
        }

        let failure = Failure::from(error);
        let text = format!("cannot copy {subject} to the target: {failure}");
        CopyError::Failed(failure.with_message(text))
    }
}
