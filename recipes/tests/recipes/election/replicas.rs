//! A model check of replicas that commit on a majority, under the real election with a quorum: no
//! elected leader lacks an acknowledged commit.
//!
//! Each primary writes one entry, so a log is a set of epochs, and its rank is the last one. A former
//! primary keeps offering its log to every replica that has not reported its end. The search visits
//! all orders of whole calls within its bounds; the simulator interleaves the steps of calls.

mod graph;

use std::collections::{HashSet, VecDeque};

use tenure_proto::tenure::v1::election_policy::Preemption;
use tenure_recipes::planted::{self, Bug};

use graph::{Call, Election, Graph, Succession};

#[derive(Clone, Copy, Debug)]
struct Bounds {
    replicas: usize,
    terms: usize,
    /// Number of restarts, transfers, expired deadlines and late reports on a path.
    disturbances: usize,
    preemption: Preemption,
}

impl Bounds {
    fn majority(self) -> usize {
        self.replicas / 2 + 1
    }
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Report(usize),
    Copy { epoch: i64, to: usize },
    Resign,
    Disturb(Call),
}

/// A set of epochs, with one bit for each.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Log(u8);

impl Log {
    fn rank(self) -> i64 {
        self.0.checked_ilog2().unwrap_or(0).into()
    }

    fn includes(self, other: Log) -> bool {
        self.0 & other.0 == other.0
    }
}

#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct Replica {
    log: Log,
    /// It follows no term up to this one.
    ended_epoch: i64,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct Primary {
    log: Log,
    /// Number of further replicas that must store its entry to commit it.
    copies_needed: usize,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct Model {
    /// The number of the election's state, or `None` once the last term has started.
    election: Option<usize>,
    replicas: Vec<Replica>,
    /// By epoch, from 1.
    primaries: Vec<Primary>,
}

impl Model {
    fn steps(&self, bounds: Bounds, graph: &Graph) -> Vec<Step> {
        let mut steps = Vec::new();
        // No term follows the last one, so its commit cannot be lost.
        let last_copied = self.primaries.len().min(bounds.terms - 1) as i64;
        for (to, replica) in self.replicas.iter().enumerate() {
            let first = replica.ended_epoch.max(replica.log.rank()) + 1;
            steps.extend((first..=last_copied).map(|epoch| Step::Copy { epoch, to }));
        }

        let Some(election) = self.election.map(|number| &graph.states[number]) else { return steps };
        steps.extend(
            (0..bounds.replicas).filter(|replica| election.awaits_report(*replica)).map(Step::Report),
        );
        steps.extend(election.leader().map(|_| Step::Resign));

        // Before the first term, there is no commit to lose.
        if !self.primaries.is_empty() {
            steps.extend(disturbances(bounds, election).into_iter().map(Step::Disturb));
        }
        steps
    }

    fn after(&self, step: Step, bounds: Bounds, graph: &mut Graph) -> Model {
        let mut next = self.clone();
        let call = match step {
            Step::Copy { epoch, to } => {
                let primary = &mut next.primaries[epoch as usize - 1];
                primary.copies_needed = primary.copies_needed.saturating_sub(1);
                next.replicas[to].log = primary.log;
                return next;
            }
            Step::Report(replica) => {
                let ended_epoch = self.primaries.len() as i64;
                next.replicas[replica].ended_epoch = ended_epoch;
                Call::Report { replica, ended_epoch, rank: self.replicas[replica].log.rank() }
            }
            Step::Resign => Call::Resign,
            Step::Disturb(call) => call,
        };

        let number = graph.after(self.election.unwrap(), call);
        let election = &graph.states[number];
        if election.epoch() > self.primaries.len() as i64 {
            let log = &mut next.replicas[election.leader().unwrap()].log;
            log.0 |= 1 << election.epoch();
            next.primaries.push(Primary { log: *log, copies_needed: bounds.majority() - 1 });
        }
        next.election = (next.primaries.len() < bounds.terms).then_some(number);
        next
    }

    fn loses_a_commit(&self) -> bool {
        let mut committed =
            self.primaries.iter().enumerate().filter(|(_, primary)| primary.copies_needed == 0);
        committed.any(|(term, primary)| {
            self.primaries[term..].iter().any(|later| !later.log.includes(primary.log))
        })
    }
}

fn disturbances(bounds: Bounds, election: &Election) -> Vec<Call> {
    let all = || 0..bounds.replicas;
    // A report for the previous vacancy arrives, with the rank of an empty log.
    let late_report = |replica| Call::Report { replica, ended_epoch: election.epoch() - 1, rank: 0 };

    let mut calls: Vec<_> = all().map(Call::Restart).collect();
    calls.extend(all().filter(|replica| election.awaits_report(*replica)).map(late_report));
    calls.extend(all().filter(|_| election.leader().is_some()).map(Call::Transfer));
    calls.extend(election.view.handover.as_ref().map(|_| Call::Deadline));
    calls
}

/// Returns a path on which a commit is lost, if there is one.
///
/// Paths with fewer disturbances come first. A state is thus first visited with the most
/// disturbances left, and needs no second visit.
fn search(bounds: Bounds) -> Option<Vec<Step>> {
    let mut graph = Graph::new(bounds.replicas, bounds.majority(), bounds.preemption);
    let initial = Model {
        election: Some(0),
        replicas: vec![Replica::default(); bounds.replicas],
        primaries: Vec::new(),
    };
    let mut open = VecDeque::from([(initial, Vec::new(), bounds.disturbances)]);
    let mut seen = HashSet::new();
    let mut has_failover = false;

    while let Some((model, path, disturbances_left)) = open.pop_front() {
        if !seen.insert(model.clone()) {
            continue;
        }
        if model.loses_a_commit() {
            return Some(path);
        }
        has_failover |= model.election.is_none() && model.primaries[0].copies_needed == 0;

        for step in model.steps(bounds, &graph) {
            let is_disturbance = matches!(step, Step::Disturb(_));
            let Some(left) = disturbances_left.checked_sub(is_disturbance.into()) else { continue };
            let entry = (model.after(step, bounds, &mut graph), [&path[..], &[step]].concat(), left);
            if is_disturbance { open.push_back(entry) } else { open.push_front(entry) }
        }
    }

    assert!(has_failover, "no path has a failover after a commit");
    assert_covers_successions(bounds, &graph);
    eprintln!("{bounds:?}: {} states, {} of the election", seen.len(), graph.states.len());
    None
}

fn assert_covers_successions(bounds: Bounds, graph: &Graph) {
    let mut expected =
        vec![Succession::Resignation, Succession::Expiry, Succession::DuplicateId, Succession::Transfer];
    if bounds.preemption == Preemption::Graceful {
        expected.extend([Succession::Preemption, Succession::Deposition]);
    }

    for succession in expected {
        assert!(graph.successions.contains(&succession), "no term starts with {succession:?} in {bounds:?}");
    }
}

const SMALL: Bounds = Bounds { replicas: 3, terms: 2, disturbances: 1, preemption: Preemption::Never };

fn assert_safe(bounds: Bounds) {
    for preemption in [Preemption::Never, Preemption::Graceful] {
        let path = search(Bounds { preemption, ..bounds });
        assert!(path.is_none(), "a commit is lost after {path:?}");
    }
}

fn assert_finds_planted_bugs(bounds: Bounds) {
    for bug in [Bug::OldReport, Bug::PriorityFirst, Bug::DoubleReport] {
        planted::select(bug);
        assert!(search(bounds).is_some(), "{bug:?} was not found");
    }
}

#[test]
fn failover_of_three_replicas_keeps_every_commit() {
    assert_safe(SMALL);
}

#[test]
fn planted_bugs_lose_a_commit() {
    assert_finds_planted_bugs(SMALL);
}

mod exhaustive {
    use super::*;

    const FIVE: Bounds = Bounds { replicas: 5, ..SMALL };

    #[test]
    #[ignore = "takes too long for the default run"]
    fn two_failovers_of_three_replicas_keep_every_commit() {
        assert_safe(Bounds { terms: 3, disturbances: 2, ..SMALL });
    }

    #[test]
    #[ignore = "takes too long for the default run"]
    fn failover_of_five_replicas_keeps_every_commit() {
        assert_safe(FIVE);
    }

    #[test]
    #[ignore = "takes too long for the default run"]
    fn planted_bugs_lose_a_commit_of_five_replicas() {
        assert_finds_planted_bugs(FIVE);
    }
}
