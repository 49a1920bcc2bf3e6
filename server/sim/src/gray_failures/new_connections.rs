//! Members that cannot look up names, or open no new connections.

use super::simulate;
use crate::cluster::MEMBERS;
use crate::network::{Block, NameServer};

#[test]
fn failover_needs_no_new_connection() {
    simulate(|cluster, [leader, follower, other]| {
        cluster.advance(1_000);
        cluster.network.block_new(follower, other, Block::Drop);
        cluster.network.block_new(other, follower, Block::Drop);

        // Longer than any connection may be silent.
        cluster.advance(5_000);
        cluster.kill(leader);
        cluster.wait_for_new_leader(leader).unwrap();
        cluster.write(follower, 1_000);
        cluster.write(other, 1_000);
    });
}

#[test]
fn restarted_member_returns_despite_slow_lookups() {
    simulate(|cluster, [_, follower, _]| {
        (0..MEMBERS).for_each(|host| cluster.network.impair_lookups(host, NameServer::Slow));

        cluster.kill(follower);
        cluster.restart(follower).unwrap();
        cluster.write(follower, 1_000);
    });
}
