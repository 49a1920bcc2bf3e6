//! A DNS server for services and leaders, for programs that know nothing of Tenure. Every member
//! answers from its own state, without a quorum too. It answers for its own domain only and asks no
//! other server.
//!
//! | file        | content                                                     |
//! |-------------|-------------------------------------------------------------|
//! | `names`     | what a name asks for                                        |
//! | `directory` | finds instances and leaders                                 |
//! | `answers`   | chooses records and their order                             |
//! | `message`   | the format of questions and answers                         |
//!
//! | queue                | bound                                                       |
//! |----------------------|-------------------------------------------------------------|
//! | UDP questions        | [`UDP_QUERIES_MAX`] in progress, then the socket's buffer   |
//! | TCP connections      | [`CONNECTIONS_MAX`], each with one question at a time       |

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
use crate::ids::Dice;
use crate::metrics::{Counter, Gauge, Registry};
use crate::node::Node;
use crate::offload::{self, Lane};
use crate::raft::{Leadership, View};
use crate::transport::net;
use directory::{Directory, Place};
use message::{Answer, Code, NS, Owner, Question, SOA, Section, TXT, name, texts};
use names::Wanted;

/// Time that clients may keep an answer about a service, in seconds.
const SERVICE_TTL_S: u32 = 5;
/// Time that clients may keep a leader's address, or the answer that a name does not exist, in seconds.
const LEADER_TTL_S: u32 = 1;

const CONNECTIONS_MAX: usize = 100;
/// Maximum number of UDP queries in progress, so that one for a large service delays no other.
const UDP_QUERIES_MAX: usize = 256;
/// Maximum time between two questions of a connection.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// Maximum size of a question. Longer ones are none.
const QUESTION_BYTES_MAX: usize = 4_096;
/// Pause after a failed `accept` or `recv`, for example while there are no file descriptors.
const FAILURE_PAUSE: Duration = Duration::from_millis(100);

/// The sockets of one address.
pub struct Door {
    udp: UdpSocket,
    tcp: TcpListener,
}

impl Door {
    pub async fn open(address: SocketAddr) -> io::Result<Door> {
        let tcp = net::listener(address, false)?;
        // The same port, also if the system has chosen it.
        Ok(Door { udp: net::udp_socket(tcp.local_addr()?)?, tcp })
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
    dice: Mutex<Dice>,
    connections: Arc<Semaphore>,
    metrics: Metrics,
}

struct Metrics {
    answers: Counter,
    cut: Counter,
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
            dice: Mutex::new(Dice::from_system()),
            connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
            metrics: Metrics {
                answers: counter("tenure_dns_answers_total", "Answers to questions over DNS."),
                cut: counter(
                    "tenure_dns_answers_cut_total",
                    "Answers over DNS that had no room for all records, even over TCP.",
                ),
                age: registry.gauge(
                    (
                        "tenure_dns_age_seconds",
                        "How long ago this member lost its leader: so old answers over DNS may be.",
                    ),
                    &[],
                ),
            },
        }
    }

    /// Answers questions at these addresses until this future is dropped.
    pub async fn serve(self: Arc<Dns>, doors: Vec<Door>) {
        let serve = |door: Door| futures::future::join(self.serve_udp(door.udp), self.serve_tcp(door.tcp));
        futures::future::join(self.follow_leader(), futures::future::join_all(doors.into_iter().map(serve)))
            .await;
    }

    async fn serve_udp(self: &Arc<Dns>, socket: UdpSocket) {
        let socket = &socket;
        let queries = stream::unfold(vec![0; QUESTION_BYTES_MAX], |mut buffer| async move {
            loop {
                // A small query may take a millisecond, and the socket may hold hundreds.
                tokio::task::yield_now().await;
                match socket.recv_from(&mut buffer).await {
                    Ok((length, client)) => return Some(((buffer[..length].to_vec(), client), buffer)),
                    Err(_) => tokio::time::sleep(FAILURE_PAUSE).await,
                }
            }
        });

        let respond = |(packet, client)| async move {
            if let Some(answer) = self.answer_as_job(packet, Answer::over_udp).await {
                // A client that is gone asks again, or does not care.
                let _ = socket.send_to(&answer, client).await;
            }
        };
        queries.for_each_concurrent(UDP_QUERIES_MAX, respond).await;
    }

    async fn serve_tcp(self: &Arc<Dns>, listener: TcpListener) {
        let mut clients = tokio::task::JoinSet::new();
        loop {
            match listener.accept().await {
                Ok((socket, _)) => {
                    while clients.try_join_next().is_some() {}
                    if let Ok(place) = self.connections.clone().try_acquire_owned() {
                        let dns = self.clone();
                        clients.spawn(async move {
                            // An error means that the client has left.
                            let _ = dns.converse(socket).await;
                            drop(place);
                        });
                    }
                }
                Err(_) => tokio::time::sleep(FAILURE_PAUSE).await,
            }
        }
    }

    /// Answers a connection's questions, each of which comes after its length.
    async fn converse(self: &Arc<Dns>, mut socket: TcpStream) -> io::Result<()> {
        loop {
            let question = async {
                let length = usize::from(socket.read_u16().await?);
                if length > QUESTION_BYTES_MAX {
                    return Err(io::ErrorKind::InvalidData.into());
                }
                let mut packet = vec![0; length];
                socket.read_exact(&mut packet).await?;
                Ok::<_, io::Error>(packet)
            };
            let packet = tokio::time::timeout(IDLE_MAX, question).await??;
            let Some(answer) = self.answer_as_job(packet, Answer::over_tcp).await else { return Ok(()) };
            let length = u16::try_from(answer.len()).map_err(io::Error::other)?;
            let message = [&length.to_be_bytes()[..], &answer].concat();
            tokio::time::timeout(IDLE_MAX, socket.write_all(&message)).await??;
            tokio::task::yield_now().await;
        }
    }

    async fn answer_as_job(
        self: &Arc<Dns>,
        packet: Vec<u8>,
        begin: fn(&Question) -> Answer,
    ) -> Option<Vec<u8>> {
        let dns = self.clone();
        offload::run(Lane::Bulk, async move { dns.answer(&packet, begin).await }).await
    }

    /// Returns the answer to a packet, or `None` if it deserves none.
    async fn answer(&self, packet: &[u8], begin: fn(&Question) -> Answer) -> Option<Vec<u8>> {
        self.metrics.answers.increment(1);
        let question = match message::read(packet) {
            Ok(question) => question,
            Err(refusal) => return refusal,
        };
        let mut answer = begin(&question);
        let domain = &self.settings.domain;
        let Some(wanted) = names::wanted(&question.labels, domain) else {
            return Some(answer.finish(Code::Refused, false));
        };
        if !*self.ready.borrow() {
            return Some(answer.finish(Code::Failed, false));
        }
        let (code, is_cut) = match wanted {
            Wanted::Domain => (Code::Done, self.write_domain(&mut answer, &question)),
            Wanted::Members => (Code::Done, write_hosts(&mut answer, &question, &self.members(), domain)),
            Wanted::Address(address) => (Code::Done, write_hosts(&mut answer, &question, &[address], domain)),
            Wanted::Nothing => (Code::Unknown, false),
            Wanted::Service(_) | Wanted::Leader(_) => match self.find(&wanted).await {
                Ok(Some((places, ttl_s))) => {
                    (Code::Done, answers::write(&mut answer, &question, &places, domain, ttl_s))
                }
                Ok(None) => (Code::Unknown, false),
                Err(why) => {
                    tracing::debug!("a question over DNS could not be answered: {why}");
                    return Some(answer.finish(Code::Failed, false));
                }
            },
        };
        if is_cut && answer.is_over_tcp() {
            self.metrics.cut.increment(1);
        }
        if answer.is_empty() && !is_cut {
            // Says how long clients may keep that there is nothing.
            let owner = question.parent(question.labels.len() - domain.len());
            let _ = answer.push(Section::Authorities, owner, SOA, LEADER_TTL_S, &self.authority());
        }
        Some(answer.finish(code, is_cut))
    }

    /// Finds the places that a name stands for, and how long clients may keep them. Returns `None` if
    /// there is no such service or election, or if it is not to be seen.
    async fn find(&self, wanted: &Wanted) -> Result<Option<(Vec<Place>, u32)>, tenure_recipes::Error> {
        let asks_for_logins = self.view.auth_enabled();
        let is_visible = |name: &str| self.settings.names.show(name, asks_for_logins);
        match wanted {
            Wanted::Leader(election) if is_visible(election) => {
                let found = self.directory.leader(election).await?;
                Ok(found.map(|place| (place.into_iter().collect(), LEADER_TTL_S)))
            }
            Wanted::Service(selections) => {
                for selection in selections.iter().filter(|selection| is_visible(&selection.service)) {
                    if let Some(mut places) = self.directory.service(selection).await? {
                        // The shared generator is not locked during a long shuffle.
                        let mut dice = Dice::seeded(self.dice.lock().number());
                        answers::shuffle(&mut places, &mut dice);
                        return Ok(Some((places, SERVICE_TTL_S)));
                    }
                }
                Ok(None)
            }
            _ => Ok(None),
        }
    }

    /// Writes what is asked of the domain itself: its authority, its servers, or the age of answers.
    fn write_domain(&self, answer: &mut Answer, question: &Question) -> bool {
        let data = match question.kind {
            SOA => self.authority(),
            NS => self.name_of("ns"),
            TXT => texts([format!("age_s={}", self.age_s()).as_str()]),
            _ => return false,
        };
        answer.push(Section::Answers, Owner::Question, question.kind, LEADER_TTL_S, &data).is_none()
    }

    fn name_of(&self, label: &str) -> Vec<u8> {
        let labels = std::iter::once(label).chain(self.settings.domain.iter().map(String::as_str));
        name(labels).expect("the domain's length was checked")
    }

    /// Returns the data of the SOA record.
    fn authority(&self) -> Vec<u8> {
        let serial = self.clock.unix_seconds() as u32;
        let refresh = 60;
        let retry = 10;
        let expire = 3_600;
        let numbers = [serial, refresh, retry, expire, LEADER_TTL_S];
        let mut data = [self.name_of("ns"), self.name_of("hostmaster")].concat();
        data.extend(numbers.iter().flat_map(|number| number.to_be_bytes()));
        data
    }

    /// Returns the addresses of the members, as far as clients call them by address.
    fn members(&self) -> Vec<IpAddr> {
        let machine = self.view.machine();
        let urls = machine.members().iter().flat_map(|member| &member.client_urls);
        urls.filter_map(|url| Url::advertised(url).ok()?.host().parse().ok()).collect()
    }

    fn age_s(&self) -> u64 {
        self.lost_since.lock().map_or(0, |since| self.clock.now_ms().saturating_sub(since) / 1_000)
    }

    /// Notes since when this member has had no leader.
    async fn follow_leader(&self) {
        const LOOK: Duration = Duration::from_secs(1);
        let mut leadership = self.leadership.clone();
        loop {
            let is_lost = leadership.borrow_and_update().lost;
            {
                let mut since = self.lost_since.lock();
                *since = is_lost.then(|| since.unwrap_or_else(|| self.clock.now_ms()));
            }
            self.metrics.age.set(self.age_s() as f64);
            // An error means that the member is stopping.
            let _ = tokio::time::timeout(LOOK, leadership.changed()).await;
        }
    }
}

/// Writes the addresses of a host.
fn write_hosts(answer: &mut Answer, question: &Question, addresses: &[IpAddr], domain: &[String]) -> bool {
    let host = |address: &IpAddr| Place {
        host: directory::Host::Address(*address),
        port: 0,
        weight: 1,
        texts: Vec::new(),
    };
    let places: Vec<Place> = addresses.iter().map(host).collect();
    answers::write(answer, question, &places, domain, SERVICE_TTL_S)
}
