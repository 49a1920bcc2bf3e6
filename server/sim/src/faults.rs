//! Injects faults and repairs them. The seed determines which faults happen, and when.

use std::fmt;

use tenured::runtime::ids::Rng;

use crate::member::{CrashKind, DISK_MS, HUNG, Member};
use crate::network::{Block, HEALTHY_DELAY_MS, NameServer, Network};

/// A single fault.
#[derive(Clone, Debug)]
pub enum Fault {
    Crash {
        member: usize,
        kind: CrashKind,
        down_ms: u64,
    },
    Stop {
        member: usize,
        down_ms: u64,
    },
    /// Kills a majority of the members, which restart one after another. Requests to the remaining
    /// ones wait for a leader.
    KillMajority {
        members: Vec<usize>,
        down_ms: Vec<u64>,
    },
    /// Makes the leader transfer its leadership, repeatedly.
    TransferLeadership {
        times: u64,
        pause_ms: u64,
    },
    /// Suspends a member, which does not notice.
    Freeze {
        member: usize,
        ms: u64,
    },
    /// Cuts all links of a member, in both directions.
    Isolate {
        member: usize,
        ms: u64,
    },
    /// Partitions the cluster into two sides.
    Split {
        side: Vec<usize>,
        ms: u64,
    },
    /// Cuts the link between two members in one direction.
    OneWay {
        from: usize,
        to: usize,
        ms: u64,
    },
    /// Keeps all others from connecting to a member, whose own connections work.
    ClosePort {
        member: usize,
        block: Block,
        ms: u64,
    },
    Delay {
        from: usize,
        to: usize,
        delay_ms: (u64, u64),
        ms: u64,
    },
    Reset {
        one: usize,
        other: usize,
    },
    SlowDisk {
        member: usize,
        max_ms: u64,
        ms: u64,
    },
    /// Makes every sync of a member's log slow, until all faults are repaired.
    SlowSyncs {
        member: usize,
        sync_ms: u64,
    },
    /// Impairs a member's name lookups, until all faults are repaired.
    Lookups {
        member: usize,
        name_server: NameServer,
    },
    /// Keeps the other members from opening new connections to one, until all faults are repaired.
    Firewall {
        member: usize,
        block: Block,
    },
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// Injects random faults at random intervals.
pub struct Faults {
    rng: Rng,
    next_ms: u64,
    /// Faults to repair, and when.
    active: Vec<(u64, ActiveFault)>,
    /// Members to start, and when.
    down: Vec<(u64, usize)>,
    /// Times of further leadership transfers.
    transfers_ms: Vec<u64>,
}

enum ActiveFault {
    Cut { from: usize, to: usize },
    Blocked { from: usize, to: usize },
    Delayed { from: usize, to: usize },
    SlowDisk { member: usize },
}

impl Faults {
    pub fn new(mut rng: Rng) -> Faults {
        let next_ms = 500 + rng.below(1_500);
        Faults { rng, next_ms, active: Vec::new(), down: Vec::new(), transfers_ms: Vec::new() }
    }

    /// Runs the repairs, restarts and leadership transfers that are due. If the next random fault
    /// is due, injects and returns it.
    pub fn tick(&mut self, now_ms: u64, members: &mut [Member], network: &Network) -> Option<Fault> {
        self.repair_due(now_ms, members, network);
        self.restart_due(now_ms, members);
        let due_transfers = self.transfers_ms.extract_if(.., |due_ms| *due_ms <= now_ms).count();
        if due_transfers > 0 {
            self.transfer_leadership(members);
        }

        if now_ms < self.next_ms {
            return None;
        }

        self.next_ms = now_ms + 100 + self.rng.below(2_500);
        let fault = self.random_fault(members);
        self.inject(&fault, now_ms, members, network);
        Some(fault)
    }

    /// Heals the network and the disks, resumes suspended members, and restarts those that are
    /// down. A member that is still shutting down is left to [`Faults::restart_due`].
    pub fn repair_all(&mut self, now_ms: u64, members: &mut [Member], network: &Network) {
        network.heal();
        self.active.clear();
        for member in members.iter_mut() {
            member.set_disk_latency(DISK_MS);
            member.set_sync_time(0);
            if let Some(process) = &mut member.process {
                process.executor.resume(now_ms);
            }
        }

        for (due_ms, _) in &mut self.down {
            *due_ms = now_ms;
        }
        self.restart_due(now_ms, members);
    }

    /// Reaps the members that have exited cleanly, and restarts those whose downtime is over.
    pub fn restart_due(&mut self, now_ms: u64, members: &mut [Member]) {
        for member in members.iter_mut() {
            if member.exit_result() == Some(Ok(())) {
                member.crash(CrashKind::Killed);
            }
        }

        let due: Vec<usize> =
            self.down.iter().filter(|(due_ms, _)| *due_ms <= now_ms).map(|(_, member)| *member).collect();
        for index in due {
            // A member that is still shutting down stays in the list until it has exited.
            if members[index].process.is_none() {
                self.down.retain(|(_, member)| *member != index);
                let rng = Rng::seeded(self.rng.next_u64());
                members[index].start(now_ms, rng);
            }
        }
    }

    /// Chooses a fault and its parameters. The width of each match arm is the fault's weight.
    fn random_fault(&mut self, members: &[Member]) -> Fault {
        let count = members.len() as u64;
        let member = self.choose_target(members);
        // Differs from `member`, unless the cluster has only one.
        let other = (member + 1 + self.rng.below(count.max(2) - 1) as usize) % members.len();
        let ms = 200 + self.rng.below(3_500);

        // Only the first seven cases apply to a cluster of one member.
        let case_count = if members.len() == 1 { 7 } else { 21 };
        match self.rng.below(case_count) {
            0 | 1 => Fault::Crash {
                member,
                kind: CrashKind::PowerCut { seed: self.rng.next_u64() },
                down_ms: 50 + self.rng.below(3_000),
            },
            2 => Fault::Crash { member, kind: CrashKind::Killed, down_ms: 50 + self.rng.below(3_000) },
            3 => Fault::Stop { member, down_ms: self.rng.below(2_000) },
            4 => Fault::SlowDisk { member, max_ms: 20 + self.rng.below(400), ms },
            5 | 6 => Fault::Freeze { member, ms },
            7..=9 => Fault::Isolate { member, ms },
            10 | 11 => {
                let side = (0..members.len()).filter(|_| self.rng.below(2) == 0).collect();
                Fault::Split { side, ms }
            }
            12 => Fault::OneWay { from: member, to: other, ms },
            13 | 14 => {
                let min_ms = self.rng.below(60);
                let delay_ms = (min_ms, min_ms + self.rng.below(300));
                Fault::Delay { from: member, to: other, delay_ms, ms }
            }
            15 => Fault::Reset { one: member, other },
            16 | 17 => {
                let majority = members.len() / 2 + 1;
                let targets = (0..majority).map(|offset| (member + offset) % members.len()).collect();
                let down_ms = (0..majority).map(|_| 50 + self.rng.below(2_000)).collect();
                Fault::KillMajority { members: targets, down_ms }
            }
            18 => {
                Fault::TransferLeadership { times: 2 + self.rng.below(6), pause_ms: 5 + self.rng.below(200) }
            }
            19 => Fault::SlowDisk { member, max_ms: HUNG, ms },
            _ => {
                let block = Block::ALL[self.rng.below(Block::ALL.len() as u64) as usize];
                Fault::ClosePort { member, block, ms }
            }
        }
    }

    /// Chooses a member at random. The leader is more likely than others.
    fn choose_target(&mut self, members: &[Member]) -> usize {
        let leader = members.iter().find(|member| member.is_leader());
        match leader.filter(|_| self.rng.below(2) == 0) {
            Some(leader) => leader.index,
            None => self.rng.below(members.len() as u64) as usize,
        }
    }

    /// Injects a fault, and schedules its repair if it needs one.
    pub fn inject(&mut self, fault: &Fault, now_ms: u64, members: &mut [Member], network: &Network) {
        match fault {
            Fault::Crash { member, kind, down_ms } => {
                if members[*member].process.is_some() {
                    members[*member].crash(*kind);
                    self.down.push((now_ms + down_ms, *member));
                }
            }
            Fault::Stop { member, down_ms } => {
                if members[*member].process.is_some() {
                    members[*member].stop();
                    self.down.push((now_ms + down_ms, *member));
                }
            }
            Fault::KillMajority { members: targets, down_ms } => {
                for (member, down_ms) in targets.iter().zip(down_ms) {
                    let fault = Fault::Crash { member: *member, kind: CrashKind::Killed, down_ms: *down_ms };
                    self.inject(&fault, now_ms, members, network);
                }
            }
            Fault::TransferLeadership { times, pause_ms } => {
                self.transfers_ms.extend((0..*times).map(|time| now_ms + time * pause_ms));
            }
            Fault::Freeze { member, ms } => {
                if let Some(process) = &mut members[*member].process {
                    process.executor.frozen_until_ms = now_ms + ms;
                }
            }
            Fault::Isolate { member, ms } => self.split(&[*member], now_ms + ms, members.len(), network),
            Fault::Split { side, ms } => self.split(side, now_ms + ms, members.len(), network),
            Fault::OneWay { from, to, ms } => {
                network.cut(*from, *to);
                self.active.push((now_ms + ms, ActiveFault::Cut { from: *from, to: *to }));
            }
            Fault::Delay { from, to, delay_ms, ms } => {
                network.delay(*from, *to, *delay_ms);
                self.active.push((now_ms + ms, ActiveFault::Delayed { from: *from, to: *to }));
            }
            Fault::ClosePort { member, block, ms } => {
                for from in 0..members.len() {
                    network.block(from, *member, Some(*block));
                    self.active.push((now_ms + ms, ActiveFault::Blocked { from, to: *member }));
                }
            }
            Fault::Reset { one, other } => network.reset(*one, *other),
            Fault::SlowDisk { member, max_ms, ms } => {
                members[*member].set_disk_latency(*max_ms);
                self.active.push((now_ms + ms, ActiveFault::SlowDisk { member: *member }));
            }
            Fault::SlowSyncs { member, sync_ms } => members[*member].set_sync_time(*sync_ms),
            Fault::Lookups { member, name_server } => network.impair_lookups(*member, *name_server),
            Fault::Firewall { member, block } => {
                (0..members.len()).for_each(|from| network.block_new(from, *member, *block));
            }
        }
    }

    /// Asks every member that considers itself the leader to hand over to one random member.
    fn transfer_leadership(&mut self, members: &[Member]) {
        let Some(target) = &members[self.rng.below(members.len() as u64) as usize].identity else { return };
        let to = target.member.0;
        for member in members {
            let Some(consensus) = member.handles().map(|handles| handles.consensus) else { continue };
            if consensus.leadership().borrow().is_leader {
                // This fails if the member has lost the leadership in the meantime.
                member.spawn(async move {
                    let _ = consensus.transfer(to).await;
                });
            }
        }
    }

    /// Cuts all links between `side` and the other members until `until_ms`.
    fn split(&mut self, side: &[usize], until_ms: u64, member_count: usize, network: &Network) {
        for from in 0..member_count {
            for to in (0..member_count).filter(|to| side.contains(to) != side.contains(&from)) {
                network.cut(from, to);
                self.active.push((until_ms, ActiveFault::Cut { from, to }));
            }
        }
    }

    fn repair_due(&mut self, now_ms: u64, members: &[Member], network: &Network) {
        for (_, fault) in self.active.extract_if(.., |(until_ms, _)| *until_ms <= now_ms) {
            match fault {
                ActiveFault::Cut { from, to } => network.repair(from, to),
                ActiveFault::Blocked { from, to } => network.block(from, to, None),
                ActiveFault::Delayed { from, to } => network.delay(from, to, HEALTHY_DELAY_MS),
                ActiveFault::SlowDisk { member } => members[member].set_disk_latency(DISK_MS),
            }
        }
    }
}
