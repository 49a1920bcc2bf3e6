//! Guarantees of the leader's lease times. The tests control the clock.

use std::collections::{BTreeMap, BTreeSet};

use tenure_state::{
    Checkpoint, Effect, Lease, LeaseId, LeaseOwner, Lessor, LessorLimits, MaxRemaining, Millis, QuorumReport,
    RecordStatus, Remaining, Renewal,
};

const EXTENSION_MS: u64 = 1_000;
const NO_CHECKPOINTS: LessorLimits = LessorLimits {
    expiries_per_second: 1_000,
    spread_ms_max: 10_000,
    checkpoint_interval_ms: None,
    ordinary_ttl_max_s: 0,
};
const CHECKPOINTING: LessorLimits = LessorLimits { checkpoint_interval_ms: Some(300_000), ..NO_CHECKPOINTS };

fn leader(pace: LessorLimits) -> Lessor {
    let mut lessor = Lessor::new(pace);
    promote(&mut lessor, 1, 0, []);
    lessor
}

fn granted(id: i64, ttl_s: i64, epoch: u64) -> Effect {
    Effect::LeaseGranted { id: LeaseId(id), ttl_s, epoch }
}

fn gone(id: i64) -> Effect {
    Effect::LeaseGone { id: LeaseId(id) }
}

/// Makes the lessor the leader. A lease is given by its id, its TTL and its checkpointed remaining
/// time (0 for none), both in seconds. Its epoch equals its id.
fn promote(lessor: &mut Lessor, term: u64, now: u64, leases: impl IntoIterator<Item = (i64, i64, i64)>) {
    let to_lease = |(id, ttl_s, remaining_s)| {
        (
            LeaseId(id),
            Lease {
                ttl_s,
                epoch: id as u64,
                remaining_s,
                keys: BTreeSet::new(),
                acquisitions: Default::default(),
                ends_with_keys: false,
                owner: LeaseOwner::Unknown,
            },
        )
    };
    let leases: BTreeMap<LeaseId, Lease> = leases.into_iter().map(to_lease).collect();
    lessor.promote(term, u64::MAX, Millis(now), leases.iter().map(|(id, lease)| (*id, lease)), EXTENSION_MS);
}

fn expired(lessor: &mut Lessor, now: u64) -> Vec<(i64, u64)> {
    lessor.expired(Millis(now), 1_000).into_iter().map(|(id, epoch)| (id.0, epoch)).collect()
}

fn renew(lessor: &mut Lessor, id: i64, requested_at: u64, now: u64) -> Renewal {
    lessor.renew(LeaseId(id), Millis(requested_at), Millis(now))
}

#[test]
fn only_leader_tracks_deadlines() {
    let mut lessor = Lessor::new(NO_CHECKPOINTS);
    lessor.apply_effect(&granted(1, 10, 5), Millis(0));
    assert_eq!((lessor.term(), lessor.len(), lessor.next_due()), (None, 0, None));
    assert_eq!(renew(&mut lessor, 1, 0, 0), Renewal::NotLeader);

    promote(&mut lessor, 3, 0, [(1, 10, 0)]);
    assert_eq!((lessor.term(), lessor.len()), (Some(3), 1));

    lessor.demote();
    assert_eq!(renew(&mut lessor, 1, 0, 0), Renewal::NotLeader);
    assert_eq!(expired(&mut lessor, 1_000_000), vec![]);
    assert_eq!((lessor.remaining(LeaseId(1), Millis(0)), lessor.ids_by_deadline()), (None, None));
}

#[test]
fn lease_expires_once_and_not_before_deadline() {
    let mut lessor = leader(NO_CHECKPOINTS);
    lessor.apply_effect(&granted(1, 10, 5), Millis(700));
    assert_eq!(lessor.next_due(), Some(Millis(10_700)));

    assert_eq!(expired(&mut lessor, 10_699), vec![]);
    assert_eq!(lessor.overdue_ms(LeaseId(1), Millis(10_950)), None);

    assert_eq!(expired(&mut lessor, 10_700), vec![(1, 5)]);
    assert_eq!(lessor.overdue_ms(LeaseId(1), Millis(10_950)), Some(250));
    assert_eq!(expired(&mut lessor, 99_999), vec![]);
    assert_eq!(lessor.next_due(), None);
}

#[test]
fn renewal_counts_from_leadership_confirmation() {
    let mut lessor = leader(NO_CHECKPOINTS);
    lessor.apply_effect(&granted(1, 10, 5), Millis(0));

    assert_eq!(renew(&mut lessor, 1, 3_000, 3_200), Renewal::Renewed { ttl_s: 10 });
    assert_eq!(lessor.next_due(), Some(Millis(13_200)));
    assert_eq!(expired(&mut lessor, 13_199), vec![]);
    assert_eq!(expired(&mut lessor, 13_200), vec![(1, 5)]);
}

#[test]
fn renewal_of_unknown_lease_returns_unknown() {
    let mut lessor = leader(NO_CHECKPOINTS);
    assert_eq!(renew(&mut lessor, 1, 0, 0), Renewal::Unknown);

    lessor.apply_effect(&granted(1, 10, 5), Millis(0));
    lessor.apply_effect(&gone(1), Millis(0));
    assert_eq!(renew(&mut lessor, 1, 0, 0), Renewal::Unknown);
    assert_eq!(lessor.remaining(LeaseId(1), Millis(0)), None);
    assert_eq!(lessor.next_due(), None, "a removed lease leaves the queue");
}

#[test]
fn expiring_lease_cannot_be_renewed() {
    let mut lessor = leader(NO_CHECKPOINTS);
    lessor.apply_effect(&granted(1, 10, 5), Millis(0));
    assert_eq!(expired(&mut lessor, 10_000), vec![(1, 5)]);
    assert_eq!(renew(&mut lessor, 1, 9_999, 10_001), Renewal::Expiring);

    lessor.expiry_failed([LeaseId(1)], Millis(10_002));
    assert_eq!(renew(&mut lessor, 1, 9_999, 10_002), Renewal::Expiring);
    lessor.apply_effect(&Effect::ExpiryDropped { id: LeaseId(1) }, Millis(10_003));
    assert_eq!(renew(&mut lessor, 1, 9_999, 10_003), Renewal::Expiring);

    lessor.apply_effect(&gone(1), Millis(10_004));
    assert_eq!(renew(&mut lessor, 1, 9_999, 10_004), Renewal::Unknown);
}

#[test]
fn renewal_requested_after_deadline_is_rejected() {
    let mut lessor = leader(NO_CHECKPOINTS);
    lessor.apply_effect(&granted(1, 10, 5), Millis(0));

    assert_eq!(renew(&mut lessor, 1, 10_000, 10_050), Renewal::Expiring);
    // The first caller waits for the removal, so a second renewal that was sent in time must not
    // prevent it.
    assert_eq!(renew(&mut lessor, 1, 9_000, 10_060), Renewal::Expiring);
    assert_eq!(expired(&mut lessor, 10_060), vec![(1, 5)]);
}

#[test]
fn renewal_requested_before_deadline_succeeds() {
    let mut lessor = leader(NO_CHECKPOINTS);
    lessor.apply_effect(&granted(1, 10, 5), Millis(0));

    assert_eq!(renew(&mut lessor, 1, 9_999, 10_050), Renewal::Renewed { ttl_s: 10 });
    assert_eq!(expired(&mut lessor, 20_049), vec![]);
    assert_eq!(expired(&mut lessor, 20_050), vec![(1, 5)]);
}

#[test]
fn failed_expiry_is_retried_with_current_epoch() {
    let mut lessor = leader(NO_CHECKPOINTS);
    lessor.apply_effect(&granted(1, 10, 5), Millis(0));
    assert_eq!(expired(&mut lessor, 10_000), vec![(1, 5)]);

    let checkpointed = Effect::LeaseCheckpointed { id: LeaseId(1), remaining_s: 10, epoch: 8 };
    lessor.apply_effect(&checkpointed, Millis(10_100));
    lessor.apply_effect(&Effect::ExpiryDropped { id: LeaseId(1) }, Millis(10_100));
    lessor.expiry_failed([LeaseId(1)], Millis(10_200));

    assert_eq!(lessor.next_due(), Some(Millis(10_100)));
    assert_eq!(expired(&mut lessor, 10_200), vec![(1, 8)], "repeated failures cause one retry");
}

#[test]
fn stale_expiry_failure_does_not_affect_reused_id() {
    let mut lessor = leader(NO_CHECKPOINTS);
    lessor.apply_effect(&granted(1, 10, 5), Millis(0));
    assert_eq!(expired(&mut lessor, 10_000), vec![(1, 5)]);

    lessor.apply_effect(&gone(1), Millis(10_100));
    lessor.apply_effect(&granted(1, 10, 9), Millis(10_200));
    lessor.apply_effect(&Effect::ExpiryDropped { id: LeaseId(1) }, Millis(10_300));
    lessor.expiry_failed([LeaseId(1)], Millis(10_300));

    assert_eq!(renew(&mut lessor, 1, 10_400, 10_400), Renewal::Renewed { ttl_s: 10 });
    assert_eq!(expired(&mut lessor, 20_399), vec![]);
}

#[test]
fn new_leader_sets_deadline_to_checkpoint_plus_extension() {
    let mut lessor = Lessor::new(NO_CHECKPOINTS);
    let leases = [(1, 10, 0), (2, 600, 120), (3, 5, 0)];
    promote(&mut lessor, 4, 50_000, leases);

    assert_eq!(lessor.ids_by_deadline(), Some(vec![LeaseId(3), LeaseId(1), LeaseId(2)]));
    let remaining = |id| lessor.remaining(LeaseId(id), Millis(50_000)).unwrap();
    assert_eq!(remaining(1), Remaining { granted_s: 10, remaining_s: 11 });
    assert_eq!(remaining(2), Remaining { granted_s: 600, remaining_s: 121 });
    assert_eq!(remaining(3), Remaining { granted_s: 5, remaining_s: 6 });

    // A renewal right after the promotion does not shorten the lease.
    assert_eq!(renew(&mut lessor, 1, 50_000, 50_000), Renewal::Renewed { ttl_s: 10 });
    assert_eq!(expired(&mut lessor, 60_999), vec![(3, 3)]);
}

#[test]
fn expiries_are_rate_limited_after_leader_change() {
    let pace = LessorLimits { expiries_per_second: 100, ..NO_CHECKPOINTS };
    // The first number of leases fits the pace. With the second, the limit on the extra time
    // requires a higher rate.
    for (leases, per_second) in [(950, 100), (5_000, 500)] {
        let mut lessor = Lessor::new(pace);
        promote(&mut lessor, 1, 0, (1..=leases).map(|id| (id, 10 + id % 3, 0)));

        for second in 0..30 {
            let from = second * 1_000;
            let mut due = 0;
            for now in (from..from + 1_000).step_by(100) {
                for (id, _) in expired(&mut lessor, now) {
                    let deadline = (10 + id as u64 % 3) * 1_000 + EXTENSION_MS;
                    assert!(
                        deadline <= now && now <= deadline + pace.spread_ms_max + 100,
                        "lease {id} at {now}"
                    );
                    due += 1;
                }
            }
            assert!(due <= per_second, "{due} of {leases} in second {second}");
        }
        assert_eq!(lessor.next_due(), None, "all {leases} leases expired");
    }
}

#[test]
fn expiries_below_rate_limit_are_not_spread() {
    let mut lessor = Lessor::new(NO_CHECKPOINTS);
    promote(&mut lessor, 1, 0, (1..=1_000).map(|id| (id, 10, 0)));
    assert_eq!(expired(&mut lessor, 11_000).len(), 1_000);
}

#[test]
fn simultaneous_expiries_are_batched() {
    let mut lessor = leader(NO_CHECKPOINTS);
    for id in 1..=20_000 {
        lessor.apply_effect(&granted(id, 5, id as u64), Millis(0));
    }
    assert_eq!(expired(&mut lessor, 4_999), vec![]);

    let mut all_expired = Vec::new();
    for _ in 0..20 {
        assert_eq!(lessor.next_due(), Some(Millis(5_000)));
        let batch = expired(&mut lessor, 5_000);
        assert_eq!(batch.len(), 1_000);
        all_expired.extend(batch);
    }

    assert_eq!(lessor.next_due(), None);
    all_expired.sort_unstable();
    assert_eq!(all_expired, (1..=20_000).map(|id| (id, id as u64)).collect::<Vec<_>>());
}

#[test]
fn expiry_scan_does_bounded_work_per_call() {
    let mut lessor = leader(NO_CHECKPOINTS);
    for id in 1..=10_000 {
        lessor.apply_effect(&granted(id, 10, 1), Millis(0));
        renew(&mut lessor, id, 9_000, 9_000);
    }
    lessor.apply_effect(&granted(10_001, 10, 1), Millis(0));

    let mut calls = 0;
    while expired(&mut lessor, 10_000).is_empty() {
        assert_eq!(lessor.next_due(), Some(Millis(10_000)));
        calls += 1;
    }
    assert!(0 < calls && calls < 20, "{calls} calls");
}

#[test]
fn renewed_leases_cause_few_wakeups() {
    // 100 leases of 10 s are renewed every 3 s for an hour. A caller that sleeps until `next_due`
    // may wake about once per TTL minus the interval, not once per lease or renewal.
    let mut lessor = leader(NO_CHECKPOINTS);
    for id in 1..=100 {
        lessor.apply_effect(&granted(id, 10, 1), Millis(0));
    }

    let mut wakes = 0;
    let mut due = lessor.next_due().unwrap();
    for now in (0..3_600_000).step_by(30) {
        let id = (now / 30) % 100 + 1;
        assert_eq!(renew(&mut lessor, id as i64, now, now), Renewal::Renewed { ttl_s: 10 });
        if due <= Millis(now) {
            assert_eq!(expired(&mut lessor, now), vec![]);
            due = lessor.next_due().unwrap();
            wakes += 1;
        }
    }

    assert!(wakes <= 3_600 / 6, "{wakes} wakes");
}

#[test]
fn remaining_time_is_rounded_down_and_never_negative() {
    let mut lessor = leader(NO_CHECKPOINTS);
    lessor.apply_effect(&granted(1, 10, 5), Millis(0));
    let remaining_s = |now| lessor.remaining(LeaseId(1), Millis(now)).unwrap().remaining_s;
    assert_eq!(
        (remaining_s(0), remaining_s(1), remaining_s(9_000), remaining_s(9_001), remaining_s(20_000)),
        (10, 9, 1, 0, 0)
    );
}

#[test]
fn leases_are_listed_by_deadline() {
    let mut lessor = leader(NO_CHECKPOINTS);
    for (id, ttl_s) in [(1, 30), (-2, 10), (3, 20), (4, 10)] {
        lessor.apply_effect(&granted(id, ttl_s, 1), Millis(0));
    }
    renew(&mut lessor, 4, 5_000, 5_000);

    let order = lessor.ids_by_deadline().unwrap();
    assert_eq!(order, [-2, 4, 3, 1].map(LeaseId));
}

#[test]
fn idle_lease_is_checkpointed_periodically() {
    let mut lessor = leader(CHECKPOINTING);
    lessor.apply_effect(&granted(1, 900, 5), Millis(0));
    assert_eq!(lessor.next_due(), Some(Millis(300_000)));
    assert_eq!(lessor.checkpoints_due(Millis(299_999), 10), vec![]);

    let first = Checkpoint { id: LeaseId(1), epoch: 5, remaining_s: 600 };
    assert_eq!(lessor.checkpoints_due(Millis(300_001), 10), vec![first], "rounded up");
    assert_eq!(lessor.checkpoints_due(Millis(300_001), 10), vec![]);
    lessor.apply_effect(
        &Effect::LeaseCheckpointed { id: LeaseId(1), remaining_s: 600, epoch: 7 },
        Millis(300_010),
    );

    let second = Checkpoint { id: LeaseId(1), epoch: 7, remaining_s: 300 };
    assert_eq!(lessor.checkpoints_due(Millis(600_001), 10), vec![second]);
    let third = Checkpoint { id: LeaseId(1), epoch: 7, remaining_s: 150 };
    assert_eq!(
        lessor.checkpoints_due(Millis(750_001), 10),
        vec![third],
        "half of the remaining time has passed"
    );
    assert_eq!(
        lessor.checkpoints_due(Millis(899_999), 10),
        vec![],
        "too little time remains for a checkpoint"
    );
}

#[test]
fn only_leases_above_five_minutes_need_the_log_for_a_late_renewal() {
    let mut lessor = leader(LessorLimits::default());
    lessor.apply_effect(&granted(1, 300, 5), Millis(0));
    lessor.apply_effect(&granted(2, 301, 6), Millis(0));

    let checkpoint = Checkpoint { id: LeaseId(2), epoch: 6, remaining_s: 2 };
    assert_eq!(lessor.checkpoints_due(Millis(299_000), 10), vec![checkpoint]);
    assert_eq!(renew(&mut lessor, 1, 299_999, 299_999), Renewal::Renewed { ttl_s: 300 });
    assert_eq!(renew(&mut lessor, 2, 299_999, 299_999), Renewal::ResetCheckpoint { epoch: 6, ttl_s: 301 });
}

#[test]
fn regularly_renewed_lease_needs_no_checkpoint() {
    let mut lessor = leader(CHECKPOINTING);
    lessor.apply_effect(&granted(1, 900, 5), Millis(0));

    for now in (0..3_600_000).step_by(200_000) {
        assert_eq!(renew(&mut lessor, 1, now, now), Renewal::Renewed { ttl_s: 900 });
        assert_eq!(lessor.checkpoints_due(Millis(now + 150_000), 10), vec![]);
    }
}

#[test]
fn checkpoints_are_batched() {
    let mut lessor = leader(CHECKPOINTING);
    for id in 1..=25 {
        lessor.apply_effect(&granted(id, 900, 5), Millis(0));
    }

    let sizes = [(); 4].map(|()| lessor.checkpoints_due(Millis(300_000), 10).len());
    assert_eq!(sizes, [10, 10, 5, 0]);
}

#[test]
fn renewal_waits_for_checkpoint_reset() {
    // Otherwise the next leader would start from the checkpoint and end the lease earlier than the
    // client was told.
    let mut lessor = leader(CHECKPOINTING);
    lessor.apply_effect(&granted(1, 900, 5), Millis(0));
    assert_eq!(lessor.checkpoints_due(Millis(300_000), 10).len(), 1);

    // Returning the checkpoint is enough for this, because it may be in the log already.
    assert_eq!(renew(&mut lessor, 1, 300_100, 300_200), Renewal::ResetCheckpoint { epoch: 5, ttl_s: 900 });
    lessor.apply_effect(
        &Effect::LeaseCheckpointed { id: LeaseId(1), remaining_s: 600, epoch: 7 },
        Millis(300_300),
    );
    assert_eq!(renew(&mut lessor, 1, 300_100, 300_300), Renewal::ResetCheckpoint { epoch: 7, ttl_s: 900 });

    lessor.apply_effect(
        &Effect::LeaseCheckpointed { id: LeaseId(1), remaining_s: 900, epoch: 8 },
        Millis(300_400),
    );
    assert_eq!(renew(&mut lessor, 1, 300_100, 300_400), Renewal::Renewed { ttl_s: 900 });
    assert_eq!(lessor.remaining(LeaseId(1), Millis(300_400)).unwrap().remaining_s, 900);
}

#[test]
fn new_leader_resets_checkpoint_before_renewing() {
    let mut lessor = Lessor::new(CHECKPOINTING);
    promote(&mut lessor, 2, 0, [(1, 900, 100)]);
    assert_eq!(renew(&mut lessor, 1, 10, 20), Renewal::ResetCheckpoint { epoch: 1, ttl_s: 900 });
}

/// Returns another member's records of these leases, with deadlines by the clock of the member that
/// asks.
fn records(deadlines: &[(i64, u64)]) -> Vec<(LeaseId, Millis)> {
    deadlines.iter().map(|(id, deadline)| (LeaseId(*id), Millis(*deadline))).collect()
}

/// Processes other members' records, two leases at a time.
fn apply_report(
    lessor: &mut Lessor,
    term: u64,
    others: Vec<Vec<(LeaseId, Millis)>>,
    majority: usize,
    now: u64,
) {
    let report = QuorumReport { others, majority };
    let mut after = None;
    loop {
        after = lessor.apply_report(term, &report, after, 2, Millis(now));
        if after.is_none() {
            return;
        }
    }
}

fn remaining_seconds(lessor: &Lessor, id: i64, now: u64) -> i64 {
    lessor.remaining(LeaseId(id), Millis(now)).unwrap().remaining_s
}

#[test]
fn new_leader_uses_deadline_reported_by_quorum() {
    for (others, majority, expected) in [
        (vec![records(&[(1, 70_000)])], 2, 80),
        (vec![records(&[(1, 99_000)])], 2, 99),
        // Any three of five members include one that was told of the last renewal, so the latest of
        // three times counts. Of four members at least two were told, so the second latest counts.
        (vec![records(&[(1, 90_000)]), records(&[(1, 70_000)])], 3, 90),
        (vec![records(&[(1, 90_000)]), records(&[(1, 70_000)]), records(&[(1, 60_000)])], 3, 80),
        // Too few members know the lease. It may have been renewed a moment ago.
        (vec![records(&[(2, 70_000)])], 2, 150),
        (vec![], 1, 80),
    ] {
        let mut lessor = Lessor::new(NO_CHECKPOINTS);
        lessor.apply_effect(&granted(1, 60, 1), Millis(20_000));
        lessor.promote(
            2,
            1,
            Millis(90_000),
            [(
                LeaseId(1),
                &Lease {
                    ttl_s: 60,
                    epoch: 1,
                    remaining_s: 0,
                    keys: BTreeSet::new(),
                    acquisitions: Default::default(),
                    ends_with_keys: false,
                    owner: LeaseOwner::Unknown,
                },
            )],
            0,
        );
        assert_eq!((remaining_seconds(&lessor, 1, 0), lessor.has_report()), (150, false));

        apply_report(&mut lessor, 2, others.clone(), majority, 90_000);
        // A deadline is never earlier than the promotion.
        assert_eq!(
            (remaining_seconds(&lessor, 1, 0), lessor.has_report()),
            (expected.max(90), true),
            "{others:?}"
        );
    }
}

#[test]
fn quorum_report_does_not_shorten_newer_renewal() {
    let mut lessor = Lessor::new(NO_CHECKPOINTS);
    for id in 1..=4 {
        lessor.apply_effect(&granted(id, 60, id as u64), Millis(0));
    }
    promote(&mut lessor, 2, 30_000, [(1, 60, 0), (2, 60, 0), (3, 60, 0)]);

    // Members are being told of a renewal, which may not have been confirmed to the client yet.
    lessor.renewal_announced([LeaseId(1)], Millis(31_000));
    lessor.apply_effect(&granted(2, 60, 9), Millis(31_000));

    apply_report(&mut lessor, 2, vec![], 1, 32_000);
    assert_eq!([1, 2, 3].map(|id| remaining_seconds(&lessor, id, 0)), [91, 91, 61]);

    // Deadlines are shortened only once, and only in that term.
    apply_report(&mut lessor, 2, vec![records(&[(1, 0)])], 1, 32_000);
    apply_report(&mut lessor, 3, vec![records(&[(1, 0)])], 1, 32_000);
    assert_eq!(remaining_seconds(&lessor, 1, 0), 91);
}

#[test]
fn quorum_report_ignores_newer_lease_with_same_id() {
    let mut lessor = Lessor::new(NO_CHECKPOINTS);
    lessor.apply_effect(&granted(1, 60, 1), Millis(0));

    // The state machine already has the newer lease. Its effects have yet to be followed here.
    let newer = Lease {
        ttl_s: 60,
        epoch: 8,
        remaining_s: 0,
        keys: BTreeSet::new(),
        acquisitions: Default::default(),
        ends_with_keys: false,
        owner: LeaseOwner::Unknown,
    };
    lessor.promote(2, 7, Millis(50_000), [(LeaseId(1), &newer)], 0);

    apply_report(&mut lessor, 2, vec![], 1, 50_000);
    assert_eq!(remaining_seconds(&lessor, 1, 50_000), 60);
}

#[test]
fn follower_deadline_tracks_renewals_and_checkpoints() {
    let mut lessor = Lessor::new(CHECKPOINTING);
    let reported_ms =
        |lessor: &Lessor, now| lessor.report(None, 10, Millis(now)).first().map(|entry| entry.left_ms);
    lessor.apply_effect(&granted(1, 60, 1), Millis(0));
    lessor.renewal_announced([LeaseId(1), LeaseId(2)], Millis(10_000));
    assert_eq!(reported_ms(&lessor, 11_000), Some(59_000));

    let checkpoint = |remaining_s| Effect::LeaseCheckpointed { id: LeaseId(1), remaining_s, epoch: 2 };
    lessor.apply_effect(&checkpoint(59), Millis(20_000));
    assert_eq!(reported_ms(&lessor, 20_000), Some(50_000), "the recorded deadline is earlier");
    lessor.apply_effect(&checkpoint(20), Millis(20_000));
    assert_eq!(reported_ms(&lessor, 21_000), Some(19_000));

    lessor.apply_effect(&checkpoint(60), Millis(30_000));
    assert_eq!(reported_ms(&lessor, 30_000), Some(60_000), "a renewal resets the checkpoint");
    assert_eq!(reported_ms(&lessor, 100_000), Some(0));

    lessor.apply_effect(&gone(1), Millis(100_000));
    assert_eq!(reported_ms(&lessor, 100_000), None);
}

#[test]
fn stale_sync_is_ignored_and_later_renewals_are_kept() {
    let mut lessor = Lessor::new(NO_CHECKPOINTS);
    let lease = Lease {
        ttl_s: 60,
        epoch: 1,
        remaining_s: 0,
        keys: BTreeSet::new(),
        acquisitions: Default::default(),
        ends_with_keys: false,
        owner: LeaseOwner::Unknown,
    };
    let checkpointed = Lease { remaining_s: 20, ..lease.clone() };
    lessor.restored(Millis(1_000), [(LeaseId(1), &lease), (LeaseId(2), &checkpointed)]);
    let reported_ms = |lessor: &Lessor| -> Vec<u64> {
        lessor.report(None, 10, Millis(1_000)).iter().map(|entry| entry.left_ms).collect()
    };

    assert_eq!(reported_ms(&lessor), [60_000, 20_000], "the times from the log");
    let RecordStatus { resets, complete } = lessor.record_status();
    assert!(!complete);

    let sync = |left_ms| [1, 2, 3].map(|id| MaxRemaining { id: LeaseId(id), left_ms });
    lessor.apply_sync(resets - 1, 9, &sync(1), true, Millis(1_000));
    assert_eq!((reported_ms(&lessor), lessor.record_status().complete), (vec![60_000, 20_000], false));
    lessor.apply_sync(resets, 9, &sync(30_000), false, Millis(1_000));
    assert_eq!((reported_ms(&lessor), lessor.record_status().complete), (vec![30_000, 20_000], false));

    lessor.renewal_announced([LeaseId(1)], Millis(1_000));
    lessor.apply_sync(resets, 9, &[], true, Millis(1_000));
    assert_eq!((reported_ms(&lessor), lessor.record_status().complete), (vec![60_000, 20_000], true));

    // A leader that has applied less may mean an older lease with the same id.
    lessor.apply_effect(&granted(1, 60, 10), Millis(1_000));
    lessor.apply_sync(resets, 9, &sync(1), true, Millis(1_000));
    assert_eq!(reported_ms(&lessor), [60_000, 1]);

    // A moved member changes nothing. After a change of voters, it is possible that none of them
    // was told of the last renewal.
    lessor.apply_effect(&Effect::MembersChanged { voters: false }, Millis(1_000));
    assert_eq!(reported_ms(&lessor), [60_000, 1]);
    lessor.apply_effect(&Effect::MembersChanged { voters: true }, Millis(1_000));
    assert_eq!(reported_ms(&lessor), [60_000, 60_000]);
    assert_eq!(lessor.record_status(), RecordStatus { resets: resets + 1, complete: false });
}

#[test]
fn sync_waits_for_quorum_report_and_omits_extension() {
    let mut lessor = Lessor::new(NO_CHECKPOINTS);
    for id in 1..=3 {
        lessor.apply_effect(&granted(id, 60, id as u64), Millis(0));
    }
    promote(&mut lessor, 2, 30_000, [(1, 60, 0), (2, 60, 0), (3, 60, 0)]);
    assert_eq!(lessor.lease_sync(None, 10, Millis(30_000)), None);

    apply_report(&mut lessor, 2, vec![], 1, 30_000);
    // Lease 1 is being renewed, lease 2 has been renewed, and lease 3 is idle.
    lessor.renewal_announced([LeaseId(1), LeaseId(2)], Millis(40_000));
    assert_eq!(renew(&mut lessor, 2, 40_000, 41_000), Renewal::Renewed { ttl_s: 60 });

    let sync = |after: Option<i64>, limit| -> Vec<(i64, u64)> {
        let entries = lessor.lease_sync(after.map(LeaseId), limit, Millis(50_000)).unwrap();
        entries.iter().map(|entry| (entry.id.0, entry.left_ms)).collect()
    };
    assert_eq!(sync(None, 2), [(1, 50_000), (2, 51_000)]);
    assert_eq!(sync(Some(2), 2), [(3, 10_000)]);
}

#[test]
fn reported_deadline_is_checkpointed_after_extension() {
    let mut lessor = Lessor::new(CHECKPOINTING);
    lessor.apply_effect(&granted(1, 60, 1), Millis(0));
    promote(&mut lessor, 2, 40_000, [(1, 60, 0)]);
    apply_report(&mut lessor, 2, vec![], 1, 40_000);

    assert_eq!(lessor.checkpoints_due(Millis(40_999), 10), vec![]);
    let checkpoint = Checkpoint { id: LeaseId(1), epoch: 1, remaining_s: 19 };
    assert_eq!(lessor.checkpoints_due(Millis(41_000), 10), vec![checkpoint]);
}

#[test]
fn maximum_ttl_does_not_overflow() {
    let mut lessor = leader(CHECKPOINTING);
    lessor.apply_effect(&granted(1, i64::MAX, 5), Millis(u64::MAX / 2));
    lessor.apply_effect(&granted(2, -1, 5), Millis(0));
    assert_eq!(renew(&mut lessor, 1, 0, u64::MAX), Renewal::Renewed { ttl_s: i64::MAX });
    assert_eq!(expired(&mut lessor, 0), vec![(2, 5)]);
}
