//! Shows who causes the load, and corrects the remedies of findings that an overload explains.

use tenure_problems::members::size;
use tenure_proto::tenure::v1::{BusyClient, LargePrefix, LeaseOwner, ListProblemsResponse};

use super::checks::Finding;
use crate::output::escape;

/// Share of its time from which a member that applies writes counts as overloaded.
const OVERLOAD_PERCENT: u32 = 50;
/// The findings that an overload causes too, although their remedies name disks and links.
const EFFECTS: [&str; 4] = ["no-quorum", "member-unhealthy", "member-lagging", "member-unchecked"];
const CLIENTS_MAX: usize = 5;

#[derive(Default)]
pub struct Load {
    /// Each client with the member that it calls.
    clients: Vec<(BusyClient, String)>,
    prefixes: Vec<LargePrefix>,
    lease_owners: Vec<LeaseOwner>,
    /// The greatest share of applying writes, and its member.
    applying: (u32, String),
}

impl Load {
    /// Takes the figures from a member's list.
    pub fn add(&mut self, member: &str, list: &mut ListProblemsResponse) {
        self.clients.extend(list.busiest_clients.drain(..).map(|client| (client, member.to_owned())));
        self.clients.sort_by_key(|(client, _)| std::cmp::Reverse(client.calls));
        self.clients.truncate(CLIENTS_MAX);

        self.prefixes.append(&mut list.largest_prefixes);
        self.lease_owners.append(&mut list.lease_owners);
        if list.applying_percent > self.applying.0 {
            self.applying = (list.applying_percent, member.to_owned());
        }
    }

    /// Replaces the remedies that point elsewhere while writes keep a member busy, unless a disk is slow.
    pub fn explain(&self, findings: &mut [Finding]) {
        let (percent, member) = &self.applying;
        if *percent < OVERLOAD_PERCENT || findings.iter().any(|finding| finding.code == "slow-disk") {
            return;
        }

        for finding in findings.iter_mut().filter(|finding| EFFECTS.contains(&&*finding.code)) {
            finding.remedy = format!(
                "member {member} spends {percent} % of its time on applying writes; stop or slow the client that \
                 sends them, which the members' logs name, and this command for root"
            );
            finding.general_remedy = None;
        }
    }

    pub fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        lines.extend(self.clients.first().map(|_| "busiest clients of the last minute:".to_owned()));
        for (BusyClient { address, user, calls, method, prefix }, member) in &self.clients {
            let address = if address.is_empty() { "a local socket" } else { address };
            let user = if user.is_empty() { String::new() } else { format!(" as {user}") };
            let prefix = if prefix.is_empty() { String::new() } else { format!(" below {prefix}") };
            let method = method.rsplit('.').next().unwrap_or(method);
            lines
                .push(format!("  {address}{user}: about {calls} calls at {member}, mostly {method}{prefix}"));
        }

        lines.extend(self.prefixes.first().map(|_| "largest prefixes:".to_owned()));
        for LargePrefix { prefix, keys, memory_bytes, stored_bytes } in &self.prefixes {
            let (memory, stored) = (size(*memory_bytes), size(*stored_bytes));
            lines.push(format!(
                "  {prefix}: {keys} keys; with their history, {memory} of memory and {stored} stored"
            ));
        }

        let describe = |LeaseOwner { user, leases }: &LeaseOwner| {
            format!("the user {user} has {leases} leases or sessions")
        };
        lines.extend(self.lease_owners.iter().map(describe));
        lines.iter().map(|line| escape(line)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::checks::error;
    use super::*;

    #[test]
    fn overload_replaces_the_advice_to_check_disks_unless_one_is_slow() {
        let remedy = |applying_percent, other_code| {
            let mut load = Load::default();
            load.add("m1", &mut ListProblemsResponse { applying_percent, ..Default::default() });
            let mut findings =
                ["no-quorum", other_code].map(|code| error(code, String::new(), "check disks"));
            load.explain(&mut findings);
            assert_eq!(findings[1].remedy, "check disks");
            findings[0].remedy.clone()
        };

        assert!(remedy(90, "old-backup").starts_with("member m1 spends 90 % of its time"));
        assert_eq!([remedy(10, "old-backup"), remedy(90, "slow-disk")], ["check disks"; 2]);
    }
}
