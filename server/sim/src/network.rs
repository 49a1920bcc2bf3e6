//! Simulates the network between hosts. Bytes arrive in order after a delay, or are held back
//! while a link is cut. A connection ends by a normal close, by a reset, or by silence. Time
//! advances only through [`Network::tick`].
//!
//! As with TCP, no bytes are lost within a connection. Those held back by a cut link arrive once it
//! is repaired, unless a reset comes first.

mod socket;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tenure_data::urls::Url;
use tenure_grpc::dial::Lookup;
use tenured::runtime::ids::Rng;
use tenured::transport::net::{Hosts, Net, PeerListener, PeerStream};
use tenured::transport::tls::Schemes;

/// Maximum number of unread bytes in one direction of a connection, before its writer waits.
const WINDOW: usize = 1 << 20;

/// The whole network. Clones share it.
#[derive(Clone)]
pub struct Network {
    state: Arc<Mutex<NetworkState>>,
}

struct NetworkState {
    now_ms: u64,
    rng: Rng,
    hosts: Vec<Host>,
    /// Links, indexed by sender and then by receiver.
    links: Vec<Vec<Link>>,
    /// By the host that looks a name up.
    name_servers: BTreeMap<usize, NameServer>,
    pipes: BTreeMap<u64, Pipe>,
    dials: BTreeMap<u64, Dial>,
    last_id: u64,
}

#[derive(Default)]
struct Host {
    /// True if the host responds at all, even if it only refuses connections.
    up: bool,
    /// By port.
    listeners: BTreeMap<u16, AcceptQueue>,
}

#[derive(Default)]
struct AcceptQueue {
    pending: VecDeque<Socket>,
    waker: Option<Waker>,
}

#[derive(Clone, Copy)]
struct Link {
    cut: bool,
    delay_ms: (u64, u64),
    block: Option<Block>,
    /// Affects only new connections.
    firewall: Option<Block>,
}

/// A failure of a host's name lookups.
#[derive(Clone, Copy, Debug)]
pub enum NameServer {
    /// The first of two servers is down, so each lookup takes [`SLOW_LOOKUP`].
    Slow,
    Failing,
}

const SLOW_LOOKUP: Duration = Duration::from_secs(5);

/// A failure of the connections that one member opens to another. Those that the other opens work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Block {
    Drop,
    Reject,
    UnknownName,
}

impl Block {
    pub const ALL: [Block; 3] = [Block::Drop, Block::Reject, Block::UnknownName];
}

/// One direction of a connection.
struct Pipe {
    from: usize,
    to: usize,
    /// Id of the opposite direction. The direction away from the caller has the lower id.
    reverse: u64,
    in_flight: VecDeque<(u64, Packet)>,
    arrived: VecDeque<Bytes>,
    /// Number of bytes written but not read.
    unread_bytes: usize,
    ended: bool,
    /// A reset arrived, in this direction or in the opposite one.
    reset: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
    reader_closed: bool,
    writer_closed: bool,
}

enum Packet {
    Bytes(Bytes),
    End,
    Reset,
}

struct Dial {
    from: usize,
    to: usize,
    port: u16,
    due_ms: u64,
    outcome: Option<io::Result<Socket>>,
    waker: Option<Waker>,
}

/// Minimum and maximum delay of a healthy link.
pub const HEALTHY_DELAY_MS: (u64, u64) = (0, 2);
const HEALTHY_LINK: Link = Link { cut: false, delay_ms: HEALTHY_DELAY_MS, block: None, firewall: None };

impl Network {
    pub fn new(hosts: usize, rng: Rng) -> Network {
        let state = NetworkState {
            now_ms: 0,
            rng,
            hosts: (0..hosts).map(|_| Host::default()).collect(),
            links: vec![vec![HEALTHY_LINK; hosts]; hosts],
            name_servers: BTreeMap::new(),
            pipes: BTreeMap::new(),
            dials: BTreeMap::new(),
            last_id: 0,
        };
        Network { state: Arc::new(Mutex::new(state)) }
    }

    /// Returns the network as seen by one member.
    pub fn endpoint(&self, member: usize) -> Endpoint {
        Endpoint { network: self.clone(), member, hosts: Hosts::default() }
    }

    /// Returns a member's peer address.
    pub fn address(member: usize) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, 1 + member as u8], 2380))
    }

    pub fn client_address(member: usize) -> SocketAddr {
        SocketAddr::new(Network::address(member).ip(), 2379)
    }

    /// Advances the time and delivers everything that is due.
    pub fn tick(&self, now_ms: u64) {
        let wakers = {
            let mut state = self.state.lock();
            state.now_ms = now_ms;
            let mut wakers = Vec::new();
            state.complete_dials(self, &mut wakers);
            state.deliver(&mut wakers);
            wakers
        };

        for waker in wakers {
            waker.wake();
        }
    }

    /// Brings a host up. The host refuses connections until its member listens.
    pub fn power_on(&self, member: usize) {
        self.replace_host(member, Host { up: true, ..Host::default() });
    }

    /// Makes a host stop responding.
    pub fn power_off(&self, member: usize) {
        self.replace_host(member, Host::default());
    }

    fn replace_host(&self, member: usize, host: Host) {
        let previous = std::mem::replace(&mut self.state.lock().hosts[member], host);
        // Dropped outside the lock, because dropping a socket takes it.
        drop(previous);
    }

    /// Closes all connections of a member, oldest first, as the kernel does when a process dies.
    /// Dropping the runtime would also close them, but in a nondeterministic order.
    pub fn close_connections(&self, member: usize) {
        let dials: Vec<Dial> = {
            let mut state = self.state.lock();
            let ids: Vec<u64> = state.pipes.keys().copied().collect();
            for id in ids {
                let Some(pipe) = state.pipes.get(&id) else { continue };
                if pipe.from == member {
                    state.end_writing(id);
                } else if pipe.to == member {
                    state.end_reading(id);
                }
            }
            state.dials.extract_if(.., |_, dial| dial.from == member).map(|(_, dial)| dial).collect()
        };

        // Dropped outside the lock, because dropping a socket takes it.
        drop(dials);
    }

    /// Cuts a link in one direction.
    pub fn cut(&self, from: usize, to: usize) {
        self.state.lock().links[from][to].cut = true;
    }

    /// Repairs a link in one direction.
    pub fn repair(&self, from: usize, to: usize) {
        self.state.lock().links[from][to].cut = false;
    }

    /// Blocks new and existing connections initiated by `from` to `to`, or unblocks them if `block`
    /// is `None`.
    pub fn block(&self, from: usize, to: usize, block: Option<Block>) {
        let mut state = self.state.lock();
        state.links[from][to].block = block;

        let resets = block.is_some_and(|block| block != Block::Drop);
        for (id, pipe) in &mut state.pipes {
            if resets && (pipe.from, pipe.to) == (from, to) && pipe.is_from_caller(*id) {
                // Due at time 0, so the reset arrives before any data.
                pipe.in_flight.push_front((0, Packet::Reset));
            }
        }
    }

    /// Blocks new connections from `from` to `to`, until the network is healed.
    pub fn block_new(&self, from: usize, to: usize, block: Block) {
        self.state.lock().links[from][to].firewall = Some(block);
    }

    /// Impairs a host's lookups, until the network is healed.
    pub fn impair_lookups(&self, host: usize, name_server: NameServer) {
        self.state.lock().name_servers.insert(host, name_server);
    }

    pub fn delay(&self, from: usize, to: usize, delay_ms: (u64, u64)) {
        self.state.lock().links[from][to].delay_ms = delay_ms;
    }

    /// Repairs all links and name servers, and resets the delays.
    pub fn heal(&self) {
        self.state.lock().name_servers.clear();
        for link in self.state.lock().links.iter_mut().flatten() {
            *link = HEALTHY_LINK;
        }
    }

    /// Resets all connections between two members.
    pub fn reset(&self, one: usize, other: usize) {
        let mut state = self.state.lock();
        let now_ms = state.now_ms;
        for pipe in state.pipes.values_mut() {
            if (pipe.from, pipe.to) == (one, other) || (pipe.to, pipe.from) == (one, other) {
                pipe.in_flight.push_front((now_ms, Packet::Reset));
            }
        }
    }

    /// Opens a connection from the host `from` to `port` at the IP address `ip`.
    pub fn dial(&self, from: usize, ip: &str, port: u16) -> BoxFuture<'static, io::Result<Socket>> {
        let mut state = self.state.lock();
        let Some(to) = (0..state.hosts.len()).find(|host| Network::address(*host).ip().to_string() == ip)
        else {
            return Box::pin(async { Err(io::ErrorKind::NotFound.into()) });
        };

        let id = state.next_id();
        let due_ms = state.arrival_ms(from, to);
        state.dials.insert(id, Dial { from, to, port, due_ms, outcome: None, waker: None });
        Box::pin(PendingDial { network: self.clone(), id })
    }
}

impl NetworkState {
    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Draws the arrival time of a packet that is sent now. The earliest is the next tick.
    fn arrival_ms(&mut self, from: usize, to: usize) -> u64 {
        let (min_ms, max_ms) = self.links[from][to].delay_ms;
        self.now_ms + 1 + min_ms + self.rng.below(max_ms - min_ms + 1)
    }

    /// Completes the connection attempts that are due, and collects the tasks to wake.
    fn complete_dials(&mut self, network: &Network, wakers: &mut Vec<Waker>) {
        let due: Vec<u64> =
            self.dials.iter().filter(|(_, dial)| self.can_complete(dial)).map(|(id, _)| *id).collect();

        for id in due {
            let Dial { from, to, port, .. } = self.dials[&id];
            let outcome = self.answer_dial(network, from, to, port, wakers);

            let dial = self.dials.get_mut(&id).expect("the id was just read from the map");
            dial.outcome = Some(outcome);
            wakers.extend(dial.waker.take());
        }
    }

    /// Returns whether a pending connection attempt gets its answer now. It stays pending while the
    /// host is down, the link is cut in either direction, or the caller's packets are dropped.
    fn can_complete(&self, dial: &Dial) -> bool {
        let outbound = self.links[dial.from][dial.to];
        let inbound = self.links[dial.to][dial.from];
        let is_dropped = outbound.block.or(outbound.firewall) == Some(Block::Drop);
        let is_link_intact = !outbound.cut && !inbound.cut && !is_dropped;

        let is_due = dial.outcome.is_none() && dial.due_ms <= self.now_ms;
        is_due && is_link_intact && self.hosts[dial.to].up
    }

    /// Accepts or refuses a connection. If it is accepted, queues the callee's socket at its
    /// listener, adds the listener's task to `wakers`, and returns the caller's socket.
    fn answer_dial(
        &mut self,
        network: &Network,
        from: usize,
        to: usize,
        port: u16,
        wakers: &mut Vec<Waker>,
    ) -> io::Result<Socket> {
        let block = self.links[from][to].block.or(self.links[from][to].firewall);
        if block == Some(Block::UnknownName) {
            return Err(io::ErrorKind::NotFound.into());
        }
        if block.is_some() || !self.hosts[to].listeners.contains_key(&port) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }

        let (caller, callee) = self.connect(network, from, to);
        if let Some(listener) = self.hosts[to].listeners.get_mut(&port) {
            listener.pending.push_back(callee);
            wakers.extend(listener.waker.take());
        }
        Ok(caller)
    }

    /// Creates a connection, and returns the sockets of the caller and the callee.
    fn connect(&mut self, network: &Network, from: usize, to: usize) -> (Socket, Socket) {
        let forward = self.next_id();
        let backward = self.next_id();
        for (id, reverse, from, to) in [(forward, backward, from, to), (backward, forward, to, from)] {
            self.pipes.insert(id, Pipe::new(from, to, reverse));
        }

        let socket = |reads, writes| Socket { network: network.clone(), reads, writes };
        (socket(backward, forward), socket(forward, backward))
    }

    /// Delivers the packets that are due on intact links, and collects the tasks to wake. Also
    /// removes the pipes that both ends have closed.
    fn deliver(&mut self, wakers: &mut Vec<Waker>) {
        // Resets affect the opposite pipes, which cannot be changed during the iteration.
        let mut to_send_reset = Vec::new();
        let mut to_mark_reset = Vec::new();
        for (id, pipe) in &mut self.pipes {
            let link = self.links[pipe.from][pipe.to];
            let dropped = link.block == Some(Block::Drop) && pipe.is_from_caller(*id);
            if link.cut || dropped || !self.hosts[pipe.to].up {
                continue;
            }

            while pipe.in_flight.front().is_some_and(|(due_ms, _)| *due_ms <= self.now_ms) {
                let Some((_, packet)) = pipe.in_flight.pop_front() else { break };
                match packet {
                    // As in TCP, data for a closed socket causes a reset.
                    Packet::Bytes(_) if pipe.reader_closed => to_send_reset.push(pipe.reverse),
                    Packet::Bytes(bytes) => pipe.arrived.push_back(bytes),
                    Packet::End => pipe.ended = true,
                    Packet::Reset => {
                        pipe.reset = true;
                        pipe.in_flight.clear();
                        to_mark_reset.push(pipe.reverse);
                    }
                }
                wakers.extend(pipe.reader.take());
            }
        }

        // A reset ends both directions of its connection.
        for reverse in to_mark_reset {
            if let Some(pipe) = self.pipes.get_mut(&reverse) {
                pipe.reset = true;
                wakers.extend(pipe.writer.take());
                wakers.extend(pipe.reader.take());
            }
        }
        for pipe in to_send_reset {
            self.send(pipe, Packet::Reset);
        }

        self.pipes.retain(|_, pipe| !(pipe.reader_closed && pipe.writer_closed));
    }

    /// Closes the write half of a pipe. Sends end-of-stream unless the pipe was already closed or
    /// the sender's host is down.
    fn end_writing(&mut self, pipe: u64) {
        let can_send = |pipe: &Pipe| !pipe.writer_closed && self.hosts[pipe.from].up;
        if self.pipes.get(&pipe).is_some_and(can_send) {
            self.send(pipe, Packet::End);
        }

        if let Some(pipe) = self.pipes.get_mut(&pipe) {
            pipe.writer_closed = true;
        }
    }

    fn end_reading(&mut self, pipe: u64) {
        if let Some(pipe) = self.pipes.get_mut(&pipe) {
            pipe.reader_closed = true;
            pipe.arrived.clear();
        }
    }

    /// Queues a packet for delivery after the link's delay. Drops it if the pipe is gone.
    fn send(&mut self, pipe: u64, packet: Packet) {
        let Some((from, to)) = self.pipes.get(&pipe).map(|pipe| (pipe.from, pipe.to)) else { return };
        let due_ms = self.arrival_ms(from, to);
        if let Some(pipe) = self.pipes.get_mut(&pipe) {
            // A packet never overtakes an earlier one.
            let last_ms = pipe.in_flight.back().map_or(0, |(due_ms, _)| *due_ms);
            pipe.in_flight.push_back((due_ms.max(last_ms), packet));
        }
    }
}

impl Pipe {
    /// Returns whether this pipe, whose id is `id`, carries data from the side that opened the
    /// connection. That direction gets the lower id.
    fn is_from_caller(&self, id: u64) -> bool {
        id < self.reverse
    }

    fn new(from: usize, to: usize, reverse: u64) -> Pipe {
        Pipe {
            from,
            to,
            reverse,
            in_flight: VecDeque::new(),
            arrived: VecDeque::new(),
            unread_bytes: 0,
            ended: false,
            reset: false,
            reader: None,
            writer: None,
            reader_closed: false,
            writer_closed: false,
        }
    }
}

/// A member's access to the network.
#[derive(Clone)]
pub struct Endpoint {
    network: Network,
    member: usize,
    hosts: Hosts,
}

impl Endpoint {
    /// Looks up a host, whose name is its IP address.
    fn look_up(&self, url: &Url) -> Lookup<SocketAddr> {
        let name_server = self.network.state.lock().name_servers.get(&self.member).copied();
        let address = url.host().parse().map(|ip| SocketAddr::new(ip, url.port()));
        Box::pin(async move {
            match name_server {
                Some(NameServer::Slow) => tokio::time::sleep(SLOW_LOOKUP).await,
                Some(NameServer::Failing) => return Err(io::Error::other("SERVFAIL")),
                None => {}
            }
            Ok(vec![address.map_err(|_| io::ErrorKind::NotFound)?])
        })
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Endpoint({})", self.member)
    }
}

impl Net for Endpoint {
    fn dial(&self, url: Url, timeout: Duration) -> BoxFuture<'static, io::Result<Box<dyn PeerStream>>> {
        let this = self.clone();
        Box::pin(async move {
            let deadline = tokio::time::Instant::now() + timeout;
            let connect = |to: SocketAddr| this.network.dial(this.member, &to.ip().to_string(), to.port());
            let socket = this.hosts.connect(&url, deadline, || this.look_up(&url), connect).await?;
            Ok(Box::new(socket) as Box<dyn PeerStream>)
        })
    }

    fn listen(
        &self,
        address: SocketAddr,
        _: Schemes,
    ) -> BoxFuture<'static, io::Result<Box<dyn PeerListener>>> {
        let port = address.port();
        let previous =
            self.network.state.lock().hosts[self.member].listeners.insert(port, AcceptQueue::default());
        // Dropped outside the lock, because dropping a socket takes it.
        drop(previous);
        let listener = SimulatedListener { network: self.network.clone(), member: self.member, port };
        Box::pin(async move { Ok(Box::new(listener) as Box<dyn PeerListener>) })
    }
}

struct PendingDial {
    network: Network,
    id: u64,
}

impl Future for PendingDial {
    type Output = io::Result<Socket>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let mut state = self.network.state.lock();
        let Some(dial) = state.dials.get_mut(&self.id) else {
            return Poll::Ready(Err(io::ErrorKind::NotConnected.into()));
        };

        match dial.outcome.take() {
            Some(outcome) => {
                state.dials.remove(&self.id);
                Poll::Ready(outcome)
            }
            None => {
                dial.waker = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }
}

impl Drop for PendingDial {
    fn drop(&mut self) {
        let dial = self.network.state.lock().dials.remove(&self.id);
        // Dropped outside the lock, because dropping an unused socket closes it.
        drop(dial);
    }
}

struct SimulatedListener {
    network: Network,
    member: usize,
    port: u16,
}

impl PeerListener for SimulatedListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Box<dyn PeerStream>>> {
        Box::pin(std::future::poll_fn(|context| {
            let mut state = self.network.state.lock();
            let Some(listener) = state.hosts[self.member].listeners.get_mut(&self.port) else {
                return Poll::Pending;
            };
            match listener.pending.pop_front() {
                Some(socket) => Poll::Ready(Ok(Box::new(socket) as Box<dyn PeerStream>)),
                None => {
                    listener.waker = Some(context.waker().clone());
                    Poll::Pending
                }
            }
        }))
    }
}

impl Drop for SimulatedListener {
    fn drop(&mut self) {
        let listener = self.network.state.lock().hosts[self.member].listeners.remove(&self.port);
        // Dropped outside the lock, because dropping a socket takes it.
        drop(listener);
    }
}

/// One end of a connection.
pub struct Socket {
    network: Network,
    reads: u64,
    writes: u64,
}
