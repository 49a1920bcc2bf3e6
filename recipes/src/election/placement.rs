//! The hosts on which candidates run, as their labels and values show them.

use std::net::IpAddr;

use tenure_proto::registry::normalize_host;
use tenure_proto::tenure::v1::{Candidate, ElectionTerm};

/// The label of a candidate that publishes its address only as a leader.
pub const ADDRESS_LABEL: &str = "address";

/// The address in a published value.
pub struct Address<'a> {
    /// The host and the port, as they were written.
    pub text: &'a str,
    pub host: &'a str,
    /// 0 if absent.
    pub port: u16,
}

impl Address<'_> {
    /// Parses `10.0.0.1:5432`, a host alone, or a URL. Keeps nothing but the host and the port, and
    /// returns `None` if either is invalid.
    pub fn parse(value: &str) -> Option<Address<'_>> {
        let rest = value.split_once("://").map_or(value, |(_, rest)| rest);
        let (authority, path) = rest.split_once(['/', '?', '#']).unwrap_or((rest, ""));
        let text = authority.rsplit_once('@').map_or(authority, |(_, address)| address);

        let (host, port) = match text.rsplit_once(':') {
            // An IPv6 address without a port has colons, too.
            Some((host, port)) if !host.contains(':') || host.ends_with(']') => (host, port.parse().ok()?),
            _ => (text, 0),
        };

        let is_numeric = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
        let is_name = !host.trim_end_matches('.').is_empty()
            && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
        // If an `@` follows, the supposed name may be part of a password with an unescaped `/`.
        (is_numeric || (is_name && !path.contains('@'))).then_some(Address { text, host, port })
    }
}

/// Returns the normalized names of a candidate's host: its label `host`, and the hosts in its value
/// and its [`ADDRESS_LABEL`].
pub(super) fn of_candidate(candidate: &Candidate) -> Vec<String> {
    names(candidate, [candidate.value.as_str(), ""])
}

/// Does [`of_candidate`] for a leader, whose published value counts too.
pub(super) fn of_leader(term: &ElectionTerm) -> Vec<String> {
    term.leader.iter().flat_map(|leader| names(leader, [&term.value, &leader.value])).collect()
}

fn names(candidate: &Candidate, values: [&str; 2]) -> Vec<String> {
    let label = candidate.labels.get("host").map(String::as_str);
    let address = candidate.labels.get(ADDRESS_LABEL).map(String::as_str);
    let in_values = values.into_iter().chain(address).filter_map(Address::parse).map(|address| address.host);

    let mut names: Vec<String> = label.into_iter().chain(in_values).map(normalize_host).collect();
    names.retain(|name| !name.is_empty() && name.len() <= crate::check::LABEL_BYTES_MAX);
    names.dedup();
    names
}
