//! Compares the lessor with two models under random histories. The *naive* model has one leader and
//! a deadline for each lease. The *cluster* model checks what clients were promised across changes
//! of leader. There, proposals are lost, delayed, repeated and reordered, members are notified of
//! renewals late or never, and former leaders do not know yet that they have been replaced.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use proptest::prelude::*;
use tenure_state::{
    Checkpoint, Effect, Lease, LeaseId, LeaseOwner, Lessor, LessorLimits, MaxRemaining, Millis, QuorumReport,
    RecordStatus, Renewal,
};

const PACE: LessorLimits = LessorLimits {
    expiries_per_second: 1_000,
    spread_ms_max: 10_000,
    checkpoint_interval_ms: Some(7_000),
    ordinary_ttl_max_s: 0,
};
const MEMBERS: usize = 3;

#[derive(Clone, Debug)]
enum Step {
    WaitMs(u64),
    /// Grants a lease with this id and TTL in seconds.
    Grant(i64, i64),
    Revoke(i64),
    /// A renewal arrives. It is answered at some later time, after the proof of leadership has
    /// arrived and a majority has been notified.
    RequestRenewal(i64),
    ConfirmLeadership(usize),
    /// The renewal with this index is sent to a member.
    Announce(usize, usize),
    Respond(usize),
    /// The next message to this member arrives.
    Deliver(usize),
    /// A member gives its vote to the leader, if it has not done so.
    Vote(usize),
    /// A member is asked for its records.
    CollectReport(usize),
    ApplyReports,
    /// The leader sends its lease times to a member. With `true`, it uses an outdated status of
    /// that member.
    Sync(usize, bool),
    MembersChanged,
    /// Proposes the removal of expired leases, at most this many at once.
    ProposeExpired(usize),
    ProposeCheckpoints,
    Apply(usize),
    /// The proposer is told that its proposal failed. The proposal may still be applied later.
    Fail(usize),
    /// The proposal is lost and never applied.
    Lose(usize),
    /// After a pause in milliseconds, this member becomes the leader, with its own vote and that of
    /// the member this many places after it. With `true`, it starts counting before it has followed
    /// all effects.
    ChangeLeader(u64, usize, bool, usize),
    /// A member follows all effects that have been applied.
    CatchUp(usize),
    /// A member other than the leader receives a snapshot.
    Restore(usize),
    /// A member other than the leader is restarted with the state that it had reached.
    Crash(usize),
}

fn step() -> impl Strategy<Value = Step> {
    let id = 1..4i64;
    prop_oneof![
        5 => (0..6_000u64).prop_map(Step::WaitMs),
        3 => (id.clone(), 1..30i64).prop_map(|(id, ttl_s)| Step::Grant(id, ttl_s)),
        1 => id.clone().prop_map(Step::Revoke),
        8 => id.prop_map(Step::RequestRenewal),
        6 => (0..3usize).prop_map(Step::ConfirmLeadership),
        10 => (0..3usize, 0..MEMBERS).prop_map(|(index, member)| Step::Announce(index, member)),
        8 => (0..3usize).prop_map(Step::Respond),
        12 => (0..MEMBERS).prop_map(Step::Deliver),
        3 => (0..MEMBERS).prop_map(Step::Vote),
        4 => (0..MEMBERS).prop_map(Step::CollectReport),
        4 => Just(Step::ApplyReports),
        4 => (0..MEMBERS, any::<bool>()).prop_map(|(member, stale)| Step::Sync(member, stale)),
        1 => Just(Step::MembersChanged),
        3 => (1..4usize).prop_map(Step::ProposeExpired),
        3 => Just(Step::ProposeCheckpoints),
        4 => (0..3usize).prop_map(Step::Apply),
        1 => (0..3usize).prop_map(Step::Fail),
        1 => (0..3usize).prop_map(Step::Lose),
        2 => (0..5_000u64, 0..MEMBERS, any::<bool>(), 1..MEMBERS)
            .prop_map(|(ms, to, late, voter)| Step::ChangeLeader(ms, to, late, voter)),
        2 => (0..MEMBERS).prop_map(Step::CatchUp),
        1 => (0..MEMBERS).prop_map(Step::Restore),
        1 => (0..MEMBERS).prop_map(Step::Crash),
    ]
}

#[derive(Clone, Debug)]
enum Proposal {
    Expire { term: u64, leases: Vec<(LeaseId, u64)> },
    Checkpoint { term: u64, id: LeaseId, epoch: u64, remaining_s: i64 },
}

/// A member's lease state outside the log.
struct Member {
    lessor: Lessor,
    /// Offset of the member's clock, which has its own origin.
    clock_offset: u64,
    /// Effects that have been applied but not followed by this member.
    backlog: Vec<Effect>,
    /// The state that the member has reached, and its log index.
    leases: BTreeMap<LeaseId, Lease>,
    applied_index: u64,
    /// Term of the leader to which the member has given its vote.
    vote: u64,
    /// Messages to the member that have not arrived, in order, each with the sender's term.
    inbox: VecDeque<(u64, Message)>,
    /// The member's record status when the leader last asked for it.
    status: RecordStatus,
}

#[derive(Clone, Debug)]
enum Message {
    /// A renewal, with the number of its [`PendingRenewal`].
    Renewal(u64, LeaseId),
    Sync(u64, u64, Vec<MaxRemaining>),
}

/// A renewal that waits for its proof of leadership, and until enough members have been notified.
struct PendingRenewal {
    number: u64,
    lease: LeaseId,
    /// Distinguishes successive leases with the same id.
    generation: u64,
    requested_ms: u64,
    /// The member that was asked, and the term in which it led.
    leader: usize,
    term: u64,
    proven: bool,
    acked: BTreeSet<usize>,
}

/// A cluster with one leader, and former ones that have not noticed their replacement. `now` is the
/// time that all members share.
struct Cluster {
    now: u64,
    members: Vec<Member>,
    leader: usize,
    term: u64,
    index: u64,
    leases: BTreeMap<LeaseId, Lease>,
    in_flight: Vec<Proposal>,
    renewals: Vec<PendingRenewal>,
    number: u64,
    /// Records of the other members, with deadlines by the leader's clock.
    reports: BTreeMap<usize, Vec<(LeaseId, Millis)>>,
    /// Number of leases granted so far with each id.
    generations: BTreeMap<LeaseId, u64>,
    /// Time at which the last lease of each id was removed because it had expired.
    ended: BTreeMap<LeaseId, u64>,
    /// Time up to which each client can rely on its lease.
    promised: BTreeMap<LeaseId, u64>,
    /// Leases whose removal has been proposed, or reported to a client. This leader must not renew
    /// them.
    expiring: BTreeSet<LeaseId>,
}

impl Cluster {
    fn new() -> Cluster {
        let member = |number: usize| Member {
            lessor: Lessor::new(PACE),
            clock_offset: number as u64 * 12_345,
            backlog: Vec::new(),
            leases: BTreeMap::new(),
            applied_index: 0,
            vote: 1,
            inbox: VecDeque::new(),
            status: RecordStatus::default(),
        };
        let mut members: Vec<_> = (0..MEMBERS).map(member).collect();
        members[0].lessor.promote(1, 0, Millis(0), [], 1_000);

        Cluster {
            now: 0,
            members,
            leader: 0,
            term: 1,
            index: 0,
            leases: BTreeMap::new(),
            in_flight: Vec::new(),
            renewals: Vec::new(),
            number: 0,
            reports: BTreeMap::new(),
            generations: BTreeMap::new(),
            ended: BTreeMap::new(),
            promised: BTreeMap::new(),
            expiring: BTreeSet::new(),
        }
    }

    fn clock(&self) -> Millis {
        self.clock_of(self.leader)
    }

    fn clock_of(&self, member: usize) -> Millis {
        Millis(self.now + self.members[member].clock_offset)
    }

    fn lessor(&mut self) -> &mut Lessor {
        &mut self.members[self.leader].lessor
    }

    /// Applies an effect. The leader follows it at once, the other members later.
    fn emit(&mut self, effect: Effect) {
        for member in &mut self.members {
            member.backlog.push(effect.clone());
        }
        self.catch_up(self.leader);
    }

    fn catch_up(&mut self, member: usize) {
        let clock = self.clock_of(member);
        let Member { lessor, backlog, leases, applied_index, .. } = &mut self.members[member];
        for effect in backlog.drain(..) {
            lessor.apply_effect(&effect, clock);
        }
        *leases = self.leases.clone();
        *applied_index = self.index;
    }

    fn restore(&mut self, member: usize) {
        let clock = self.clock_of(member);
        let leases = self.leases.iter().map(|(id, lease)| (*id, lease));
        self.members[member].backlog.clear();
        self.members[member].lessor.restored(clock, leases);
        self.members[member].leases = self.leases.clone();
        self.members[member].applied_index = self.index;
    }

    fn crash(&mut self, member: usize) {
        let clock = self.clock_of(member);
        let Member { lessor, leases, inbox, status, .. } = &mut self.members[member];
        inbox.clear();
        *status = RecordStatus::default();
        lessor.demote();
        lessor.restored(clock, leases.iter().map(|(id, lease)| (*id, lease)));
        self.renewals.retain(|renewal| renewal.leader != member);
    }

    fn request_renewal(&mut self, lease: LeaseId) {
        self.number += 1;
        let number = self.number;
        let requested_ms = self.now;
        let leader = self.leader;
        let term = self.term;

        let clock = self.clock();
        self.lessor().renewal_announced([lease], clock);
        let acked = BTreeSet::from([leader]);
        let generation = self.generations.get(&lease).copied().unwrap_or_default();
        self.renewals.push(PendingRenewal {
            number,
            lease,
            generation,
            requested_ms,
            leader,
            term,
            proven: false,
            acked,
        });
    }

    /// Delivers the next message to a member, which ignores it unless its vote belongs to the
    /// sender's term.
    fn deliver(&mut self, member: usize) {
        let clock = self.clock_of(member);
        let Some((term, message)) = self.members[member].inbox.pop_front() else { return };
        if self.members[member].vote != term {
            return;
        }

        match message {
            Message::Renewal(number, lease) => {
                self.members[member].lessor.renewal_announced([lease], clock);
                if let Some(renewal) = self.renewals.iter_mut().find(|renewal| renewal.number == number) {
                    renewal.acked.insert(member);
                }
            }
            Message::Sync(resets, applied, sync) => {
                self.members[member].lessor.apply_sync(resets, applied, &sync, true, clock);
            }
        }
    }

    fn send_sync(&mut self, member: usize, stale: bool) {
        let clock = self.clock();
        let current = self.members[member].lessor.record_status();
        let previous = std::mem::replace(&mut self.members[member].status, current);
        let resets = if stale { previous.resets } else { current.resets };

        let Some(sync) = self.lessor().lease_sync(None, 10, clock) else { return };
        let message = (self.term, Message::Sync(resets, self.members[self.leader].applied_index, sync));
        self.members[member].inbox.push_back(message);
    }

    fn collect_report(&mut self, member: usize) {
        if member == self.leader || self.members[member].vote != self.term {
            return;
        }

        self.catch_up(member);
        let records = self.members[member].lessor.report(None, 10, self.clock_of(member));
        let clock = self.clock();
        let records = records.iter().map(|entry| (entry.id, clock.plus(entry.left_ms))).collect();
        self.reports.entry(member).or_insert(records);
    }

    fn take_proposal(&mut self, index: usize) -> Option<Proposal> {
        (index < self.in_flight.len()).then(|| self.in_flight.remove(index))
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::WaitMs(ms) => self.now += ms,
            Step::Grant(id, ttl_s) => self.grant(LeaseId(id), ttl_s),
            Step::Revoke(id) => {
                if self.leases.contains_key(&LeaseId(id)) {
                    self.remove_lease(LeaseId(id));
                }
            }
            Step::ProposeExpired(limit) => self.propose_expired(limit),
            Step::ProposeCheckpoints => {
                let clock = self.clock();
                for Checkpoint { id, epoch, remaining_s } in self.lessor().checkpoints_due(clock, 10) {
                    self.in_flight.push(Proposal::Checkpoint { term: self.term, id, epoch, remaining_s });
                }
            }
            Step::Apply(index) => {
                if let Some(proposal) = self.take_proposal(index) {
                    self.apply(proposal);
                }
            }
            Step::Fail(index) => {
                if let Some(Proposal::Expire { leases, .. }) = self.in_flight.get(index) {
                    let clock = self.clock();
                    self.members[self.leader].lessor.expiry_failed(leases.iter().map(|(id, _)| *id), clock);
                }
            }
            Step::Lose(index) => {
                if let Some(Proposal::Expire { leases, .. }) = self.take_proposal(index) {
                    let clock = self.clock();
                    self.members[self.leader].lessor.expiry_failed(leases.iter().map(|(id, _)| *id), clock);
                }
            }
            Step::ChangeLeader(pause_ms, to, late, voter) => self.change_leader(pause_ms, to, late, voter),
            Step::CatchUp(member) => self.catch_up(member),
            Step::Restore(member) if member != self.leader => self.restore(member),
            Step::Crash(member) if member != self.leader => self.crash(member),
            Step::Restore(_) | Step::Crash(_) => {}
            other => self.renewal_step(other),
        }
    }

    fn renewal_step(&mut self, step: Step) {
        match step {
            Step::RequestRenewal(id) => self.request_renewal(LeaseId(id)),
            Step::ConfirmLeadership(index) => {
                let term = self.term;
                if let Some(renewal) = self.renewals.get_mut(index).filter(|renewal| renewal.term == term) {
                    renewal.proven = true;
                }
            }
            Step::Announce(index, member) => {
                if let Some(renewal) = self.renewals.get(index).filter(|renewal| renewal.leader != member) {
                    let message = (renewal.term, Message::Renewal(renewal.number, renewal.lease));
                    self.members[member].inbox.push_back(message);
                }
            }
            Step::Respond(index) => {
                let renewal = self.renewals.get(index);
                if renewal.is_some_and(|renewal| renewal.proven && renewal.acked.len() > MEMBERS / 2) {
                    let renewal = self.renewals.remove(index);
                    self.renew(&renewal);
                }
            }
            Step::Deliver(member) => self.deliver(member),
            Step::Vote(member) => self.members[member].vote = self.term,
            Step::CollectReport(member) => self.collect_report(member),
            Step::ApplyReports => {
                if !self.reports.is_empty() {
                    let term = self.term;
                    let clock = self.clock();
                    let others = self.reports.values().cloned().collect();
                    let report = QuorumReport { others, majority: MEMBERS / 2 + 1 };
                    self.lessor().apply_report(term, &report, None, 10, clock);
                }
            }
            Step::Sync(member, stale) => self.send_sync(member, stale),
            Step::MembersChanged => self.emit(Effect::MembersChanged { voters: true }),
            _ => unreachable!("`step` handles the other steps"),
        }
    }

    fn grant(&mut self, id: LeaseId, ttl_s: i64) {
        if self.leases.contains_key(&id) {
            return;
        }

        self.index += 1;
        let lease = Lease {
            ttl_s,
            epoch: self.index,
            remaining_s: 0,
            keys: BTreeSet::new(),
            acquisitions: Default::default(),
            ends_with_keys: false,
            owner: LeaseOwner::Unknown,
        };
        self.leases.insert(id, lease);

        *self.generations.entry(id).or_default() += 1;
        self.ended.remove(&id);
        self.promised.insert(id, self.now + ttl_s as u64 * 1_000);
        self.emit(Effect::LeaseGranted { id, ttl_s, epoch: self.index });
    }

    /// Answers a renewal at the member that was asked. That member may have been replaced
    /// meanwhile, but its earlier proof of leadership is still valid.
    fn renew(&mut self, renewal: &PendingRenewal) {
        let PendingRenewal { lease: id, requested_ms, leader, .. } = *renewal;
        let requested_at = Millis(requested_ms + self.members[leader].clock_offset);
        let clock = self.clock_of(leader);
        let mut response = self.members[leader].lessor.renew(id, requested_at, clock);

        let is_leader = (leader, renewal.term) == (self.leader, self.term);
        if let Renewal::ResetCheckpoint { epoch, ttl_s } = response
            && is_leader
        {
            self.apply(Proposal::Checkpoint { term: self.term, id, epoch, remaining_s: ttl_s });
            response = self.members[leader].lessor.renew(id, requested_at, clock);
        }

        match response {
            Renewal::Renewed { ttl_s } => {
                assert!(
                    !is_leader || !self.expiring.contains(&id),
                    "renewed although its removal was decided"
                );
                let until = requested_ms + ttl_s as u64 * 1_000;
                // A former leader may not know yet that the lease is gone. If another lease with
                // this id has been granted since, its response could mean either and is not
                // checked.
                let same_lease = is_leader || self.generations.get(&id) == Some(&renewal.generation);
                if let Some(ended) =
                    self.ended.get(&id).filter(|_| same_lease && !self.leases.contains_key(&id))
                {
                    assert!(until <= *ended, "renewed until {until}, but removed at {ended}");
                } else if same_lease {
                    let promised = self.promised.get_mut(&id).unwrap();
                    *promised = (*promised).max(until);
                }
            }
            Renewal::Expiring if is_leader => {
                assert!(self.promised[&id] <= self.now, "reported as expiring before its deadline");
                self.expiring.insert(id);
            }
            Renewal::Unknown if is_leader => assert!(!self.leases.contains_key(&id)),
            _ if is_leader => panic!("unexpected {response:?} after the checkpoint was reset"),
            _ => {}
        }
    }

    fn propose_expired(&mut self, limit: usize) {
        let clock = self.clock();
        let leases = self.lessor().expired(clock, limit);
        assert!(leases.len() <= limit);

        for (id, epoch) in &leases {
            assert_eq!(self.leases[id].epoch, *epoch);
            self.expiring.insert(*id);
        }
        if !leases.is_empty() {
            self.in_flight.push(Proposal::Expire { term: self.term, leases });
        }
    }

    /// Applies an entry as the state machine does.
    fn apply(&mut self, proposal: Proposal) {
        self.index += 1;
        match proposal {
            Proposal::Expire { term, leases } => {
                for (id, epoch) in leases {
                    if term == self.term && self.leases.get(&id).is_some_and(|lease| lease.epoch == epoch) {
                        assert!(self.promised[&id] <= self.now, "removed before its deadline");
                        self.ended.insert(id, self.now);
                        self.remove_lease(id);
                    } else {
                        self.emit(Effect::ExpiryDropped { id });
                    }
                }
            }
            Proposal::Checkpoint { term, id, epoch, remaining_s } => {
                let index = self.index;
                let Some(lease) = self.leases.get_mut(&id).filter(|lease| lease.epoch == epoch) else {
                    return;
                };
                if term == self.term {
                    lease.remaining_s = remaining_s;
                    lease.epoch = index;
                    self.emit(Effect::LeaseCheckpointed { id, remaining_s, epoch: index });
                }
            }
        }
    }

    fn remove_lease(&mut self, id: LeaseId) {
        self.leases.remove(&id);
        self.expiring.remove(&id);
        self.emit(Effect::LeaseGone { id });
    }

    fn change_leader(&mut self, pause_ms: u64, to: usize, late: bool, voter: usize) {
        self.now += pause_ms;
        self.term += 1;
        self.expiring.clear();
        self.reports.clear();

        // The former leader continues to count until it learns of the change. Its proposals have no
        // effect.
        self.leader = to;
        self.renewals.retain(|renewal| renewal.leader != to);
        self.members[to].vote = self.term;
        self.members[(to + voter) % MEMBERS].vote = self.term;
        if !late {
            self.catch_up(to);
        }

        let clock = self.clock();
        let applied_index = self.members[to].applied_index;
        let leases = self.leases.iter().map(|(id, lease)| (*id, lease));
        self.members[to].lessor.promote(self.term, applied_index, clock, leases, 1_000);
        self.catch_up(to);
    }

    /// Lets time pass without further losses, and checks that every lease ends.
    fn settle(&mut self) {
        for _ in 0..3 {
            self.now += 60_000;
            let clock = self.clock();
            let ids = self.leases.keys().copied().collect::<Vec<_>>();
            self.lessor().expiry_failed(ids, clock);
            self.propose_expired(100);
            while let Some(proposal) = self.take_proposal(0) {
                self.apply(proposal);
            }
        }

        assert!(self.leases.is_empty() && self.lessor().is_empty(), "{:?}", self.leases);
    }
}

/// The naive model. `due` is the lease's deadline, or `None` while its removal is being decided.
#[derive(Default)]
struct Model {
    leases: BTreeMap<LeaseId, ModelLease>,
}

struct ModelLease {
    ttl_ms: u64,
    deadline: u64,
    due: Option<u64>,
    expiring: bool,
}

impl Model {
    fn due(&self, now: u64) -> BTreeSet<LeaseId> {
        let due = |lease: &ModelLease| lease.due.is_some_and(|due| due <= now);
        self.leases.iter().filter(|(_, lease)| due(lease)).map(|(id, _)| *id).collect()
    }

    fn assert_matches(&self, lessor: &mut Lessor, now: u64) {
        let next_due = self.leases.values().filter_map(|lease| lease.due).min();
        assert_eq!(lessor.len(), self.leases.len());
        assert_eq!(lessor.next_due().map(|due| due.0), next_due);

        let mut order: Vec<_> = self.leases.iter().map(|(id, lease)| (lease.deadline, *id)).collect();
        order.sort();
        assert_eq!(lessor.ids_by_deadline().unwrap(), order.iter().map(|(_, id)| *id).collect::<Vec<_>>());

        for (id, lease) in &self.leases {
            let remaining_s = lessor.remaining(*id, Millis(now)).unwrap().remaining_s;
            assert_eq!(remaining_s as u64, lease.deadline.saturating_sub(now) / 1_000);
        }
    }
}

fn compare_with_model(steps: Vec<Step>) {
    let mut lessor = Lessor::new(LessorLimits { checkpoint_interval_ms: None, ..PACE });
    lessor.promote(1, 0, Millis(0), [], 0);
    let mut model = Model::default();
    let mut now = 0;
    let mut pending = Vec::new();

    for step in steps {
        match step {
            Step::WaitMs(ms) => now += ms,
            Step::Grant(id, ttl_s) => {
                let id = LeaseId(id);
                let ttl_ms = ttl_s as u64 * 1_000;
                let deadline = now + ttl_ms;
                lessor.apply_effect(&Effect::LeaseGranted { id, ttl_s, epoch: 1 }, Millis(now));
                model
                    .leases
                    .insert(id, ModelLease { ttl_ms, deadline, due: Some(deadline), expiring: false });
            }
            Step::Revoke(id) => {
                lessor.apply_effect(&Effect::LeaseGone { id: LeaseId(id) }, Millis(now));
                model.leases.remove(&LeaseId(id));
            }
            Step::RequestRenewal(id) => pending.push((LeaseId(id), now)),
            Step::Respond(index) => {
                if index >= pending.len() {
                    continue;
                }
                let (id, requested_ms) = pending.remove(index);
                let response = lessor.renew(id, Millis(requested_ms), Millis(now));
                let Some(lease) = model.leases.get_mut(&id) else {
                    assert_eq!(response, Renewal::Unknown);
                    continue;
                };

                lease.expiring |= lease.deadline <= requested_ms;
                if lease.expiring {
                    assert_eq!(response, Renewal::Expiring);
                } else {
                    assert_eq!(response, Renewal::Renewed { ttl_s: lease.ttl_ms as i64 / 1_000 });
                    lease.deadline = lease.deadline.max(now + lease.ttl_ms);
                    lease.due = Some(lease.deadline);
                }
            }
            Step::ProposeExpired(_) | Step::ProposeCheckpoints | Step::Apply(_) => {
                let expired: Vec<_> =
                    lessor.expired(Millis(now), 100).into_iter().map(|(id, _)| id).collect();
                assert_eq!(expired.iter().copied().collect::<BTreeSet<_>>(), model.due(now));
                for id in expired {
                    let lease = model.leases.get_mut(&id).unwrap();
                    lease.expiring = true;
                    lease.due = None;
                }
            }
            Step::Fail(index) | Step::Lose(index) => {
                let id = LeaseId(index as i64);
                lessor.expiry_failed([id], Millis(now));
                if let Some(lease) =
                    model.leases.get_mut(&id).filter(|lease| lease.expiring && lease.due.is_none())
                {
                    lease.due = Some(now);
                }
            }
            _ => {}
        }

        model.assert_matches(&mut lessor, now);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(tenure_harness::size(200, 2_000)))]

    #[test]
    fn lessor_matches_model_under_single_leader(steps in prop::collection::vec(step(), 1..150)) {
        compare_with_model(steps);
    }

    #[test]
    fn no_lease_expires_early_across_leader_changes(
        steps in prop::collection::vec(step(), 1..200),
    ) {
        let mut cluster = Cluster::new();
        for step in steps {
            cluster.step(step);
        }
        cluster.settle();
    }
}
