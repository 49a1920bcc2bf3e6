//! The subcommand `cluster`, which runs several members as processes on one machine until Ctrl-C.
//! It is meant for experiments and manual tests. Members that die are not restarted, so that the
//! effect can be observed. The data is kept for the next run.

mod dns;
mod member;

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use tenure_data::data_dir;
use tenure_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use tenure_proto::etcdserverpb::StatusRequest;
use tenure_proto::majority;
use tokio::sync::mpsc;

use self::member::{Member, MemberEvent};
use crate::connection::plain_endpoint;
use crate::failure::Failure;
use crate::output::print_line;
use crate::signals::{self, Signals};

const EXAMPLES: &str = "\
Examples:
  tenure cluster
  tenure cluster --members 5 --dir /tmp/five --client-port 12379
  tenure cluster -- --listen-dns 127.0.0.1:8600
  tenure cluster -- --log-level warn --quota-backend-bytes 8589934592";

/// Difference between the ports of one member and those of the next.
const PORT_STRIDE: u16 = 10;
const MEMBERS_MAX: u16 = 9;
/// Maximum number of log lines that wait to be printed.
const EVENT_QUEUE_CAPACITY: usize = 1_024;
/// Interval between two checks whether a member serves.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time limit for members to stop before they are killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Cluster {
    /// Number of members
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=i64::from(MEMBERS_MAX)))]
    members: u16,
    /// Directory for the members' data, which is kept for the next start
    #[arg(long, value_name = "DIR", default_value = "tenure-cluster")]
    dir: PathBuf,
    /// Client port of the first member; each further member adds 10, and the peer port is the
    /// client port plus 1
    #[arg(long, value_name = "PORT", default_value_t = 2379, value_parser = clap::value_parser!(u16).range(1..=65_000))]
    client_port: u16,
    /// Path of the server binary [default: next to this binary, or in PATH]
    #[arg(long, value_name = "PROGRAM")]
    tenured: Option<PathBuf>,
    /// Additional flags for every member; each further member adds 10 to the ports of --listen-dns
    #[arg(last = true, value_name = "FLAGS")]
    flags: Vec<String>,
}

impl Cluster {
    /// Starts the members and prints their logs until a signal arrives or all of them have exited.
    /// Also stops the members and fails if the quorum is lost during startup.
    pub async fn run(self) -> Result<(), Failure> {
        let mut signals = Signals::listen()?;
        self.check_data_dir()?;
        self.check_ports_free()?;

        let (sender, mut events) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        let mut running = self.start_members(&sender)?;

        let ready = wait_until_ready(self.endpoints());
        tokio::pin!(ready);
        let mut is_ready = false;
        loop {
            tokio::select! {
                biased;
                signal = signals.next() => {
                    let name = signals::name(signal);
                    print_line(&format!("received {name}: stopping the members; repeat the signal to kill them"))?;
                    return running.stop(&mut signals, &mut events).await;
                }
                Some(event) = events.recv() => running.handle_event(event)?,
                () = &mut ready, if !is_ready => {
                    is_ready = true;
                    self.announce()?;
                }
            }
            if running.members.is_empty() {
                return Err(Failure::failed("all members have exited; see their logs above"));
            }

            // Without a quorum the remaining members would wait forever.
            let has_quorum = running.members.len() >= majority(self.members.into());
            if !is_ready && !has_quorum {
                running.stop(&mut signals, &mut events).await?;
                return Err(Failure::failed("too many members exited during startup; see their logs above"));
            }
        }
    }

    /// Starts all members, which report to `events`. Starts none if the flags of any are invalid.
    fn start_members(&self, events: &mpsc::Sender<MemberEvent>) -> Result<RunningMembers, Failure> {
        let command_lines =
            (0..self.members).map(|number| self.arguments(number)).collect::<Result<Vec<_>, _>>()?;

        let mut members = BTreeMap::new();
        for (number, arguments) in (0..).zip(command_lines) {
            let name = member_name(number);
            let member = Member::start(&self.server_binary(), &name, arguments, events.clone())?;
            members.insert(name, member);
        }
        Ok(RunningMembers { members, uses_colours: std::io::stdout().is_terminal() })
    }

    /// Checks that `--dir` is unused or was created with the same member count and ports. Members
    /// with different stored peer URLs could not form a cluster.
    fn check_data_dir(&self) -> Result<(), Failure> {
        let dir = self.dir.display();
        if data_dir::read_identity(&self.dir).map_err(Failure::failed)?.is_some() {
            return Err(Failure::failed(format!(
                "{dir} is the data directory of a single member; start that member with `tenured --data-dir \
                 {dir}`, or choose another --dir"
            )));
        }

        let expected: BTreeSet<String> = (0..self.members).map(|number| self.peer_url(number)).collect();
        for number in 0..MEMBERS_MAX {
            let identity =
                data_dir::read_identity(&self.dir.join(member_name(number))).map_err(Failure::failed)?;
            let Some(identity) = identity else { continue };
            let found: BTreeSet<String> = identity.first_members.into_values().flatten().collect();
            if found != expected {
                return Err(Failure::failed(format!(
                    "{dir} contains the data of another cluster: {}; choose another --dir for a new one",
                    restart_hint(&found, &self.dir)
                )));
            }
        }
        Ok(())
    }

    /// Checks that all client and peer ports are free. Otherwise an unrelated server on one of them
    /// could be mistaken for a ready member.
    fn check_ports_free(&self) -> Result<(), Failure> {
        // A member's peer port follows its client port.
        let ports_of = |number| [self.client_port(number), self.client_port(number) + 1];
        for port in (0..self.members).flat_map(ports_of) {
            if let Err(error) = std::net::TcpListener::bind(("127.0.0.1", port)) {
                let text = format!("cannot bind port {port}: {error}; choose another --client-port");
                return Err(Failure::failed(text));
            }
        }
        Ok(())
    }

    fn client_port(&self, number: u16) -> u16 {
        self.client_port + number * PORT_STRIDE
    }

    /// Returns the server binary: `--tenured`, else the one next to this binary, else from `PATH`.
    fn server_binary(&self) -> PathBuf {
        let sibling = || {
            let path = std::env::current_exe().ok()?.with_file_name("tenured");
            path.is_file().then_some(path)
        };
        self.tenured.clone().or_else(sibling).unwrap_or_else(|| "tenured".into())
    }

    fn client_url(&self, number: u16) -> String {
        format!("http://127.0.0.1:{}", self.client_port(number))
    }

    fn peer_url(&self, number: u16) -> String {
        format!("http://127.0.0.1:{}", self.client_port(number) + 1)
    }

    fn endpoints(&self) -> Vec<String> {
        (0..self.members).map(|number| self.client_url(number)).collect()
    }

    /// Returns the server's command line for the member with this zero-based number.
    fn arguments(&self, number: u16) -> Result<Vec<String>, Failure> {
        let client = self.client_url(number);
        let peer = self.peer_url(number);
        let members: Vec<String> = (0..self.members)
            .map(|other| format!("{}={}", member_name(other), self.peer_url(other)))
            .collect();
        let data_dir = self.dir.join(member_name(number)).display().to_string();

        let flags = [
            ("--name", member_name(number)),
            ("--data-dir", data_dir),
            ("--listen-client-urls", client.clone()),
            ("--advertise-client-urls", client),
            ("--listen-peer-urls", peer.clone()),
            ("--initial-advertise-peer-urls", peer),
            ("--initial-cluster", members.join(",")),
            // All members run here, so none has former peers elsewhere.
            ("--initial-peer-wait", "0s".into()),
            ("--log-format", "console".into()),
        ];

        let flags = flags.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]);
        Ok(flags.chain(dns::shift_ports(&self.flags, number * PORT_STRIDE)?).collect())
    }

    /// Prints that the cluster is ready, with example commands.
    fn announce(&self) -> Result<(), Failure> {
        let endpoints: Vec<String> =
            self.endpoints().iter().map(|url| url.trim_start_matches("http://").to_owned()).collect();
        let endpoints = endpoints.join(",");
        let members = self.members;

        print_line(&format!(
            "\nThe {members}-member cluster is ready; its data is in {}. Try, in another terminal:\n\n  \
             export TENURE_ENDPOINTS={endpoints}\n  \
             tenure endpoint status\n  \
             tenure lock jobs/nightly -- sleep 60\n  \
             tenure snapshot save backup.db\n  \
             etcdctl --endpoints $TENURE_ENDPOINTS put hello world\n\n\
             Ctrl-C stops the cluster.\n",
            self.dir.display()
        ))
    }
}

/// The members that are still running.
struct RunningMembers {
    members: BTreeMap<String, Member>,
    uses_colours: bool,
}

impl RunningMembers {
    /// Prints a member's log line or its exit. A member that has exited is removed from `members`.
    fn handle_event(&mut self, event: MemberEvent) -> Result<(), Failure> {
        match event {
            MemberEvent::Line { member, line } => {
                let number = member.trim_start_matches('m').parse::<u8>().unwrap_or(0);
                if self.uses_colours {
                    // Cycle through the six ANSI colours from red (31) to cyan (36).
                    print_line(&format!("\x1b[{}m{member} |\x1b[0m {line}", 31 + number % 6))
                } else {
                    print_line(&format!("{member} | {line}"))
                }
            }
            MemberEvent::Exited { member, status } => {
                self.members.remove(&member);
                print_line(&format!("{member} ended: {status}"))
            }
        }
    }

    /// Asks all members to stop and waits for them. On a further signal or after the time limit,
    /// kills the remaining ones and fails.
    async fn stop(
        &mut self,
        signals: &mut Signals,
        events: &mut mpsc::Receiver<MemberEvent>,
    ) -> Result<(), Failure> {
        for member in self.members.values() {
            member.terminate();
        }
        let timeout = tokio::time::sleep(STOP_TIMEOUT);
        tokio::pin!(timeout);
        let mut killed = false;

        while !self.members.is_empty() {
            tokio::select! {
                biased;
                Some(event) = events.recv() => self.handle_event(event)?,
                _ = signals.next(), if !killed => {
                    self.kill();
                    killed = true;
                }
                () = &mut timeout, if !killed => {
                    self.kill();
                    killed = true;
                }
            }
        }

        if killed {
            Err(Failure::failed("some members did not stop gracefully and were killed"))
        } else {
            Ok(())
        }
    }

    fn kill(&self) {
        for member in self.members.values() {
            member.kill();
        }
    }
}

/// Returns advice on how to restart the existing cluster in `dir`, given its stored peer URLs.
fn restart_hint(peer_urls: &BTreeSet<String>, dir: &Path) -> String {
    let ports = peer_urls.iter().filter_map(|url| url.rsplit_once(':')?.1.parse::<u16>().ok());
    match ports.min() {
        // The first client port is one below the lowest peer port.
        Some(first) => format!(
            "restart it with `tenure cluster --dir {} --members {} --client-port {}`",
            dir.display(),
            peer_urls.len(),
            first.saturating_sub(1)
        ),
        None => format!("its members are at {}", peer_urls.iter().cloned().collect::<Vec<_>>().join(", ")),
    }
}

fn member_name(number: u16) -> String {
    format!("m{}", number + 1)
}

/// Returns once every member responds and knows a leader.
async fn wait_until_ready(endpoints: Vec<String>) {
    for url in endpoints {
        while !is_ready(&url).await {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

async fn is_ready(url: &str) -> bool {
    let Ok(endpoint) = plain_endpoint(url) else { return false };
    let endpoint = endpoint.connect_timeout(POLL_INTERVAL).timeout(Duration::from_secs(1));
    let Ok(channel) = endpoint.connect().await else { return false };

    let status = MaintenanceClient::new(channel).status(StatusRequest {}).await;
    status.is_ok_and(|status| status.into_inner().leader != 0)
}
