//! Hosts whose cluster changes over time. Each query is a step of its own, and so is the decision
//! that follows, so responses can be out of date. Raft itself is assumed to be correct.

use tenure_data::bootstrap::Bootstrap;
use tenure_data::founding::{Candidate, Data, Decision, Response, Search};
use tenure_data::ids::{ClusterId, MemberId};
use tenure_data::recovery::{Holders, Seed, replaced_by_restore, replaces};
use tenure_data::returning::Returning;
use tenure_data::urls::Address;
use tenure_proto::internal::{
    ClusterDescription, DescribeRequest, LogPosition, ReplacedCluster, StoredMember, Timeline, Vacancy,
};
use tenure_state::Revision;
use tenure_state::raise::Skip;

use crate::world::address;

const HOSTS: usize = 13;
/// Number of steps after which the hosts have nothing left to do.
const SETTLING_STEPS: usize = 800;

/// A rule, or a part of one, that a test can remove.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    CallOwnAddress,
    MarkDirectory,
    Invite,
    AnnounceFounding,
    StopPredecessor,
    RequireConsent,
    ExplicitFounding,
    PresumeSuccession,
    RequireAddress,
    RefuseHostOfCopy,
}

#[derive(Clone, Default)]
pub enum Directory {
    #[default]
    Empty,
    Seed(Box<Seed>),
    Member {
        cluster: usize,
        id: u64,
        is_marked: bool,
    },
}

#[derive(Clone, Default)]
enum Process {
    #[default]
    Off,
    /// Has data, and does not listen yet.
    Returning(Returning),
    Searching(Search),
    /// Has decided to found an empty cluster.
    Founding,
    Running,
}

#[derive(Clone, Default)]
pub struct Host {
    pub directory: Directory,
    /// The hosts in `--initial-cluster`.
    pub list: Vec<usize>,
    /// Hosts reach each other only on the same side of the partition.
    pub is_cut_off: bool,
    /// The host that receives the calls for this one, as after an outdated lookup.
    pub mistaken_for: Option<usize>,
    pub has_seen_foreign_call: bool,
    pub has_founded_empty: bool,
    /// A seed has counted this host towards its majority.
    pub was_counted: bool,
    was_invited: bool,
    process: Process,
    queried: Vec<Address>,
    responses: Vec<Response>,
}

pub struct Cluster {
    id: u64,
    pub members: Vec<StoredMember>,
    timeline: Option<Timeline>,
}

/// What a backup says about its cluster.
pub struct Backup {
    cluster: u64,
    members: Vec<StoredMember>,
}

pub struct Site {
    pub hosts: Vec<Host>,
    pub clusters: Vec<Cluster>,
    /// All hosts have `--initial-cluster-state=wait`.
    pub waits: bool,
    removed: Option<Rule>,
    random: u64,
    hosts_used: usize,
}

fn host_at(address: &Address) -> usize {
    address.0[0].host()[1..].parse().unwrap()
}

pub fn host_of(member: &StoredMember) -> usize {
    host_at(&Address::parse(&member.peer_urls))
}

impl Site {
    pub fn new(random: u64, removed: Option<Rule>) -> Site {
        Site {
            hosts: vec![Host::default(); HOSTS],
            clusters: Vec::new(),
            waits: false,
            removed,
            random,
            hosts_used: 0,
        }
    }

    /// Returns a pseudo-random number below `limit`.
    pub fn draw(&mut self, limit: usize) -> usize {
        self.random = crate::world::hash(&self.random);
        (self.random % limit as u64) as usize
    }

    fn has(&self, rule: Rule) -> bool {
        self.removed != Some(rule)
    }

    pub fn spare_host(&mut self) -> usize {
        self.hosts_used += 1;
        self.hosts_used - 1
    }

    pub fn members(&self, cluster: usize) -> Vec<usize> {
        self.clusters[cluster].members.iter().map(host_of).collect()
    }

    pub fn runs_in(&self, host: usize, wanted: usize) -> bool {
        let Host { process, directory, .. } = &self.hosts[host];
        matches!((process, directory), (Process::Running, Directory::Member { cluster, .. }) if *cluster == wanted)
    }

    pub fn save_backup(&self, cluster: usize) -> Backup {
        Backup { cluster: self.clusters[cluster].id, members: self.clusters[cluster].members.clone() }
    }

    /// Writes a seed: the restore of a backup, or without one the result of `tenure init`.
    pub fn write_seed(&mut self, host: usize, source: Option<&Backup>, is_rehearsal: bool) {
        let data = Data::Restored {
            fingerprint: 1,
            source: String::new(),
            assigned: None,
            is_initial: source.is_none(),
        };
        let former: Vec<_> =
            source.iter().flat_map(|source| &source.members).map(host_of).map(address).collect();

        let stops = !(is_rehearsal && self.has(Rule::RequireConsent)) && self.has(Rule::StopPredecessor);
        let lineage = source.filter(|_| stops).map(|Backup { cluster, members }| {
            let members = members.iter().map(|member| member.id).collect();
            ReplacedCluster { cluster: *cluster, members, has_other_members: true, is_presumed: false }
        });
        let members = self.empty_candidate(host).members;
        let mut replaced = replaced_by_restore(Vec::new(), Vec::from_iter(lineage), &former, &members);
        replaced.retain(|replaced| !replaced.is_presumed || self.has(Rule::PresumeSuccession));

        self.hosts[host].directory = Directory::Seed(Box::new(Seed {
            candidate: Candidate { data, former, ..self.empty_candidate(host) },
            token: String::new(),
            revision: Revision(1),
            fixed_compacted: None,
            auth_revision: 1,
            position: LogPosition::default(),
            member: None,
            predecessors: Vec::new(),
            source_cluster: 0,
            replaced,
            holders: Holders::default(),
        }));
    }

    fn empty_candidate(&self, host: usize) -> Candidate {
        let members = self.hosts[host].list.iter().copied().map(address).collect();
        Candidate {
            address: address(host),
            members,
            configured: Vec::new(),
            former: Vec::new(),
            data: Data::Empty,
        }
    }

    fn may_found(&self) -> bool {
        !self.waits || !self.has(Rule::ExplicitFounding)
    }

    pub fn start(&mut self, host: usize) {
        let may_found = self.may_found();
        self.hosts[host].process = match &self.hosts[host].directory {
            Directory::Empty => Process::Searching(Search::new(self.empty_candidate(host), may_found)),
            Directory::Seed(seed) => Process::Searching(Search::new(seed.candidate.clone(), true)),
            Directory::Member { is_marked: true, .. } if self.has(Rule::MarkDirectory) => Process::Off,
            Directory::Member { cluster, id, .. } => Process::Returning(Returning {
                cluster: ClusterId(self.clusters[*cluster].id),
                member: MemberId(*id),
                incarnation: Some(*id),
                members: self.clusters[*cluster].members.clone(),
                applied: 0,
                flags: Bootstrap::single_member("local", &address(host).0, "").ok(),
                timeline: None,
            }),
        };
    }

    pub fn stop(&mut self, host: usize) {
        let host = &mut self.hosts[host];
        host.process = Process::Off;
        host.was_invited = false;
        host.queried.clear();
        host.responses.clear();
    }

    /// Stops a host and deletes its data. It keeps its flags.
    pub fn wipe(&mut self, host: usize) {
        self.hosts[host] = Host { list: self.hosts[host].list.clone(), ..Host::default() };
    }

    /// Starts the hosts in a random order and at random intervals, and lets them settle.
    pub fn start_all(&mut self, hosts: &[usize]) {
        let mut pending = hosts.to_vec();
        while !pending.is_empty() {
            let host = pending.swap_remove(self.draw(pending.len()));
            self.start(host);
            let steps = self.draw(40);
            self.run(steps);
        }
        self.run(SETTLING_STEPS);
    }

    fn run(&mut self, steps: usize) {
        for _ in 0..steps {
            let host = self.draw(self.hosts_used);
            match &self.hosts[host].process {
                Process::Off => {}
                Process::Founding => self.found_empty(host),
                Process::Running => self.call_peer(host),
                Process::Returning(_) | Process::Searching(_) => self.query_or_decide(host),
            }
        }
    }

    fn query_or_decide(&mut self, host: usize) {
        let Host { process, queried, responses, .. } = &self.hosts[host];
        let next = |addresses: Vec<Address>| addresses.into_iter().find(|address| !queried.contains(address));
        let query = match process {
            Process::Searching(search) => {
                next(search.addresses(responses)).map(|to| (search.request(&to), to))
            }
            Process::Returning(member) => {
                next(member.addresses(responses)).map(|to| (DescribeRequest::default(), to))
            }
            _ => None,
        };
        let Some((request, address)) = query else { return self.decide(host) };

        let description = self.describe(host, host_at(&address), &request.inviter);
        self.hosts[host].queried.push(address.clone());
        self.hosts[host].responses.extend(description.map(|description| Response { address, description }));
    }

    /// Delivers a query, with the invitation of `inviter` unless that is empty.
    fn describe(&mut self, from: usize, to: usize, inviter: &[String]) -> Option<ClusterDescription> {
        let to = self.hosts[to].mistaken_for.unwrap_or(to);
        if self.hosts[from].is_cut_off != self.hosts[to].is_cut_off {
            return None;
        }

        let is_invited = !inviter.is_empty() && self.has(Rule::Invite);
        let announced = u64::from(self.has(Rule::AnnounceFounding));
        let may_found = self.may_found();
        let Host { process, directory, was_invited, .. } = &mut self.hosts[to];
        match (process, directory) {
            (Process::Searching(search), _) => {
                if is_invited {
                    search.accept(Address::parse(inviter));
                    *was_invited = true;
                }

                let mut description = search.candidate.description();
                if search.is_empty() && !*was_invited {
                    description.set_vacancy(if may_found { Vacancy::Founder } else { Vacancy::Joiner });
                }
                Some(description)
            }
            (Process::Founding, _) => Some(ClusterDescription { cluster: announced, ..Default::default() }),
            (Process::Running, Directory::Member { cluster, id, .. }) => Some(ClusterDescription {
                cluster: self.clusters[*cluster].id,
                member: *id,
                members: self.clusters[*cluster].members.clone(),
                incarnations: [(*id, *id)].into(),
                timeline: self.clusters[*cluster].timeline.clone(),
                ..Default::default()
            }),
            _ => None,
        }
    }

    fn decide(&mut self, host: usize) {
        let calls_own_address = self.has(Rule::CallOwnAddress);
        let Host { process, directory, queried, responses, .. } = &mut self.hosts[host];
        let mut responses = std::mem::take(responses);
        queried.clear();

        match process {
            Process::Returning(member) => {
                responses
                    .retain(|response| calls_own_address || response.description.member != member.member.0);
                match member.obstacle(&responses) {
                    Some(_) => self.mark(host),
                    None => *process = Process::Running,
                }
            }
            Process::Searching(search) => match (search.decide(&responses), directory.clone()) {
                (Decision::Found, Directory::Seed(seed)) => self.found_timeline(host, &seed, &responses),
                (Decision::Found, _) => *process = Process::Founding,
                (Decision::Join(ClusterId(cluster)) | Decision::Adopt(Timeline { cluster, .. }), _) => {
                    self.enter(host, cluster)
                }
                (Decision::Refuse(..) | Decision::Wait(_), _) => {}
            },
            _ => unreachable!("only these two query"),
        }
    }

    fn mark(&mut self, host: usize) {
        self.stop(host);
        if let Directory::Member { is_marked, .. } = &mut self.hosts[host].directory {
            *is_marked = true;
        }
    }

    fn found_timeline(&mut self, host: usize, seed: &Seed, responses: &[Response]) {
        for response in responses.iter().filter(|response| seed.candidate.members.contains(&response.address))
        {
            self.hosts[host_at(&response.address)].was_counted |= response.description.cluster == 0;
        }

        let (timeline, _) = seed.found(responses, Skip::Clock, 0, self.random);
        let id = timeline.cluster;
        let members = timeline.members.iter().map(|node| StoredMember {
            id: node.id,
            peer_urls: node.peer_urls.clone(),
            ..StoredMember::default()
        });
        self.clusters.push(Cluster { id, members: members.collect(), timeline: Some(timeline) });
        self.enter(host, id);
    }

    /// Founds an empty cluster of the hosts in this one's list.
    fn found_empty(&mut self, host: usize) {
        let id = self.draw(usize::MAX) as u64;
        self.clusters.push(Cluster { id, members: Vec::new(), timeline: None });
        for member in self.hosts[host].list.clone() {
            self.add_member(self.clusters.len() - 1, member);
        }

        self.hosts[host].has_founded_empty = true;
        self.enter(host, id);
    }

    pub fn add_member(&mut self, cluster: usize, host: usize) {
        let id = self.draw(usize::MAX) as u64;
        self.clusters[cluster].members.push(StoredMember {
            id,
            peer_urls: address(host).to_strings(),
            ..StoredMember::default()
        });
    }

    /// Changes the address of the member at `old`, unless a cluster at `new` would then stop its own.
    pub fn update_member(&mut self, cluster: usize, old: usize, new: usize) {
        let index = self.members(cluster).iter().position(|host| *host == old).unwrap();
        let target = self.clusters[cluster].members[index].id;
        let description = self.describe(old, new, &[]).filter(|_| self.has(Rule::RefuseHostOfCopy));
        if !description.is_some_and(|description| self.is_replaced(cluster, target, new, &description)) {
            self.clusters[cluster].members[index].peer_urls = address(new).to_strings();
        }
    }

    /// Returns whether `cluster` must stop, if its call for `target` at the host `to` gets this response.
    fn is_replaced(&self, cluster: usize, target: u64, to: usize, response: &ClusterDescription) -> bool {
        let receiver = self.hosts[to].mistaken_for.filter(|_| !self.has(Rule::RequireAddress));
        let called = address(receiver.unwrap_or(to));
        let caller = ClusterId(self.clusters[cluster].id);
        response.timeline.as_ref().is_some_and(|timeline| {
            replaces(timeline, MemberId(response.member), caller, MemberId(target), Some(&called))
        })
    }

    fn enter(&mut self, host: usize, id: u64) {
        let cluster = self.clusters.iter().position(|cluster| cluster.id == id).unwrap();
        let member =
            self.clusters[cluster].members.iter_mut().find(|member| host_of(member) == host).unwrap();
        member.name = format!("m{host}");

        self.hosts[host].directory = Directory::Member { cluster, id: member.id, is_marked: false };
        self.hosts[host].process = Process::Running;
    }

    /// Makes a Raft call to a random peer, or invites it if it has never started.
    fn call_peer(&mut self, host: usize) {
        let Directory::Member { cluster, .. } = self.hosts[host].directory else { return };
        let index = self.draw(self.clusters[cluster].members.len());
        let target = self.clusters[cluster].members[index].clone();
        let to = host_of(&target);
        if self.runs_in(self.hosts[to].mistaken_for.unwrap_or(to), cluster) {
            return;
        }

        let inviter = if target.name.is_empty() { address(host).to_strings() } else { Vec::new() };
        let response = self.describe(host, to, &inviter).filter(|response| response.timeline.is_some());
        let Some(response) = response else { return };

        self.hosts[to].has_seen_foreign_call = true;
        if self.is_replaced(cluster, target.id, to, &response) {
            self.mark(host);
        }
    }
}
