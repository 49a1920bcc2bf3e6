//! Tests failures that leave a member running, with the server's default flags. All times are
//! simulated.

mod slow_apply;

use std::sync::mpsc;
use std::thread::{self, JoinHandle};

use bytes::Bytes;
use tenure_disk::FakeDisk;
use tenure_disk::store::Memory;
use tenured::raft::{Consensus, Disk, Problem};

use crate::execute;
use crate::journal::{ClientRequest, Reply};
use crate::member::{DISK_MS, HUNG};
use crate::network::Block;
use crate::trio::{MEMBERS, Trio};

/// Runs a scenario with the leader and the two followers of a new cluster. It gets its own thread,
/// because libraries keep state per thread.
fn simulate(scenario: impl FnOnce(&mut Trio, [usize; 3]) + Send + 'static) {
    let run = || {
        let mut trio = Trio::start(1, (0, 2)).unwrap();
        trio.advance(500);
        let leader = trio.find_by_leadership(true).unwrap();
        scenario(&mut trio, [0, 1, 2].map(|offset| (leader + offset) % MEMBERS));
    };
    thread::spawn(run).join().unwrap();
}

fn put() -> ClientRequest {
    ClientRequest::Put { key: "key".into(), value: Bytes::new(), lease: 0 }
}

/// Keeps a store from committing until it is dropped, by occupying it with the callback of a sync.
struct HungStore(Option<(mpsc::SyncSender<()>, JoinHandle<()>)>);

impl Drop for HungStore {
    fn drop(&mut self) {
        let (release, thread) = self.0.take().unwrap();
        drop(release);
        thread.join().unwrap();
    }
}

impl Trio {
    fn consensus(&self, member: usize) -> Consensus {
        self.members[member].handles().unwrap().consensus
    }

    fn problem(&self, member: usize) -> Option<Problem> {
        self.consensus(member).health().borrow().problem
    }

    fn send(&self, member: usize, request: ClientRequest) -> mpsc::Receiver<Reply> {
        let (respond, response) = mpsc::sync_channel(1);
        self.spawn(
            member,
            |handles| async move { drop(respond.send(execute::run(&handles, request).await)) },
        )
        .unwrap();
        response
    }

    #[track_caller]
    fn request(&mut self, member: usize, request: ClientRequest, within_ms: u64) -> Reply {
        let response = self.send(member, request);
        let reply = (0..within_ms).find_map(|_| {
            self.advance(1);
            response.try_recv().ok()
        });
        reply.expect("no response in time")
    }

    #[track_caller]
    fn write(&mut self, member: usize, within_ms: u64) {
        let reply = self.request(member, put(), within_ms);
        assert!(matches!(reply, Reply::Put { .. }), "{reply:?}");
    }

    fn grant(&mut self, member: usize) -> i64 {
        let Reply::Granted { lease, .. } = self.request(member, ClientRequest::Grant { ttl_s: 5 }, 100)
        else {
            panic!("the grant failed")
        };
        lease
    }

    #[track_caller]
    fn keep_alive(&mut self, member: usize, lease: i64, seconds: u64) {
        for _ in 0..seconds {
            let reply = self.request(member, ClientRequest::Renew { lease }, 100);
            assert!(matches!(reply, Reply::Renewed { ttl_s: 5 }), "{reply:?}");
            self.advance(1_000);
        }
    }

    fn hang_store(&self, member: usize) -> HungStore {
        let store = self.members[member].handles().unwrap().view.store().clone();
        let (release, released) = mpsc::sync_channel(0);
        let thread =
            thread::spawn(move || store.sync_then(Box::new(move |_| while released.recv().is_ok() {})));
        release.send(()).unwrap();
        HungStore(Some((release, thread)))
    }

    /// Simulated members skip the admission of new members, so Raft sees the empty log.
    fn lose_volume(&mut self, member: usize) {
        self.kill(member);
        self.members[member].disk = FakeDisk::default();
        self.members[member].memory = Memory::default();
        self.power_on(member);
    }

    /// Asserts the number of elections, and that no request of the running clients has failed.
    #[track_caller]
    fn assert_elections(&self, count: usize) {
        let seen = self.observations();
        assert_eq!(seen.terms.len(), 1 + count, "{seen:?}");
        assert!(seen.failed.is_empty(), "{seen:?}");
    }
}

#[test]
fn leader_with_a_hung_log_hands_over_and_recovers() {
    simulate(|trio, [leader, follower, _]| {
        let lease = trio.grant(leader);
        trio.start_client(follower).unwrap();
        trio.members[leader].set_disk_latency(HUNG);
        trio.advance(1_700);
        assert_ne!(trio.find_by_leadership(true), Ok(leader));
        assert_eq!(trio.problem(leader), Some(Problem::DiskStalled(Disk::Log)));
        trio.keep_alive(leader, lease, 6);

        trio.members[leader].set_disk_latency(DISK_MS);
        trio.advance(2_000);
        assert_eq!(trio.problem(leader), None);
        trio.write(leader, 100);
        trio.assert_elections(1);
    });
}

#[test]
fn leases_survive_hung_log_of_idle_leader() {
    simulate(|trio, [leader, follower, _]| {
        let lease = trio.grant(leader);
        trio.members[leader].set_disk_latency(HUNG);
        trio.keep_alive(follower, lease, 8);
        trio.assert_elections(0);
    });
}

#[test]
fn leader_with_a_hung_store_hands_over() {
    simulate(|trio, [leader, follower, _]| {
        let hung = trio.hang_store(leader);
        trio.write(follower, 100);
        trio.advance(6_000);
        assert_ne!(trio.find_by_leadership(true), Ok(leader));
        trio.advance(10_000);
        assert_eq!(trio.problem(leader), Some(Problem::DiskStalled(Disk::Store)));

        drop(hung);
        trio.advance(500);
        assert_eq!(trio.problem(leader), None);
        trio.assert_elections(1);
    });
}

#[test]
fn follower_with_hung_log_reports_it_and_fails_requests() {
    simulate(|trio, [leader, follower, _]| {
        trio.members[follower].set_disk_latency(HUNG);
        assert!(matches!(trio.request(follower, put(), 8_000), Reply::Unknown(_)));
        assert_eq!(trio.consensus(follower).health().borrow().hung_disk, Some(Disk::Log));
        assert!(trio.consensus(follower).leadership().borrow().long_lost);
        assert_eq!(trio.problem(leader), None);

        trio.members[follower].set_disk_latency(DISK_MS);
        trio.write(follower, 500);
        trio.assert_elections(0);
    });
}

#[test]
fn stalled_follower_is_not_elected() {
    for (stalled, healthy) in [(1, 2), (2, 1)] {
        simulate(move |trio, members| {
            let _hung = trio.hang_store(members[stalled]);
            trio.write(members[0], 100);
            trio.advance(5_500);

            trio.kill(members[0]);
            assert_eq!(trio.wait_for_new_leader(members[0]), Ok(members[healthy]));
        });
    }
}

#[test]
fn renewals_do_not_wait_for_the_disks_of_followers() {
    simulate(|trio, [leader, followers @ ..]| {
        let lease = trio.grant(leader);
        trio.advance(100);

        for follower in followers {
            trio.members[follower].set_disk_latency(HUNG);
        }
        trio.send(leader, put());

        trio.keep_alive(leader, lease, 6);
        assert_eq!(trio.problem(leader), Some(Problem::QuorumStalled));
        trio.assert_elections(0);
    });
}

#[test]
fn slow_disks_on_all_members_cause_no_election() {
    simulate(|trio, [leader, ..]| {
        for member in &trio.members {
            member.set_disk_latency(2_500);
        }

        for _ in 0..100 {
            trio.send(leader, put());
            trio.advance(200);
        }

        trio.assert_elections(0);
    });
}

#[test]
fn slow_apply_on_all_members_causes_no_election() {
    simulate(|trio, members @ [leader, ..]| {
        // Apply stops at the next snapshot, and more commits follow than openraft queues by default.
        let hung = members.map(|member| trio.hang_store(member));
        for _ in 0..1_500 {
            trio.send(leader, put());
            trio.advance(8);
        }
        trio.advance(2_000);
        let progress = trio.consensus(leader).progress();
        assert!(progress.committed > progress.applied + 1_200, "{progress:?}");

        drop(hung);
        trio.write(leader, 1_000);
        trio.assert_elections(0);
    });
}

#[test]
fn unreachable_leader_hands_over_and_does_not_return() {
    for block in Block::ALL {
        simulate(move |trio, [leader, followers @ ..]| {
            for follower in followers {
                trio.network.block(follower, leader, Some(block));
            }
            trio.write(followers[0], 4_000);
            trio.advance(8_000);
            assert_eq!(trio.problem(leader), Some(Problem::NoLeader));

            trio.network.heal();
            trio.write(leader, 3_000);
            trio.assert_elections(1);
        });
    }
}

#[test]
fn single_follower_that_cannot_connect_reports_it() {
    simulate(|trio, [leader, follower, _]| {
        trio.network.block(follower, leader, Some(Block::Drop));
        trio.advance(5_000);
        assert_eq!(trio.problem(follower), Some(Problem::LeaderUnreachable));

        trio.network.heal();
        trio.advance(1_500);
        assert_eq!(trio.problem(follower), None);
        trio.assert_elections(0);
    });
}

#[test]
fn leader_returns_if_no_other_member_can_open_connections() {
    simulate(|trio, [leader, followers @ ..]| {
        for follower in followers {
            for to in 0..MEMBERS {
                trio.network.block(follower, to, Some(Block::UnknownName));
            }
        }
        trio.advance(7_000);

        for _ in 0..10 {
            trio.write(leader, 100);
            trio.advance(500);
        }
    });
}

#[test]
fn leader_that_only_sends_is_replaced() {
    simulate(|trio, [leader, followers @ ..]| {
        for follower in followers {
            trio.network.cut(follower, leader, true);
        }
        trio.write(followers[0], 3_500);
    });
}

#[test]
fn pauses_below_the_election_timeout_cause_no_election() {
    for with_writes in [false, true] {
        simulate(move |trio, members| {
            if with_writes {
                trio.start_clients().unwrap();
            }

            for paused in [0..1, 0..1, 0..1, 1..2, 1..3, 0..3] {
                for member in &members[paused] {
                    trio.members[*member].process.as_mut().unwrap().frozen_until_ms = trio.now_ms + 980;
                }
                trio.advance(1_530);
            }
            trio.advance(2_000);
            trio.assert_elections(0);
        });
    }
}

#[test]
fn restarted_leader_is_replaced_immediately() {
    simulate(|trio, [leader, follower, _]| {
        trio.kill(leader);
        trio.power_on(leader);
        trio.write(follower, 200);
    });
}

#[test]
fn follower_that_lost_acknowledged_entries_stops() {
    simulate(|trio, [former, ..]| {
        // An empty member campaigns in the first term, so the leader needs a later one.
        trio.kill(former);
        let leader = trio.wait_for_new_leader(former).unwrap();
        trio.power_on(former);
        trio.advance(2_000);

        trio.lose_volume(former);
        trio.advance(1_000);
        assert!(trio.consensus(former).failure().unwrap().contains("the log has lost entry"));
        trio.write(leader, 100);
        trio.assert_elections(1);
    });
}

#[test]
fn member_stops_if_the_leader_contradicts_its_committed_entries() {
    simulate(|trio, [leader, wiped, lagging]| {
        trio.kill(lagging);
        trio.write(leader, 100);
        trio.kill(leader);
        trio.lose_volume(wiped);
        trio.power_on(lagging);
        trio.wait_for_new_leader(leader).unwrap();

        trio.power_on(leader);
        trio.advance(3_000);
        assert!(trio.consensus(leader).failure().unwrap().contains("is committed on this member"));
    });
}
