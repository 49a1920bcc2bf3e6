//! A DNS server for services and leaders, for clients that know nothing of Tenure. Every member
//! answers from its own state, without a quorum too, and then late. It answers for its own domain
//! only and forwards no query.
//!
//! | file        | content                                                     |
//! |-------------|-------------------------------------------------------------|
//! | `server`    | fails queries until the node runs                           |
//! | `listener`  | receives queries over UDP and TCP                           |
//! | `late`      | delays the responses of a member without a leader           |
//! | `udp`       | responds from the address that was queried                  |
//! | `message`   | decodes queries, and encodes responses within a size limit  |
//! | `names`     | parses query names                                          |
//! | `directory` | finds what a name stands for                                |
//! | `owners`    | decides between services or elections with the same name    |
//! | `catalog`   | finds names regardless of case, and names below a name      |
//! | `patroni`   | reads the keys of Patroni clusters                          |
//! | `target`    | turns instances and leaders into addresses and TXT strings  |
//! | `targets`   | orders the targets of a name, and selects those of a client |
//! | `service`   | keeps the targets of a service for each tag and endpoint    |
//! | `hosts`     | resolves the host names of targets                          |
//! | `answers`   | chooses records and their order                             |
//! | `cache`     | shares lookups between queries                              |

mod answers;
mod cache;
mod catalog;
mod directory;
mod hosts;
mod late;
mod listener;
mod message;
mod names;
mod owners;
mod patroni;
mod server;
mod service;
mod target;
mod targets;
mod udp;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::rdata::{NS, SOA, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use parking_lot::Mutex;
use tenure_data::urls::Url;
use tenure_recipes::Failure;
use tokio::sync::watch;

use crate::config;
use crate::metrics::{Counter, Gauge, Registry};
use crate::node::Node;
use crate::process::readiness::Readiness;
use crate::raft::{Leadership, View};
use crate::runtime::clock::Clock;
use crate::runtime::ids::Rng;
use crate::runtime::offload;
pub use directory::Directory;
use hosts::Hosts;
use late::Reply;
pub use listener::DnsListener;
use message::{Request, Response, Transport};
use names::Subject;
pub use server::DnsServer;
use target::{Host, Target};
use targets::Targets;

/// Time that clients may cache an answer about a service, in seconds.
pub const SERVICE_TTL_S: u32 = 5;
/// TTL of a leader's address, of Patroni's names and of negative responses, in seconds.
const LEADER_TTL_S: u32 = 1;
/// Time without a leader after which a member's state counts as stale, unless `--dns-max-stale` is set.
/// Names of leaders then fail, because those do not outlast an outage. Other responses are late.
const STALE_AFTER: Duration = Duration::from_secs(5);
/// Time for which a starting member waits for a leader before it answers from its stored state.
const STARTUP_WAIT_S: u64 = 3;
const AGE: (&str, &str) = (
    "tenure_dns_age_seconds",
    "Time since this member lost its leader, which bounds the staleness of DNS responses.",
);

pub struct Dns {
    settings: config::Dns,
    directory: Directory,
    hosts: Hosts,
    view: Arc<View>,
    clock: Arc<dyn Clock>,
    leadership: watch::Receiver<Leadership>,
    readiness: Readiness,
    /// When this member lost the leader, by its clock.
    lost_since: Mutex<Option<u64>>,
    rng: Mutex<Rng>,
    metrics: Metrics,
}

struct Metrics {
    queries: Counter,
    truncated: Counter,
    age: Gauge,
}

impl Dns {
    pub fn new(settings: &config::Dns, node: &Node, registry: &Registry) -> Dns {
        let counter = |name, help| registry.counter((name, help), &[]);
        Dns {
            settings: settings.clone(),
            directory: Directory::new(settings, node),
            hosts: Hosts::new(hosts::system_lookup),
            view: node.view.clone(),
            clock: node.clock.clone(),
            leadership: node.consensus.leadership(),
            readiness: node.readiness.clone(),
            lost_since: Mutex::default(),
            rng: Mutex::new(Rng::from_system()),
            metrics: Metrics {
                queries: counter("tenure_dns_answers_total", "DNS queries received."),
                truncated: counter(
                    "tenure_dns_answers_cut_total",
                    "DNS responses that were truncated even over TCP.",
                ),
                age: registry.gauge(AGE, &[]),
            },
        }
    }

    /// Returns the response to a packet, or `None` if the packet is ignored.
    async fn respond(&self, packet: &[u8], client: IpAddr, transport: Transport) -> Option<Reply> {
        self.metrics.queries.increment(1);
        let request = match Request::parse(packet, transport) {
            Ok(request) => request,
            Err(error_response) => return error_response.map(Reply::prompt),
        };

        let Some(subject) = names::parse(&request.labels(), &self.settings) else {
            return request.encode(&Response::empty(ResponseCode::Refused)).map(Reply::prompt);
        };
        // The age, and an address that is part of its name, cannot be outdated.
        let is_age = subject == Subject::Domain && request.kind() == RecordType::TXT;
        let may_be_outdated = !is_age && !matches!(subject, Subject::Address(_));
        let is_stale = may_be_outdated && self.is_stale();
        let fails_if_stale = self.settings.max_stale.is_some() || matches!(subject, Subject::Leader(_));
        if !self.can_answer() || (is_stale && fails_if_stale) {
            return request.encode(&Response::empty(ResponseCode::ServFail)).map(Reply::prompt);
        }

        let mut response = match self.answer(&request, subject, client).await {
            Ok(response) => response,
            Err(error) => {
                tracing::debug!("cannot resolve a DNS query: {error}");
                return request.encode(&Response::empty(ResponseCode::ServFail)).map(Reply::prompt);
            }
        };

        if response.is_truncated && transport == Transport::Tcp {
            self.metrics.truncated.increment(1);
        }
        if response.answers.is_empty() && !response.is_truncated {
            // The SOA record sets the TTL for negative caching (RFC 2308, section 3).
            let zone = request.name().trim_to(self.settings.domain.len());
            response.authority = self.soa(&zone).map(|soa| Record::from_rdata(zone, LEADER_TTL_S, soa));
        }
        Some(Reply { packet: request.encode(&response)?, is_late: is_stale })
    }

    /// Returns whether this member's state is the best that a client can get. A starting member
    /// fails queries while it catches up, so that resolvers try another member. Without a leader it
    /// cannot catch up, and serves what it stored before the restart.
    fn can_answer(&self) -> bool {
        let has_stored_state = || self.view.machine().members().iter().any(|member| !member.name.is_empty());
        self.readiness.is_serving() || (self.age_s() >= STARTUP_WAIT_S && has_stored_state())
    }

    /// Returns whether this member's state may be older than `--dns-max-stale` or its default. The age
    /// of the state that a member has stored before its start is unknown.
    fn is_stale(&self) -> bool {
        let limit = self.settings.max_stale.unwrap_or(STALE_AFTER);
        !limit.is_zero() && (!self.readiness.is_serving() || self.age() >= limit)
    }

    /// Returns the records of a name in this server's domain.
    async fn answer(&self, request: &Request, subject: Subject, client: IpAddr) -> Result<Response, Failure> {
        let found = match subject {
            Subject::Domain => return Ok(self.answer_apex(request)),
            Subject::Members => Some(Targets::new(self.members(), SERVICE_TTL_S)),
            Subject::Address(address) => {
                Some(Targets::new(vec![Target::host_only(Host::Address(address))], SERVICE_TTL_S))
            }
            Subject::Service { labels, endpoint } => {
                self.directory.service(&labels, endpoint.as_deref()).await?
            }
            Subject::Backend { labels, endpoint } => {
                let found = self.directory.service(&labels, endpoint.as_deref()).await?;
                found.filter(|targets| !targets.is_empty())
            }
            Subject::Leader(labels) => self.directory.leader(&labels).await?,
            Subject::Intermediate => Some(Targets::none()),
            Subject::Unknown => None,
        };
        match found {
            Some(targets) => Ok(self.answer_with(request, &targets, client).await),
            None => Ok(Response::empty(ResponseCode::NXDomain)),
        }
    }

    /// Returns the records of the client's share of `targets`. Examines only as many as fill a
    /// response, and more if they are duplicates or host names without a suitable address.
    async fn answer_with(&self, request: &Request, targets: &Targets, client: IpAddr) -> Response {
        let kind = request.kind();
        let since_ms = self.clock.now_ms();
        // Seed a local RNG, to avoid holding the shared RNG's lock during a long shuffle.
        let mut rng = Rng::seeded(self.rng.lock().next_u64());

        let mut count = request.records_beyond_limit();
        loop {
            let mut window = targets.window(kind, client, count);
            offload::charge(window.len()).await;
            if matches!(kind, RecordType::A | RecordType::AAAA | RecordType::CNAME | RecordType::SRV) {
                let waited = Duration::from_millis(self.clock.now_ms() - since_ms);
                self.hosts.resolve(&mut window, client, hosts::PATIENCE.saturating_sub(waited)).await;
            }

            let response = answers::choose(request, targets, &window, &self.settings.domain, &mut rng);
            if response.is_truncated || window.len() < count {
                return response;
            }
            count *= 8;
        }
    }

    /// Returns the SOA, NS or TXT record of the domain itself.
    fn answer_apex(&self, request: &Request) -> Response {
        let zone = request.name();
        let data = match request.kind() {
            RecordType::SOA | RecordType::ANY => self.soa(zone),
            RecordType::NS => zone.prepend_label("ns").ok().map(|server| RData::NS(NS(server))),
            RecordType::TXT => TXT::try_from(format!("age_s={}", self.age_s())).ok().map(RData::TXT),
            _ => None,
        };
        Response::with_answers(data.into_iter().collect(), LEADER_TTL_S)
    }

    /// Returns the data of the SOA record.
    fn soa(&self, zone: &Name) -> Option<RData> {
        let server = zone.prepend_label("ns").ok()?;
        let mailbox = zone.prepend_label("hostmaster").ok()?;
        let serial = self.clock.unix_seconds() as u32;
        let refresh_s = 60;
        let retry_s = 10;
        let expire_s = 3_600;
        Some(RData::SOA(SOA::new(server, mailbox, serial, refresh_s, retry_s, expire_s, LEADER_TTL_S)))
    }

    /// Returns the hosts in the members' client URLs.
    fn members(&self) -> Vec<Target> {
        let machine = self.view.machine();
        let urls = machine.members().iter().flat_map(|member| &member.client_urls);
        let hosts = urls.filter_map(|url| Some(Host::parse(Url::parse_advertised(url).ok()?.host())));
        hosts.map(Target::host_only).collect()
    }

    /// Returns the time since this member lost its leader, or zero if it has one.
    fn age(&self) -> Duration {
        let lost_since = *self.lost_since.lock();
        Duration::from_millis(lost_since.map_or(0, |since| self.clock.now_ms().saturating_sub(since)))
    }

    fn age_s(&self) -> u64 {
        self.age().as_secs()
    }

    /// Records when this member lost its leader, and updates the staleness metric. Never returns.
    async fn track_leader_loss(&self) {
        const UPDATE_INTERVAL: Duration = Duration::from_secs(1);
        let mut leadership = self.leadership.clone();
        loop {
            let is_lost = leadership.borrow_and_update().lost;
            {
                let mut lost_since = self.lost_since.lock();
                if !is_lost {
                    *lost_since = None;
                } else if lost_since.is_none() {
                    *lost_since = Some(self.clock.now_ms());
                }
            }
            self.metrics.age.set(self.age_s() as f64);

            // Wake up periodically too, because the metric grows while there is no leader.
            let _ = tokio::time::timeout(UPDATE_INTERVAL, leadership.changed()).await;
        }
    }
}
