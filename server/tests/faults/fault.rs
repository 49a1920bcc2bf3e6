//! Faults that are injected into a running cluster, last for a while, and are undone. This module
//! knows processes, networks and disks, but not what the clients do.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rustix::process::Signal;
use tenure_harness::{Deadline, Server};

use crate::cluster::{Cluster, Facility};
use crate::network::{LinkFault, Network};
use crate::probe::recovers;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    KillLeader,
    KillFollower,
    KillAll,
    /// Kills a majority, first one that includes the leader, again and again for short times.
    /// Requests to the remaining members wait for a leader meanwhile, and the leader changes while
    /// they are forwarded.
    KillMajority,
    /// Stops the leader with SIGSTOP for longer than a lease lives.
    PauseLeader,
    PauseFollower,
    /// Cuts the leader off from the other members. Clients still reach it.
    CutLeader,
    CutFollower,
    /// Cuts a minority off that includes the leader.
    CutMinority,
    /// Drops what the leader sends to the others, but not what they send to it.
    MuteLeader,
    /// Drops what the others send to the leader, but not what it sends to them.
    DeafLeader,
    /// Separates two groups that can both reach one member between them.
    Bridge,
    Loss,
    Slow,
    StallDisk,
    FullDisk,
    ClockAhead,
    ClockBack,
    /// Restarts all members one by one with SIGTERM.
    Rolling,
    /// Kills a member and stops the leader while packets are lost and the leader's clock is wrong.
    Several,
}

pub const ALL: &[Fault] = &[
    Fault::KillLeader,
    Fault::KillFollower,
    Fault::KillAll,
    Fault::KillMajority,
    Fault::PauseLeader,
    Fault::PauseFollower,
    Fault::CutLeader,
    Fault::CutFollower,
    Fault::CutMinority,
    Fault::MuteLeader,
    Fault::DeafLeader,
    Fault::Bridge,
    Fault::Loss,
    Fault::Slow,
    Fault::StallDisk,
    Fault::FullDisk,
    Fault::ClockAhead,
    Fault::ClockBack,
    Fault::Rolling,
    Fault::Several,
];

/// Returns the facilities that a cluster must be started with for `faults`.
pub fn facilities(faults: &[Fault]) -> Vec<Facility> {
    faults.iter().flat_map(|fault| fault.needs()).copied().collect()
}

impl Fault {
    /// Returns the facilities that the fault needs. Without any, it works for every user.
    pub fn needs(self) -> &'static [Facility] {
        match self {
            Fault::KillLeader
            | Fault::KillFollower
            | Fault::KillAll
            | Fault::KillMajority
            | Fault::PauseLeader
            | Fault::PauseFollower
            | Fault::Rolling => &[],
            Fault::CutLeader
            | Fault::CutFollower
            | Fault::CutMinority
            | Fault::MuteLeader
            | Fault::DeafLeader
            | Fault::Bridge
            | Fault::Loss
            | Fault::Slow => &[Facility::Network],
            Fault::StallDisk | Fault::FullDisk => &[Facility::Volumes],
            Fault::ClockAhead | Fault::ClockBack => &[Facility::Clocks],
            Fault::Several => &[Facility::Network, Facility::Clocks],
        }
    }

    /// Returns true if the fault exists in a cluster of this size.
    pub fn applies_to(self, members: usize) -> bool {
        let needs_followers = self.needs().contains(&Facility::Network)
            || matches!(self, Fault::KillFollower | Fault::KillMajority | Fault::PauseFollower);
        members > 1 || !needs_followers
    }

    /// Injects the fault, waits, and undoes it. `leader` is a member's number. Returns a
    /// description for the output.
    pub async fn inject(
        self,
        cluster: &mut Cluster,
        leader: usize,
        duration: Duration,
        rng: &mut StdRng,
    ) -> String {
        let mut followers: Vec<usize> =
            (0..cluster.members.len()).filter(|number| *number != leader).collect();
        followers.shuffle(rng);
        let follower = followers.first().copied().unwrap_or(leader);

        match self {
            Fault::KillLeader => kill(cluster, &[leader], duration).await,
            Fault::KillFollower => kill(cluster, &[follower], duration).await,
            Fault::KillAll => {
                let all: Vec<usize> = (0..cluster.members.len()).collect();
                kill(cluster, &all, Duration::from_millis(rng.random_range(0..500))).await
            }
            Fault::KillMajority => kill_majorities(cluster, leader, duration, rng).await,
            Fault::PauseLeader => pause(cluster, leader, duration).await,
            Fault::PauseFollower => pause(cluster, follower, duration).await,
            Fault::StallDisk => stall_disk(cluster, leader, duration, rng).await,
            Fault::FullDisk => fill_disk(cluster, follower, duration).await,
            Fault::ClockAhead => shift_clock(cluster, leader, 100_000, duration).await,
            Fault::ClockBack => shift_clock(cluster, leader, -100_000, duration).await,
            Fault::Rolling => rolling_restart(cluster).await,
            Fault::Several => inject_several(cluster, leader, follower, duration).await,
            Fault::CutLeader
            | Fault::CutFollower
            | Fault::CutMinority
            | Fault::MuteLeader
            | Fault::DeafLeader
            | Fault::Bridge
            | Fault::Loss
            | Fault::Slow => self.inject_network_fault(cluster, leader, &followers, duration).await,
        }
    }

    /// Injects a fault that affects only the network.
    async fn inject_network_fault(
        self,
        cluster: &mut Cluster,
        leader: usize,
        followers: &[usize],
        duration: Duration,
    ) -> String {
        let network = network_of(cluster);
        let description = match self {
            Fault::CutLeader => {
                partition(network, &[leader], followers);
                format!("leader {leader} cut off")
            }
            Fault::CutFollower => {
                let isolated = followers[0];
                partition(network, &[isolated], &followers[1..]);
                network.cut(isolated, leader);
                format!("follower {isolated} cut off")
            }
            Fault::CutMinority => {
                let minority = [&[leader], &followers[..followers.len().div_ceil(2) - 1]].concat();
                let majority: Vec<usize> =
                    followers.iter().copied().filter(|to| !minority.contains(to)).collect();
                partition(network, &minority, &majority);
                format!("{minority:?} with the leader {leader} cut off from {majority:?}")
            }
            Fault::MuteLeader => {
                for &follower in followers {
                    network.set(leader, follower, LinkFault::Cut);
                }
                format!("packets from leader {leader} dropped")
            }
            Fault::DeafLeader => {
                for &follower in followers {
                    network.set(follower, leader, LinkFault::Cut);
                }
                format!("packets to leader {leader} dropped")
            }
            Fault::Bridge => {
                let (bridge, others) = followers.split_last().expect("there are at least two followers");
                let (near, far) = others.split_at(others.len() / 2);
                let near = [&[leader], near].concat();
                partition(network, &near, far);
                format!("{near:?} and {far:?} connected only through {bridge}")
            }
            Fault::Loss => {
                for from in followers.iter().chain([&leader]) {
                    for to in followers.iter().chain([&leader]).filter(|to| *to != from) {
                        network.set(*from, *to, LinkFault::Lossy(25));
                    }
                }
                "every fourth packet between members lost".to_owned()
            }
            _ => {
                network.slow(leader);
                let effect = if network.has_netem {
                    "delayed by 60 ms"
                } else {
                    "on a link of 1 Mbit/s (no netem here)"
                };
                format!("packets from leader {leader} {effect}")
            }
        };

        tokio::time::sleep(duration).await;
        network.heal();
        description
    }
}

fn network_of(cluster: &mut Cluster) -> &mut Network {
    cluster.network.as_mut().expect("the cluster was started with a network")
}

fn partition(network: &mut Network, left: &[usize], right: &[usize]) {
    for from in left {
        for to in right {
            network.cut(*from, *to);
        }
    }
}

async fn kill(cluster: &mut Cluster, victims: &[usize], duration: Duration) -> String {
    for &victim in victims {
        cluster.members[victim].server.kill();
    }
    tokio::time::sleep(duration).await;

    for &victim in victims {
        cluster.members[victim].spawn();
    }
    format!("{victims:?} killed")
}

/// Kills changing majorities, and restarts their members at slightly different times.
async fn kill_majorities(
    cluster: &mut Cluster,
    leader: usize,
    duration: Duration,
    rng: &mut StdRng,
) -> String {
    let members = cluster.members.len();
    let majority = members / 2 + 1;
    let deadline = tokio::time::Instant::now() + duration;
    let mut first = leader;
    let mut rounds = 0;

    while tokio::time::Instant::now() < deadline {
        let victims = (0..majority).map(|next| (first + next) % members);
        for victim in victims.clone() {
            cluster.members[victim].server.kill();
            tokio::time::sleep(Duration::from_millis(rng.random_range(0..100))).await;
        }
        tokio::time::sleep(Duration::from_millis(rng.random_range(100..1_000))).await;

        for victim in victims {
            cluster.members[victim].spawn();
            tokio::time::sleep(Duration::from_millis(rng.random_range(0..100))).await;
        }

        // Sometimes long enough to elect a leader.
        tokio::time::sleep(Duration::from_millis(rng.random_range(500..3_000))).await;
        first = rng.random_range(0..members);
        rounds += 1;
    }
    format!("{majority} members killed, {rounds} times")
}

async fn pause(cluster: &mut Cluster, victim: usize, duration: Duration) -> String {
    cluster.members[victim].server.freeze();
    tokio::time::sleep(duration).await;
    cluster.members[victim].server.resume();
    format!("{victim} stopped")
}

/// Stalls the disk for short times, and finally for longer than an election takes.
async fn stall_disk(cluster: &mut Cluster, victim: usize, duration: Duration, rng: &mut StdRng) -> String {
    let volume = cluster.members[victim].volume.as_ref().expect("the cluster was started with volumes");
    let deadline = tokio::time::Instant::now() + duration / 2;
    while tokio::time::Instant::now() < deadline {
        volume.stall();
        tokio::time::sleep(Duration::from_millis(rng.random_range(50..300))).await;
        volume.thaw();
        tokio::time::sleep(Duration::from_millis(rng.random_range(10..100))).await;
    }

    volume.stall();
    tokio::time::sleep(duration / 2).await;
    volume.thaw();
    format!("disk of {victim} slow, then stalled")
}

async fn fill_disk(cluster: &mut Cluster, victim: usize, duration: Duration) -> String {
    let volume = cluster.members[victim].volume.as_ref().expect("the cluster was started with volumes");
    volume.fill();
    tokio::time::sleep(duration).await;
    volume.free();

    // A write that failed while the disk was full may end the member now or later.
    cluster.members[victim].may_exit = true;
    let state = if cluster.members[victim].server.is_running() { "still running" } else { "exited" };
    format!("disk of {victim} full: {state}")
}

async fn shift_clock(cluster: &mut Cluster, victim: usize, seconds: i64, duration: Duration) -> String {
    cluster.members[victim].shift_clock(seconds);
    tokio::time::sleep(duration).await;
    cluster.members[victim].shift_clock(0);
    format!("clock of {victim} off by {seconds} s")
}

async fn rolling_restart(cluster: &mut Cluster) -> String {
    let mut graceful = 0;
    for number in 0..cluster.members.len() {
        graceful += usize::from(stop_or_kill(&mut cluster.members[number].server));
        cluster.members[number].spawn();
        // The result is ignored: the check of all members after the fault reports a member that
        // does not serve.
        recovers(&mut cluster.members[number]).await;
    }
    format!("restarted one by one, {graceful} of {} gracefully", cluster.members.len())
}

/// Stops a server with SIGTERM, or kills it after 10 seconds. Returns true if SIGTERM was enough.
fn stop_or_kill(server: &mut Server) -> bool {
    server.signal(Signal::TERM);

    let deadline = Deadline::after(Duration::from_secs(10));
    while server.is_running() {
        if !deadline.pause() {
            server.kill();
            return false;
        }
    }
    true
}

async fn inject_several(cluster: &mut Cluster, leader: usize, follower: usize, duration: Duration) -> String {
    let members = cluster.members.len();
    cluster.members[leader].shift_clock(-3_600);
    let network = network_of(cluster);
    for from in 0..members {
        for to in (0..members).filter(|to| *to != from) {
            network.set(from, to, LinkFault::Lossy(10));
        }
    }

    tokio::time::sleep(duration / 3).await;
    cluster.members[follower].server.kill();
    tokio::time::sleep(duration / 3).await;
    cluster.members[leader].server.freeze();
    tokio::time::sleep(duration / 3).await;

    cluster.members[leader].server.resume();
    cluster.members[follower].spawn();
    network_of(cluster).heal();
    cluster.members[leader].shift_clock(0);
    format!(
        "every tenth packet lost, clock of {leader} off by an hour, {follower} killed, then {leader} stopped"
    )
}
