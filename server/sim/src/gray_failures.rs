//! Tests failures that leave a member running, with the server's default flags. All times are
//! simulated.

mod false_alarms;
mod new_connections;
mod slow_apply;
mod slow_syncs;

use std::assert_matches;
use std::sync::mpsc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bytes::Bytes;
use tenure_disk::FakeDisk;
use tenure_disk::store::Memory;
use tenure_harness::history::{Outcome, Request, Response};
use tenured::raft::{Consensus, Disk, Impairment};

use crate::cluster::{Cluster, MEMBERS};
use crate::execute;
use crate::member::{DISK_MS, HUNG, MemberHandles, member_id};
use crate::network::{Block, HEALTHY_DELAY_MS, Network};

/// Runs a scenario with the leader and the two followers of a new cluster. It gets its own thread,
/// because libraries keep state per thread.
fn simulate(scenario: impl FnOnce(&mut Cluster, [usize; 3]) + Send + 'static) {
    let run = || {
        let mut cluster = Cluster::start(1, HEALTHY_DELAY_MS).unwrap();
        cluster.advance(500);
        let leader = cluster.leader().unwrap();
        scenario(&mut cluster, [0, 1, 2].map(|offset| (leader + offset) % MEMBERS));
    };
    thread::spawn(run).join().unwrap();
}

fn put() -> Request {
    Request::Put { key: "key".into(), value: Bytes::new(), lease: 0 }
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

impl Cluster {
    fn consensus(&self, member: usize) -> Consensus {
        self.members[member].handles().unwrap().consensus
    }

    fn impairment(&self, member: usize) -> Option<Impairment> {
        self.consensus(member).health().borrow().impairment
    }

    /// Starts a request without advancing the time, and returns a receiver for its response.
    fn send(&self, member: usize, request: Request) -> mpsc::Receiver<Outcome> {
        let (respond, response) = mpsc::sync_channel(1);
        self.spawn(
            member,
            |handles| async move { drop(respond.send(execute::run(&handles, request).await)) },
        )
        .unwrap();
        response
    }

    /// Sends a request, and advances the time until its response arrives. Panics after `within_ms`.
    #[track_caller]
    fn request(&mut self, member: usize, request: Request, within_ms: u64) -> Outcome {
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
        assert_matches!(reply, Outcome::Done(_, Response::Put));
    }

    fn grant(&mut self, member: usize) -> i64 {
        let grant = Request::Grant { lease: 0, ttl_s: 5 };
        let Outcome::Done(_, Response::Granted { lease, .. }) = self.request(member, grant, 100) else {
            panic!("the grant failed")
        };
        lease
    }

    #[track_caller]
    /// Renews a lease once per second, and asserts that each renewal returns the full TTL.
    fn keep_alive(&mut self, member: usize, lease: i64, seconds: u64) {
        for _ in 0..seconds {
            let reply = self.request(member, Request::Renew { lease }, 100);
            assert_matches!(reply, Outcome::Done(_, Response::Renewed { ttl_s: 5 }));
            self.advance(1_000);
        }
    }

    /// Blocks a member's store until the returned guard is dropped.
    fn hang_store(&self, member: usize) -> HungStore {
        let store = self.members[member].handles().unwrap().view.store().clone();
        let (release, released) = mpsc::sync_channel(0);
        let thread =
            thread::spawn(move || store.sync_then(Box::new(move |_| while released.recv().is_ok() {})));
        // The channel has no buffer, so this returns once the callback occupies the store.
        release.send(()).unwrap();
        HungStore(Some((release, thread)))
    }

    /// Restarts a member with an empty disk. Simulated members skip admission to the cluster, so
    /// Raft sees the empty log.
    fn lose_volume(&mut self, member: usize) {
        self.kill(member);
        self.members[member].disk = FakeDisk::default();
        self.members[member].memory = Memory::default();
        self.power_on(member);
    }

    /// Asserts the number of elections, and that no request of the running clients has failed.
    #[track_caller]
    fn assert_elections(&self, count: usize) {
        let observations = self.observations();
        assert_eq!(observations.terms.len(), 1 + count, "{observations:?}");
        assert!(observations.failed.is_empty(), "{observations:?}");
    }
}

/// A busy loop would keep the leader's time from advancing.
#[test]
fn membership_change_waits_for_an_uncommitted_one() {
    simulate(|cluster, [leader, one, other]| {
        let (respond, response) = mpsc::sync_channel(1);
        [one, other].iter().for_each(|follower| cluster.members[*follower].set_disk_latency(HUNG));
        let changes = |handles: MemberHandles| async move {
            let urls = [format!("http://{}", Network::address(one)), "http://unused:2380".to_owned()];
            let update = || handles.members.update(member_id(one).0, &urls);
            assert!(tokio::time::timeout(Duration::from_millis(300), update()).await.is_err());
            respond.send(update().await.map(|members| members.len())).unwrap();
        };
        cluster.spawn(leader, changes).unwrap();
        cluster.advance(700);

        [one, other].iter().for_each(|follower| cluster.members[*follower].set_disk_latency(DISK_MS));
        cluster.advance(500);
        assert_matches!(response.try_recv(), Ok(Ok(MEMBERS)));
    });
}

#[test]
fn leader_with_a_hung_log_hands_over_and_recovers() {
    simulate(|cluster, [leader, follower, _]| {
        let lease = cluster.grant(leader);
        cluster.start_client(follower).unwrap();
        cluster.members[leader].set_disk_latency(HUNG);
        cluster.advance(1_700);
        assert_ne!(cluster.leader(), Ok(leader));
        assert_eq!(cluster.impairment(leader), Some(Impairment::DiskStalled(Disk::Log)));
        cluster.keep_alive(leader, lease, 6);

        cluster.members[leader].set_disk_latency(DISK_MS);
        cluster.advance(2_000);
        assert_eq!(cluster.impairment(leader), None);
        cluster.write(leader, 100);
        cluster.assert_elections(1);
    });
}

#[test]
fn leases_survive_hung_log_of_idle_leader() {
    simulate(|cluster, [leader, follower, _]| {
        let lease = cluster.grant(leader);
        cluster.members[leader].set_disk_latency(HUNG);
        cluster.keep_alive(follower, lease, 8);
        cluster.assert_elections(0);
    });
}

#[test]
fn leader_with_a_hung_store_hands_over() {
    simulate(|cluster, [leader, follower, _]| {
        let hung = cluster.hang_store(leader);
        cluster.write(follower, 100);
        cluster.advance(6_000);
        assert_ne!(cluster.leader(), Ok(leader));
        cluster.advance(10_000);
        assert_eq!(cluster.impairment(leader), Some(Impairment::DiskStalled(Disk::Store)));

        drop(hung);
        cluster.advance(500);
        assert_eq!(cluster.impairment(leader), None);
        cluster.assert_elections(1);
    });
}

#[test]
fn follower_with_hung_log_reports_it_and_fails_requests() {
    simulate(|cluster, [leader, follower, _]| {
        cluster.members[follower].set_disk_latency(HUNG);
        assert_matches!(cluster.request(follower, put(), 8_000), Outcome::Unknown(_));
        assert_eq!(cluster.consensus(follower).health().borrow().hung_disk, Some(Disk::Log));
        assert!(cluster.consensus(follower).leadership().borrow().long_lost);
        assert_eq!(cluster.impairment(leader), None);

        cluster.members[follower].set_disk_latency(DISK_MS);
        cluster.write(follower, 500);
        cluster.assert_elections(0);
    });
}

#[test]
fn stalled_follower_is_not_elected() {
    for (stalled, healthy) in [(1, 2), (2, 1)] {
        simulate(move |cluster, members| {
            let _hung = cluster.hang_store(members[stalled]);
            cluster.write(members[0], 100);
            cluster.advance(5_500);

            cluster.kill(members[0]);
            assert_eq!(cluster.wait_for_new_leader(members[0]), Ok(members[healthy]));
        });
    }
}

#[test]
fn renewals_do_not_wait_for_the_disks_of_followers() {
    simulate(|cluster, [leader, followers @ ..]| {
        let lease = cluster.grant(leader);
        cluster.advance(100);

        for follower in followers {
            cluster.members[follower].set_disk_latency(HUNG);
        }
        cluster.send(leader, put());

        cluster.keep_alive(leader, lease, 6);
        assert_eq!(cluster.impairment(leader), Some(Impairment::QuorumStalled));
        cluster.assert_elections(0);
    });
}

#[test]
fn slow_disks_on_all_members_cause_no_election() {
    simulate(|cluster, [leader, ..]| {
        for member in &cluster.members {
            member.set_disk_latency(2_500);
        }

        for _ in 0..100 {
            cluster.send(leader, put());
            cluster.advance(200);
        }

        cluster.assert_elections(0);
    });
}

#[test]
#[ignore = "takes too long for the default run"]
fn slow_apply_on_all_members_causes_no_election() {
    simulate(|cluster, members @ [leader, ..]| {
        // Apply stops at the next snapshot, and more commits follow than openraft queues by default.
        let hung = members.map(|member| cluster.hang_store(member));
        for _ in 0..1_500 {
            cluster.send(leader, put());
            cluster.advance(8);
        }
        cluster.advance(2_000);
        let progress = cluster.consensus(leader).progress();
        assert!(progress.committed > progress.applied + 1_200, "{progress:?}");

        drop(hung);
        cluster.write(leader, 1_000);
        cluster.assert_elections(0);
    });
}

#[test]
#[ignore = "takes too long for the default run"]
fn unreachable_leader_hands_over_and_is_not_reelected() {
    for block in Block::ALL {
        simulate(move |cluster, [leader, followers @ ..]| {
            for follower in followers {
                cluster.network.block(follower, leader, Some(block));
            }
            cluster.write(followers[0], 4_000);
            cluster.advance(8_000);
            assert_eq!(cluster.impairment(leader), Some(Impairment::NoLeader));

            cluster.network.heal();
            cluster.write(leader, 3_000);
            cluster.assert_elections(1);
        });
    }
}

#[test]
fn follower_reports_unreachable_leader_without_election() {
    simulate(|cluster, [leader, follower, _]| {
        cluster.network.block(follower, leader, Some(Block::Drop));
        cluster.advance(5_000);
        assert_eq!(cluster.impairment(follower), Some(Impairment::LeaderUnreachable));

        cluster.network.heal();
        cluster.advance(1_500);
        assert_eq!(cluster.impairment(follower), None);
        cluster.assert_elections(0);
    });
}

#[test]
fn leader_with_a_wrong_peer_url_hands_over() {
    simulate(|cluster, [leader, follower, other]| {
        let lease = cluster.grant(leader);
        let update = move |handles: MemberHandles| async move {
            handles.members.update(member_id(leader).0, &["http://wrong:2380".to_owned()]).await.unwrap();
        };
        cluster.spawn(leader, update).unwrap();
        cluster.advance(3_000);

        cluster.keep_alive(follower, lease, 6);
        cluster.write(other, 100);
        assert_eq!(cluster.impairment(leader), Some(Impairment::NoLeader));
    });
}

#[test]
fn leader_serves_writes_if_followers_cannot_open_connections() {
    simulate(|cluster, [leader, followers @ ..]| {
        for follower in followers {
            for to in 0..MEMBERS {
                cluster.network.block(follower, to, Some(Block::UnknownName));
            }
        }
        cluster.advance(7_000);

        for _ in 0..10 {
            cluster.write(leader, 100);
            cluster.advance(500);
        }
    });
}

#[test]
fn leader_that_receives_no_messages_is_replaced() {
    simulate(|cluster, [leader, followers @ ..]| {
        for follower in followers {
            cluster.network.cut(follower, leader);
        }
        cluster.write(followers[0], 3_500);
    });
}

#[test]
#[ignore = "takes too long for the default run"]
fn pauses_below_the_election_timeout_cause_no_election() {
    for with_writes in [false, true] {
        simulate(move |cluster, members| {
            if with_writes {
                cluster.start_clients().unwrap();
            }

            // Pauses the leader three times, then one follower, both followers and all members.
            for paused in [0..1, 0..1, 0..1, 1..2, 1..3, 0..3] {
                for member in &members[paused] {
                    cluster.members[*member].process.as_mut().unwrap().executor.frozen_until_ms =
                        cluster.now_ms + 980;
                }
                cluster.advance(1_530);
            }
            cluster.advance(2_000);
            cluster.assert_elections(0);
        });
    }
}

#[test]
fn restarted_leader_is_replaced_immediately() {
    simulate(|cluster, [leader, follower, _]| {
        cluster.kill(leader);
        cluster.power_on(leader);
        cluster.write(follower, 200);
    });
}

#[test]
fn follower_that_lost_acknowledged_entries_stops() {
    simulate(|cluster, [former, ..]| {
        // An empty member campaigns in the first term, so the leader needs a later one.
        cluster.kill(former);
        let leader = cluster.wait_for_new_leader(former).unwrap();
        cluster.power_on(former);
        cluster.advance(2_000);

        cluster.lose_volume(former);
        cluster.advance(1_000);
        assert!(cluster.consensus(former).failure().unwrap().contains("the log has lost entry"));
        cluster.write(leader, 100);
        cluster.assert_elections(1);
    });
}

#[test]
fn member_stops_if_the_leader_contradicts_its_committed_entries() {
    simulate(|cluster, [leader, wiped, lagging]| {
        cluster.kill(lagging);
        cluster.write(leader, 100);
        cluster.kill(leader);
        cluster.lose_volume(wiped);
        cluster.power_on(lagging);
        cluster.wait_for_new_leader(leader).unwrap();

        cluster.power_on(leader);
        cluster.advance(3_000);
        assert!(cluster.consensus(leader).failure().unwrap().contains("is committed on this member"));
    });
}
