//! Tests of the schedule, with scripted check results.

use std::assert_matches;

use tenure_proto::tenure::v1::health_check::Question;
use tenure_proto::tenure::v1::{Endpoint, HealthCheck, Registration};

use super::*;

const MEMBERS: [u64; 3] = [1, 2, 3];
const INTERVAL_MS: u64 = 10_000;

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

/// Returns a schedule with passing instances of the service `db`.
fn schedule(instances: usize, deregister_after_s: i64) -> Schedule {
    let mut schedule = Schedule::default();
    assert!(schedule.set_policies(&policies(deregister_after_s)).contains("db"));
    for id in 0..instances {
        schedule.update(&instance(id, Health::Passing), 0);
    }
    schedule
}

fn result(health: Health) -> Option<CheckResult> {
    Some(CheckResult { health: health.into(), ..CheckResult::default() })
}

/// Runs the checks of one interval with the results of `probe`. Returns the reported health by id.
fn run_interval(
    schedule: &mut Schedule,
    start_ms: u64,
    probe: impl Fn(u64, &str) -> Option<CheckResult>,
) -> BTreeMap<String, Health> {
    let mut reported = BTreeMap::new();
    for now_ms in (start_ms..start_ms + INTERVAL_MS).step_by(100) {
        for (mut member, mut check) in schedule.take_checks(&MEMBERS, usize::MAX, now_ms) {
            loop {
                let outcome = probe(member, &check.target.host);
                match schedule.record_result(check, outcome, &MEMBERS, now_ms) {
                    Next::Recheck(other, recheck) => (member, check) = (other, *recheck),
                    Next::Report(heartbeat) => {
                        reported.insert(heartbeat.id.clone(), heartbeat.health());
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
fn checks_are_spread_over_the_interval_and_members() {
    let mut schedule = schedule(300, 0);
    for interval in 0..3 {
        let mut checks_by_member = BTreeMap::new();
        for now_ms in (interval * INTERVAL_MS..(interval + 1) * INTERVAL_MS).step_by(100) {
            let due = schedule.take_checks(&MEMBERS, usize::MAX, now_ms);
            assert!(due.len() < 20, "{} at once", due.len());
            for (member, check) in due {
                *checks_by_member.entry(member).or_insert(0) += 1;
                assert_matches!(
                    schedule.record_result(check, result(Health::Passing), &MEMBERS, now_ms),
                    Next::Report(_)
                );
            }
        }

        // An instance that was due just before the end may come in the next interval.
        let total: usize = checks_by_member.values().sum();
        assert!((290..=310).contains(&total), "{total}");
        assert!(checks_by_member.values().all(|count| *count > 60), "{checks_by_member:?}");
    }
}

#[test]
fn new_instances_are_checked_immediately_then_staggered() {
    let mut schedule = schedule(0, 0);
    for id in 0..100 {
        schedule.update(&instance(id, Health::Starting), 1_234);
    }

    for (_, check) in schedule.take_checks(&MEMBERS, 100, 1_234) {
        schedule.record_result(check, result(Health::Passing), &MEMBERS, 1_234);
    }

    let mut total = 0;
    for now_ms in (1_300..=1_300 + INTERVAL_MS).step_by(100) {
        let due = schedule.take_checks(&MEMBERS, usize::MAX, now_ms).len();
        assert!(due < 20, "{due} at once");
        total += due;
    }
    assert_eq!(total, 100);
}

#[test]
fn failure_needs_confirmation_by_a_second_member() {
    let mut schedule = schedule(30, 0);
    let partitioned =
        |member: u64, _: &str| result(if member == 1 { Health::Critical } else { Health::Passing });
    for interval in 0..5 {
        let reported = run_interval(&mut schedule, interval * INTERVAL_MS, partitioned);
        assert!(reported.values().all(|health| *health == Health::Passing), "{reported:?}");
    }

    let broken =
        |_: u64, host: &str| result(if host == "10.0.0.7" { Health::Critical } else { Health::Passing });
    let reported = run_interval(&mut schedule, 5 * INTERVAL_MS, broken);
    let critical: Vec<&String> =
        reported.iter().filter(|(_, health)| **health == Health::Critical).map(|(id, _)| id).collect();
    assert_eq!(critical, ["7"]);
}

#[test]
fn latest_result_names_the_checking_member() {
    let mut schedule = schedule(30, 0);
    assert!(schedule.latest("db", &[], 0, 0).is_empty());

    let probe = |member: u64, host: &str| {
        let health = if member == 1 || host == "10.0.0.7" { Health::Critical } else { Health::Passing };
        Some(CheckResult { health: health.into(), reason: member.to_string(), latency_us: 250 })
    };
    run_interval(&mut schedule, 0, probe);

    let now_ms = INTERVAL_MS;
    let unix_ms = 1_000_000;
    let all = schedule.latest("db", &[], now_ms, unix_ms);
    assert_eq!(all.len(), 30);
    assert!(all.iter().all(|check| check.reason == check.member_id.to_string() && check.latency_us == 250));
    assert!(all.iter().all(|check| (990_000..=1_000_000).contains(&check.unix_ms)));
    let critical: Vec<&str> =
        all.iter().filter(|check| check.health() == Health::Critical).map(|check| &*check.id).collect();
    assert_eq!(critical, ["7"]);

    let ids = ["7", "30", "11", "7"].map(str::to_owned);
    let selected = schedule.latest("db", &ids, now_ms, unix_ms);
    assert_eq!(selected.iter().map(|check| &*check.id).collect::<Vec<_>>(), ["11", "7"]);
    assert!(schedule.latest("d", &[], now_ms, unix_ms).is_empty());
}

#[test]
fn schedule_skips_unresponsive_members() {
    let mut schedule = schedule(30, 0);
    let only_member_2 = |member: u64, _: &str| result(Health::Critical).filter(|_| member == 2);
    let reported = run_interval(&mut schedule, 0, only_member_2);
    assert!(reported.values().filter(|health| **health == Health::Critical).count() >= 2, "{reported:?}");
    assert!(run_interval(&mut schedule, INTERVAL_MS, |_, _| None).is_empty());
}

#[test]
fn mass_failure_is_ignored_temporarily() {
    let mut schedule = schedule(100, 0);
    run_interval(&mut schedule, 0, |_, _| result(Health::Passing));
    // This interval makes the members suspect.
    run_interval(&mut schedule, INTERVAL_MS, |_, _| result(Health::Critical));

    let suspect_intervals = SUSPECT_MS / INTERVAL_MS;
    let reported = run_interval(&mut schedule, 2 * INTERVAL_MS, |_, _| result(Health::Critical));
    assert!(reported.is_empty(), "{reported:?}");

    // Failures count again once the suspicion has expired.
    let reported =
        run_interval(&mut schedule, (suspect_intervals + 2) * INTERVAL_MS, |_, _| result(Health::Critical));
    assert_eq!(reported.len(), 100);
    assert!(reported.values().all(|health| *health == Health::Critical));
}

#[test]
fn unhealthy_instances_do_not_make_a_member_suspect() {
    for before in [Health::Starting, Health::Critical] {
        let mut schedule = schedule(0, 0);
        for id in 0..10 {
            schedule.update(&instance(id, before), 0);
        }
        schedule.update(&instance(10, Health::Passing), 0);

        for interval in 0..3 {
            let reported =
                run_interval(&mut schedule, interval * INTERVAL_MS, |_, _| result(Health::Critical));
            assert_eq!(reported.len(), 11, "{before:?}: {reported:?}");
        }
    }
}

#[test]
fn critical_instance_is_removed_only_by_policy() {
    for (after_s, removed) in [(0, false), (60, true)] {
        let mut schedule = schedule(1, after_s);
        schedule.update(&instance(0, Health::Critical), 0);

        let mut removals = Vec::new();
        for now_ms in (0..100_000).step_by(1_000) {
            for (_, check) in schedule.take_checks(&MEMBERS[..1], usize::MAX, now_ms) {
                let next = schedule.record_result(check, result(Health::Critical), &MEMBERS[..1], now_ms);
                if let Next::Remove(request) = next {
                    removals.push((now_ms, request.id));
                }
            }
        }

        assert_eq!(!removals.is_empty(), removed);
        assert!(removals.iter().all(|(at_ms, id)| *at_ms >= 60_000 && id == "0"), "{removals:?}");
    }
}

#[test]
fn heartbeats_continue_without_results() {
    let mut schedule = schedule(10, 0);
    assert!(schedule.take_heartbeats(100, 0).is_empty());

    let heartbeats = schedule.take_heartbeats(100, FIRST_HEARTBEAT_MS);
    assert_eq!(heartbeats.len(), 10);
    assert!(heartbeats.iter().all(|heartbeat| heartbeat.health() == Health::Unspecified));

    let alive = HeartbeatResult { outcome: Outcome::Alive.into(), ttl_s: 15, ..HeartbeatResult::default() };
    for heartbeat in heartbeats {
        schedule.record_heartbeat(heartbeat, &alive, 1_000);
    }

    // The next heartbeats are due after half of the TTL.
    assert!(schedule.take_heartbeats(100, 8_499).is_empty());
    assert_eq!(schedule.take_heartbeats(100, 8_500).len(), 10);
}

#[test]
fn unchanged_result_is_reported_when_heartbeat_is_due() {
    let mut schedule = schedule(1, 0);
    let alive = HeartbeatResult { outcome: Outcome::Alive.into(), ttl_s: 60, ..HeartbeatResult::default() };
    let passing = Health::Passing;
    let critical = Health::Critical;
    let results = [passing, passing, passing, critical, passing, passing, passing];

    let mut reports = Vec::new();
    for (interval, health) in (0..).zip(results) {
        let now_ms = interval * INTERVAL_MS;
        // The first check is somewhere within the interval.
        for now_ms in (now_ms..now_ms + INTERVAL_MS).step_by(100) {
            for (_, check) in schedule.take_checks(&[1], usize::MAX, now_ms) {
                if let Next::Report(heartbeat) = schedule.record_result(check, result(health), &[1], now_ms) {
                    reports.push((interval, heartbeat.health()));
                    schedule.record_heartbeat(heartbeat, &alive, now_ms);
                }
            }
            assert!(now_ms < INTERVAL_MS || schedule.take_heartbeats(1, now_ms).is_empty());
        }
    }

    assert_eq!(reports, [(0, passing), (2, passing), (3, critical), (4, passing), (6, passing)]);
}

#[test]
fn schedule_drops_removed_and_non_remote_instances() {
    let mut schedule = schedule(10, 0);
    let mut local = instance(3, Health::Passing);
    local.registration.as_mut().unwrap().remote = false;
    schedule.update(&local, 0);
    schedule.remove_instance("db".into(), "4".into());
    assert_eq!(schedule.take_heartbeats(100, 1_000).len(), 8);

    assert!(schedule.set_policies(&policies(7)).is_empty(), "the check is the same");
    assert_eq!(schedule.set_policies(&BTreeMap::new()).len(), 1);
    assert_eq!(schedule.next_ms(), None);
}

#[test]
fn result_is_ignored_after_a_change_of_the_policy() {
    let mut schedule = schedule(1, 0);
    let (_, outdated) = schedule.take_checks(&[1], usize::MAX, INTERVAL_MS).remove(0);

    let mut changed = policies(0);
    changed.get_mut("db").unwrap().check.as_mut().unwrap().port = 8080;
    assert!(schedule.set_policies(&changed).contains("db"));
    schedule.update(&instance(0, Health::Passing), INTERVAL_MS);

    let next = schedule.record_result(outdated, result(Health::Critical), &[1], INTERVAL_MS);
    assert_matches!(next, Next::Nothing);
    assert!(schedule.latest("db", &[], INTERVAL_MS, 0).is_empty());

    let due = schedule.take_checks(&[1], usize::MAX, 2 * INTERVAL_MS);
    assert_eq!(due.len(), 1);
    assert_eq!(due[0].1.target.check, changed["db"].check);
}

#[test]
fn check_is_repeated_after_a_change_of_the_endpoint() {
    let mut schedule = schedule(1, 0);
    let (_, outdated) = schedule.take_checks(&[1], usize::MAX, INTERVAL_MS).remove(0);

    let mut moved = instance(0, Health::Passing);
    moved.registration.as_mut().unwrap().endpoints[0].port = 5433;
    schedule.update(&moved, INTERVAL_MS);

    let next = schedule.record_result(outdated, result(Health::Critical), &[1], INTERVAL_MS);
    assert_matches!(next, Next::Nothing);

    let due = schedule.take_checks(&[1], usize::MAX, INTERVAL_MS);
    assert_eq!(due.len(), 1);
    assert_eq!(due[0].1.target.port, 5433);
}

#[test]
fn heartbeat_of_an_earlier_incarnation_does_not_delay_the_next() {
    let mut schedule = schedule(1, 0);
    let outdated = schedule.take_heartbeats(1, FIRST_HEARTBEAT_MS).remove(0);

    let mut successor = instance(0, Health::Passing);
    successor.registration.as_mut().unwrap().incarnation = 2;
    schedule.update(&successor, 1_000);

    let alive = HeartbeatResult { outcome: Outcome::Alive.into(), ttl_s: 600, ..HeartbeatResult::default() };
    schedule.record_heartbeat(outdated, &alive, 1_000);
    assert_eq!(schedule.take_heartbeats(1, 1_000 + FIRST_HEARTBEAT_MS).len(), 1);
}

#[test]
fn mass_failure_counts_once_replacements_pass() {
    let is_dead = |host: &str| host.rsplit('.').next().unwrap().parse::<usize>().unwrap() < 100;
    let probe = |_, host: &str| result(if is_dead(host) { Health::Critical } else { Health::Passing });
    let failures_in_second_interval = |schedule: &mut Schedule, start_ms| {
        run_interval(schedule, start_ms, probe);
        let reported = run_interval(schedule, start_ms + INTERVAL_MS, probe);
        reported.values().filter(|health| **health == Health::Critical).count()
    };

    let mut schedule = schedule(100, 0);
    assert_eq!(failures_in_second_interval(&mut schedule, 0), 0);

    for id in 100..210 {
        schedule.update(&instance(id, Health::Passing), 2 * INTERVAL_MS);
    }
    assert_eq!(failures_in_second_interval(&mut schedule, 2 * INTERVAL_MS), 100);
}

#[test]
fn starting_instance_is_checked_sooner_until_it_passes() {
    let mut schedule = schedule(0, 0);
    schedule.update(&instance(0, Health::Starting), 0);

    // Returns the number of checks, and of the results that are reported.
    let mut run = |start_ms: u64, health: Health| {
        let mut counts = (0, 0);
        for now_ms in (start_ms..start_ms + INTERVAL_MS).step_by(100) {
            for (_, check) in schedule.take_checks(&[1], usize::MAX, now_ms) {
                let next = schedule.record_result(check, result(health), &[1], now_ms);
                counts = (counts.0 + 1, counts.1 + usize::from(matches!(next, Next::Report(_))));
            }
        }
        counts
    };

    let (checks, reports) = run(0, Health::Critical);
    assert!(checks >= 10 && reports <= 2, "{checks} checks, {reports} reports");
    assert!((1..=2).contains(&run(INTERVAL_MS, Health::Passing).1));
    assert_eq!(run(2 * INTERVAL_MS, Health::Passing).0, 1);
}
