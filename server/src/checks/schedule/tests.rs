//! Tests of the schedule, with members that find what a test says.

#![allow(clippy::unwrap_used)]

use tenure_proto::tenure::v1::health_check::Question;
use tenure_proto::tenure::v1::{Endpoint, HealthCheck, Registration};

use super::*;

const MEMBERS: [u64; 3] = [1, 2, 3];
const EVERY_MS: u64 = 10_000;

fn policies(deregister_after_s: i64) -> BTreeMap<String, ServicePolicy> {
    let check = Some(HealthCheck { question: Some(Question::Tcp(true)), ..HealthCheck::default() });
    BTreeMap::from([(
        "db".to_owned(),
        ServicePolicy { check, deregister_after_s, ..ServicePolicy::default() },
    )])
}

fn instance(id: usize, health: Health) -> Instance {
    let endpoints = vec![Endpoint { host: format!("10.0.0.{id}"), port: 5432, ..Endpoint::default() }];
    let service = "db".to_owned();
    let id = id.to_string();
    let registration =
        Registration { service, id, incarnation: 1, endpoints, remote: true, ..Registration::default() };
    Instance { registration: Some(registration), health: health.into(), ..Instance::default() }
}

fn schedule(instances: usize, deregister_after_s: i64) -> Schedule {
    let mut schedule = Schedule::default();
    assert!(schedule.set_policies(&policies(deregister_after_s)).contains("db"));
    (0..instances).for_each(|id| schedule.update(&instance(id, Health::Passing), 0));
    schedule
}

fn result(health: Health) -> Option<CheckResult> {
    Some(CheckResult { health: health.into(), ..CheckResult::default() })
}

/// Runs all checks that are due within one interval and returns what is reported of each instance.
/// `find` says what a member finds.
fn round(
    schedule: &mut Schedule,
    start_ms: u64,
    find: impl Fn(u64, &str) -> Option<CheckResult>,
) -> BTreeMap<String, Health> {
    let mut reported = BTreeMap::new();
    for now_ms in (start_ms..start_ms + EVERY_MS).step_by(100) {
        for (mut member, mut check) in schedule.take_checks(&MEMBERS, usize::MAX, now_ms) {
            loop {
                let found = find(member, &check.target.host);
                match schedule.hear(check, found, &MEMBERS, now_ms) {
                    Next::Ask(other, again) => (member, check) = (other, again),
                    Next::Report(beat) => {
                        reported.insert(beat.id.clone(), beat.health());
                        break;
                    }
                    Next::Remove(_) | Next::Nothing => break,
                }
            }
        }
    }
    reported
}

#[test]
fn every_instance_is_checked_once_an_interval_and_the_work_is_spread() {
    let mut schedule = schedule(300, 0);
    for turn in 0..3 {
        let mut asked = BTreeMap::new();
        for now_ms in (turn * EVERY_MS..(turn + 1) * EVERY_MS).step_by(100) {
            let due = schedule.take_checks(&MEMBERS, usize::MAX, now_ms);
            assert!(due.len() < 20, "{} at once", due.len());
            for (member, check) in due {
                *asked.entry(member).or_insert(0) += 1;
                assert!(matches!(
                    schedule.hear(check, result(Health::Passing), &MEMBERS, now_ms),
                    Next::Report(_)
                ));
            }
        }
        // An instance that was due just before the end may come in the next turn.
        let total: usize = asked.values().sum();
        assert!((290..=310).contains(&total), "{total}");
        assert!(asked.values().all(|count| *count > 60), "{asked:?}");
    }
}

#[test]
fn new_instances_are_checked_at_once_and_then_in_turn() {
    let mut schedule = schedule(0, 0);
    (0..100).for_each(|id| schedule.update(&instance(id, Health::Starting), 1_234));
    for (_, check) in schedule.take_checks(&MEMBERS, 100, 1_234) {
        schedule.hear(check, result(Health::Passing), &MEMBERS, 1_234);
    }
    let mut total = 0;
    for now_ms in (1_300..=1_300 + EVERY_MS).step_by(100) {
        let due = schedule.take_checks(&MEMBERS, usize::MAX, now_ms).len();
        assert!(due < 20, "{due} at once");
        total += due;
    }
    assert_eq!(total, 100);
}

#[test]
fn a_bad_result_needs_a_second_opinion() {
    let mut schedule = schedule(30, 0);
    let cut_off = |member: u64, _: &str| result(if member == 1 { Health::Critical } else { Health::Passing });
    for turn in 0..5 {
        let reported = round(&mut schedule, turn * EVERY_MS, cut_off);
        assert!(reported.values().all(|health| *health == Health::Passing), "{reported:?}");
    }
    let broken =
        |_: u64, host: &str| result(if host == "10.0.0.7" { Health::Critical } else { Health::Passing });
    let reported = round(&mut schedule, 5 * EVERY_MS, broken);
    let critical: Vec<&String> =
        reported.iter().filter(|(_, health)| **health == Health::Critical).map(|(id, _)| id).collect();
    assert_eq!(critical, ["7"]);
}

#[test]
fn the_latest_result_is_shown_with_the_member_that_had_it() {
    let mut schedule = schedule(30, 0);
    assert!(schedule.latest("db", &[], 0, 0).is_empty());
    let find = |member: u64, host: &str| {
        let health = if member == 1 || host == "10.0.0.7" { Health::Critical } else { Health::Passing };
        Some(CheckResult { health: health.into(), reason: member.to_string(), latency_us: 250 })
    };
    round(&mut schedule, 0, find);
    let now_ms = EVERY_MS;
    let unix_ms = 1_000_000;
    let all = schedule.latest("db", &[], now_ms, unix_ms);
    assert_eq!(all.len(), 30);
    assert!(all.iter().all(|check| check.reason == check.member_id.to_string() && check.latency_us == 250));
    assert!(all.iter().all(|check| (990_000..=1_000_000).contains(&check.unix_ms)));
    let critical: Vec<&str> =
        all.iter().filter(|check| check.health() == Health::Critical).map(|check| &*check.id).collect();
    assert_eq!(critical, ["7"]);
    let ids = ["7", "30", "11", "7"].map(str::to_owned);
    let some = schedule.latest("db", &ids, now_ms, unix_ms);
    assert_eq!(some.iter().map(|check| &*check.id).collect::<Vec<_>>(), ["11", "7"]);
    assert!(schedule.latest("d", &[], now_ms, unix_ms).is_empty());
}

#[test]
fn members_that_do_not_answer_are_replaced() {
    let mut schedule = schedule(30, 0);
    let alone = |member: u64, _: &str| result(Health::Critical).filter(|_| member == 2);
    let reported = round(&mut schedule, 0, alone);
    assert!(reported.values().filter(|health| **health == Health::Critical).count() >= 2, "{reported:?}");
    assert!(round(&mut schedule, EVERY_MS, |_, _| None).is_empty());
}

#[test]
fn when_nearly_all_fail_at_once_the_members_doubt_themselves_for_a_while() {
    let mut schedule = schedule(100, 0);
    round(&mut schedule, 0, |_, _| result(Health::Passing));
    round(&mut schedule, EVERY_MS, |_, _| result(Health::Critical));
    let turns_of_doubt = DOUBT_MS / EVERY_MS;
    let reported = round(&mut schedule, 2 * EVERY_MS, |_, _| result(Health::Critical));
    assert!(reported.is_empty(), "{reported:?}");
    let reported = round(&mut schedule, (turns_of_doubt + 2) * EVERY_MS, |_, _| result(Health::Critical));
    assert_eq!(reported.len(), 100);
    assert!(reported.values().all(|health| *health == Health::Critical));
}

#[test]
fn instances_that_were_bad_before_raise_no_doubt() {
    for before in [Health::Starting, Health::Critical] {
        let mut schedule = schedule(0, 0);
        (0..10).for_each(|id| schedule.update(&instance(id, before), 0));
        schedule.update(&instance(10, Health::Passing), 0);
        for turn in 0..3 {
            let reported = round(&mut schedule, turn * EVERY_MS, |_, _| result(Health::Critical));
            assert_eq!(reported.len(), 11, "{before:?}: {reported:?}");
        }
    }
}

#[test]
fn an_instance_that_stays_critical_is_removed_only_if_the_policy_says_so() {
    for (after_s, removed) in [(0, false), (60, true)] {
        let mut schedule = schedule(1, after_s);
        schedule.update(&instance(0, Health::Critical), 0);
        let mut ends = Vec::new();
        for now_ms in (0..100_000).step_by(1_000) {
            for (_, check) in schedule.take_checks(&MEMBERS[..1], usize::MAX, now_ms) {
                let next = schedule.hear(check, result(Health::Critical), &MEMBERS[..1], now_ms);
                if let Next::Remove(request) = next {
                    ends.push((now_ms, request.id));
                }
            }
        }
        assert_eq!(!ends.is_empty(), removed);
        assert!(ends.iter().all(|(at_ms, id)| *at_ms >= 60_000 && id == "0"), "{ends:?}");
    }
}

#[test]
fn heartbeats_go_on_without_results() {
    let mut schedule = schedule(10, 0);
    assert!(schedule.take_heartbeats(100, 0).is_empty());
    let beats = schedule.take_heartbeats(100, FIRST_BEAT_MS);
    assert_eq!(beats.len(), 10);
    assert!(beats.iter().all(|beat| beat.health() == Health::Unspecified));
    let alive = HeartbeatResult { outcome: Outcome::Alive.into(), ttl_s: 15, ..HeartbeatResult::default() };
    beats.into_iter().for_each(|beat| schedule.heard(beat, &alive, 1_000));
    assert!(schedule.take_heartbeats(100, 8_499).is_empty());
    assert_eq!(schedule.take_heartbeats(100, 8_500).len(), 10);
}

#[test]
fn results_that_change_nothing_are_reported_only_as_heartbeats() {
    let mut schedule = schedule(1, 0);
    let alive = HeartbeatResult { outcome: Outcome::Alive.into(), ttl_s: 60, ..HeartbeatResult::default() };
    let passing = Health::Passing;
    let critical = Health::Critical;
    let found = [passing, passing, passing, critical, passing, passing, passing];
    let mut reports = Vec::new();
    for (turn, health) in (0..).zip(found) {
        let now_ms = turn * EVERY_MS;
        // The first check is somewhere within the interval.
        for now_ms in (now_ms..now_ms + EVERY_MS).step_by(100) {
            for (_, check) in schedule.take_checks(&[1], usize::MAX, now_ms) {
                if let Next::Report(beat) = schedule.hear(check, result(health), &[1], now_ms) {
                    reports.push((turn, beat.health()));
                    schedule.heard(beat, &alive, now_ms);
                }
            }
            assert!(now_ms < EVERY_MS || schedule.take_heartbeats(1, now_ms).is_empty());
        }
    }
    assert_eq!(reports, [(0, passing), (2, passing), (3, critical), (4, passing), (6, passing)]);
}

#[test]
fn instances_leave_with_their_service_and_ordinary_ones_are_ignored() {
    let mut schedule = schedule(10, 0);
    let mut own = instance(3, Health::Passing);
    own.registration.as_mut().unwrap().remote = false;
    schedule.update(&own, 0);
    schedule.forget_instance("db".into(), "4".into());
    assert_eq!(schedule.take_heartbeats(100, 1_000).len(), 8);
    assert!(schedule.set_policies(&policies(7)).is_empty(), "the check is the same");
    assert_eq!(schedule.set_policies(&BTreeMap::new()).len(), 1);
    assert_eq!(schedule.next_ms(), None);
}
