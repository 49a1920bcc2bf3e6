//! Builds and parses the keys of a lock. Their layout is a public contract (docs/reference/key-layout.md).

pub use crate::key::hexadecimal;

use tenure_proto::tenure::v1::{LockHolder, LockHolderId};

use crate::key::ROOT;
use crate::numbers::{HasSession, SessionId};

/// Identity of an acquisition: a session, and an id that the client chose within it.
///
/// Beside a token, an owner may be incomplete: session 0 or an empty id then matches any.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Owner {
    pub session: SessionId,
    pub id: String,
}

impl Owner {
    pub(super) fn is_complete(&self) -> bool {
        self.session != SessionId::NONE && !self.id.is_empty()
    }

    /// Returns whether a holder agrees with each field that is set.
    pub(super) fn matches(&self, holder: &Owner) -> bool {
        self.session.selects(holder.session) && (self.id.is_empty() || self.id == holder.id)
    }
}

impl From<&LockHolderId> for Owner {
    fn from(holder: &LockHolderId) -> Owner {
        Owner { session: holder.session(), id: holder.owner.clone() }
    }
}

impl From<&LockHolder> for Owner {
    fn from(holder: &LockHolder) -> Owner {
        Owner { session: holder.session(), id: holder.owner_id.clone() }
    }
}

/// Builds the keys of one lock.
#[derive(Clone, Copy)]
pub struct Keys<'a> {
    name: &'a str,
}

/// The role of one of a lock's keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    State,
    Holder { owner: Owner, upgraded: bool },
    Mark(Owner),
    Queued { number: String, owner: Owner },
    Place(Owner),
    Broken(Owner),
    Revoked(Owner),
    Delay,
    Policy,
}

/// First segment of all lock keys.
pub const KIND: &str = "lock";

/// Values of the `upgraded` parameter, which selects one of an owner's two holder keys. A grant
/// starts on the original key, and each upgrade moves it to the other one to give it a new token.
pub const ORIGINAL: bool = false;
pub(crate) const UPGRADED: bool = true;

impl<'a> Keys<'a> {
    pub fn new(name: &'a str) -> Keys<'a> {
        Keys { name }
    }

    pub(super) fn name(&self) -> &'a str {
        self.name
    }

    pub fn state(&self) -> Vec<u8> {
        ROOT.key(&[KIND, self.name, "state"])
    }

    pub fn delay(&self) -> Vec<u8> {
        ROOT.key(&[KIND, self.name, "delay"])
    }

    pub fn policy(&self) -> Vec<u8> {
        ROOT.key(&[KIND, self.name, "policy"])
    }

    /// Returns the key whose version counts the waiters that have joined under the current policy.
    pub fn joins(&self) -> Vec<u8> {
        ROOT.key(&[KIND, self.name, "joins"])
    }

    /// Returns the key of a grant. The key's creation revision is the fencing token.
    ///
    /// `upgraded` selects one of the owner's two holder keys. Each upgrade moves the grant to the
    /// other key to give it a new token.
    pub fn holder(&self, owner: &Owner, upgraded: bool) -> Vec<u8> {
        self.owner_key(if upgraded { "upgraded" } else { "holder" }, owner)
    }

    /// Returns the mark key of a non-exclusive holder. The mark has no lease, so a mark without a
    /// holder key reveals a lost holder.
    pub fn mark(&self, owner: &Owner) -> Vec<u8> {
        self.owner_key("mark", owner)
    }

    /// Returns the key that stores a waiter's position in the queue.
    pub fn place(&self, owner: &Owner) -> Vec<u8> {
        self.owner_key("place", owner)
    }

    /// Returns the key that records why an operator broke the owner's grant.
    pub fn broken(&self, owner: &Owner) -> Vec<u8> {
        self.owner_key("ended", owner)
    }

    /// Returns the barrier key that blocks successors after the owner's grant was revoked.
    pub fn revoked(&self, owner: &Owner) -> Vec<u8> {
        self.owner_key("revoked", owner)
    }

    pub fn all_revoked(&self) -> (Vec<u8>, Vec<u8>) {
        ROOT.below(&[KIND, self.name, "revoked"])
    }

    pub fn queued(&self, number: &str, owner: &Owner) -> Vec<u8> {
        ROOT.key(&[KIND, self.name, "queue", number, owner.session.segment().as_str(), &owner.id])
    }

    /// Returns the key prefix of the waiters at queue position `number`.
    pub fn queue_at(&self, number: &str) -> Vec<u8> {
        ROOT.key(&[KIND, self.name, "queue", number])
    }

    /// Returns the key range of the queue from this number on.
    pub fn queue_from(&self, number: &str) -> (Vec<u8>, Vec<u8>) {
        let (_, end) = ROOT.below(&[KIND, self.name, "queue"]);
        (self.queue_at(number), end)
    }

    pub fn holders(&self, upgraded: bool) -> (Vec<u8>, Vec<u8>) {
        ROOT.below(&[KIND, self.name, if upgraded { "upgraded" } else { "holder" }])
    }

    pub fn marks(&self) -> (Vec<u8>, Vec<u8>) {
        ROOT.below(&[KIND, self.name, "mark"])
    }

    fn owner_key(&self, kind: &str, owner: &Owner) -> Vec<u8> {
        ROOT.key(&[KIND, self.name, kind, owner.session.segment().as_str(), &owner.id])
    }
}

/// Parses a key into the lock's name and the key's role; `None` if it is not a lock key, and for
/// [`Keys::joins`], which describes no state of the lock.
pub fn part(key: &[u8]) -> Option<(String, Part)> {
    ROOT.parse(key, |segments| {
        let [KIND, name, ref role @ ..] = *segments else { return None };
        Some((name.to_owned(), Part::parse(role)?))
    })
}

/// Returns the segment that follows the name in a lock's key, such as `holder`. Unlike [`part`], it decodes
/// nothing, so it suits code that runs for every change.
pub fn role(key: &[u8]) -> Option<&[u8]> {
    let path = key.strip_prefix(ROOT.as_bytes())?.strip_prefix(KIND.as_bytes())?.strip_prefix(b"/")?;
    let name_end = memchr::memchr(b'/', path)?;
    path[name_end + 1..].split(|byte| *byte == b'/').next()
}

impl Part {
    /// Parses the segments after the lock's name.
    pub(crate) fn parse(role: &[&str]) -> Option<Part> {
        Some(match *role {
            ["state"] => Part::State,
            ["delay"] => Part::Delay,
            ["policy"] => Part::Policy,
            ["holder", session, id] => Part::Holder { owner: parse_owner(session, id)?, upgraded: false },
            ["upgraded", session, id] => Part::Holder { owner: parse_owner(session, id)?, upgraded: true },
            ["mark", session, id] => Part::Mark(parse_owner(session, id)?),
            ["place", session, id] => Part::Place(parse_owner(session, id)?),
            ["ended", session, id] => Part::Broken(parse_owner(session, id)?),
            ["revoked", session, id] => Part::Revoked(parse_owner(session, id)?),
            ["queue", number, session, id] => {
                Part::Queued { number: number.to_owned(), owner: parse_owner(session, id)? }
            }
            _ => return None,
        })
    }
}

fn parse_owner(session: &str, id: &str) -> Option<Owner> {
    Some(Owner { session: SessionId::from_segment(session)?, id: id.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_parse_back_to_their_roles() {
        let keys = Keys::new("jobs/nightly");
        let owner = Owner { session: SessionId(-7), id: "a/b%".into() };
        let number = hexadecimal(812);
        let queued = Part::Queued { number: number.clone(), owner: owner.clone() };

        for (key, expected) in [
            (keys.state(), Part::State),
            (keys.delay(), Part::Delay),
            (keys.policy(), Part::Policy),
            (keys.holder(&owner, ORIGINAL), Part::Holder { owner: owner.clone(), upgraded: false }),
            (keys.holder(&owner, UPGRADED), Part::Holder { owner: owner.clone(), upgraded: true }),
            (keys.mark(&owner), Part::Mark(owner.clone())),
            (keys.place(&owner), Part::Place(owner.clone())),
            (keys.broken(&owner), Part::Broken(owner.clone())),
            (keys.revoked(&owner), Part::Revoked(owner.clone())),
            (keys.queued(&number, &owner), queued),
        ] {
            assert_eq!(part(&key), Some(("jobs/nightly".to_owned(), expected)));
        }

        assert_eq!(part(b"/_tenure/lock/a/queue/1"), None);
        assert_eq!(part(b"/_tenure/election/a/state"), None);
    }

    #[test]
    fn queue_keys_sort_by_number() {
        let keys = Keys::new("a");
        let owner = Owner { session: SessionId(1), id: "x".into() };
        let key = |number: i64| keys.queued(&hexadecimal(number), &owner);
        let (from, to) = keys.queue_from(&hexadecimal(16));

        assert!(
            key(15) < from
                && from < key(16)
                && key(16) < key(255)
                && key(255) < key(i64::MAX)
                && key(i64::MAX) < to
        );
    }
}
