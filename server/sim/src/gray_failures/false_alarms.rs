//! Tests that a follower forgets that it took a running leader for an ended one.

use super::simulate;
use crate::cluster::Cluster;
use crate::network::Block;

impl Cluster {
    /// Resets a follower's connections with the leader and rejects its new ones for 300 ms, as a
    /// firewall may do during a reload.
    fn raise_false_alarm(&mut self, follower: usize, leader: usize) {
        self.network.block(follower, leader, Some(Block::Reject));
        self.network.reset(follower, leader);
        self.advance(300);
        self.network.heal();
    }
}

#[test]
fn false_alarms_of_different_followers_do_not_add_up() {
    for pause_ms in [200, 5_000] {
        simulate(move |cluster, [leader, first, second]| {
            for follower in [first, second, first] {
                cluster.raise_false_alarm(follower, leader);
                cluster.advance(pause_ms);
            }
            cluster.advance(2_000);
            cluster.assert_elections(0);
        });
    }
}

#[test]
fn follower_supports_the_leader_after_a_false_alarm() {
    simulate(|cluster, [leader, alarmed, cut_off]| {
        cluster.raise_false_alarm(alarmed, leader);
        cluster.advance(2_000);

        cluster.network.cut(leader, cut_off);
        cluster.network.cut(cut_off, leader);
        cluster.advance(5_000);
        cluster.assert_elections(0);
    });
}

#[test]
fn false_alarms_do_not_shorten_the_election_timeout() {
    simulate(|cluster, [leader, followers @ ..]| {
        for follower in followers {
            cluster.raise_false_alarm(follower, leader);
            cluster.advance(2_000);
        }

        cluster.members[leader].process.as_mut().unwrap().executor.frozen_until_ms = cluster.now_ms + 980;
        cluster.advance(3_000);
        cluster.assert_elections(0);
    });
}

#[test]
fn ended_leader_is_replaced_immediately_after_a_false_alarm() {
    for pause_ms in [0, 200, 2_000] {
        simulate(move |cluster, [leader, follower, _]| {
            cluster.raise_false_alarm(follower, leader);
            cluster.advance(pause_ms);

            cluster.kill(leader);
            cluster.write(follower, 400);
        });
    }
}
