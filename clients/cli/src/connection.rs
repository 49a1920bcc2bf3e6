//! Addresses of the members to contact, and the error messages if none responds.

pub mod certificates;
mod handshake;
pub mod login;
pub mod patience;
mod probe;

use std::io::IsTerminal;
use std::sync::OnceLock;
use std::time::Duration;

use clap::Args;
use tenure_client::{Client, Error, Options, TlsFiles, endpoint_url};
use tenure_proto::etcdserverpb::StatusResponse;
use tenure_proto::majority;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use self::certificates::Certificates;
use self::login::Login;
use self::probe::Probe;
pub use self::probe::{find_obstacle, lacks_leader, waiting_reason};
use crate::failure::{Failure, Obstacle};
use crate::output::warn;

/// Time limit for finding a first member that accepts a connection.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_millis(500);

/// Time after which [`explain_delay`] looks for the cause.
const EXPLANATION_DELAY: Duration = Duration::from_secs(1);

/// The first client of this run, for [`add_hint`].
static CLIENT: OnceLock<Client> = OnceLock::new();

/// The addresses and TLS files from the flags, for [`add_hint`].
static TARGET: OnceLock<(String, Option<TlsFiles>)> = OnceLock::new();

/// Connection flags.
#[derive(Args)]
pub struct Endpoints {
    /// Comma-separated client addresses of members; any reachable one is used. The default
    /// port is 2379
    #[arg(
        long,
        value_name = "HOST[:PORT],...",
        env = "TENURE_ENDPOINTS",
        value_delimiter = ',',
        default_value = "127.0.0.1:2379"
    )]
    endpoints: Vec<String>,
    /// Connection timeout for each endpoint, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 3, value_parser = crate::duration::parse_seconds)]
    dial_timeout: u64,
    /// Stay with a member until it fails, instead of moving to the fastest one
    #[arg(long)]
    ordered_endpoints: bool,
    #[command(flatten)]
    certificates: Certificates,
    #[command(flatten)]
    login: Login,
}

/// A connection to one member, whose calls carry the user's token.
pub type MemberChannel = tenure_client::Channel;

impl Endpoints {
    /// Returns a client whose calls go to any member that is reachable.
    pub fn client(&self) -> Result<Client, Failure> {
        let client = self.client_for(&self.address_list())?;
        // `add_hint` uses the first client of this process to diagnose connection failures.
        let _ = CLIENT.set(client.clone());
        Ok(client)
    }

    /// Returns a client for `addresses`, with the TLS settings and credentials from the flags.
    pub fn client_for(&self, addresses: &str) -> Result<Client, Failure> {
        self.client_with_timeout(addresses, Options::default().request_timeout)
    }

    /// Returns a client for `addresses` whose calls end after `request_timeout`.
    pub fn client_with_timeout(&self, addresses: &str, request_timeout: Duration) -> Result<Client, Failure> {
        self.record_target();
        let options = Options { request_timeout, ..self.timeout_options() };
        let client = self.certificates.client(addresses, options)?;
        self.login.apply_to(if self.ordered_endpoints { client.ordered_endpoints() } else { client })
    }

    fn record_target(&self) {
        let addresses = self.address_list();
        if let Ok(files) = self.certificates.files_for(&addresses) {
            let _ = TARGET.set((addresses, files));
        }
    }

    fn timeout_options(&self) -> Options {
        Options {
            connect_timeout: Duration::from_secs(self.dial_timeout.max(1)),
            first_contact_timeout: FIRST_CONTACT_TIMEOUT,
            ..Options::default()
        }
    }

    /// Returns the environment variables that pass these connection settings on to a child process.
    pub fn environment(&self) -> impl Iterator<Item = (&'static str, String)> {
        let endpoints = std::iter::once(("TENURE_ENDPOINTS", self.address_list()));
        endpoints.chain(self.certificates.environment()).chain(self.login.environment())
    }

    /// Returns the addresses as a comma-separated list of `host:port`. Only TLS addresses include
    /// their scheme.
    fn address_list(&self) -> String {
        let is_tls = self.certificates.is_configured();
        let normalize = |address: &str| match endpoint_url(address, is_tls) {
            Ok(url) if is_tls => url,
            Ok(url) => url.trim_start_matches("http://").to_owned(),
            // Keep an invalid address, so that the connection attempt reports the error.
            Err(_) => address.to_owned(),
        };
        self.addresses().map(normalize).collect::<Vec<_>>().join(",")
    }

    pub fn addresses(&self) -> impl Iterator<Item = &str> {
        self.endpoints.iter().flat_map(|address| address.split_whitespace())
    }

    /// Returns the URL of an address, so that its different forms compare equal.
    pub fn url_of(&self, address: &str) -> String {
        endpoint_url(address, self.certificates.is_configured()).unwrap_or_else(|_| address.to_owned())
    }

    /// Returns the endpoint for an address in any form that [`endpoint_url`] understands.
    /// Also records the connection flags for [`add_hint`].
    pub fn endpoint(&self, address: &str) -> Result<Endpoint, Failure> {
        self.record_target();
        endpoint_with(address, self.certificates.files_for(address)?.as_ref())
    }

    /// Connects to the member with this address.
    pub async fn connect_to(&self, address: &str) -> Result<MemberChannel, Failure> {
        self.authenticate(self.open_channel(address).await?).await
    }

    /// Connects for a call without a time limit, which a paused member would never end.
    pub async fn connect_if_responding(&self, address: &str) -> Result<MemberChannel, Failure> {
        let channel = self.open_channel(address).await?;
        if probe::probe(channel.clone(), 2 * self.timeout_options().connect_timeout).await == Probe::Silent {
            return Err(Failure::unreachable(format!("{address} accepts connections but does not respond")));
        }
        self.authenticate(channel).await
    }

    /// Connects to the member with this address, without logging in.
    pub async fn open_channel(&self, address: &str) -> Result<Channel, Failure> {
        let channel = probe::dial(self.endpoint(address)?, self.timeout_options().connect_timeout).await;
        channel.map_err(|cause| Failure::unreachable(format!("no response from {address} ({cause})")))
    }

    /// Describes why TLS fails at this address, if it does.
    pub async fn tls_problem(&self, address: &str) -> Option<String> {
        handshake::diagnose(address, self.certificates.files_for(address).ok()?.as_ref()).await
    }

    pub fn has_user(&self) -> bool {
        self.login.has_user()
    }

    /// Logs in as `--user`, if that flag is set, and adds the token to all calls.
    pub async fn authenticate(&self, channel: Channel) -> Result<MemberChannel, Failure> {
        let login = MemberChannel::logged_in(channel, self.login.user()?).await;
        login.map_err(|status| Failure::of_login(&status))
    }

    /// Connects to a voter that serves clients, for a call that must not be repeated or has no time limit.
    pub async fn connect(&self) -> Result<MemberChannel, Failure> {
        match self.client()?.find_voter().await {
            // Only a probe was sent, so the command has certainly not run.
            Err(Error::Unknown(text)) => Err(Error::Unavailable(text).into()),
            found => self.connect_to(found?).await,
        }
    }

    /// Returns the URL of a voter that serves clients, or else of a learner, without logging in.
    pub async fn url(&self) -> Result<String, Failure> {
        self.record_target();
        let client = self.certificates.client(&self.address_list(), self.timeout_options())?;
        let _ = CLIENT.set(client.clone());

        match client.find_voter().await {
            Err(Error::Refused { .. }) => Ok(self.url_of(client.endpoints()[0])),
            found => Ok(self.url_of(found?)),
        }
    }
}

/// The status of one member, or the reason why it has given none.
pub struct MemberStatus {
    pub address: String,
    pub status: Result<StatusResponse, Error>,
    obstacle: Option<Obstacle>,
}

impl MemberStatus {
    pub fn waiting_reason(&self) -> Option<&str> {
        self.obstacle.as_ref()?.waiting_reason()
    }

    pub fn lacks_leader_for_login(&self) -> bool {
        self.obstacle == Some(Obstacle::NoLeader)
    }
}

/// Fetches the status of each member. A login only times out if the member is starting or has no
/// leader, so this replaces its error with that obstacle.
pub async fn fetch_statuses(client: &Client) -> Vec<MemberStatus> {
    let limit = Options::default().attempt_timeout;
    let check = async |address: &str| {
        let (_, files) = TARGET.get()?;
        find_obstacle(probe::dial(endpoint_with(address, files.as_ref()).ok()?, limit).await.ok()?).await
    };
    let probes = client.endpoints().into_iter().map(|address| tokio::time::timeout(limit, check(address)));
    let (statuses, probes) = tokio::join!(client.status(), futures::future::join_all(probes));

    let statuses = statuses.into_iter().zip(probes).map(|(member, probed)| {
        let tenure_client::MemberStatus { address, status } = member;
        match (status, probed.ok().flatten()) {
            (Err(Error::Unavailable(_)), Some(obstacle)) => {
                let status = Err(Error::Unavailable(obstacle.to_string()));
                MemberStatus { address, status, obstacle: Some(obstacle) }
            }
            (status, obstacle) => {
                MemberStatus { address, status, obstacle: obstacle.filter(|one| *one != Obstacle::NoLeader) }
            }
        }
    });
    statuses.collect()
}

pub fn describe_waiting(address: &str, reason: &str) -> String {
    format!("{address} is not serving clients yet: {reason}")
}

/// Accompanies a long wait for the cluster. Returns if the TLS settings fit no endpoint, which waiting
/// would not change. Otherwise tells a user at a terminal what the command waits for.
pub async fn explain_delay() -> Failure {
    tokio::time::sleep(EXPLANATION_DELAY).await;

    if let Some((addresses, files)) = TARGET.get() {
        // The library reports failed handshakes, but cannot tell that a member expects one.
        if files.is_none() {
            let problems: Option<Vec<_>> =
                handshake::diagnose_each(addresses, None).await.into_iter().collect();
            if let Some([problem, ..]) = problems.as_deref() {
                return Failure::failed(problem);
            }
        }
        if std::io::stderr().is_terminal() {
            warn(&format!("waiting for the cluster at {addresses}"));
        }
    }
    std::future::pending().await
}

/// Adds a hint to a failure: why TLS failed, or how many members are reachable.
pub async fn add_hint(result: Result<u8, Failure>) -> Result<u8, Failure> {
    let failure = match result {
        Ok(code) => return Ok(code),
        Err(failure) => failure,
    };

    let explanation = match explain_tls_failure(&failure).await {
        Some(text) => Some(text),
        None => explain_outage(&failure).await,
    };
    match explanation {
        Some(text) => Err(failure.with_message(text)),
        None => Err(failure),
    }
}

/// Probes the endpoints, and returns a new message if their TLS setup explains `failure`.
async fn explain_tls_failure(failure: &Failure) -> Option<String> {
    let (addresses, files) = TARGET.get()?;
    if !failure.may_be_caused_by_tls() {
        return None;
    }
    let problem = handshake::diagnose(addresses, files.as_ref()).await?;

    // With several members, the command may have failed at another one, or after a write.
    Some(if addresses.contains(',') { format!("{problem} ({failure})") } else { problem })
}

/// Queries the members' status after a call without a response, which does not reveal the cause.
/// Returns a new message if no member is reachable or serves clients, or if there is no leader.
async fn explain_outage(failure: &Failure) -> Option<String> {
    let client = CLIENT.get()?;
    if !failure.had_no_response() {
        return None;
    }

    let (availability, statuses) = tokio::join!(client.try_availability(), fetch_statuses(client));
    if let Some(reasons) = explain_waiting(&statuses) {
        // The reasons fully explain a call that no member has executed.
        let is_explained = matches!(failure.cause(), Some(Error::Unavailable(_)));
        return Some(if is_explained { reasons } else { format!("{reasons} ({failure})") });
    }

    let Some(availability) = availability else {
        if statuses.iter().any(MemberStatus::lacks_leader_for_login) {
            return Some(format!("{} ({failure})", Obstacle::NoLeader));
        }
        return Some(format!(
            "no member is reachable: {failure}; start one with `tenured`, or a local cluster with `tenure cluster`, \
             or pass their addresses with --endpoints"
        ));
    };
    if availability.leader {
        return None;
    }

    let reachable = availability.answering;
    if reachable == 0 {
        return Some(format!("no leader: only learners are reachable; start the voting members ({failure})"));
    }

    let voters = availability.members;
    let quorum = majority(voters);
    let hint = if reachable < quorum {
        format!("a quorum needs {quorum}: start the other members")
    } else {
        "so they are in an election or cannot reach each other: retry, then run `tenure doctor`".into()
    };
    Some(format!("no leader: {reachable} of {voters} voters reachable, {hint} ({failure})"))
}

/// Returns the reasons of the members that wait, if there are any and no other member responds.
fn explain_waiting(statuses: &[MemberStatus]) -> Option<String> {
    let mut reasons = Vec::new();
    for member in statuses {
        match member.waiting_reason() {
            Some(reason) => reasons.push(describe_waiting(&member.address, reason)),
            None if member.status.is_ok() => return None,
            None => {}
        }
    }
    (!reasons.is_empty()).then(|| reasons.join("; "))
}

fn endpoint_with(address: &str, files: Option<&TlsFiles>) -> Result<Endpoint, Failure> {
    let endpoint = plain_endpoint(&endpoint_url(address, files.is_some())?)?;

    let Some(files) = files else { return Ok(endpoint) };
    Ok(files.apply_to(endpoint)?)
}

/// Returns the endpoint for a URL without TLS.
pub fn plain_endpoint(url: &str) -> Result<Endpoint, Failure> {
    let endpoint = Endpoint::from_shared(url.to_owned());
    endpoint.map_err(|error| Failure::failed(format!("invalid address {url}: {error}")))
}

/// Converts a gRPC status to a failure. Unavailability and timeouts count as unreachable.
pub fn status_failure(status: &Status) -> Failure {
    match status.code() {
        Code::Unavailable | Code::DeadlineExceeded => Failure::unreachable(status.message()),
        _ => Failure::of_call(status, status.message()),
    }
}
