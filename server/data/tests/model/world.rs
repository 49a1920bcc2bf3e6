//! The hosts of the model and their steps. Raft itself is assumed to be correct: a cluster serves
//! while a majority of its members runs and is connected.

use std::collections::HashMap;
use std::fmt;

use tenure_data::founding::{Candidate, Data, Decision, Response};
use tenure_data::ids::{ClusterId, MemberId};
use tenure_data::recovery::{Holders, Seed, replaces};
use tenure_data::urls::Address;
use tenure_proto::internal::{ClusterDescription, LogPosition, Node, StoredMember, Timeline, Vacancy};
use tenure_state::Revision;
use tenure_state::raise::Skip;

use crate::invariants;

const HOSTS_MAX: usize = 5;
const NOW_MS: u64 = 1_800_000_000_000;
const HOUR_MS: u64 = 3_600_000;
/// The cluster that the operator has lost, and that of an earlier attempt to restore backup 0.
const ORIGINAL: usize = 0;
const EARLIER: usize = 1;

/// A set of hosts, one bit each.
pub type Hosts = u8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    RepeatedId,
    IgnoredFingerprint,
    QueriesOnlyFlags,
    KeptAuthRevision,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Directory {
    Current,
    Stale,
    Empty,
    Backup(u8),
    EarlierAttempt,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Flags {
    Usual,
    /// `--initial-cluster` names only this host.
    Alone,
    Existing,
    /// `--force-new-cluster`, on a member whose `--initial-cluster` names only itself if it is host 0,
    /// as in a cluster that grew from that host.
    Forced,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Process {
    Reachable,
    CutOff,
    Off,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Phase {
    NotStarted,
    /// Responds to the others, and queries them.
    Querying,
    /// Has decided to enter this cluster, but has not written that.
    Entering(usize),
    Running,
    Exited,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Host {
    /// The content of the directory when the operator started the host.
    pub directory: Directory,
    pub flags: Flags,
    pub process: Process,
    pub phase: Phase,
    /// Index of the cluster that the directory belongs to.
    pub cluster: Option<usize>,
    /// The host is to found or join a cluster at its next start.
    pub is_candidate: bool,
    /// Members that this host has served with.
    pub seen: Hosts,
    /// Hosts that this one could not query when it last decided, or did not query at its start.
    pub missed: Hosts,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct State {
    pub hosts: [Host; HOSTS_MAX],
    /// 1 for the operator's first recovery, and 2 for the one that follows the documentation.
    pub round: u64,
    may_crash: bool,
}

/// A cluster that exists in some state.
pub struct Cluster {
    pub timeline: Timeline,
    pub hosts: Hosts,
    /// The data that it began with.
    pub origin: Directory,
    /// 0 if it existed before the first recovery.
    pub round: u64,
    pub is_forced: bool,
}

/// The facts that a host's response depends on.
type Appearance = (Directory, Flags, Option<usize>, bool, Hosts);

/// The result of a query.
#[derive(Clone, Copy)]
enum Outcome {
    Wait,
    Exit,
    Enter(usize),
}

pub struct Model {
    pub count: usize,
    pub clusters: Vec<Cluster>,
    bug: Option<Bug>,
    outcomes: HashMap<(usize, u64, [Option<Appearance>; HOSTS_MAX]), Outcome>,
}

impl Cluster {
    fn member_at(&self, host: usize) -> MemberId {
        MemberId(self.timeline.members[members(self.hosts).position(|other| other == host).unwrap()].id)
    }
}

impl Host {
    pub fn new(directory: Directory, flags: Flags, process: Process) -> Host {
        let cluster = match directory {
            Directory::Current | Directory::Stale => Some(ORIGINAL),
            Directory::EarlierAttempt => Some(EARLIER),
            Directory::Empty | Directory::Backup(_) => None,
        };
        let is_candidate = cluster.is_none() || flags == Flags::Forced;

        // A member with data ignores its other flags.
        let flags = if is_candidate { flags } else { Flags::Usual };
        let seen = if cluster.is_some() { Hosts::MAX } else { 0 };
        Host {
            directory,
            flags,
            process,
            phase: Phase::NotStarted,
            cluster,
            is_candidate,
            seen,
            missed: Hosts::MAX,
        }
    }

    fn appearance(&self) -> Option<Appearance> {
        let responds = !matches!(self.phase, Phase::NotStarted | Phase::Exited);
        responds.then_some((self.directory, self.flags, self.cluster, self.is_candidate, self.seen))
    }
}

impl State {
    pub fn new(hosts: impl Iterator<Item = Host>) -> State {
        let absent =
            Host { phase: Phase::Exited, ..Host::new(Directory::Empty, Flags::Usual, Process::Reachable) };
        let mut state = State { hosts: [absent; HOSTS_MAX], round: 1, may_crash: true };
        for (slot, host) in state.hosts.iter_mut().zip(hosts) {
            *slot = host;
        }
        state
    }

    pub fn can_reach(&self, from: usize, to: usize) -> bool {
        from == to || [from, to].iter().all(|host| self.hosts[*host].process == Process::Reachable)
    }

    fn with(&self, index: usize, change: impl FnOnce(&mut Host)) -> State {
        let mut state = *self;
        change(&mut state.hosts[index]);
        state
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "round {}, may crash: {}", self.round, self.may_crash)?;
        self.hosts.iter().try_for_each(|host| writeln!(f, "{host:?}"))
    }
}

pub fn members(hosts: Hosts) -> impl Iterator<Item = usize> {
    (0..HOSTS_MAX).filter(move |host| hosts & (1 << host) != 0)
}

pub fn address(host: usize) -> Address {
    Address::parse(&[format!("http://h{host}:2380")])
}

fn addresses(hosts: Hosts) -> Vec<Address> {
    members(hosts).map(address).collect()
}

impl Model {
    pub fn new(count: usize, bug: Option<Bug>) -> Model {
        let mut model = Model { count, clusters: Vec::new(), bug, outcomes: HashMap::new() };
        let all = model.all();
        let timeline = empty_cluster(all, 0);
        model.clusters.push(Cluster {
            timeline,
            hosts: all,
            origin: Directory::Current,
            round: 0,
            is_forced: false,
        });

        let restored = Host::new(Directory::Backup(0), Flags::Usual, Process::Reachable);
        model.found(0, &restored, &[], 0);
        model
    }

    pub fn all(&self) -> Hosts {
        (1 << self.count) - 1
    }

    /// Checks `state`, and returns the states that can follow it.
    pub fn step(&mut self, state: &State) -> Result<Vec<State>, String> {
        invariants::check_state(self, state)?;

        let mut next = Vec::new();
        for index in 0..self.count {
            next.extend(self.advance(state, index)?);
        }
        let is_quiet = next.is_empty();

        // A crash loses a decision that was not written, and hides a member for a while.
        for index in (0..self.count).filter(|_| state.may_crash) {
            if matches!(state.hosts[index].phase, Phase::Entering(_) | Phase::Running) {
                let crashed =
                    state.with(index, |host| (host.phase, host.missed) = (Phase::NotStarted, Hosts::MAX));
                next.push(State { may_crash: false, ..crashed });
            }
        }
        if is_quiet {
            next.extend(self.intervene(state)?);
        }

        for state in &mut next {
            self.record_service(state);
        }
        Ok(next)
    }

    /// Returns the state after the next step of one host, if it has one.
    fn advance(&mut self, state: &State, index: usize) -> Result<Option<State>, String> {
        let host = state.hosts[index];
        let phase = match host.phase {
            Phase::NotStarted if host.process == Process::Off => return Ok(None),
            Phase::NotStarted if !host.is_candidate => Phase::Running,
            Phase::NotStarted => Phase::Querying,
            Phase::Querying => return self.query(state, index),
            Phase::Entering(cluster) => {
                invariants::check_entry(self, &host, cluster)?;
                let entered = Host {
                    phase: Phase::Running,
                    cluster: Some(cluster),
                    is_candidate: false,
                    seen: 0,
                    ..host
                };
                return Ok(Some(state.with(index, |host| *host = entered)));
            }
            Phase::Running if self.is_replaced(state, index) => Phase::Exited,
            Phase::Running | Phase::Exited => return Ok(None),
        };
        Ok(Some(state.with(index, |host| host.phase = phase)))
    }

    /// Returns whether a forced member tells this host that it was removed.
    fn is_replaced(&self, state: &State, index: usize) -> bool {
        let cluster = &self.clusters[state.hosts[index].cluster.unwrap()];
        members(cluster.hosts).filter(|other| state.can_reach(index, *other)).any(|other| {
            let Host { phase, cluster: theirs, .. } = state.hosts[other];
            let caller = ClusterId(cluster.timeline.cluster);
            let running = theirs.filter(|_| phase == Phase::Running).map(|theirs| &self.clusters[theirs]);
            running.is_some_and(|theirs| {
                replaces(&theirs.timeline, theirs.member_at(other), caller, cluster.member_at(other), None)
            })
        })
    }

    fn query(&mut self, state: &State, index: usize) -> Result<Option<State>, String> {
        let visible = std::array::from_fn(|other| {
            state.hosts[other].appearance().filter(|_| state.can_reach(index, other))
        });
        let key = (index, state.round, visible);
        let outcome = match self.outcomes.get(&key) {
            Some(outcome) => *outcome,
            None => {
                let outcome = self.decide(state, index);
                *self.outcomes.entry(key).or_insert(outcome)
            }
        };

        let phase = match outcome {
            Outcome::Wait => return Ok(None),
            Outcome::Exit => Phase::Exited,
            Outcome::Enter(cluster) => {
                invariants::check_decision(self, state, index, cluster)?;
                Phase::Entering(cluster)
            }
        };
        let missed = (0..self.count).filter(|other| visible[*other].is_none()).map(|other| 1 << other).sum();
        Ok(Some(state.with(index, |host| (host.phase, host.missed) = (phase, missed))))
    }

    /// Runs the real rules, and treats their decision as the server does.
    fn decide(&mut self, state: &State, index: usize) -> Outcome {
        let host = &state.hosts[index];
        let is_empty = host.directory == Directory::Empty;
        let candidate = self.candidate(index, host);
        if is_empty && host.flags == Flags::Forced && candidate.members.len() > 1 {
            return Outcome::Exit;
        }

        let mut responses = Vec::new();
        for _ in 0..2 {
            let queried = candidate.addresses(&responses);
            let others = (0..self.count)
                .filter(|other| state.can_reach(index, *other) && queried.contains(&address(*other)));
            let respond =
                |other| Some(Response { address: address(other), description: self.describe(state, other)? });
            responses = others.filter_map(respond).collect();
        }

        let position = |id| self.clusters.iter().position(|cluster| cluster.timeline.cluster == id).unwrap();
        match candidate.decide(&responses) {
            Decision::Found if is_empty && host.flags == Flags::Existing => Outcome::Wait,
            Decision::Found => Outcome::Enter(self.found(index, host, &responses, state.round)),
            Decision::Adopt(timeline) => Outcome::Enter(position(timeline.cluster)),
            Decision::Join(id) => {
                let is_member =
                    |other: &&Host| other.cluster.is_some_and(|c| self.clusters[c].timeline.cluster == id.0);
                let running = state.hosts.iter().filter(|other| other.phase == Phase::Running);
                Outcome::Enter(running.filter(is_member).find_map(|other| other.cluster).unwrap())
            }
            Decision::Refuse(..) if is_empty || candidate.members.len() == 1 => Outcome::Exit,
            Decision::Refuse(..) | Decision::Wait(_) => Outcome::Wait,
        }
    }

    /// Returns the hosts in a host's `--initial-cluster`.
    pub fn configured(&self, index: usize, host: &Host) -> Hosts {
        let is_alone = host.flags == Flags::Alone || (host.flags == Flags::Forced && index == 0);
        if is_alone { 1 << index } else { self.all() }
    }

    fn candidate(&self, index: usize, host: &Host) -> Candidate {
        let configured = addresses(self.configured(index, host));
        let source = String::new();
        let (members, data) = match (host.directory, host.flags) {
            (Directory::Empty, _) => (configured.clone(), Data::Empty),
            (_, Flags::Forced) => {
                let cluster =
                    ClusterId(host.cluster.map_or(7, |cluster| self.clusters[cluster].timeline.cluster));
                (vec![address(index)], Data::Forced { cluster, source })
            }
            (Directory::Backup(backup), _) => {
                let backup = if self.bug == Some(Bug::IgnoredFingerprint) { 0 } else { u64::from(backup) };
                (
                    configured.clone(),
                    Data::Restored { fingerprint: 100 + backup, source, assigned: None, is_initial: false },
                )
            }
            _ => unreachable!("a member with data and without the flag is no candidate"),
        };

        let knows_former = host.directory != Directory::Empty && self.bug != Some(Bug::QueriesOnlyFlags);
        let former = if knows_former { addresses(self.all()) } else { Vec::new() };
        Candidate { address: address(index), members, configured, former, data }
    }

    fn describe(&self, state: &State, index: usize) -> Option<ClusterDescription> {
        let host = &state.hosts[index];
        host.appearance()?;
        if host.is_candidate {
            let vacancy = match (host.directory, host.flags) {
                (Directory::Empty, Flags::Existing) => Vacancy::Joiner,
                (Directory::Empty, _) => Vacancy::Founder,
                _ => Vacancy::None,
            };
            return Some(ClusterDescription {
                vacancy: vacancy.into(),
                ..self.candidate(index, host).description()
            });
        }

        let Cluster { timeline, hosts, origin, .. } = &self.clusters[host.cluster?];
        let member = |(other, node): (usize, &Node)| StoredMember {
            id: node.id,
            name: if host.seen & (1 << other) == 0 { String::new() } else { format!("h{other}") },
            peer_urls: node.peer_urls.clone(),
            ..StoredMember::default()
        };
        let mut listed: Vec<_> = members(*hosts).zip(&timeline.members).map(member).collect();
        let local_id = listed[members(*hosts).position(|other| other == index)?].id;

        // An empty member that is no founder learns the list from the first leader.
        let was_empty = host.directory == Directory::Empty;
        if was_empty && host.seen == 0 && *origin != Directory::Empty {
            listed.clear();
        }
        let has_timeline =
            !was_empty && !matches!(origin, Directory::Empty) && host.cluster != Some(ORIGINAL);
        Some(ClusterDescription {
            cluster: timeline.cluster,
            member: local_id,
            members: listed,
            timeline: has_timeline.then(|| timeline.clone()),
            ..ClusterDescription::default()
        })
    }

    /// Returns the index of the cluster that a host founds.
    fn found(&mut self, index: usize, host: &Host, responses: &[Response], round: u64) -> usize {
        let is_empty = host.directory == Directory::Empty;
        let is_forced = host.flags == Flags::Forced && !is_empty;
        let hosts = if is_forced { 1 << index } else { self.configured(index, host) };
        let timeline =
            if is_empty { empty_cluster(hosts, round) } else { self.timeline(index, host, responses, round) };

        let origin = host.directory;
        let is_same = |known: &Cluster| known.timeline == timeline && known.origin == origin;
        self.clusters.iter().position(is_same).unwrap_or_else(|| {
            self.clusters.push(Cluster { timeline, hosts, origin, round, is_forced });
            self.clusters.len() - 1
        })
    }

    fn timeline(&self, index: usize, host: &Host, responses: &[Response], round: u64) -> Timeline {
        let predecessor = host.cluster.map(|cluster| &self.clusters[cluster].timeline);
        let (revision, auth_revision) = match (host.directory, predecessor) {
            (Directory::Backup(backup), _) => (10 + i64::from(backup), 2),
            (Directory::Stale, _) => (20, 3),
            (_, known) => (known.unwrap().revision + 500, known.unwrap().auth_revision + 5),
        };
        let seed = Seed {
            candidate: self.candidate(index, host),
            token: String::new(),
            revision: Revision(revision),
            fixed_compacted: None,
            auth_revision,
            position: LogPosition::default(),
            member: (host.flags == Flags::Forced)
                .then(|| host.cluster.map_or(MemberId(1), |cluster| self.clusters[cluster].member_at(index))),
            predecessors: predecessor.iter().map(|timeline| timeline.cluster).collect(),
            source_cluster: 0,
            replaced: Vec::new(),
            holders: Holders::default(),
        };

        // Stands for a random number: it differs between any two recoveries.
        let mut random = hash(&(index, host.directory, host.flags, round));
        if self.bug == Some(Bug::RepeatedId) {
            random = hash(&host.directory);
        }
        let (mut timeline, _) = seed.found(responses, Skip::Clock, NOW_MS + round * HOUR_MS, random);
        if self.bug == Some(Bug::KeptAuthRevision) {
            timeline.auth_revision = auth_revision;
        }
        timeline
    }

    /// Returns the members through which `cluster` serves, or none.
    pub fn serving(&self, state: &State, cluster: usize) -> Hosts {
        let size = self.clusters[cluster].hosts.count_ones();
        let takes_part = |index: &usize| {
            let host = &state.hosts[*index];
            host.phase == Phase::Running
                && host.cluster == Some(cluster)
                && (size == 1 || host.process == Process::Reachable)
        };
        let running: Hosts = (0..self.count).filter(takes_part).map(|index| 1 << index).sum();
        if 2 * running.count_ones() > size { running } else { 0 }
    }

    /// Returns the serving clusters, each with its serving members.
    pub fn serving_clusters(&self, state: &State) -> Vec<(usize, Hosts)> {
        let mut clusters: Vec<usize> = state.hosts.iter().filter_map(|host| host.cluster).collect();
        clusters.sort_unstable();
        clusters.dedup();
        let serving = clusters.into_iter().map(|cluster| (cluster, self.serving(state, cluster)));
        serving.filter(|(_, hosts)| *hosts != 0).collect()
    }

    fn record_service(&self, state: &mut State) {
        for (_, hosts) in self.serving_clusters(state) {
            let seen = members(hosts).fold(hosts, |seen, index| seen | state.hosts[index].seen);
            members(hosts).for_each(|index| state.hosts[index].seen = seen);
        }
    }

    /// Returns the state after the operator's next action, once the hosts have nothing left to do.
    fn intervene(&self, state: &State) -> Result<Option<State>, String> {
        let mut next = *state;
        if state.hosts.iter().any(|host| host.process != Process::Reachable) {
            next.hosts.iter_mut().for_each(|host| host.process = Process::Reachable);
            return Ok(Some(next));
        }
        if state.round == 2 {
            return invariants::check_recovered(self, state).map(|()| None);
        }

        // The documented procedure, except that the last host is forgotten if it is a member of a
        // cluster that it cannot keep alive alone.
        let last = state.hosts[self.count - 1];
        let is_leftover = !last.is_candidate && self.clusters[last.cluster.unwrap()].hosts == self.all();
        let directory = |index| if index == 0 { Directory::Backup(0) } else { Directory::Empty };
        next = State::new(
            (0..self.count).map(|index| Host::new(directory(index), Flags::Usual, Process::Reachable)),
        );
        next.hosts[0].phase = Phase::Querying;
        if is_leftover && last.seen & self.all() == self.all() {
            next.hosts[self.count - 1] = Host { phase: Phase::NotStarted, missed: Hosts::MAX, ..last };
        }
        Ok(Some(State { round: 2, may_crash: false, ..next }))
    }
}

/// Describes a cluster that empty members found. Its id stands for a random number.
fn empty_cluster(hosts: Hosts, round: u64) -> Timeline {
    let node =
        |index| Node { id: index as u64 + 1, peer_urls: address(index).to_strings(), voter_wanted: true };
    let members = members(hosts).map(node).collect();
    Timeline { cluster: hash(&(hosts, round)), members, revision: 1, auth_revision: 1, ..Timeline::default() }
}

pub fn hash(value: &impl std::hash::Hash) -> u64 {
    use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}
