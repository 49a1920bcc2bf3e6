//! The host of an instance. Hosts are not stored: they follow from the registrations.

use core::net::IpAddr;
use std::collections::BTreeMap;

use tenure_proto::registry::normalize_host;
use tenure_proto::tenure::v1::Registration;

/// Returns the distinct, normalized names of an instance's host, the most reliable first: its label
/// `host`, its machine, the name in an id of the form HOST:PORT, and its first endpoint's host.
pub fn host_names(registration: &Registration) -> Vec<String> {
    let endpoint = registration.endpoints.first();
    let label = registration.labels.get("host").map(String::as_str);
    let in_id = endpoint
        .filter(|_| label.is_none())
        .and_then(|endpoint| registration.id.strip_suffix(&format!(":{}", endpoint.port)));
    let address = endpoint.map(|endpoint| endpoint.host.as_str());

    let mut names = Vec::new();
    for name in [label, Some(&registration.machine), in_id, address].into_iter().flatten() {
        let name = normalize_host(name);
        if !name.is_empty() && !names.contains(&name) {
            names.push(name);
        }
    }
    names
}

/// The hosts of addresses, as learned from instances that have both a name and an address.
#[derive(Default)]
pub struct HostIndex {
    /// `None` for an address that several hosts publish.
    owners: BTreeMap<String, Option<String>>,
}

impl HostIndex {
    /// Learns from the [`host_names`] of one instance.
    pub fn add(&mut self, names: &[String]) {
        let [name, .., address] = names else { return };
        // Every machine has the loopback addresses.
        if address == "localhost" || address.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback()) {
            return;
        }

        let owner = self.owners.entry(address.clone()).or_insert_with(|| Some(name.clone()));
        owner.take_if(|owner| owner != name);
    }

    /// Returns the one host of an instance with these [`host_names`], once all have been added.
    pub fn host_of<'a>(&'a self, names: &'a [String]) -> Option<&'a str> {
        let owner = match names {
            [address] => self.owners.get(address).and_then(Option::as_ref),
            _ => None,
        };
        owner.or(names.first()).map(String::as_str)
    }
}
