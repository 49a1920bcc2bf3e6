//! The rules of the registry that its clients apply as the server does.

use core::net::IpAddr;

/// The TTL of an instance if neither it nor the policy of its service sets one.
pub const DEFAULT_TTL_S: i64 = 15;

/// The time for which a leaving instance keeps its port open, if the server has not told it.
pub const DEFAULT_SHUTDOWN_DELAY_S: i64 = 8;

/// Returns the time for which a leaving instance must keep its port open, if DNS records with this TTL
/// name it. Watches need two seconds, and a member's cache of DNS responses one more.
pub fn shutdown_delay_s(dns_ttl_s: Option<i64>) -> i64 {
    2 + dns_ttl_s.map_or(0, |ttl_s| ttl_s + 1)
}

/// Returns the candidates that receive traffic, each with its positive weight. Those with weight 0
/// are a last resort: they receive traffic, in equal shares, only if all have weight 0.
///
/// The candidates are the routable instances that a consumer has selected, for example by a tag.
/// `clients/conformance/traffic.json` holds every consumer to this rule.
pub fn traffic_shares<T>(
    candidates: impl IntoIterator<Item = T>,
    weight: impl Fn(&T) -> u32,
) -> Vec<(u32, T)> {
    let (weighted, standby): (Vec<T>, Vec<T>) =
        candidates.into_iter().partition(|candidate| weight(candidate) > 0);

    let receivers = if weighted.is_empty() { standby } else { weighted };
    receivers.into_iter().map(|receiver| (weight(&receiver).max(1), receiver)).collect()
}

/// Returns the form in which the spellings of one name or address are equal.
pub fn normalize_host(host: &str) -> String {
    let bare = host.strip_circumfix('[', ']').unwrap_or(host);
    match bare.parse::<IpAddr>() {
        Ok(address) => address.to_canonical().to_string(),
        Err(_) => host.trim_end_matches('.').to_ascii_lowercase(),
    }
}

/// Returns the time until the next check of a local or remote instance that has never passed one, if
/// its regular check is not due earlier.
pub fn starting_interval_ms(starting_for_ms: u64) -> u64 {
    (starting_for_ms / 10).max(1_000)
}
