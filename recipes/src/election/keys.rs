//! Builds and parses the keys of an election. Their layout is a public contract
//! (docs/reference/key-layout.md).

use crate::key::ROOT;
use crate::numbers::{Epoch, SessionId};

/// Builds the keys of one election.
#[derive(Clone, Debug)]
pub(super) struct Keys {
    name: String,
}

/// The role of one of an election's keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyRole {
    /// The latest term, current or ended.
    LatestTerm,
    /// Holder key of a term, attached to the leader's session.
    Leader(Epoch),
    /// An ended term.
    PastTerm(Epoch),
    /// A waiting candidate, attached to its session.
    Candidate {
        id: String,
        session: SessionId,
    },
    /// The switchover in progress.
    Handover,
    /// A completed switchover.
    Transfer(String),
    Timer(Timer),
    /// Records the epoch after which the settling period started.
    Settling,
    /// An untracked leader has not been notified yet that it was deposed.
    Deposed,
}

impl KeyRole {
    /// Parses the segments after the election's name.
    pub(crate) fn parse(role: &[&str]) -> Option<KeyRole> {
        Some(match role {
            ["term", "now"] => KeyRole::LatestTerm,
            ["term", "leader", epoch] => KeyRole::Leader(Epoch(epoch.parse().ok()?)),
            ["term", "past", epoch] => KeyRole::PastTerm(Epoch(epoch.parse().ok()?)),
            ["candidate", id, session] => {
                KeyRole::Candidate { id: (*id).to_owned(), session: SessionId::from_segment(session)? }
            }
            ["handover"] => KeyRole::Handover,
            ["transfer", id] => KeyRole::Transfer((*id).to_owned()),
            ["timer", segment] => {
                KeyRole::Timer(Timer::ALL.into_iter().find(|timer| timer.as_str() == *segment)?)
            }
            ["settling"] => KeyRole::Settling,
            ["deposed", _, _] => KeyRole::Deposed,
            _ => return None,
        })
    }
}

/// Periods, each a key on a lease of its own that exists until the period ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Timer {
    /// No election after a leader was lost.
    Delay,
    /// Wait for better candidates after a vacancy.
    Settle,
    /// The leader cannot be preempted.
    Tenure,
    /// Time that the leader has to hand over.
    Deadline,
    /// The barrier of a revoked term: no election while its leader may still be working.
    Revocation,
    /// The lock delay starts once the barrier is gone. This key has no lease.
    DelayPending,
    /// No election after a recovery, while a leader that the recovered data lacks may be working.
    Recovery,
}

impl Timer {
    pub(super) const ALL: [Timer; 7] = [
        Timer::Delay,
        Timer::Settle,
        Timer::Tenure,
        Timer::Deadline,
        Timer::Revocation,
        Timer::DelayPending,
        Timer::Recovery,
    ];

    pub(super) fn as_str(self) -> &'static str {
        match self {
            Timer::Delay => "delay",
            Timer::Settle => "settle",
            Timer::Tenure => "tenure",
            Timer::Deadline => "deadline",
            Timer::Revocation => "revocation",
            Timer::DelayPending => "delay-pending",
            Timer::Recovery => "recovery",
        }
    }
}

impl Keys {
    pub(super) fn new(name: &str) -> Keys {
        Keys { name: name.to_owned() }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Returns the policy's key. It is outside the election's other keys, so that one range lists
    /// all elections.
    pub(super) fn policy(&self) -> Vec<u8> {
        ROOT.key(&["elections", &self.name])
    }

    pub(super) fn latest_term(&self) -> Vec<u8> {
        self.key(&["term", "now"])
    }

    pub(super) fn leader(&self, epoch: Epoch) -> Vec<u8> {
        self.key(&["term", "leader", &format_epoch(epoch)])
    }

    pub(super) fn past_term(&self, epoch: Epoch) -> Vec<u8> {
        self.key(&["term", "past", &format_epoch(epoch)])
    }

    pub(super) fn candidate(&self, id: &str, session: SessionId) -> Vec<u8> {
        self.key(&["candidate", id, session.segment().as_str()])
    }

    /// Returns the key that marks an untracked leader as deposed until the leader has been
    /// notified.
    pub(super) fn deposed(&self, id: &str, session: SessionId) -> Vec<u8> {
        self.key(&["deposed", id, session.segment().as_str()])
    }

    pub(super) fn handover(&self) -> Vec<u8> {
        self.key(&["handover"])
    }

    pub(super) fn transfer(&self, id: &str) -> Vec<u8> {
        self.key(&["transfer", id])
    }

    pub(super) fn timer(&self, timer: Timer) -> Vec<u8> {
        self.key(&["timer", timer.as_str()])
    }

    pub(super) fn settling(&self) -> Vec<u8> {
        self.key(&["settling"])
    }

    pub(super) fn all(&self) -> (Vec<u8>, Vec<u8>) {
        self.below(&[])
    }

    /// Returns the range that observers watch. It contains no candidates.
    pub(super) fn terms(&self) -> (Vec<u8>, Vec<u8>) {
        self.below(&["term"])
    }

    pub(super) fn leaders(&self) -> (Vec<u8>, Vec<u8>) {
        self.below(&["term", "leader"])
    }

    pub(super) fn past_terms(&self) -> (Vec<u8>, Vec<u8>) {
        self.below(&["term", "past"])
    }

    pub(super) fn candidates(&self) -> (Vec<u8>, Vec<u8>) {
        self.below(&["candidate"])
    }

    pub(super) fn transfers(&self) -> (Vec<u8>, Vec<u8>) {
        self.below(&["transfer"])
    }

    pub(super) fn timers(&self) -> (Vec<u8>, Vec<u8>) {
        self.below(&["timer"])
    }

    /// Parses a key. Returns `None` for other elections' keys and for keys without a role.
    pub(super) fn parse_role(&self, key: &[u8]) -> Option<KeyRole> {
        ROOT.parse(key, |segments| {
            let ["election", name, rest @ ..] = segments else { return None };
            KeyRole::parse(rest).filter(|_| *name == self.name)
        })
    }

    fn key(&self, rest: &[&str]) -> Vec<u8> {
        let mut segments = vec!["election", &self.name];
        segments.extend(rest);
        ROOT.key(&segments)
    }

    fn below(&self, rest: &[&str]) -> (Vec<u8>, Vec<u8>) {
        let mut segments = vec!["election", &self.name];
        segments.extend(rest);
        ROOT.below(&segments)
    }
}

/// Formats an epoch with a fixed width, so that key order equals numeric order.
fn format_epoch(epoch: Epoch) -> String {
    format!("{:019}", epoch.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_parse_back_to_their_roles() {
        let keys = Keys::new("db/main");
        let candidate = KeyRole::Candidate { id: "n/1".into(), session: SessionId(-7) };

        for (key, role) in [
            (keys.latest_term(), KeyRole::LatestTerm),
            (keys.leader(Epoch(12)), KeyRole::Leader(Epoch(12))),
            (keys.past_term(Epoch(3)), KeyRole::PastTerm(Epoch(3))),
            (keys.candidate("n/1", SessionId(-7)), candidate),
            (keys.handover(), KeyRole::Handover),
            (keys.transfer("t"), KeyRole::Transfer("t".into())),
            (keys.timer(Timer::Deadline), KeyRole::Timer(Timer::Deadline)),
            (keys.settling(), KeyRole::Settling),
        ] {
            assert_eq!(keys.parse_role(&key), Some(role));
            let (from, to) = keys.all();
            assert!((from..to).contains(&key));
        }

        assert_eq!(keys.parse_role(&Keys::new("db").latest_term()), None);
        assert_eq!(keys.parse_role(&keys.policy()), None);
    }
}
