//! Kills and freezes runners, restores backups and pauses a job at random. No slot may start twice, and
//! each must be run, missed, paused or unknown.

use std::collections::{BTreeMap, BTreeSet};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tenure_proto::tenure::v1::job_gap::Cause;
use tenure_proto::tenure::v1::{JobSchedule, PauseJobRequest, TriggerJobRequest};
use tenure_recipes::{Error, Reason};

use super::world::{Event, NAME, World};

/// The start of a minute.
const START_S: i64 = 1_798_761_600;
const HOSTS: [&str; 3] = ["ann", "bob", "cat"];

fn disturb(world: &mut World, random: &mut StdRng, schedule: &JobSchedule) {
    let host = HOSTS[random.random_range(..HOSTS.len())];
    let (name, condition) = (NAME.to_owned(), world.condition());
    match random.random_range(0..12) {
        0 | 1 => world.kill(host),
        2 | 3 => {
            world.kill(host);
            world.serve(host, schedule.clone()).unwrap();
        }
        4 => world.connect(host).unwrap(),
        5 => world.host(host).is_frozen ^= true,
        6 => world.host(host).takes_ms = random.random_range(0..150_000),
        7 => world.host(host).exit_code ^= 1,
        8 => world.back_up(),
        9 => world.restore(),
        10 => {
            let paused = random.random_bool(0.3);
            world.pause(PauseJobRequest { name, condition, paused, ..Default::default() }).unwrap();
        }
        _ => match world.trigger(TriggerJobRequest { name, condition, ..Default::default() }) {
            Err(Error::Refused(refusal))
                if [Reason::NoRunner, Reason::JobChanged].contains(&refusal.reason) => {}
            result => result.unwrap(),
        },
    }
}

/// Returns the causes of the gaps that have occurred.
fn check(world: &World, retries: u32) -> BTreeSet<Cause> {
    let mut attempts = BTreeMap::new();
    let mut in_gaps = BTreeMap::new();
    for (_, event) in &world.events {
        match event {
            Event::Started(run) if run.greatest_slot.is_none() => {
                assert_eq!(in_gaps.get(&run.slot), None, "{run:?} belongs to a gap");
                assert!(
                    attempts.last_key_value().is_none_or(|(slot, _)| *slot <= run.slot),
                    "{run:?} is out of order"
                );
                let earlier = attempts.insert(run.slot, run.attempt).unwrap_or(0);
                assert!(run.attempt == earlier + 1 && earlier <= retries.into(), "{run:?} repeats a start");
            }
            Event::Gap(gap) => {
                assert_eq!(gap.count, (gap.last_slot - gap.first_slot) / 60 + 1, "{gap:?}");
                for slot in (gap.first_slot..=gap.last_slot).step_by(60) {
                    // Only a restore forgets what has become of a slot.
                    let is_new = in_gaps.insert(slot, gap.cause()).is_none() && !attempts.contains_key(&slot);
                    assert!(is_new || gap.cause() != Cause::Missed, "{gap:?} has a slot that was not missed");
                }
            }
            _ => {}
        }
    }

    for slot in (START_S + 60..world.now_ms / 1_000).step_by(60) {
        assert!(attempts.contains_key(&slot) || in_gaps.contains_key(&slot), "nothing tells of slot {slot}");
    }
    in_gaps.into_values().collect()
}

#[test]
fn no_slot_starts_twice_and_each_is_run_missed_paused_or_unknown() {
    let mut random = StdRng::seed_from_u64(tenure_harness::seed());
    let mut causes = BTreeSet::new();

    for _ in 0..30 {
        let (retries, start_within_s) = (random.random_range(0..3), random.random_range(0..2) * 20);
        let schedule =
            JobSchedule { cron: "* * * * *".into(), retries, start_within_s, ..JobSchedule::default() };
        let mut world = World::new(START_S * 1_000);
        world.serve(HOSTS[0], schedule.clone()).unwrap();
        world.back_up();

        for _ in 0..60 {
            world.run_until(world.now_ms + random.random_range(0..100_000));
            disturb(&mut world, &mut random, &schedule);
        }

        // A healthy runner closes the last gap.
        HOSTS.iter().for_each(|host| world.kill(host));
        world.serve("dan", schedule).unwrap();
        let condition = world.condition();
        world.pause(PauseJobRequest { name: NAME.into(), condition, ..Default::default() }).unwrap();
        world.run_until(world.now_ms + 180_000);
        assert_eq!((world.is_running(), world.problems()), (false, Vec::new()));
        causes.extend(check(&world, retries));
    }
    assert_eq!(causes, [Cause::Missed, Cause::Paused, Cause::Unknown].into());
}
