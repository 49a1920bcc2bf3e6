//! Tests elections on disks whose syncs take longer than the election timeout.

use super::{put, simulate};
use crate::cluster::Cluster;
use crate::member::{MemberHandles, member_id};

const SYNC_MS: u64 = 1_500;

/// Slows all disks, and returns the current term.
fn slow_down(cluster: &Cluster, leader: usize) -> u64 {
    cluster.members.iter().for_each(|member| member.set_sync_time(SYNC_MS));
    cluster.consensus(leader).vote().term
}

#[test]
fn killed_leader_is_replaced_in_one_term_and_four_syncs() {
    simulate(|cluster, [leader, follower, _]| {
        let term = slow_down(cluster, leader);
        cluster.kill(leader);

        // The candidate saves its vote, and then the other member does.
        cluster.advance(2 * SYNC_MS + 100);
        assert!(cluster.leader().is_ok());

        // The write follows the leader's first entry.
        cluster.write(follower, 2 * SYNC_MS + 300);
        assert_eq!(cluster.consensus(follower).vote().term, term + 1);
    });
}

#[test]
fn stopping_leader_does_not_campaign_after_a_slow_transfer() {
    simulate(|cluster, [leader, follower, _]| {
        let term = slow_down(cluster, leader);
        cluster.send(leader, put());
        cluster.advance(100);

        let hand_over = |handles: MemberHandles| async move { handles.members.hand_over_leadership().await };
        cluster.spawn(leader, hand_over).unwrap();
        for _ in 0..5 * SYNC_MS {
            cluster.advance(1);
            let vote = cluster.consensus(leader).vote();
            assert!(vote.term == term || vote.member != member_id(leader).0, "{vote:?}");
        }
        assert!(!cluster.members[leader].is_leader());
        cluster.write(follower, 2 * SYNC_MS + 300);
    });
}

#[test]
fn slow_member_renews_at_a_new_leader_before_it_has_saved_its_vote() {
    simulate(|cluster, [leader, successor, slow]| {
        let lease = cluster.grant(leader);
        cluster.advance(100);
        // Too short to count as a stall.
        cluster.members[slow].set_sync_time(900);

        let transfer = move |handles: MemberHandles| async move {
            handles.members.transfer_leadership(member_id(successor).0).await.unwrap();
        };
        cluster.spawn(leader, transfer).unwrap();
        cluster.advance(300);
        assert!(cluster.members[successor].is_leader());
        cluster.keep_alive(slow, lease, 3);
    });
}
