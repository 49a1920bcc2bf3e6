//! Pauses, crashes and restarts applications, and disturbs their links to the members.

use tenured::runtime::ids::Rng;

use super::process::Host;
use super::run_application;
use crate::member::CrashKind;
use crate::network::{HEALTHY_DELAY_MS, Network};

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    PowerCut,
    ShutDown,
    Pause,
    /// Cuts the links to all members.
    Isolate,
    /// Cuts the link to one member.
    Cut {
        member: usize,
    },
    /// Holds back all responses, although the requests arrive.
    Deafen,
    /// Delays the requests to one member, so that their repetitions at others overtake them.
    Delay {
        member: usize,
    },
    Reset,
}

pub struct Faults {
    members: usize,
    network: Network,
    rng: Rng,
    next_ms: u64,
    /// Hosts to start once they are down and this time has come.
    restarts: Vec<(u64, usize)>,
    /// Links to repair, by sender and receiver, and when.
    repairs: Vec<(u64, (usize, usize))>,
}

impl Faults {
    pub fn new(members: usize, network: Network, rng: Rng) -> Faults {
        Faults { members, network, rng, next_ms: 0, restarts: Vec::new(), repairs: Vec::new() }
    }

    /// Runs the restarts and repairs that are due. If the next random fault is due, injects it and
    /// returns its description.
    pub fn tick(&mut self, now_ms: u64, hosts: &mut [Host]) -> Option<String> {
        let is_due = |(due_ms, index): &mut (u64, usize)| *due_ms <= now_ms && !hosts[*index].is_running();
        for (_, index) in self.restarts.extract_if(.., is_due).collect::<Vec<_>>() {
            hosts[index].start(now_ms, run_application);
        }
        for (_, (from, to)) in self.repairs.extract_if(.., |(due_ms, _)| *due_ms <= now_ms) {
            self.network.repair(from, to);
            self.network.delay(from, to, HEALTHY_DELAY_MS);
        }

        if now_ms < self.next_ms {
            return None;
        }
        self.next_ms = now_ms + 100 + self.rng.below(1_500);

        let index = self.rng.below(hosts.len() as u64) as usize;
        let ms = 100 + self.rng.below(4_500);
        let fault = self.random_fault();
        self.inject(fault, index, &mut hosts[index], now_ms + ms);
        Some(format!("application {index}: {fault:?} for {ms} ms"))
    }

    fn random_fault(&mut self) -> Fault {
        let member = self.rng.below(self.members as u64) as usize;
        match self.rng.below(13) {
            0 => Fault::Kill,
            1 => Fault::PowerCut,
            2 => Fault::ShutDown,
            3..=5 => Fault::Pause,
            6 | 7 => Fault::Isolate,
            8 => Fault::Cut { member },
            9 => Fault::Deafen,
            10 | 11 => Fault::Delay { member },
            _ => Fault::Reset,
        }
    }

    fn inject(&mut self, fault: Fault, index: usize, host: &mut Host, until_ms: u64) {
        let own = host.address();
        let members = 0..self.members;
        match fault {
            Fault::Kill => host.crash(CrashKind::Killed),
            Fault::PowerCut => host.crash(CrashKind::PowerCut { seed: 0 }),
            Fault::ShutDown => host.stop(),
            Fault::Pause => host.pause(until_ms),
            Fault::Isolate => self.cut(members.flat_map(|member| [(own, member), (member, own)]), until_ms),
            Fault::Cut { member } => self.cut([(own, member), (member, own)], until_ms),
            Fault::Deafen => self.cut(members.map(|member| (member, own)), until_ms),
            Fault::Delay { member } => {
                self.network.delay(own, member, (100, 100 + self.rng.below(1_500)));
                self.repairs.push((until_ms, (own, member)));
            }
            Fault::Reset => members.for_each(|member| self.network.reset(own, member)),
        }

        if matches!(fault, Fault::Kill | Fault::PowerCut | Fault::ShutDown) {
            self.restarts.push((until_ms, index));
        }
    }

    fn cut(&mut self, links: impl IntoIterator<Item = (usize, usize)>, until_ms: u64) {
        for (from, to) in links {
            self.network.cut(from, to);
            self.repairs.push((until_ms, (from, to)));
        }
    }
}
