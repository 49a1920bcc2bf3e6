//! Tests leader failure detection: a killed leader is replaced immediately, and connection resets
//! never depose a running one.

use crate::cluster::{Cluster, MEMBERS, Observations};
use crate::network::HEALTHY_DELAY_MS;

/// Maximum time between two resets.
const MAX_RESET_INTERVAL_MS: u64 = 150;
/// Time after which the cluster must have a new leader. The election timeout is a second.
const FAILOVER_TIMEOUT_MS: u64 = 5_000;

/// Resets the connections between two members, repeatedly, in both directions.
///
/// # Errors
/// A member did not begin to serve.
pub fn run_with_resets(seed: u64, duration_ms: u64) -> Result<Observations, String> {
    let mut cluster = Cluster::start(seed, HEALTHY_DELAY_MS)?;
    cluster.start_clients()?;

    let mut elapsed_ms = 0;
    while elapsed_ms < duration_ms {
        let interval_ms = 1 + cluster.rng.below(MAX_RESET_INTERVAL_MS);
        cluster.advance(interval_ms);
        elapsed_ms += interval_ms;

        // Chooses two different members.
        let one = cluster.rng.below(MEMBERS as u64) as usize;
        let other = (one + 1 + cluster.rng.below(MEMBERS as u64 - 1) as usize) % MEMBERS;
        cluster.network.reset(one, other);
    }
    Ok(cluster.observations())
}

/// Kills the leader, and returns the time until another member leads, in milliseconds.
///
/// # Errors
/// No other member leads in time.
pub fn replace_killed_leader(seed: u64, round_trip_ms: u64) -> Result<u64, String> {
    let mut cluster = Cluster::start(seed, (round_trip_ms / 2, round_trip_ms / 2))?;
    cluster.start_clients()?;
    cluster.advance(1_000);

    let leader = cluster.leader()?;
    cluster.kill(leader);

    for ms in 1..=FAILOVER_TIMEOUT_MS {
        cluster.advance(1);
        if cluster.leader().is_ok() {
            return Ok(ms);
        }
    }
    Err(format!("no leader {FAILOVER_TIMEOUT_MS} ms after the leader was killed"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The outages end at different points of the leader's backoff, which has grown to a second.
    #[test]
    fn restarted_member_serves_without_waiting_for_the_backoff() -> Result<(), String> {
        let mut cluster = Cluster::start(1, (1, 1))?;
        cluster.start_clients()?;

        for (outage_ms, kills_leader) in [(1_700, false), (2_000, true), (2_300, false)] {
            let member = if kills_leader { cluster.leader()? } else { cluster.follower()? };
            cluster.kill(member);
            cluster.advance(outage_ms);

            let started_ms = cluster.now_ms;
            cluster.restart(member)?;
            let took_ms = cluster.now_ms - started_ms;
            assert!(took_ms < 300, "serving took {took_ms} ms after an outage of {outage_ms} ms");
        }
        Ok(())
    }
}
