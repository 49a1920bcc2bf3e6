//! Current and former members. The set follows the log's membership entries. Each member publishes
//! its own name and client addresses.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message;
use tenure_proto::internal::{MemberPublish, MemoryQuota, StoredMember};

use crate::change::Write;
use crate::stored;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Member {
    pub id: u64,
    /// Empty until the member has started.
    pub name: String,
    pub peer_urls: Vec<String>,
    pub client_urls: Vec<String>,
    /// Added as a learner and not promoted yet. False for a voter that is still catching up.
    pub is_learner: bool,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Members {
    members: BTreeMap<u64, Member>,
    /// Ids of removed members, which are never accepted again, even at the same URLs. There are few
    /// enough to keep them all.
    removed: BTreeSet<u64>,
    /// The figures of the members that have published them.
    memory: BTreeMap<u64, MemoryQuota>,
    /// The limit of memory that follows from them, with any grace. Every applied batch reads it.
    memory_bytes_max: Option<u64>,
}

impl Members {
    pub fn get(&self, id: u64) -> Option<&Member> {
        self.members.get(&id)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    /// Returns the removed ids in ascending order.
    pub fn removed(&self) -> impl Iterator<Item = u64> {
        self.removed.iter().copied()
    }

    pub fn is_removed(&self, id: u64) -> bool {
        self.removed.contains(&id)
    }

    pub fn published_memory(&self, id: u64) -> Option<MemoryQuota> {
        self.memory.get(&id).copied()
    }

    /// Returns the memory up to which the cluster accepts data, or `None` if it has no limit.
    pub fn memory_bytes_max(&self) -> Option<u64> {
        self.memory_bytes_max
    }

    /// Returns the limit of memory that a majority of the voters meets, without any grace.
    pub fn memory_limit(&self) -> Option<u64> {
        self.met_by_majority(|quota| quota.limit_bytes)
    }

    /// Returns the greatest figure that a majority of the voters meets. One without figures meets any.
    fn met_by_majority(&self, figure: impl Fn(&MemoryQuota) -> u64) -> Option<u64> {
        let voters = self.iter().filter(|member| !member.is_learner);
        let mut figures: Vec<u64> =
            voters.map(|voter| self.memory.get(&voter.id).map_or(u64::MAX, &figure)).collect();
        figures.sort_unstable_by(|one, other| other.cmp(one));
        figures.get(figures.len() / 2).copied().filter(|figure| *figure < u64::MAX)
    }

    fn update_memory_bytes_max(&mut self) {
        self.memory_bytes_max = self.met_by_majority(|quota| quota.limit_bytes.max(quota.grace_bytes));
    }

    /// Replaces the membership. Remaining members keep their published names and client URLs; the
    /// others are recorded as removed.
    pub(crate) fn replace(&mut self, members: Vec<Member>) -> Vec<Write> {
        let mut next = BTreeMap::new();
        for mut member in members {
            if let Some(existing) = self.members.get(&member.id) {
                member.name = existing.name.clone();
                member.client_urls = existing.client_urls.clone();
            }
            next.insert(member.id, member);
        }
        let previous = std::mem::replace(&mut self.members, next);

        let mut writes = Vec::new();
        for id in previous.into_keys().filter(|id| !self.members.contains_key(id)) {
            self.removed.insert(id);
            self.memory.remove(&id);
            writes.push(Write::Meta { key: stored::member_key(id), value: None });
            writes.push(Write::Meta { key: stored::removed_key(id), value: Some(Bytes::new()) });
        }
        self.update_memory_bytes_max();
        writes.extend(self.members.values().map(|member| self.write(member)));
        writes
    }

    /// Stores a member's name, client URLs and memory. Returns `None` if the member is unknown.
    pub(crate) fn publish(&mut self, publish: &MemberPublish) -> Option<Write> {
        let member = self.members.get_mut(&publish.id)?;
        member.name = publish.name.clone();
        member.client_urls = publish.client_urls.clone();

        self.memory
            .extend(publish.memory.filter(|quota| quota.limit_bytes > 0).map(|quota| (publish.id, quota)));
        self.update_memory_bytes_max();
        Some(self.write(self.get(publish.id)?))
    }

    pub(crate) fn restore_removed(&mut self, id: u64) {
        self.removed.insert(id);
    }

    pub(crate) fn restore(&mut self, stored: StoredMember) {
        let StoredMember { id, name, client_urls, peer_urls, is_learner, .. } = stored;
        self.members.insert(id, Member { id, name, peer_urls, client_urls, is_learner });

        let (limit_bytes, grace_bytes) = (stored.memory_limit_bytes, stored.memory_grace_bytes);
        self.memory.extend((limit_bytes > 0).then_some((id, MemoryQuota { limit_bytes, grace_bytes })));
        self.update_memory_bytes_max();
    }

    /// Returns the write that persists a member.
    fn write(&self, member: &Member) -> Write {
        let Member { id, name, peer_urls, client_urls, is_learner } = member.clone();
        let MemoryQuota { limit_bytes: memory_limit_bytes, grace_bytes: memory_grace_bytes } =
            self.published_memory(id).unwrap_or_default();
        let stored = StoredMember {
            id,
            name,
            client_urls,
            peer_urls,
            is_learner,
            memory_limit_bytes,
            memory_grace_bytes,
        };
        Write::Meta { key: stored::member_key(id), value: Some(Bytes::from(stored.encode_to_vec())) }
    }
}
