//! The tree of etcd's v2 API, on ordinary keys below `/_tenure/v2/`.
//!
//! | key               | lease   | content                                                   |
//! |-------------------|---------|-----------------------------------------------------------|
//! | `keys/<path>/`    | none    | a file or directory; its parents always exist             |
//! | `mortal/<path>/`  | none    | exists if the node has a TTL                              |
//! | `timer/<path>/`   | the TTL | the node is due once this key is gone                     |
//! | `removal`         | none    | the action and path of the latest removal, for watchers   |
//! | `sequence`        | none    | the name of the latest in-order key                       |
//!
//! Because of the final slash, a node and everything below it form one prefix. Each event is one
//! transaction, so an index is a revision. This includes an expiry: a lease ends only the timer,
//! and [`expire`] then removes the node with its descendants.

mod node;
mod path;
mod read;
mod wait;
mod write;

pub use node::{Action, Event, Node, format_time};
pub use path::Path;
pub use read::get;
pub use wait::Watcher;
pub use write::{Condition, Write, expire, expiry, write};

use tenure_recipes::Failure;

/// The reasons for which the tree refuses a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Conflict {
    NotFound,
    CompareFailed,
    NotFile,
    NotDirectory,
    Exists,
    RootReadOnly,
    NotEmpty,
    HistoryCleared,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// The request does not fit the tree at revision `index`. `cause` has etcd's text.
    Refused {
        conflict: Conflict,
        cause: String,
        index: i64,
    },
    /// A listing exceeds the caller's limit.
    TooLarge,
    Failed(Failure),
}

impl Conflict {
    fn at(self, cause: impl ToString, index: i64) -> Error {
        Error::Refused { conflict: self, cause: cause.to_string(), index }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Error {
        Error::Failed(failure)
    }
}
