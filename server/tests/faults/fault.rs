//! Faults that are injected into a running cluster, last for a while, and are undone. This module
//! knows processes, networks and disks, but not what the clients do.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use crate::cluster::{Cluster, Facility};
use crate::network::{Network, Way};
use crate::probe::comes_back;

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
    pub async fn inflict(
        self,
        cluster: &mut Cluster,
        leader: usize,
        lasting: Duration,
        chance: &mut StdRng,
    ) -> String {
        let mut followers: Vec<usize> =
            (0..cluster.members.len()).filter(|number| *number != leader).collect();
        followers.shuffle(chance);
        let follower = followers.first().copied().unwrap_or(leader);
        match self {
            Fault::KillLeader => kill(cluster, &[leader], lasting).await,
            Fault::KillFollower => kill(cluster, &[follower], lasting).await,
            Fault::KillAll => {
                let all: Vec<usize> = (0..cluster.members.len()).collect();
                kill(cluster, &all, Duration::from_millis(chance.random_range(0..500))).await
            }
            Fault::KillMajority => kill_majorities(cluster, leader, lasting, chance).await,
            Fault::PauseLeader => pause(cluster, leader, lasting).await,
            Fault::PauseFollower => pause(cluster, follower, lasting).await,
            Fault::StallDisk => stall(cluster, leader, lasting, chance).await,
            Fault::FullDisk => fill(cluster, follower, lasting).await,
            Fault::ClockAhead => shift(cluster, leader, 100_000, lasting).await,
            Fault::ClockBack => shift(cluster, leader, -100_000, lasting).await,
            Fault::Rolling => rolling(cluster).await,
            Fault::Several => several(cluster, leader, follower, lasting).await,
            Fault::CutLeader
            | Fault::CutFollower
            | Fault::CutMinority
            | Fault::MuteLeader
            | Fault::DeafLeader
            | Fault::Bridge
            | Fault::Loss
            | Fault::Slow => self.disturb(cluster, leader, &followers, lasting).await,
        }
    }

    /// Injects a fault that affects only the network.
    async fn disturb(
        self,
        cluster: &mut Cluster,
        leader: usize,
        followers: &[usize],
        lasting: Duration,
    ) -> String {
        let network = network_of(cluster);
        let what = match self {
            Fault::CutLeader => {
                followers.iter().for_each(|other| network.cut(leader, *other));
                format!("leader {leader} cut off")
            }
            Fault::CutFollower => {
                let alone = followers[0];
                let others = followers[1..].iter().chain([&leader]);
                others.for_each(|other| network.cut(alone, *other));
                format!("follower {alone} cut off")
            }
            Fault::CutMinority => {
                let small = [&[leader], &followers[..followers.len().div_ceil(2) - 1]].concat();
                let large: Vec<usize> =
                    followers.iter().copied().filter(|other| !small.contains(other)).collect();
                part(network, &small, &large);
                format!("{small:?} with the leader {leader} cut off from {large:?}")
            }
            Fault::MuteLeader => {
                followers.iter().for_each(|other| network.set(leader, *other, Way::Cut));
                format!("nobody hears leader {leader}")
            }
            Fault::DeafLeader => {
                followers.iter().for_each(|other| network.set(*other, leader, Way::Cut));
                format!("leader {leader} hears nobody")
            }
            Fault::Bridge => {
                let (between, others) = followers.split_last().expect("there are at least two followers");
                let (near, far) = others.split_at(others.len() / 2);
                let near = [&[leader], near].concat();
                part(network, &near, far);
                format!("{near:?} and {far:?} hear of each other only through {between}")
            }
            Fault::Loss => {
                for one in followers.iter().chain([&leader]) {
                    for other in followers.iter().chain([&leader]).filter(|other| *other != one) {
                        network.set(*one, *other, Way::Lossy(25));
                    }
                }
                "every fourth packet between members lost".to_owned()
            }
            _ => {
                network.slow(leader);
                let how =
                    if network.delays { "delayed by 60 ms" } else { "on a link of 1 Mbit/s (no netem here)" };
                format!("all that leader {leader} sends {how}")
            }
        };
        tokio::time::sleep(lasting).await;
        network.heal();
        what
    }
}

fn network_of(cluster: &mut Cluster) -> &mut Network {
    cluster.network.as_mut().expect("the cluster was started with a network")
}

fn part(network: &mut Network, some: &[usize], others: &[usize]) {
    for one in some {
        others.iter().for_each(|other| network.cut(*one, *other));
    }
}

async fn kill(cluster: &mut Cluster, victims: &[usize], lasting: Duration) -> String {
    victims.iter().for_each(|victim| cluster.members[*victim].kill());
    tokio::time::sleep(lasting).await;
    victims.iter().for_each(|victim| cluster.members[*victim].begin());
    format!("{victims:?} killed")
}

/// Kills changing majorities, and restarts their members at slightly different times.
async fn kill_majorities(
    cluster: &mut Cluster,
    leader: usize,
    lasting: Duration,
    chance: &mut StdRng,
) -> String {
    let members = cluster.members.len();
    let majority = members / 2 + 1;
    let end = tokio::time::Instant::now() + lasting;
    let mut first = leader;
    let mut times = 0;
    while tokio::time::Instant::now() < end {
        let victims = (0..majority).map(|next| (first + next) % members);
        for victim in victims.clone() {
            cluster.members[victim].kill();
            tokio::time::sleep(Duration::from_millis(chance.random_range(0..100))).await;
        }
        tokio::time::sleep(Duration::from_millis(chance.random_range(100..1_000))).await;
        for victim in victims {
            cluster.members[victim].begin();
            tokio::time::sleep(Duration::from_millis(chance.random_range(0..100))).await;
        }
        // Sometimes long enough to elect a leader.
        tokio::time::sleep(Duration::from_millis(chance.random_range(500..3_000))).await;
        first = chance.random_range(0..members);
        times += 1;
    }
    format!("{majority} members killed, {times} times")
}

async fn pause(cluster: &mut Cluster, victim: usize, lasting: Duration) -> String {
    cluster.members[victim].pause();
    tokio::time::sleep(lasting).await;
    cluster.members[victim].resume();
    format!("{victim} stopped")
}

/// Stalls the disk for short times, and finally for longer than an election takes.
async fn stall(cluster: &mut Cluster, victim: usize, lasting: Duration, chance: &mut StdRng) -> String {
    let volume = cluster.members[victim].volume.as_ref().expect("the cluster was started with volumes");
    let end = tokio::time::Instant::now() + lasting / 2;
    while tokio::time::Instant::now() < end {
        volume.stall();
        tokio::time::sleep(Duration::from_millis(chance.random_range(50..300))).await;
        volume.thaw();
        tokio::time::sleep(Duration::from_millis(chance.random_range(10..100))).await;
    }
    volume.stall();
    tokio::time::sleep(lasting / 2).await;
    volume.thaw();
    format!("disk of {victim} slow, then stalled")
}

async fn fill(cluster: &mut Cluster, victim: usize, lasting: Duration) -> String {
    let volume = cluster.members[victim].volume.as_ref().expect("the cluster was started with volumes");
    volume.fill();
    tokio::time::sleep(lasting).await;
    volume.free();
    // A write that failed while the disk was full may end the member now or later.
    cluster.members[victim].may_end = true;
    let ended = if cluster.members[victim].is_running() { "it runs still" } else { "it ended" };
    format!("disk of {victim} full: {ended}")
}

async fn shift(cluster: &mut Cluster, victim: usize, seconds: i64, lasting: Duration) -> String {
    cluster.members[victim].shift_clock(seconds);
    tokio::time::sleep(lasting).await;
    cluster.members[victim].shift_clock(0);
    format!("clock of {victim} off by {seconds} s")
}

async fn rolling(cluster: &mut Cluster) -> String {
    let mut polite = 0;
    for number in 0..cluster.members.len() {
        polite += usize::from(cluster.members[number].stop());
        cluster.members[number].begin();
        // The result is ignored: the check of all members after the fault reports a member that
        // does not serve.
        comes_back(&mut cluster.members[number]).await;
    }
    format!("restarted one by one, {polite} of {} politely", cluster.members.len())
}

async fn several(cluster: &mut Cluster, leader: usize, follower: usize, lasting: Duration) -> String {
    let members = cluster.members.len();
    cluster.members[leader].shift_clock(-3_600);
    let network = network_of(cluster);
    for one in 0..members {
        (0..members).filter(|other| *other != one).for_each(|other| network.set(one, other, Way::Lossy(10)));
    }
    tokio::time::sleep(lasting / 3).await;
    cluster.members[follower].kill();
    tokio::time::sleep(lasting / 3).await;
    cluster.members[leader].pause();
    tokio::time::sleep(lasting / 3).await;
    cluster.members[leader].resume();
    cluster.members[follower].begin();
    network_of(cluster).heal();
    cluster.members[leader].shift_clock(0);
    format!(
        "every tenth packet lost, clock of {leader} off by an hour, {follower} killed, then {leader} stopped"
    )
}
