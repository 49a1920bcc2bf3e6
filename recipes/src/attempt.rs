//! The result of one round of a compare-and-swap loop.

/// Result of one attempt to read a state and act on it.
pub enum Attempt<T> {
    Done(T),
    /// The state may have changed and must be read again.
    Retry,
}

impl<T> Attempt<T> {
    pub fn map<U>(self, convert: impl FnOnce(T) -> U) -> Attempt<U> {
        match self {
            Attempt::Done(value) => Attempt::Done(convert(value)),
            Attempt::Retry => Attempt::Retry,
        }
    }
}
