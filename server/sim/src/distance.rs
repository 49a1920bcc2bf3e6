//! Runs a healthy cluster with long distances between its members. It must keep its leader and
//! answer every request.

use crate::cluster::{Cluster, Observations};

/// Lets three members work for three periods of `duration_ms`. One follower is down in the second
/// period, and must receive a snapshot in the third.
///
/// # Errors
/// A member did not begin to serve.
pub fn run_with_latency(seed: u64, round_trip_ms: u64, duration_ms: u64) -> Result<Observations, String> {
    let one_way_ms = round_trip_ms / 2;
    let mut cluster = Cluster::start(seed, (one_way_ms.saturating_sub(2), one_way_ms))?;
    cluster.start_clients()?;
    cluster.advance(duration_ms);

    let follower = cluster.follower()?;
    cluster.kill(follower);
    cluster.advance(duration_ms);

    cluster.restart(follower)?;
    cluster.advance(duration_ms);
    Ok(cluster.observations())
}
