//! A virtual network for one cluster: a network namespace for each member, joined by a bridge on
//! which the clients sit. Packets between members can be dropped, lost at random or slowed, in one
//! direction or both. Packets between clients and members are never dropped.
//!
//! All names contain the ID of this process. The network is removed at the end, and what a killed
//! run left behind is removed by the next run.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

static NETWORKS: AtomicU32 = AtomicU32::new(0);

/// Treatment of packets from one member to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkFault {
    /// Drops every packet.
    Cut,
    /// Drops this percentage of packets at random.
    Lossy(u8),
}

pub struct Network {
    /// Prefix of all namespace and device names.
    name: String,
    subnet: [u8; 3],
    members: usize,
    /// Rules by sender and receiver. Pairs without an entry are undisturbed.
    faults: BTreeMap<(usize, usize), LinkFault>,
    /// The kernel can delay packets (netem). Otherwise a narrow link slows them.
    pub has_netem: bool,
}

impl Network {
    /// Creates the network.
    ///
    /// # Errors
    /// Returns the reason if this machine does not support it.
    pub fn new(members: usize) -> Result<Network, String> {
        for tool in ["ip", "nft", "tc"] {
            let status = Command::new(tool).arg("-V").stdout(Stdio::null()).stderr(Stdio::null()).status();
            status.map_err(|error| format!("{tool}: {error}"))?;
        }
        clear_leftovers();

        let id = std::process::id();
        let number = NETWORKS.fetch_add(1, Ordering::Relaxed);
        let subnet = [10, 64 + (id % 128) as u8, number as u8];
        let mut network = Network {
            name: format!("tf{id}x{number}"),
            subnet,
            members,
            faults: BTreeMap::new(),
            has_netem: false,
        };
        network.build()?;
        network.has_netem = network.try_netem();
        Ok(network)
    }

    fn build(&self) -> Result<(), String> {
        let bridge = self.bridge();
        let [a, b, c] = self.subnet;
        run("ip", &["link", "add", &bridge, "type", "bridge"])?;
        run("ip", &["address", "add", &format!("{a}.{b}.{c}.254/24"), "dev", &bridge])?;
        run("ip", &["link", "set", &bridge, "up"])?;

        for member in 0..self.members {
            let namespace = self.namespace(member);
            let outer = format!("{}o{member}", self.name);
            let address = format!("{}/24", self.address(member));
            run("ip", &["netns", "add", &namespace])?;
            run("ip", &["link", "add", &outer, "type", "veth", "peer", "name", "eth0", "netns", &namespace])?;
            run("ip", &["link", "set", &outer, "master", &bridge, "up"])?;
            run("ip", &["-n", &namespace, "link", "set", "lo", "up"])?;
            run("ip", &["-n", &namespace, "address", "add", &address, "dev", "eth0"])?;
            run("ip", &["-n", &namespace, "link", "set", "eth0", "up"])?;
            self.install_rules(member)?;
        }
        Ok(())
    }

    fn try_netem(&self) -> bool {
        let namespace = self.namespace(0);
        let result =
            run("tc", &["-n", &namespace, "qdisc", "add", "dev", "eth0", "root", "netem", "delay", "1ms"]);
        let _ = run("tc", &["-n", &namespace, "qdisc", "del", "dev", "eth0", "root"]);
        result.is_ok()
    }

    fn bridge(&self) -> String {
        format!("{}b", self.name)
    }

    pub fn namespace(&self, member: usize) -> String {
        format!("{}n{member}", self.name)
    }

    pub fn address(&self, member: usize) -> Ipv4Addr {
        let [a, b, c] = self.subnet;
        Ipv4Addr::new(a, b, c, member as u8 + 1)
    }

    /// Sets the treatment of packets from `from` to `to`.
    pub fn set(&mut self, from: usize, to: usize, fault: LinkFault) {
        self.faults.insert((from, to), fault);
        self.install_rules(to).expect("nft accepts the rules");
    }

    /// Drops all packets between two members, in both directions.
    pub fn cut(&mut self, first: usize, second: usize) {
        self.set(first, second, LinkFault::Cut);
        self.set(second, first, LinkFault::Cut);
    }

    /// Slows everything that a member sends: by tens of milliseconds of delay if the kernel
    /// supports it, otherwise by a narrow link with a long queue.
    pub fn slow(&self, member: usize) {
        let namespace = self.namespace(member);
        let delay = ["netem", "delay", "60ms", "30ms"];
        let narrow = ["tbf", "rate", "1mbit", "burst", "4kb", "latency", "400ms"];
        let qdisc: &[&str] = if self.has_netem { &delay } else { &narrow };
        let arguments = [&["-n", &namespace, "qdisc", "replace", "dev", "eth0", "root"], qdisc].concat();
        run("tc", &arguments).expect("the kernel supports this qdisc");
    }

    /// Limits the bandwidth to and from a member, to a rate such as `4mbit`, for the rest of the test.
    pub fn narrow(&self, member: usize, rate: &str) {
        let qdisc = ["root", "tbf", "rate", rate, "burst", "16kb", "latency", "100ms"];
        let (namespace, outer) = (self.namespace(member), format!("{}o{member}", self.name));
        let inbound = ["qdisc", "replace", "dev", &outer];
        let outbound = ["-n", &namespace, "qdisc", "replace", "dev", "eth0"];

        for device in [&inbound[..], &outbound] {
            run("tc", &[device, &qdisc].concat()).expect("the kernel supports this qdisc");
        }
    }

    /// Removes all disturbances.
    pub fn heal(&mut self) {
        let touched: std::collections::BTreeSet<usize> = self.faults.keys().map(|(_, to)| *to).collect();
        self.faults.clear();
        for member in touched {
            self.install_rules(member).expect("nft accepts the rules");
        }

        for member in 0..self.members {
            // An error means that there was nothing to remove.
            let _ = run("tc", &["-n", &self.namespace(member), "qdisc", "del", "dev", "eth0", "root"]);
        }
    }

    /// Installs the rules for arriving packets in a member's namespace.
    fn install_rules(&self, to: usize) -> Result<(), String> {
        let mut rules = String::from(
            "table inet faults\ndelete table inet faults\ntable inet faults {\n chain arriving {\n  \
             type filter hook input priority 0;\n",
        );
        for ((from, _), fault) in self.faults.iter().filter(|((_, receiver), _)| *receiver == to) {
            let address = self.address(*from);
            let condition = match fault {
                LinkFault::Cut => String::new(),
                LinkFault::Lossy(percent) => format!("numgen random mod 100 < {percent} "),
            };
            writeln!(rules, "  ip saddr {address} {condition}drop").expect("writing to a string cannot fail");
        }
        rules.push_str(" }\n}\n");

        let namespace = self.namespace(to);
        let mut child = Command::new("ip")
            .args(["netns", "exec", &namespace, "nft", "-f", "-"])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| format!("ip netns exec: {error}"))?;
        {
            use std::io::Write;
            let mut stdin = child.stdin.take().expect("piped above");
            stdin.write_all(rules.as_bytes()).map_err(|error| format!("nft: {error}"))?;
        }

        let output = child.wait_with_output().map_err(|error| format!("nft: {error}"))?;
        if output.status.success() { Ok(()) } else { Err(format!("nft: {}", text(&output.stderr))) }
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for member in 0..self.members {
            remove_namespace(&self.namespace(member));
        }
        let _ = run("ip", &["link", "del", &self.bridge()]);
    }
}

/// Runs a program until it ends, and returns its standard output.
///
/// # Errors
/// Returns the program's standard error if it fails.
pub fn run(program: &str, arguments: &[&str]) -> Result<String, String> {
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output();
    let output = output.map_err(|error| format!("{program}: {error}"))?;
    if output.status.success() {
        Ok(text(&output.stdout))
    } else {
        Err(format!("{program} {}: {}", arguments.join(" "), text(&output.stderr)))
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).trim().to_owned()
}

/// Removes namespaces and bridges left behind by runs of this test whose process is gone.
fn clear_leftovers() {
    let is_orphaned = |name: &str| {
        let id = name.strip_prefix("tf").and_then(|rest| rest.split('x').next());
        let id = id.filter(|id| !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_digit()));
        id.is_some_and(|id| !Path::new("/proc").join(id).exists())
    };

    let namespaces = run("ip", &["netns", "list"]).unwrap_or_default();
    for namespace in
        namespaces.lines().filter_map(|line| line.split_whitespace().next()).filter(|name| is_orphaned(name))
    {
        remove_namespace(namespace);
    }

    let bridges = run("ip", &["-o", "link", "show", "type", "bridge"]).unwrap_or_default();
    for bridge in bridges.lines().filter_map(|line| line.split(": ").nth(1)).filter(|name| is_orphaned(name))
    {
        let _ = run("ip", &["link", "del", bridge]);
    }
}

/// Kills the processes that still run in a namespace, then removes it.
fn remove_namespace(namespace: &str) {
    for id in run("ip", &["netns", "pids", namespace]).unwrap_or_default().split_whitespace() {
        let _ = run("kill", &["-KILL", id]);
    }
    let _ = run("ip", &["netns", "del", namespace]);
}
