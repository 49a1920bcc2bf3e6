//! Lets a subcommand that reads several kinds of objects go on without those that its user may not
//! read. Locks, elections and services of the same name have separate permissions.

use crate::failure::Failure;

/// The reads of one subcommand that were refused.
#[derive(Default)]
pub struct Denials {
    kinds: Vec<&'static str>,
    first: Option<Failure>,
    is_any_permitted: bool,
}

impl Denials {
    /// Returns the result of reading an object of this kind, or `None` if the read was refused.
    /// Records the outcome for [`Denials::finish`].
    pub fn permit<T>(&mut self, kind: &'static str, read: Result<T, Failure>) -> Result<Option<T>, Failure> {
        match read {
            Ok(value) => {
                self.is_any_permitted = true;
                Ok(Some(value))
            }
            Err(failure) if failure.is_denied() => {
                self.kinds.push(kind);
                self.first.get_or_insert(failure);
                Ok(None)
            }
            Err(failure) => Err(failure),
        }
    }

    /// Returns the refused kinds as in `election or service`, or `None` if there are none. Fails if
    /// every read was refused.
    pub fn finish(self) -> Result<Option<String>, Failure> {
        match self.first {
            None => Ok(None),
            Some(_) if self.is_any_permitted => Ok(Some(self.kinds.join(" or "))),
            Some(failure) => Err(failure),
        }
    }
}
