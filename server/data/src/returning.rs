//! Decides whether a member with data may return to its cluster. It may not if its directory is a
//! copy of a running member's, or if a recovery has replaced the cluster.
//!
//! The member queries its own address and its peers before it listens, so a response with its own
//! identity comes from another process. Silence proves nothing, and lets it start.

use prost::Message;
use tenure_disk::store::Store;
use tenure_proto::internal::{ClusterDescription, StoredMember, Timeline};
use tenure_state::{Fatal, stored};

use crate::bootstrap::Bootstrap;
use crate::data_dir::Identity;
use crate::founding::Response;
use crate::ids::{ClusterId, MemberId};
use crate::load;
use crate::recovery::{replaces, supersedes};
use crate::urls::Address;

/// A member with data, before it takes part in Raft again.
#[derive(Clone, Debug)]
pub struct Returning {
    pub cluster: ClusterId,
    pub member: MemberId,
    /// `None` in a directory of a version before 0.2.0.
    pub incarnation: Option<u64>,
    /// The members in its store, and the log index as of which they are listed.
    pub members: Vec<StoredMember>,
    pub applied: u64,
    /// The cluster that its flags describe, if they are set and valid.
    pub flags: Option<Bootstrap>,
    pub timeline: Option<Timeline>,
}

/// The reason why a member must not return.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The same member already runs at this address.
    Original(Address),
    /// The flags list the owner of the directory as another member, with this name.
    Owner(String),
    /// A recovered cluster has replaced this one.
    Successor,
}

impl Returning {
    /// Reads the members from the store, which may lack the latest changes after a crash.
    pub fn read(
        identity: &Identity,
        incarnation: Option<u64>,
        flags: Option<Bootstrap>,
        timeline: Option<Timeline>,
        store: &Store,
    ) -> Result<Returning, Fatal> {
        let decoded =
            store.meta(&[stored::MEMBER])?.into_iter().map(|(_, value)| StoredMember::decode(value));
        let members: Result<Vec<_>, _> = decoded.collect();
        let mut members = members.map_err(|error| Fatal(format!("cannot decode a member: {error}")))?;
        if members.iter().all(|member| member.id != identity.member.0) {
            members = identity.first_member_list();
        }

        let applied = load::applied(store)?.position.unwrap_or_default().index;
        Ok(Returning {
            cluster: identity.cluster,
            member: identity.member,
            incarnation,
            members,
            applied,
            flags,
            timeline,
        })
    }

    /// Returns the addresses to query. Query again until the result no longer grows.
    pub fn addresses(&self, responses: &[Response]) -> Vec<Address> {
        let home = self.home(responses);
        let mut addresses: Vec<_> =
            self.members.iter().map(|member| Address::parse(&member.peer_urls)).collect();

        // The original of a member that is listed at localhost is found only through the flags.
        if self.is_away_from(&home) {
            addresses.extend(self.flags.iter().flat_map(Bootstrap::addresses));
        }
        addresses.push(home);
        addresses
    }

    /// Returns `None` if the member may start.
    pub fn obstacle(&self, responses: &[Response]) -> Option<Obstacle> {
        // Of two processes with one identity, the one at the listed address is the original.
        let home = self.home(responses);
        let mut twins = responses
            .iter()
            .filter(|response| is_twin(&response.description, self.cluster, self.member, self.incarnation));
        if let Some(twin) = twins.find(|twin| twin.address == home || self.is_away_from(&home)) {
            return Some(Obstacle::Original(twin.address.clone()));
        }

        if responses.iter().any(|response| self.is_successor(response)) {
            return Some(Obstacle::Successor);
        }
        self.other_owner(&home).map(Obstacle::Owner)
    }

    /// Returns this member's address in the newest list, because it may have moved since.
    fn home(&self, responses: &[Response]) -> Address {
        let descriptions = responses.iter().map(|response| &response.description);
        let lists = descriptions
            .filter(|description| description.cluster == self.cluster.0)
            .map(|description| (description.applied, &description.members))
            .chain([(self.applied, &self.members)]);

        let entries = lists.filter_map(|(applied, members)| Some((applied, self.entry_in(members)?)));
        let newest = entries.max_by_key(|(applied, _)| *applied);
        Address::parse(newest.map_or(&[][..], |(_, entry)| &entry.peer_urls))
    }

    fn entry_in<'a>(&self, members: &'a [StoredMember]) -> Option<&'a StoredMember> {
        members.iter().find(|member| member.id == self.member.0)
    }

    fn is_away_from(&self, home: &Address) -> bool {
        self.flags.as_ref().is_some_and(|flags| !flags.address().overlaps(home))
    }

    fn is_successor(&self, response: &Response) -> bool {
        let Response { address, description } = response;
        let peer = self.members.iter().find(|member| Address::parse(&member.peer_urls) == *address);

        peer.zip(description.timeline.as_ref()).is_some_and(|(peer, timeline)| {
            replaces(timeline, MemberId(description.member), self.cluster, MemberId(peer.id), Some(address))
                || supersedes(timeline, self.timeline.as_ref())
        })
    }

    /// Returns the stored name if the flags list it at `home`, and give this process another one.
    fn other_owner(&self, home: &Address) -> Option<String> {
        let name = &self.entry_in(&self.members)?.name;
        let listed = Address(self.flags.as_ref()?.members.get(name)?.clone());
        (self.is_away_from(home) && listed.overlaps(home)).then(|| name.clone())
    }
}

/// Compares the incarnation too, because unrelated servers with equal flags have equal ids.
pub fn is_twin(
    other: &ClusterDescription,
    cluster: ClusterId,
    member: MemberId,
    incarnation: Option<u64>,
) -> bool {
    (other.cluster, other.member) == (cluster.0, member.0)
        && other.incarnations.get(&other.member).is_some_and(|theirs| Some(*theirs) == incarnation)
}
