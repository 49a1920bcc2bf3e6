//! Runs a healthy cluster with long distances between its members. It must keep its leader and
//! answer every request.

use crate::trio::{Seen, Trio};

/// Lets three members work for three periods of `duration_ms`. One follower is down in the second
/// period, and must receive a snapshot in the third.
///
/// # Errors
/// A member did not begin to serve.
pub fn live_apart(seed: u64, round_trip_ms: u64, duration_ms: u64) -> Result<Seen, String> {
    let one_way_ms = round_trip_ms / 2;
    let mut trio = Trio::start(seed, (one_way_ms.saturating_sub(2), one_way_ms))?;
    trio.employ_all()?;
    trio.live(duration_ms);

    let follower = trio.one_that_leads(false)?;
    trio.kill(follower);
    trio.live(duration_ms);

    trio.restart(follower)?;
    trio.live(duration_ms);
    Ok(trio.seen())
}
