//! Reasons why a store did not respond.

use std::fmt;

/// A missing response: its machine-readable cause, and a one-line message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outage {
    pub cause: Cause,
    text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    NoLeader,
    LeaderChanged,
    /// Too few members responded in time.
    NoQuorum,
    /// The cluster is overloaded, or too many clients change the same keys.
    Overloaded,
    /// The member is stopping.
    Stopping,
}

impl From<Cause> for Outage {
    fn from(cause: Cause) -> Outage {
        let text = match cause {
            Cause::NoLeader => "the cluster has no known leader; retry on this or another member",
            Cause::LeaderChanged => "the leader changed during the request; retry",
            Cause::NoQuorum => "the cluster did not respond in time; retry on this or another member",
            Cause::Overloaded => "the cluster is overloaded; retry shortly",
            Cause::Stopping => "this member is stopping; retry on another member",
        };
        Outage { cause, text: text.to_owned() }
    }
}

impl Outage {
    pub fn new(cause: Cause, text: impl Into<String>) -> Outage {
        Outage { cause, text: text.into() }
    }
}

impl fmt::Display for Outage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}
