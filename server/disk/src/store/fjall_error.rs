//! Describes fjall's errors for operators. Their own text is a dump of Rust types.

/// Returns the cause of `error`, for use after "cannot ...:".
pub(super) fn describe(error: &fjall::Error) -> String {
    match error {
        fjall::Error::Io(error) | fjall::Error::Storage(fjall::LsmError::Io(error)) => error.to_string(),
        // fjall does not keep the operating system's error.
        fjall::Error::Poisoned => "a write to the disk has failed".to_owned(),
        error => format!("the storage engine reports {error:?}"),
    }
}
