//! A DNS server for services and leaders, for clients that know nothing of Tenure. Every member
//! answers from its own state, without a quorum too. It answers for its own domain only and asks no
//! other server.
//!
//! | file        | content                                                     |
//! |-------------|-------------------------------------------------------------|
//! | `names`     | parses query names                                          |
//! | `directory` | finds instances and leaders                                 |
//! | `answers`   | chooses records and their order                             |
//! | `message`   | the format of queries and responses                         |
//!
//! | queue                | bound                                                       |
//! |----------------------|-------------------------------------------------------------|
//! | UDP queries          | [`UDP_QUERIES_MAX`] in progress, then the socket's buffer   |
//! | TCP connections      | [`CONNECTIONS_MAX`], each with one query at a time          |

mod answers;
mod directory;
mod message;
mod names;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use parking_lot::Mutex;
use tenure_data::urls::Url;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{Semaphore, watch};

use crate::clock::Clock;
use crate::config;
use crate::ids::Rng;
use crate::metrics::{Counter, Gauge, Registry};
use crate::node::Node;
use crate::offload::{self, Lane};
use crate::raft::{Leadership, View};
use crate::transport::net;
use directory::{Directory, Target};
use message::{Code, NS, Owner, Query, Response, SOA, Section, TXT, encode_name, encode_txt};
use names::Subject;

/// Time that clients may cache an answer about a service, in seconds.
const SERVICE_TTL_S: u32 = 5;
/// TTL of a leader's address and of negative responses, in seconds.
const LEADER_TTL_S: u32 = 1;

const CONNECTIONS_MAX: usize = 100;
/// Maximum number of UDP queries in progress, so that one for a large service delays no other.
const UDP_QUERIES_MAX: usize = 256;
/// Maximum time between two queries of a connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a query in bytes.
const QUERY_BYTES_MAX: usize = 4_096;
/// Pause after a failed `accept` or `recv`, for example while there are no file descriptors.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The sockets of one address.
pub struct DnsListener {
    udp: UdpSocket,
    tcp: TcpListener,
}

impl DnsListener {
    pub async fn bind(address: SocketAddr) -> io::Result<DnsListener> {
        let ports_shared = false;
        let tcp = net::listener(address, ports_shared)?;

        // Bind UDP to the TCP listener's actual address, in case the configured port was 0.
        Ok(DnsListener { udp: net::udp_socket(tcp.local_addr()?)?, tcp })
    }
}

pub struct Dns {
    settings: config::Dns,
    directory: Directory,
    view: Arc<View>,
    clock: Arc<dyn Clock>,
    leadership: watch::Receiver<Leadership>,
    /// True once this member has caught up after its start.
    ready: watch::Receiver<bool>,
    /// When this member lost the leader, by its clock.
    lost_since: Mutex<Option<u64>>,
    rng: Mutex<Rng>,
    connections: Arc<Semaphore>,
    metrics: Metrics,
}

struct Metrics {
    queries: Counter,
    truncated: Counter,
    age: Gauge,
}

impl Dns {
    pub fn new(
        settings: &config::Dns,
        node: &Node,
        ready: watch::Receiver<bool>,
        registry: &Registry,
    ) -> Dns {
        let counter = |name, help| registry.counter((name, help), &[]);
        Dns {
            settings: settings.clone(),
            directory: Directory::new(node),
            view: node.view.clone(),
            clock: node.clock.clone(),
            leadership: node.consensus.leadership(),
            ready,
            lost_since: Mutex::default(),
            rng: Mutex::new(Rng::from_system()),
            connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
            metrics: Metrics {
                queries: counter("tenure_dns_answers_total", "DNS queries received."),
                truncated: counter(
                    "tenure_dns_answers_cut_total",
                    "DNS responses that were truncated even over TCP.",
                ),
                age: registry.gauge(
                    (
                        "tenure_dns_age_seconds",
                        "Time since this member lost its leader, which bounds the staleness of DNS responses.",
                    ),
                    &[],
                ),
            },
        }
    }

    /// Answers queries at these addresses until this future is dropped.
    pub async fn serve(self: Arc<Dns>, listeners: Vec<DnsListener>) {
        let serve = |listener: DnsListener| {
            futures::future::join(self.serve_udp(listener.udp), self.serve_tcp(listener.tcp))
        };
        futures::future::join(
            self.track_leader_loss(),
            futures::future::join_all(listeners.into_iter().map(serve)),
        )
        .await;
    }

    /// Serves UDP queries, up to [`UDP_QUERIES_MAX`] at a time.
    async fn serve_udp(self: &Arc<Dns>, socket: UdpSocket) {
        let socket = &socket;
        let queries = stream::unfold(vec![0; QUERY_BYTES_MAX], |mut buffer| async move {
            loop {
                // Yield, because each query may take a millisecond and hundreds may be waiting.
                tokio::task::yield_now().await;
                match socket.recv_from(&mut buffer).await {
                    Ok((length, client)) => return Some(((buffer[..length].to_vec(), client), buffer)),
                    Err(_) => tokio::time::sleep(RETRY_DELAY).await,
                }
            }
        });

        let respond = |(packet, client)| async move {
            if let Some(response) = self.respond_offloaded(packet, Response::over_udp).await {
                // A client retries if the response is lost.
                let _ = socket.send_to(&response, client).await;
            }
        };
        queries.for_each_concurrent(UDP_QUERIES_MAX, respond).await;
    }

    /// Accepts TCP connections. Those beyond [`CONNECTIONS_MAX`] are closed immediately.
    async fn serve_tcp(self: &Arc<Dns>, listener: TcpListener) {
        let mut clients = tokio::task::JoinSet::new();
        loop {
            match listener.accept().await {
                Ok((socket, _)) => {
                    // Reap the tasks of closed connections.
                    while clients.try_join_next().is_some() {}

                    if let Ok(permit) = self.connections.clone().try_acquire_owned() {
                        let dns = self.clone();
                        clients.spawn(async move {
                            // An error means that the client has disconnected or timed out.
                            let _ = dns.serve_connection(socket).await;
                            drop(permit);
                        });
                    }
                }
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Serves the length-prefixed queries of a TCP connection.
    async fn serve_connection(self: &Arc<Dns>, mut socket: TcpStream) -> io::Result<()> {
        loop {
            let read_query = async {
                let length = usize::from(socket.read_u16().await?);
                if length > QUERY_BYTES_MAX {
                    return Err(io::ErrorKind::InvalidData.into());
                }
                let mut packet = vec![0; length];
                socket.read_exact(&mut packet).await?;
                Ok::<_, io::Error>(packet)
            };
            let packet = tokio::time::timeout(IDLE_TIMEOUT, read_query).await??;

            let Some(response) = self.respond_offloaded(packet, Response::over_tcp).await else {
                return Ok(());
            };
            let length = u16::try_from(response.len()).map_err(io::Error::other)?;
            let message = [&length.to_be_bytes()[..], &response].concat();
            tokio::time::timeout(IDLE_TIMEOUT, socket.write_all(&message)).await??;

            // A client that pipelines queries must not monopolize the thread.
            tokio::task::yield_now().await;
        }
    }

    /// Runs [`Dns::respond`] as a job that leaves the runtime thread if it reads much data.
    async fn respond_offloaded(
        self: &Arc<Dns>,
        packet: Vec<u8>,
        new_response: fn(&Query) -> Response,
    ) -> Option<Vec<u8>> {
        let dns = self.clone();
        offload::run(Lane::Bulk, async move { dns.respond(&packet, new_response).await }).await
    }

    /// Returns the response to a packet, or `None` if the packet is ignored.
    async fn respond(&self, packet: &[u8], new_response: fn(&Query) -> Response) -> Option<Vec<u8>> {
        self.metrics.queries.increment(1);
        let query = match message::parse_query(packet) {
            Ok(query) => query,
            Err(error_response) => return error_response,
        };

        let mut response = new_response(&query);
        let domain = &self.settings.domain;
        let Some(subject) = names::parse(&query.labels, domain) else {
            return Some(response.fail(Code::Refused));
        };
        if !*self.ready.borrow() {
            return Some(response.fail(Code::ServerFailure));
        }

        let (code, is_truncated) = match subject {
            Subject::Domain => (Code::NoError, self.write_apex(&mut response, &query)),
            Subject::Members => {
                (Code::NoError, write_hosts(&mut response, &query, &self.member_addresses(), domain))
            }
            Subject::Address(address) => {
                (Code::NoError, write_hosts(&mut response, &query, &[address], domain))
            }
            Subject::Unknown => (Code::NameError, false),
            Subject::Service(_) | Subject::Leader(_) => match self.resolve(&subject).await {
                Ok(Some((targets, ttl_s))) => {
                    (Code::NoError, answers::write(&mut response, &query, &targets, domain, ttl_s))
                }
                Ok(None) => (Code::NameError, false),
                Err(error) => {
                    tracing::debug!("cannot resolve a DNS query: {error}");
                    return Some(response.fail(Code::ServerFailure));
                }
            },
        };

        if is_truncated && response.is_over_tcp() {
            self.metrics.truncated.increment(1);
        }
        if response.is_empty() && !is_truncated {
            // The SOA record sets the TTL for negative caching.
            let owner = query.parent(query.labels.len() - domain.len());
            let _ = response.push(Section::Authorities, owner, SOA, LEADER_TTL_S, &self.encode_soa());
        }
        Some(response.finish(code, is_truncated))
    }

    /// Resolves a name to its targets and their TTL. Returns `None` if the service or election does
    /// not exist or is hidden.
    async fn resolve(&self, subject: &Subject) -> Result<Option<(Vec<Target>, u32)>, tenure_recipes::Error> {
        let auth_enabled = self.view.auth_enabled();
        let is_visible = |name: &str| self.settings.names.exposes(name, auth_enabled);

        match subject {
            Subject::Leader(election) if is_visible(election) => {
                let found = self.directory.leader(election).await?;
                Ok(found.map(|target| (target.into_iter().collect(), LEADER_TTL_S)))
            }
            Subject::Service(selections) => {
                for selection in selections.iter().filter(|selection| is_visible(&selection.service)) {
                    if let Some(mut targets) = self.directory.service(selection).await? {
                        // Seed a local RNG, to avoid holding the shared RNG's lock during a long
                        // shuffle.
                        let mut rng = Rng::seeded(self.rng.lock().next_u64());
                        answers::shuffle(&mut targets, &mut rng);
                        return Ok(Some((targets, SERVICE_TTL_S)));
                    }
                }
                Ok(None)
            }
            _ => Ok(None),
        }
    }

    /// Writes the SOA, NS or TXT record of the zone apex. Returns whether the response was
    /// truncated.
    fn write_apex(&self, response: &mut Response, query: &Query) -> bool {
        let data = match query.kind {
            SOA => self.encode_soa(),
            NS => self.encode_subdomain("ns"),
            TXT => encode_txt([format!("age_s={}", self.age_s()).as_str()]),
            _ => return false,
        };
        response.push(Section::Answers, Owner::Query, query.kind, LEADER_TTL_S, &data).is_none()
    }

    /// Encodes the name `label.DOMAIN`.
    fn encode_subdomain(&self, label: &str) -> Vec<u8> {
        let labels = std::iter::once(label).chain(self.settings.domain.iter().map(String::as_str));
        encode_name(labels).expect("the domain's length was checked")
    }

    /// Returns the data of the SOA record.
    fn encode_soa(&self) -> Vec<u8> {
        let serial = self.clock.unix_seconds() as u32;
        let refresh = 60;
        let retry = 10;
        let expire = 3_600;
        let numbers = [serial, refresh, retry, expire, LEADER_TTL_S];

        let mut data = [self.encode_subdomain("ns"), self.encode_subdomain("hostmaster")].concat();
        data.extend(numbers.iter().flat_map(|number| number.to_be_bytes()));
        data
    }

    /// Returns the IP addresses in the members' client URLs.
    fn member_addresses(&self) -> Vec<IpAddr> {
        let machine = self.view.machine();
        let urls = machine.members().iter().flat_map(|member| &member.client_urls);
        urls.filter_map(|url| Url::parse_advertised(url).ok()?.host().parse().ok()).collect()
    }

    /// Returns the seconds since this member lost its leader, or 0 if it has one.
    fn age_s(&self) -> u64 {
        self.lost_since.lock().map_or(0, |since| self.clock.now_ms().saturating_sub(since) / 1_000)
    }

    /// Records when this member lost its leader, and updates the staleness metric.
    async fn track_leader_loss(&self) {
        const UPDATE_INTERVAL: Duration = Duration::from_secs(1);
        let mut leadership = self.leadership.clone();
        loop {
            let is_lost = leadership.borrow_and_update().lost;
            {
                let mut since = self.lost_since.lock();
                *since = is_lost.then(|| since.unwrap_or_else(|| self.clock.now_ms()));
            }
            self.metrics.age.set(self.age_s() as f64);

            // Wake up periodically too, because the metric grows while there is no leader.
            let _ = tokio::time::timeout(UPDATE_INTERVAL, leadership.changed()).await;
        }
    }
}

/// Writes the records for a host's addresses. Returns whether the response was truncated.
fn write_hosts(response: &mut Response, query: &Query, addresses: &[IpAddr], domain: &[String]) -> bool {
    let to_target = |address: &IpAddr| Target {
        host: directory::Host::Address(*address),
        port: 0,
        weight: 1,
        texts: Vec::new(),
    };
    let targets: Vec<Target> = addresses.iter().map(to_target).collect();
    answers::write(response, query, &targets, domain, SERVICE_TTL_S)
}
