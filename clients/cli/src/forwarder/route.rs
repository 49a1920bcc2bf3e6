//! Follows the term of an election. While no member responds, the last term stays, because its leader
//! may well keep working.

use std::net::IpAddr;
use std::time::Duration;

use tenure_client::{Election, Error, ObserverEvent};
use tenure_health::strip_brackets;
use tenure_proto::registry::normalize_host;
use tenure_proto::tenure::v1::election_term::End;
use tenure_recipes::election::placement::Address;
use tokio::sync::watch;

use crate::labels;
use crate::output::warn;

/// Pause after a refusal, which an operator can end.
const REFUSAL_PAUSE: Duration = Duration::from_secs(2);
/// Interval at which the contact with the cluster is confirmed.
const CONTACT_INTERVAL: Duration = Duration::from_secs(10);

/// The destination of new connections.
#[derive(Clone, Default, PartialEq)]
pub struct Route {
    /// The fencing token of the term; 0 during a vacancy.
    pub token: i64,
    /// The leader's published value; empty if it has none.
    pub value: String,
    /// The name of the leader's host, if it has given one and that is not this host's.
    pub other_host: Option<String>,
}

impl Route {
    /// Returns the host and the port in the leader's value, as DNS has them, or else why there are none.
    pub fn address(&self) -> Result<(&str, u16), &'static str> {
        match Address::parse(&self.value) {
            _ if self.token == 0 => Err("the election has no leader"),
            _ if self.value.is_empty() => Err("the leader has published no address"),
            Some(Address { host, port, .. }) if port != 0 => Ok((strip_brackets(host), port)),
            _ => Err("the leader's value is not an address with a port"),
        }
    }
}

/// Keeps `routes` current, and prints each new address. Never returns.
pub async fn follow(election: &Election, routes: &watch::Sender<Route>) {
    let mut observer = election.observe();
    let mut refusal = String::new();
    loop {
        let route = match observer.next().await {
            // After a reconnect, the observer also reports the terms that have ended meanwhile.
            Ok(ObserverEvent::Started(term)) if term.end() == End::Running => {
                let host = term.leader.and_then(|mut leader| leader.labels.remove("host"));
                let other_host = host.filter(|host| !is_this_host(host));
                Route { token: term.token, value: term.value, other_host }
            }
            Ok(ObserverEvent::Proclaimed(proclaimed)) => {
                Route { value: proclaimed.value, ..routes.borrow().clone() }
            }
            Ok(_) => Route::default(),
            Err(error) => {
                if refusal != error.to_string() {
                    refusal = error.to_string();
                    warn(&format!(
                        "cannot follow the election, so the last leader stays; retrying: {refusal}"
                    ));
                }
                tokio::time::sleep(REFUSAL_PAUSE).await;
                observer = election.observe();
                continue;
            }
        };

        refusal.clear();
        if route == *routes.borrow() {
            continue;
        }
        // The value may contain a password, so only its address is printed.
        match route.address() {
            Ok((host, port)) => warn(&format!("forwarding to {host}, port {port}")),
            Err(cause) if !route.value.is_empty() => warn(&format!("cannot forward: {cause}")),
            Err(_) => {}
        }
        routes.send_replace(route);
    }
}

/// Returns whether a leader's label names this host. Processes on one machine may name loopback addresses.
fn is_this_host(label: &str) -> bool {
    let host = normalize_host(label);
    let is_loopback = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    is_loopback || host == normalize_host(&labels::hostname())
}

/// Prints when the election cannot be read and when it can again, because the observer retries in silence.
/// Never returns.
pub async fn report_outages(election: &Election) {
    let mut is_cut_off = false;
    loop {
        tokio::time::sleep(CONTACT_INTERVAL).await;
        let outage = election.leader().await.err().filter(Error::is_temporary);
        match &outage {
            Some(error) if !is_cut_off => {
                warn(&format!("cannot reach the cluster, so the last known leader stays: {error}"));
            }
            None if is_cut_off => warn("the cluster responds again"),
            _ => {}
        }
        is_cut_off = outage.is_some();
    }
}
