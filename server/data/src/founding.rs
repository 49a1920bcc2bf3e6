//! Decides what a member without a cluster does, from the responses of the other members. Such a
//! member is empty, or it is a *seed*: it has restored data, or was started with
//! `--force-new-cluster`.
//!
//! The first matching row applies:
//!
//! | the member sees | it does |
//! |---|---|
//! | a quorum at its addresses, of a cluster that does not expect it | refuses |
//! | a quorum that expects it | joins |
//! | a seed with other data or other members; for an empty member, any seed | waits |
//! | a cluster that expects it | joins |
//! | any other cluster, and it has no keys itself | refuses; after `tenure init`, waits |
//! | as a seed: a majority of its members without a cluster, and no equal seed with a lower URL | founds one |
//! | all its members empty, a majority of them willing to found, and none of those with a lower URL | founds one |
//! | anything else | waits |
//!
//! A cluster *expects* a member that it lists and has never seen. It expects a seed only if it began
//! with the same data.
//!
//! A member responds to the others before it queries them. So of two members that can reach each
//! other, at least one sees the other if both know the addresses. [`Search`] covers the case that only
//! the seed does. `tests/model` checks these rules.

mod search;

use std::collections::BTreeSet;
use std::fmt;

use tenure_proto::internal::{ClusterDescription, Node, SeedDescription, StoredMember, Timeline, Vacancy};
use tenure_proto::majority;

use crate::ids::{ClusterId, MemberId};

/// The fingerprint with `--force-new-cluster`, whose members need not have the same data.
pub const FORCED_FINGERPRINT: u64 = 0;
use crate::urls::Address;
pub use search::{INVITERS_MAX, Search};

/// A member without a cluster.
#[derive(Clone, Debug)]
pub struct Candidate {
    pub address: Address,
    /// Members of the cluster that it would found, itself included.
    pub members: Vec<Address>,
    /// Members in `--initial-cluster`.
    pub configured: Vec<Address>,
    /// Members of the cluster that its data comes from.
    pub former: Vec<Address>,
    pub data: Data,
}

/// The content of a candidate's data directory.
#[derive(Clone, Debug)]
pub enum Data {
    Empty,
    Restored {
        fingerprint: u64,
        source: String,
        assigned: Option<Assigned>,
        /// The data is from `tenure init`, so it has no keys.
        is_initial: bool,
    },
    /// The state of a member of `cluster`.
    Forced {
        cluster: ClusterId,
        source: String,
    },
}

/// The ids that a restore by version 0.2.0 or earlier assigned. Other members of that restore may
/// already run under them.
#[derive(Clone, Copy, Debug)]
pub struct Assigned {
    pub cluster: ClusterId,
    pub member: MemberId,
    /// Set if an earlier version has started on the directory.
    pub incarnation: Option<u64>,
}

/// The response of the member at one address.
#[derive(Clone, Debug)]
pub struct Response {
    pub address: Address,
    pub description: ClusterDescription,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Decision {
    /// Found a cluster: a timeline if this member is a seed, and otherwise an empty one.
    Found,
    /// Make the first state of this timeline from the seed.
    Adopt(Timeline),
    /// Enter this cluster with the directory as it is.
    Join(ClusterId),
    /// Stay out of the way of this cluster, which responds at these addresses.
    Refuse(ClusterId, Vec<Address>),
    Wait(Wait),
}

/// The reason why a candidate cannot decide yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wait {
    /// A seed at this address is about to found a cluster.
    Seed(Address),
    /// This seed needs another round, in which it invites its members.
    Inviting,
    /// This empty member may not found a cluster, and sees none.
    Cluster,
    /// The empty member at this address is to found the cluster, or has not agreed to that yet.
    Member(Address),
    /// This empty member gets calls that are meant for a member of this cluster.
    Called(ClusterId),
    /// Not all members are known to be empty. The others are silent, or belong to a cluster.
    AllEmpty {
        silent: Vec<Address>,
        taken: Vec<(Address, ClusterId)>,
    },
    /// This seed is from `tenure init`, but the member at this address has the data of a cluster.
    ExistingData(Address, ClusterId),
    /// The cluster responds only at this address, which is not in its own list.
    Unlisted(Address),
    OtherData {
        address: Address,
        ours: String,
        theirs: String,
    },
    OtherMembers {
        address: Address,
        ours: Vec<Address>,
        theirs: Vec<Address>,
    },
    /// Too few members are free for this seed. The others are silent, or belong to a cluster.
    Majority {
        silent: Vec<Address>,
        taken: Vec<(Address, ClusterId)>,
    },
}

impl Candidate {
    /// Returns whether this is a seed from `tenure init`.
    pub fn is_initial(&self) -> bool {
        matches!(self.data, Data::Restored { is_initial: true, .. })
    }

    /// Returns this member's own response to the others.
    pub fn description(&self) -> ClusterDescription {
        let (fingerprint, source) = match &self.data {
            Data::Empty => return ClusterDescription::default(),
            Data::Restored { fingerprint, source, .. } => (*fingerprint, source.clone()),
            Data::Forced { source, .. } => (0, source.clone()),
        };

        let node = |address: &Address| Node { peer_urls: address.to_strings(), ..Node::default() };
        let seed = SeedDescription { fingerprint, source, members: self.members.iter().map(node).collect() };
        ClusterDescription { seed: Some(seed), ..ClusterDescription::default() }
    }

    /// Returns the addresses to query. They include the voters that `responses` list, because flags
    /// and backups may be out of date. Query again until the result no longer grows.
    pub fn addresses(&self, responses: &[Response]) -> Vec<Address> {
        let known = self.members.iter().chain(&self.configured).chain(&self.former).cloned();
        let listed = responses.iter().flat_map(|response| voters(&response.description));

        let mut addresses = vec![self.address.clone()];
        for address in known.chain(listed.map(|voter| Address::parse(&voter.peer_urls))) {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        addresses.split_off(1)
    }

    /// Applies the table in the module's documentation.
    pub fn decide(&self, responses: &[Response]) -> Decision {
        let clusters = Cluster::group(responses);
        let (expecting, others): (Vec<_>, Vec<_>) =
            clusters.iter().partition(|cluster| self.entry(cluster).is_some());

        let mut rivals = others.iter().filter(|cluster| self.is_rival(cluster));
        if let Some(rival) = rivals.find(|cluster| cluster.has_quorum(responses)) {
            return rival.refusal();
        }

        // Two clusters expect this member only if two seeds could not reach each other.
        let expecting = expecting.into_iter().max_by_key(|cluster| (cluster.responses.len(), cluster.id));
        let entry = expecting.and_then(|cluster| self.entry(cluster));
        let is_running = expecting.is_some_and(|cluster| cluster.has_quorum(&[]));

        // The other seed may already have decided, when the cluster had no quorum without this member.
        let conflict = responses.iter().find_map(|response| self.conflict(response));
        if let Some(decision) = conflict.filter(|_| !is_running).map(Decision::Wait).or(entry) {
            return decision;
        }

        // Without a seed in sight, the cluster that knows this address has the only data there is.
        match others.first() {
            Some(cluster) if matches!(self.data, Data::Empty) => cluster.refusal(),
            Some(cluster) if self.is_initial() => {
                Decision::Wait(Wait::ExistingData(cluster.responses[0].address.clone(), cluster.id))
            }
            _ => self.count_free_members(responses),
        }
    }

    /// Returns the way into `cluster`, or `None` if it does not expect this member.
    fn entry(&self, cluster: &Cluster<'_>) -> Option<Decision> {
        let member = cluster.member_at(&self.address)?;
        match &self.data {
            Data::Empty if cluster.has_seen(member, None) => None,
            // Once it has joined, a member uses only the listed addresses.
            Data::Empty
                if cluster.responses.iter().all(|other| cluster.member_at(&other.address).is_none()) =>
            {
                Some(Decision::Wait(Wait::Unlisted(cluster.responses[0].address.clone())))
            }
            Data::Empty => Some(Decision::Join(cluster.id)),
            Data::Restored { assigned: Some(assigned), .. } if assigned.cluster == cluster.id => {
                let is_expected =
                    assigned.member.0 == member && !cluster.has_seen(member, assigned.incarnation);
                is_expected.then_some(Decision::Join(cluster.id))
            }
            Data::Restored { fingerprint, .. } => {
                let timeline = cluster.timeline()?;
                let has_same_data = timeline.fingerprint ^ timeline.session_ttl_max_s == *fingerprint;
                // A member that was added later cannot start from the first state.
                let is_first_member = timeline.members.iter().any(|node| node.id == member);
                let is_expected = has_same_data && is_first_member && !cluster.has_seen(member, None);
                is_expected.then(|| Decision::Adopt(timeline.clone()))
            }
            Data::Forced { .. } => None,
        }
    }

    /// Returns whether clients could take `cluster` for the one that this member would found.
    fn is_rival(&self, cluster: &Cluster<'_>) -> bool {
        let listed = cluster.newest.members.iter().map(|member| Address::parse(&member.peer_urls));
        let responding = cluster.responses.iter().map(|response| response.address.clone());
        let is_predecessor = matches!(self.data, Data::Forced { cluster: id, .. } if id == cluster.id);
        is_predecessor || listed.chain(responding).any(|address| self.claims(&address))
    }

    /// Returns whether clients would look for this member's cluster at `address`. The former members
    /// count unless the data was restored somewhere else, which makes it a deliberate copy.
    fn claims(&self, address: &Address) -> bool {
        let is_among = |addresses: &[Address], wanted: &Address| addresses.iter().any(|a| a.overlaps(wanted));
        let is_in_place = matches!(self.data, Data::Forced { .. }) || is_among(&self.former, &self.address);

        is_among(&self.members, address)
            || is_among(&self.configured, address)
            || (is_in_place && is_among(&self.former, address))
    }

    /// Returns the reason to wait if `response` is from a seed that would found another cluster.
    fn conflict(&self, response: &Response) -> Option<Wait> {
        let theirs = response.description.seed.as_ref().filter(|_| self.claims(&response.address))?;
        let address = response.address.clone();

        // A seed lists no members while it reads its data.
        let Some(ours) = self.description().seed.filter(|_| !theirs.members.is_empty()) else {
            return Some(Wait::Seed(address));
        };

        let members: Vec<Address> =
            theirs.members.iter().map(|node| Address::parse(&node.peer_urls)).collect();
        let is_same_list =
            members.len() == self.members.len() && members.iter().all(|member| self.members.contains(member));
        let is_forced = ours.fingerprint == FORCED_FINGERPRINT;
        if ours.fingerprint != theirs.fingerprint || (is_forced && !is_same_list) {
            return Some(Wait::OtherData { address, ours: ours.source, theirs: theirs.source.clone() });
        }
        (!is_same_list).then(|| Wait::OtherMembers { address, ours: self.members.clone(), theirs: members })
    }

    /// Decides by the number of members without a cluster. All seeds among them equal this one.
    fn count_free_members(&self, responses: &[Response]) -> Decision {
        let mut silent = Vec::new();
        let mut taken = Vec::new();
        let mut free = Vec::new();
        for address in self.members.iter().filter(|address| **address != self.address) {
            match responses.iter().find(|response| response.address == *address) {
                None => silent.push(address.clone()),
                Some(response) if response.description.cluster == 0 => free.push(response),
                Some(response) => taken.push((address.clone(), ClusterId(response.description.cluster))),
            }
        }

        match self.data {
            Data::Empty if silent.is_empty() && taken.is_empty() => self.choose_empty_founder(&free),
            // Wait for all others, because the only member with data may be among the silent ones.
            Data::Empty => Decision::Wait(Wait::AllEmpty { silent, taken }),
            _ if !self.is_majority_with(free.len()) => Decision::Wait(Wait::Majority { silent, taken }),
            _ => self.defer(free.into_iter().filter(|other| other.description.seed.is_some()), Wait::Seed),
        }
    }

    /// Decides for an empty member, to which all `others` have responded without a cluster.
    fn choose_empty_founder(&self, others: &[&Response]) -> Decision {
        let having =
            |vacancy| others.iter().copied().filter(move |other| other.description.vacancy() == vacancy);
        if let Some(undecided) = having(Vacancy::None).next() {
            return Decision::Wait(Wait::Member(undecided.address.clone()));
        }
        if !self.is_majority_with(having(Vacancy::Founder).count()) {
            return Decision::Wait(Wait::Cluster);
        }
        self.defer(having(Vacancy::Founder), Wait::Member)
    }

    fn is_majority_with(&self, others: usize) -> bool {
        let count = 1 + others;
        count >= majority(self.members.len())
    }

    /// Leaves the founding to the member with the lowest URL among `others` and this one.
    fn defer<'a>(&self, others: impl Iterator<Item = &'a Response>, wait: fn(Address) -> Wait) -> Decision {
        let founder =
            others.fold(
                &self.address,
                |lowest, other| {
                    if other.address.precedes(lowest) { &other.address } else { lowest }
                },
            );
        if *founder == self.address { Decision::Found } else { Decision::Wait(wait(founder.clone())) }
    }

    /// Returns whether all members of the cluster to found have responded.
    pub fn has_heard_all(&self, responses: &[Response]) -> bool {
        let has_responded = |address: &Address| responses.iter().any(|response| response.address == *address);
        self.members.iter().all(|address| *address == self.address || has_responded(address))
    }
}

/// The responses of the members of one cluster.
struct Cluster<'a> {
    id: ClusterId,
    /// The response of the member that has applied the most.
    newest: &'a ClusterDescription,
    responses: Vec<&'a Response>,
}

impl<'a> Cluster<'a> {
    /// Groups responses by cluster. Omits a cluster of which no response lists members.
    fn group(responses: &'a [Response]) -> Vec<Cluster<'a>> {
        let ids: BTreeSet<u64> = responses.iter().map(|response| response.description.cluster).collect();
        let cluster = |id: u64| {
            let responses: Vec<_> =
                responses.iter().filter(|other| other.description.cluster == id).collect();
            let descriptions = responses.iter().map(|response| &response.description);
            let newest =
                descriptions.filter(|other| !other.members.is_empty()).max_by_key(|other| other.applied)?;
            Some(Cluster { id: ClusterId(id), newest, responses })
        };
        ids.into_iter().filter_map(cluster).collect()
    }

    fn member_at(&self, address: &Address) -> Option<u64> {
        let found = self.newest.members.iter().find(|member| Address::parse(&member.peer_urls) == *address);
        found.map(|member| member.id)
    }

    fn timeline(&self) -> Option<&'a Timeline> {
        self.responses.iter().find_map(|response| response.description.timeline.as_ref())
    }

    fn has_seen(&self, member: u64, incarnation: Option<u64>) -> bool {
        self.responses.iter().any(|response| has_seen(&response.description, member, incarnation))
    }

    /// Returns whether a majority of the voters responds. Expected members among `others` count too
    /// if they are empty, because they are about to join.
    fn has_quorum(&self, others: &[Response]) -> bool {
        let is_present = |voter: &&StoredMember| {
            let address = Address::parse(&voter.peer_urls);
            // Versions before 0.2.0 send no member id.
            let is_voter = |response: &&Response| match response.description.member {
                0 => response.address == address,
                member => member == voter.id,
            };
            let is_empty = |response: &Response| {
                response.address == address
                    && response.description.cluster == 0
                    && response.description.seed.is_none()
            };
            self.responses.iter().any(is_voter)
                || (others.iter().any(is_empty) && !self.has_seen(voter.id, None))
        };

        // An added member is listed as a voter before it votes. Versions before 0.2.0 do not tell.
        let ids = &self.newest.voters;
        let voting = || voters(self.newest).filter(|voter| ids.is_empty() || ids.contains(&voter.id));
        voting().filter(is_present).count() >= majority(voting().count())
    }

    fn refusal(&self) -> Decision {
        Decision::Refuse(self.id, self.responses.iter().map(|response| response.address.clone()).collect())
    }
}

fn voters(description: &ClusterDescription) -> impl Iterator<Item = &StoredMember> {
    description.members.iter().filter(|member| !member.is_learner)
}

/// Returns whether `description` shows that `member` has started before: it has published its name,
/// or registered an incarnation other than `incarnation`.
pub fn has_seen(description: &ClusterDescription, member: u64, incarnation: Option<u64>) -> bool {
    let has_name = description.members.iter().any(|other| other.id == member && !other.name.is_empty());
    has_name || description.incarnations.get(&member).is_some_and(|known| Some(*known) != incarnation)
}

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Wait::Seed(address) => write!(
                f,
                "waiting for the member at {address}, which has recovered data or is from `tenure init`, to \
                 start the cluster; start it if it is down, and read its log or its /readyz for what it \
                 waits for"
            ),
            Wait::Inviting => f.write_str("inviting the other members"),
            Wait::Cluster => f.write_str(
                "this member has no data and is waiting for its cluster; start the members that have data. If \
                 none has, stop one and run `tenure snapshot restore` with its --data-dir, or `tenure init` for \
                 a first installation",
            ),
            Wait::ExistingData(address, cluster) => write!(
                f,
                "this member is from `tenure init`, but {address} has the data of cluster {cluster}; to keep that \
                 data, empty this member's directory and follow docs/operations/recovery.md; to discard it, stop that \
                 member and move its directory aside"
            ),
            Wait::Unlisted(address) => write!(
                f,
                "the cluster responds at {address}, but at none of the peer URLs that it lists; if that member \
                 has moved, run `tenure member update NAME --peer-urls {address}`"
            ),
            Wait::OtherData { address, ours, theirs } => write!(
                f,
                "the members were recovered from different data: this one has {ours}, and the one at {address} \
                 has {theirs}; keep the newest data (of survivors, by term and then index) on one member, and \
                 restart the others with an empty data directory and without --force-new-cluster (after `tenure member add` if the first one is forced)"
            ),
            Wait::OtherMembers { address, ours, theirs } => write!(
                f,
                "the restored members disagree about the cluster: this one lists {}, and the one at {address} \
                 lists {}; restore on one member only, and give all of them the same --initial-cluster",
                Address::join(ours),
                Address::join(theirs)
            ),
            Wait::Member(address) => write!(
                f,
                "waiting for the member at {address} to create the cluster with this one; read its log or its \
                 /readyz for what it waits for, and give all members the same --initial-cluster"
            ),
            Wait::Called(cluster) => write!(
                f,
                "this member has no data, but was called as a member of cluster {cluster}, so it does not create \
                 a cluster; check --data-dir and its mount. If its data is lost, run `tenure member replace`; to \
                 give up that cluster, stop its members and restart this one"
            ),
            Wait::AllEmpty { silent, taken } => {
                f.write_str(
                    "this member has no data and is waiting for all members of --initial-cluster, because it \
                     creates a cluster only if they are all empty",
                )?;
                write_absentees(f, silent, taken)?;
                f.write_str(
                    ". If it had data, check --data-dir and its mount. For a first start with only a majority, \
                     stop one member and run `tenure init` with its --data-dir",
                )
            }
            Wait::Majority { silent, taken } => {
                f.write_str("this member has no cluster yet and is waiting for a quorum")?;
                write_absentees(f, silent, taken)?;
                f.write_str(". Leave hosts that are lost for good out of --initial-cluster")
            }
        }
    }
}

fn write_absentees(
    f: &mut fmt::Formatter<'_>,
    silent: &[Address],
    taken: &[(Address, ClusterId)],
) -> fmt::Result {
    if !silent.is_empty() {
        let silent = Address::join(silent);
        write!(
            f,
            "; no response from {silent}: start the members there with the same --initial-cluster, or check \
             the network and the peer certificates"
        )?;
    }
    for (address, cluster) in taken {
        write!(f, "; {address} belongs to cluster {cluster}: stop it and move its data directory aside")?;
    }
    Ok(())
}
