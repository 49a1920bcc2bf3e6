//! Enables and disables authentication amid kills and partitions. Whichever members have applied the
//! key of the peer port by then, any two of them must elect a leader and serve.

use std::sync::mpsc;
use std::thread;

use bytes::Bytes;
use tenure_proto::etcdserverpb::AuthUserGrantRoleRequest;
use tenure_proto::internal::auth_change::Change;
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{AuthChange, AuthEnable, Command, UserAdd};
use tenure_recipes::planted::{self, Bug};
use tenure_state::level;

use crate::cluster::{Cluster, MEMBERS};
use crate::member::CrashKind;

const DELAY_MS: (u64, u64) = (1, 6);
const RECOVERY_MS_MAX: u64 = 20_000;

impl Cluster {
    /// Proposes a change at a member, if it serves. The receiver tells whether the change succeeded.
    fn propose_change(&self, member: usize, change: Change) -> mpsc::Receiver<bool> {
        let (respond, response) = mpsc::sync_channel(1);
        let operation = Some(Operation::AuthChange(AuthChange { change: Some(change) }));
        let command = Command { operation, ..Command::default() };

        let _ = self.spawn(member, |handles| async move {
            let _ = respond.send(handles.writer.write_internal(command).await.is_ok());
        });
        response
    }

    /// Repeats a change at a member until it succeeds.
    fn complete_change(&mut self, member: usize, change: &Change) -> Result<(), String> {
        let mut response = self.propose_change(member, change.clone());
        for _ in 0..RECOVERY_MS_MAX / 10 {
            self.advance(10);
            match response.try_recv() {
                Ok(true) => return Ok(()),
                Err(mpsc::TryRecvError::Empty) => {}
                Ok(false) | Err(mpsc::TryRecvError::Disconnected) => {
                    response = self.propose_change(member, change.clone());
                }
            }
        }
        Err(format!("member {member} cannot write"))
    }

    fn draw_member(&mut self) -> usize {
        self.rng.below(MEMBERS as u64) as usize
    }
}

fn enable(number: u64) -> Change {
    Change::Enable(AuthEnable { signing_key: Bytes::from(format!("key {number}")) })
}

fn grant() -> Change {
    Change::UserGrantRole(AuthUserGrantRoleRequest { user: "root".to_owned(), role: "root".to_owned() })
}

fn start(seed: u64) -> Result<Cluster, String> {
    let mut cluster = Cluster::start(seed, DELAY_MS)?;
    let root = UserAdd { name: "root".to_owned(), no_password: true, ..UserAdd::default() };
    cluster.complete_change(0, &Change::UserAdd(root))?;
    cluster.complete_change(0, &grant())?;

    while cluster.members[0].with_handles(|handles| handles.view.machine().level()) != Some(level::LATEST) {
        cluster.advance(10);
    }
    Ok(cluster)
}

fn change_amid_faults(seed: u64) -> Result<(), String> {
    let mut cluster = start(seed)?;
    for round in 0..3 {
        // Two changes in close succession give the members logs of different lengths.
        let change = if round == 1 { Change::Disable(true) } else { enable(round) };
        let mut responses = Vec::new();
        for change in [change, grant()] {
            let member = cluster.draw_member();
            responses.push(cluster.propose_change(member, change));
            let (from, to) = (cluster.draw_member(), cluster.draw_member());
            let pause_ms = cluster.rng.below(12);
            cluster.advance(pause_ms);
            cluster.network.cut(from, to);
        }
        let pause_ms = cluster.rng.below(20);
        cluster.advance(pause_ms);

        // One member stays down, and another may restart with less than it had applied.
        let dead = cluster.draw_member();
        let others = [(dead + 1) % MEMBERS, (dead + 2) % MEMBERS];
        cluster.kill(dead);
        if let Some(&restarted) = others.get(cluster.draw_member()) {
            cluster.members[restarted].crash(CrashKind::Killed);
            cluster.power_on(restarted);
        }
        cluster.network.heal();

        for member in others {
            cluster.complete_change(member, &grant())?;
        }
        cluster.power_on(dead);
        cluster.complete_change(dead, &grant())?;
    }

    for member in 0..MEMBERS {
        cluster.complete_change(member, &enable(3))?;
        let digest = cluster.members[member].with_handles(|handles| handles.peers.secret().required_digest());
        assert!(!digest.unwrap().is_empty(), "member {member} requires no secret");
    }
    Ok(())
}

/// Leaves the former leader, which alone has applied the key, and its successor, whose log is longer.
fn elect_without_the_commit(seed: u64) -> Result<(), String> {
    let mut cluster = start(seed)?;
    cluster.advance(100);
    let former = cluster.leader()?;
    let [successor, third] = [(former + 1) % MEMBERS, (former + 2) % MEMBERS];
    let last = |cluster: &Cluster| cluster.members[successor].wal().unwrap().state().last;

    let before = last(&cluster);
    cluster.network.cut(former, third);
    let enabled = cluster.propose_change(former, enable(0));
    while last(&cluster) == before {
        cluster.advance(1);
    }
    cluster.network.cut(former, successor);

    assert_eq!(cluster.wait_for_new_leader(former)?, successor);
    assert_eq!(enabled.try_recv(), Ok(true));
    cluster.kill(third);
    cluster.advance(50);

    cluster.network.heal();
    cluster.complete_change(former, &grant())
}

/// Runs a seed on its own thread, because libraries keep state per thread.
fn simulate(scenario: fn(u64) -> Result<(), String>, seed: u64, bug: Option<Bug>) -> Result<(), String> {
    let run = move || {
        bug.into_iter().for_each(planted::select);
        scenario(seed)
    };
    thread::spawn(run).join().unwrap()
}

#[test]
#[ignore = "takes too long for the default run"]
fn quorum_elects_a_leader_whenever_authentication_changes() {
    for seed in 0..if tenure_harness::long() { 500 } else { 10 } {
        assert_eq!(simulate(change_amid_faults, seed, None), Ok(()), "seed {seed}");
    }
}

#[test]
#[ignore = "takes too long for the default run"]
fn member_with_the_key_only_in_its_log_can_be_elected() {
    let stuck = simulate(elect_without_the_commit, 1, Some(Bug::UnappliedSecret));
    assert!(stuck.as_ref().is_err_and(|error| error.contains("cannot write")), "{stuck:?}");
    assert_eq!(simulate(elect_without_the_commit, 1, None), Ok(()));
}
