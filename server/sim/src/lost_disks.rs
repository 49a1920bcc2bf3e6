//! Wipes disks and puts them back from earlier copies, a majority of them or all. Fencing tokens
//! must keep rising, and empty members must not serve while a listed member has data.

use std::assert_matches;
use std::sync::mpsc;
use std::thread;

use tenure_proto::tenure::v1::{LockMode, LockSpec};
use tenure_recipes::lock::{self, Acquired, LockRequest, Owner};
use tenure_recipes::{Primitives, SessionId};
use tenure_state::raise::Skip;
use tenured::node::LocalStore;

use crate::cluster::{Cluster, MEMBERS};
use crate::member::{ClusterConfig, CrashKind, Volume};
use crate::network::HEALTHY_DELAY_MS;

/// Time limit for a start, an election or a grant, in simulated milliseconds.
const TIMEOUT_MS: u64 = 20_000;
/// Time for which the only member with data stays down. It exceeds every wait of an empty member.
const ABSENCE_MS: u64 = 6_000;

#[derive(Clone, Copy, Debug)]
enum Incident {
    WipeMajority,
    WipeAll,
    RevertMajority,
    RevertAll,
}

const INCIDENTS: [Incident; 4] =
    [Incident::WipeMajority, Incident::WipeAll, Incident::RevertMajority, Incident::RevertAll];

struct Run {
    cluster: Cluster,
    /// The greatest token that was granted.
    token: i64,
}

impl Run {
    /// Advances the time until `probe` returns a value.
    fn wait_for<T>(&mut self, what: &str, mut probe: impl FnMut(&Cluster) -> Option<T>) -> Result<T, String> {
        let found = (0..TIMEOUT_MS).find_map(|_| {
            self.cluster.advance(1);
            probe(&self.cluster)
        });
        found.ok_or_else(|| format!("timed out waiting for {what}"))
    }

    /// Takes a new lock through each member that serves, and checks that the tokens rise.
    fn take_locks(&mut self) -> Result<(), String> {
        let serving: Vec<usize> =
            (0..MEMBERS).filter(|index| self.cluster.members[*index].serving()).collect();
        for member in serving {
            let (sender, granted) = mpsc::sync_channel(1);
            let name = format!("lock-{}", self.cluster.now_ms);
            self.cluster.spawn(member, |handles| async move {
                let token = loop {
                    if let Some(token) = acquire(&handles.store, &name).await {
                        break token;
                    }
                };
                let _ = sender.send(token);
            })?;

            let token = self.wait_for("a grant", |_| granted.try_recv().ok())?;
            if token <= self.token {
                return Err(format!("token {token} follows token {}", self.token));
            }
            self.token = token;
        }
        Ok(())
    }

    /// Starts the members in a random order and at random intervals.
    fn power_on(&mut self, members: &[usize]) {
        let mut pending = members.to_vec();
        while !pending.is_empty() {
            let member = pending.swap_remove(self.cluster.rng.below(pending.len() as u64) as usize);
            let delay_ms = self.cluster.rng.below(1_500);
            self.cluster.advance(delay_ms);
            self.cluster.power_on(member);
        }
    }

    fn start(&mut self, members: &[usize]) -> Result<(), String> {
        self.power_on(members);
        self.wait_for("the members to serve", |cluster| {
            members.iter().all(|member| cluster.members[*member].serving()).then_some(())
        })
    }

    fn cut_power(&mut self, member: usize) {
        let seed = self.cluster.rng.next_u64();
        self.cluster.members[member].crash(CrashKind::PowerCut { seed });
    }

    fn copy_volumes(&mut self) -> Vec<Option<Volume>> {
        self.cluster.members.iter_mut().map(|member| Some(member.copy_volume())).collect()
    }

    /// Starts the `empty` members without the one that has data, which then exposes them.
    fn check_empty_members_wait(&mut self, empty: &[usize], intact: usize) -> Result<(), String> {
        self.power_on(empty);
        for _ in 0..ABSENCE_MS {
            self.cluster.advance(1);
            if empty.iter().any(|member| self.cluster.members[*member].serving()) {
                return Err("empty members serve while a listed member has data".to_owned());
            }
        }

        self.cluster.power_on(intact);
        let exits = self.wait_for("the empty members to exit", |cluster| {
            empty.iter().map(|member| cluster.members[*member].exit_result()).collect::<Option<Vec<_>>>()
        })?;
        let is_refusal =
            |exit: &Result<(), String>| exit.as_ref().is_err_and(|error| error.contains("lost its data"));
        if exits.iter().all(is_refusal) {
            Ok(())
        } else {
            Err(format!("the empty members exited with {exits:?}"))
        }
    }

    /// Cuts the power of all members, damages disks, and returns the members that serve afterwards.
    fn suffer(&mut self, incident: Incident, mut earlier: Vec<Option<Volume>>) -> Result<Vec<usize>, String> {
        (0..MEMBERS).for_each(|member| self.cut_power(member));
        let mut latest = self.copy_volumes();
        let intact = self.cluster.rng.below(MEMBERS as u64) as usize;
        let is_total = matches!(incident, Incident::WipeAll | Incident::RevertAll);
        let damaged: Vec<usize> = (0..MEMBERS).filter(|member| is_total || *member != intact).collect();

        for &member in &damaged {
            let is_reverted = matches!(incident, Incident::RevertMajority | Incident::RevertAll);
            self.cluster.members[member].mount(earlier[member].take().filter(|_| is_reverted));
        }
        if !matches!(incident, Incident::WipeMajority) {
            self.start(&damaged)?;
            return Ok(damaged);
        }

        // The volumes were only not mounted.
        self.check_empty_members_wait(&damaged, intact)?;
        for &member in &damaged {
            self.cluster.members[member].mount(latest[member].take());
        }
        self.start(&damaged)?;
        Ok((0..MEMBERS).collect())
    }

    /// Cuts the leader's power before its first grant, and lets the others elect a successor.
    fn fail_leader(&mut self, running: &[usize]) -> Result<(), String> {
        let leader = self.wait_for("a leader", |cluster| cluster.leader().ok())?;
        self.cut_power(leader);
        if running.len() < MEMBERS {
            self.start(&[leader])?;
        }
        Ok(())
    }
}

/// Returns the token of a new grant, or `None` after any failure.
async fn acquire(store: &LocalStore, name: &str) -> Option<i64> {
    let session = store.next_lease_id();
    store.grant(session, 600).await.ok()?;

    let name = format!("{name}-{session}");
    let lock = LockSpec { name, mode: LockMode::Exclusive.into(), ..LockSpec::default() };
    let owner = Owner { session: SessionId(session), id: "owner".to_owned() };
    let request = LockRequest { locks: vec![lock], owner, ..LockRequest::default() };
    let queue = false;
    match lock::acquire(store, request, queue).await.ok()? {
        Acquired::Granted { grants, .. } => Some(grants[0].token),
        Acquired::Queued(_) | Acquired::Busy { .. } => None,
    }
}

/// Runs one incident on a thread of its own, because libraries keep state per thread. With an odd
/// seed, the first leader after it fails.
fn simulate(seed: u64, incident: Incident, revision_skip: Skip) -> Result<(), String> {
    let run = move || {
        let config = ClusterConfig { is_complete: true, revision_skip, ..ClusterConfig::new(MEMBERS) };
        let mut run = Run { cluster: Cluster::start_with(seed, HEALTHY_DELAY_MS, config)?, token: 0 };
        run.take_locks()?;
        let earlier = run.copy_volumes();
        run.take_locks()?;

        let running = run.suffer(incident, earlier)?;
        if seed % 2 == 1 {
            run.fail_leader(&running)?;
        }
        run.take_locks()
    };
    thread::spawn(run).join().expect("the simulation must not panic")
}

#[test]
fn tokens_rise_and_no_empty_majority_serves_after_disks_are_lost() {
    for seed in 1..=tenure_harness::size(2, 8) {
        for incident in INCIDENTS {
            assert_eq!(simulate(seed, incident, Skip::Clock), Ok(()), "seed {seed}, {incident:?}");
        }
    }
}

/// The former leader does not respond to the query for its clock.
#[test]
fn first_grant_does_not_wait_for_a_silent_member() {
    let run = || {
        let mut run = Run { cluster: Cluster::start(1, HEALTHY_DELAY_MS)?, token: 0 };
        run.take_locks()?;
        let former = run.cluster.leader()?;
        run.cut_power(former);
        run.cluster.wait_for_new_leader(former)?;

        let elected_ms = run.cluster.now_ms;
        run.take_locks()?;
        Ok::<u64, String>(run.cluster.now_ms - elected_ms)
    };

    let took_ms = thread::spawn(run).join().expect("the simulation must not panic");
    assert_matches!(took_ms, Ok(..300));
}

#[test]
fn check_finds_the_repeated_tokens_of_a_fixed_skip() {
    for incident in [Incident::WipeAll, Incident::RevertMajority, Incident::RevertAll] {
        let outcome = simulate(2, incident, Skip::By(1_000));
        assert!(
            outcome.as_ref().is_err_and(|error| error.contains("follows token")),
            "{incident:?}: {outcome:?}"
        );
    }
}
