//! The end of a lease whose holder is gone while the leader changes repeatedly. The module
//! comment of `lessor.rs` states the bounds. Members apply entries promptly here, so that the
//! bounds are tight. `lessor_model.rs` checks that no lease ends early.

use std::assert_matches;
use std::collections::BTreeSet;

use proptest::prelude::*;
use tenure_state::{
    Checkpoint, Effect, Lease, LeaseId, LeaseOwner, Lessor, LessorLimits, Millis, QuorumReport, Renewal,
};

const PACE: LessorLimits = LessorLimits {
    expiries_per_second: 1_000,
    spread_ms_max: 10_000,
    checkpoint_interval_ms: Some(300_000),
    ordinary_ttl_max_s: 0,
};
const ELECTION_MS: u64 = 1_000;
const LEASE: LeaseId = LeaseId(1);
/// Interval at which the members check their lessors.
const TICK_MS: u64 = 50;
/// Delay after which the other members apply an entry that the leader has applied.
const LAG_MS: u64 = 100;
/// Maximum delay caused by lags and ticks, which count once for each checkpoint and once for the
/// end.
const SLACK_MS: u64 = 4 * (TICK_MS + LAG_MS);

/// Members with their own clocks, one lease, and the part of the log that concerns it.
struct Cluster {
    now: u64,
    members: Vec<Lessor>,
    leader: Option<usize>,
    term: u64,
    index: u64,
    lease: Option<Lease>,
    checkpoints: usize,
    checkpoint_resets: usize,
    /// Members are killed from time to time.
    killed: bool,
}

impl Cluster {
    fn with_lease_of(ttl_s: i64) -> Cluster {
        let members = [(); 3].map(|()| Lessor::new(PACE)).into();
        let lease = Lease {
            ttl_s,
            epoch: 1,
            remaining_s: 0,
            keys: BTreeSet::new(),
            acquisitions: Default::default(),
            ends_with_keys: false,
            owner: LeaseOwner::Unknown,
        };
        let mut cluster = Cluster {
            now: 0,
            members,
            leader: None,
            term: 0,
            index: 1,
            lease: Some(lease),
            checkpoints: 0,
            checkpoint_resets: 0,
            killed: false,
        };

        cluster.emit(&Effect::LeaseGranted { id: LEASE, ttl_s, epoch: 1 });
        cluster.promote(0, 0);
        cluster
    }

    fn clock(&self, member: usize) -> Millis {
        Millis(self.now + 1_000_000 * (member as u64 + 1))
    }

    fn promote(&mut self, member: usize, extension_ms: u64) {
        self.term += 1;
        self.leader = Some(member);
        let term = self.term;
        let now = self.clock(member);
        let leases = self.lease.iter().map(|lease| (LEASE, lease));
        self.members[member].promote(term, self.index, now, leases, extension_ms);

        // One other member completes the majority of three. If members are killed, both others
        // answer, because one of them may know nothing.
        let excluded = if self.killed { None } else { Some((member + 1 + self.term as usize % 2) % 3) };
        let records = (0..3).filter(|other| *other != member && Some(*other) != excluded).map(|other| {
            let records = self.members[other].report(None, 10, self.clock(other));
            records.iter().map(|entry| (entry.id, now.plus(entry.left_ms))).collect()
        });
        let report = QuorumReport { others: records.collect(), majority: 2 };
        self.members[member].apply_report(term, &report, None, 10, now);
    }

    /// Kills a member and starts it again at once.
    fn restart(&mut self, member: usize) {
        let now = self.clock(member);
        let leases = self.lease.iter().map(|lease| (LEASE, lease));
        self.members[member].restored(now, leases);
    }

    /// Sends the leader's lease times to the members whose records are incomplete.
    fn sync_members(&mut self) {
        let Some(leader) = self.leader else { return };
        for member in 0..self.members.len() {
            let status = self.members[member].record_status();
            let sync = self.members[leader].lease_sync(None, 10, self.clock(leader));
            if let Some(sync) = sync.filter(|_| !status.complete) {
                // Delivery takes 1 ms. The lease may gain that much with each change of leader.
                let now = self.clock(member).plus(1);
                self.members[member].apply_sync(status.resets, self.index, &sync, true, now);
            }
        }
    }

    fn emit(&mut self, effect: &Effect) {
        for member in 0..self.members.len() {
            let lag_ms = if self.leader == Some(member) { 0 } else { LAG_MS };
            let now = self.clock(member).plus(lag_ms);
            self.members[member].apply_effect(effect, now);
        }
    }

    fn checkpoint(&mut self, epoch: u64, remaining_s: i64) {
        self.index += 1;
        let lease = self.lease.as_mut().filter(|lease| lease.epoch == epoch).unwrap();
        lease.epoch = self.index;
        lease.remaining_s = remaining_s;
        self.emit(&Effect::LeaseCheckpointed { id: LEASE, remaining_s, epoch: self.index });
    }

    /// Does the periodic work of the leader's lease task.
    fn tick(&mut self) {
        let Some(leader) = self.leader else { return };
        let now = self.clock(leader);

        for Checkpoint { epoch, remaining_s, .. } in self.members[leader].checkpoints_due(now, 10) {
            self.checkpoints += 1;
            self.checkpoint(epoch, remaining_s);
        }

        if !self.members[leader].expired(now, 10).is_empty() {
            self.lease = None;
            self.emit(&Effect::LeaseGone { id: LEASE });
        }
    }

    fn renew(&mut self) {
        let Some(leader) = self.leader else { return };
        let now = self.clock(leader);

        // A majority is told of the renewal. Its members vary.
        for member in [leader, (leader + 1 + self.now as usize / 100 % 2) % 3] {
            let now = self.clock(member);
            self.members[member].renewal_announced([LEASE], now);
        }

        if let Renewal::ResetCheckpoint { epoch, ttl_s } = self.members[leader].renew(LEASE, now, now) {
            self.checkpoint_resets += 1;
            self.checkpoint(epoch, ttl_s);
        }
        assert_matches!(self.members[leader].renew(LEASE, now, now), Renewal::Renewed { .. });
    }
}

/// Duration of a leadership, and of the time without a leader before it, in milliseconds.
type LeaderTerm = (u64, u64);

/// A lease whose holder disappears while the leader changes.
#[derive(Default)]
struct Scenario<'a> {
    ttl_s: i64,
    /// Time until which the holder renews the lease.
    abandon_ms: u64,
    /// Time at which the first leadership ends.
    first_ms: u64,
    /// The later leaderships. The last one does not end.
    terms: &'a [LeaderTerm],
    /// Each leader is restarted at the end of its leadership, and loses its records.
    killed: bool,
}

struct Expiry {
    cluster: Cluster,
    /// Times of the last renewal, of the lease's end, and of the last change of leader before that.
    renewed: u64,
    ended: u64,
    elected: u64,
}

/// Runs one leader after the other until the lease has ended.
fn run_until_expiry(Scenario { ttl_s, abandon_ms, first_ms, terms, killed }: Scenario<'_>) -> Expiry {
    let mut cluster = Cluster { killed, ..Cluster::with_lease_of(ttl_s) };
    let mut terms = terms.iter().copied().zip((0..3).cycle().skip(1));
    let mut term_end = first_ms;
    let mut next = terms.next();
    let mut elected = 0;
    let mut renewed = 0;

    while cluster.lease.is_some() {
        cluster.now += TICK_MS;
        if let Some(((duration, pause), member)) = next {
            if cluster.now >= term_end + pause {
                cluster.promote(member, ELECTION_MS);
                term_end = cluster.now + duration;
                elected = cluster.now;
                next = terms.next();
            } else if cluster.now >= term_end
                && let Some(old) = cluster.leader.take()
            {
                cluster.members[old].demote();
                // A leader is restarted only if it had time to send its records to the one that was
                // killed before it.
                if killed && cluster.now >= elected + 2 * TICK_MS {
                    cluster.restart(old);
                }
            }
        }

        cluster.sync_members();
        let due = renewed + ttl_s as u64 * 1_000 / 3;
        if cluster.leader.is_some() && cluster.now >= due && cluster.now <= abandon_ms {
            cluster.renew();
            renewed = cluster.now;
        }
        cluster.tick();
    }

    Expiry { ended: cluster.now, cluster, renewed, elected }
}

fn leader_terms() -> impl Strategy<Value = Vec<LeaderTerm>> {
    let duration = prop_oneof![0..2_000u64, 0..60_000u64];
    prop::collection::vec((duration, 0..5_000u64), 0..12)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(tenure_harness::size(30, 300)))]

    #[test]
    fn abandoned_lease_expires_within_one_election_timeout(
        ttl_s in prop_oneof![2..20i64, 20..400i64],
        abandon_ms in 0..60_000u64,
        first_ms in 100..100_000u64,
        terms in leader_terms(),
        killed in any::<bool>(),
    ) {
        let scenario = Scenario { ttl_s, abandon_ms, first_ms, terms: &terms, killed };
        let Expiry { renewed, ended, elected, .. } = run_until_expiry(scenario);
        let due = renewed + ttl_s as u64 * 1_000;
        prop_assert!(ended >= due, "ended after {ended} ms, due at {due}");
        prop_assert!(ended <= due.max(elected) + ELECTION_MS + SLACK_MS, "ended at {ended}, due at {due}, {elected}");
    }

    #[test]
    #[ignore = "takes too long for the default run"]
    fn abandoned_lease_needs_at_most_three_checkpoints(
        ttl_s in 2..700i64,
        first_ms in 0..100_000u64,
        terms in leader_terms(),
    ) {
        let scenario = Scenario { ttl_s, first_ms, terms: &terms, ..Scenario::default() };
        let Expiry { cluster, .. } = run_until_expiry(scenario);
        prop_assert!(cluster.checkpoints <= 3, "{} checkpoints", cluster.checkpoints);
    }

    #[test]
    fn regular_renewals_write_no_log_entries(
        ttl_s in 2..700i64,
        late_ms in 0..500u64,
        terms in leader_terms(),
    ) {
        let mut cluster = Cluster::with_lease_of(ttl_s);
        let interval_ms = ttl_s as u64 * 1_000 / 3 + late_ms;
        let mut changes: Vec<u64> = Vec::new();
        for (duration, _) in &terms {
            changes.push(changes.last().unwrap_or(&0) + duration);
        }

        let mut renewed = 0;
        while cluster.now < 10 * interval_ms {
            cluster.now += TICK_MS;
            if changes.first().is_some_and(|at| *at <= cluster.now) {
                changes.remove(0);
                let next = (cluster.leader.unwrap() + 1) % 3;
                cluster.members[cluster.leader.unwrap()].demote();
                cluster.promote(next, ELECTION_MS);
            }
            if cluster.now >= renewed + interval_ms {
                cluster.renew();
                renewed = cluster.now;
            }
            cluster.tick();
        }

        prop_assert!(cluster.lease.is_some());
        prop_assert_eq!((cluster.checkpoints, cluster.checkpoint_resets), (0, 0));
    }
}

#[test]
fn leader_changes_after_checkpoint_extend_lease_once() {
    // The first checkpoint is written after 24 s. From 25 s on the leader changes every 3 s, while
    // the lease has time left.
    let terms = [(3_000, 0); 10];
    let scenario = Scenario { ttl_s: 60, abandon_ms: 0, first_ms: 25_000, terms: &terms, killed: false };
    let Expiry { cluster, ended, .. } = run_until_expiry(scenario);
    assert!((60_000 + ELECTION_MS..=60_000 + ELECTION_MS + SLACK_MS).contains(&ended), "{ended}");
    assert_eq!(cluster.checkpoints, 3);
}

#[test]
fn leader_changes_before_checkpoint_extend_lease_once() {
    // No leader lasts long enough to notice that the holder is gone, and each one loses its records
    // at the end.
    let terms = [(3_000, 500); 30];
    let scenario = Scenario { ttl_s: 60, abandon_ms: 0, first_ms: 3_000, terms: &terms, killed: true };
    let Expiry { cluster, ended, .. } = run_until_expiry(scenario);
    assert!((60_000 + ELECTION_MS..=60_000 + ELECTION_MS + SLACK_MS).contains(&ended), "{ended}");
    assert_eq!(cluster.checkpoints, 3);
}

#[test]
fn full_restart_resumes_lease_from_checkpoint() {
    let mut cluster = Cluster::with_lease_of(60);
    cluster.now = 25_000;
    cluster.tick();

    for member in 0..3 {
        cluster.restart(member);
    }
    cluster.now = 30_000;
    cluster.promote(1, ELECTION_MS);

    let remaining = cluster.members[1].remaining(LEASE, cluster.clock(1)).unwrap();
    // The log recorded 35 s at 25 s. Now 30 s remain, plus one election timeout.
    assert_eq!(remaining.remaining_s, 31);
}

#[test]
fn holder_has_one_election_timeout_to_reach_new_leader() {
    let mut lessor = Lessor::new(PACE);
    lessor.apply_effect(&Effect::LeaseGranted { id: LEASE, ttl_s: 10, epoch: 1 }, Millis(0));
    lessor.apply_effect(&Effect::LeaseCheckpointed { id: LEASE, remaining_s: 5, epoch: 7 }, Millis(5_000));

    let lease = Lease {
        ttl_s: 10,
        epoch: 7,
        remaining_s: 5,
        keys: BTreeSet::new(),
        acquisitions: Default::default(),
        ends_with_keys: false,
        owner: LeaseOwner::Unknown,
    };
    lessor.promote(2, 7, Millis(60_000), [(LEASE, &lease)], ELECTION_MS);
    lessor.apply_report(2, &QuorumReport { others: vec![], majority: 1 }, None, 10, Millis(60_000));

    assert_eq!(lessor.expired(Millis(60_999), 10), vec![]);
    assert_eq!(
        lessor.renew(LEASE, Millis(60_500), Millis(60_500)),
        Renewal::ResetCheckpoint { epoch: 7, ttl_s: 10 }
    );
    assert_eq!(lessor.expired(Millis(61_000), 10), vec![(LEASE, 7)]);
}

#[test]
fn checkpoint_batches_respect_size_limit() {
    let mut lessor = Lessor::new(PACE);
    lessor.promote(1, 0, Millis(0), [], 0);
    for id in 1..=100_000 {
        lessor.apply_effect(&Effect::LeaseGranted { id: LeaseId(id), ttl_s: 10, epoch: 1 }, Millis(0));
    }
    assert_eq!(lessor.next_due(), Some(Millis(5_000)));

    let mut batches = 0;
    while lessor.next_due() == Some(Millis(5_000)) {
        assert_eq!(lessor.checkpoints_due(Millis(5_000), 1_000).len(), 1_000);
        batches += 1;
    }
    assert_eq!((batches, lessor.next_due()), (100, Some(Millis(8_000))));
}
