//! Simulates the network between members. Bytes arrive in order after a delay, or are held back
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

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tenure_data::urls::Url;
use tenured::ids::Dice;
use tenured::transport::net::{Net, PeerListener, PeerStream};
use tenured::transport::tls::Schemes;

/// Maximum number of unread bytes in one direction of a connection, before its writer waits.
const WINDOW: usize = 1 << 20;

/// The whole network. Clones share it.
#[derive(Clone)]
pub struct Network {
    web: Arc<Mutex<Web>>,
}

struct Web {
    now_ms: u64,
    dice: Dice,
    hosts: Vec<Host>,
    /// Links, indexed by sender and then by receiver.
    links: Vec<Vec<Link>>,
    pipes: BTreeMap<u64, Pipe>,
    dials: BTreeMap<u64, Dial>,
    next: u64,
}

#[derive(Default)]
struct Host {
    /// True if the host responds at all, even if it only refuses connections.
    up: bool,
    door: Option<Doorway>,
}

#[derive(Default)]
struct Doorway {
    callers: VecDeque<Socket>,
    waker: Option<Waker>,
}

#[derive(Clone, Copy)]
struct Link {
    cut: bool,
    delay_ms: (u64, u64),
    block: Option<Block>,
}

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
    twin: u64,
    under_way: VecDeque<(u64, Parcel)>,
    arrived: VecDeque<Bytes>,
    /// Number of bytes written but not read.
    held: usize,
    ended: bool,
    /// A reset arrived, in this direction or in the opposite one.
    reset: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
    reader_gone: bool,
    writer_gone: bool,
}

enum Parcel {
    Bytes(Bytes),
    End,
    Reset,
}

struct Dial {
    from: usize,
    to: usize,
    due_ms: u64,
    outcome: Option<io::Result<Socket>>,
    waker: Option<Waker>,
}

const CALM: Link = Link { cut: false, delay_ms: (0, 2), block: None };

impl Network {
    pub fn new(hosts: usize, rng: Dice) -> Network {
        let state = Web {
            now_ms: 0,
            dice: rng,
            hosts: (0..hosts).map(|_| Host::default()).collect(),
            links: vec![vec![CALM; hosts]; hosts],
            pipes: BTreeMap::new(),
            dials: BTreeMap::new(),
            next: 0,
        };
        Network { web: Arc::new(Mutex::new(state)) }
    }

    /// Returns the network as seen by one member.
    pub fn station(&self, member: usize) -> Station {
        Station { network: self.clone(), member }
    }

    /// Returns a member's peer address.
    pub fn address(member: usize) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, 1 + member as u8], 2380))
    }

    /// Advances the time and delivers everything that is due.
    pub fn tick(&self, now_ms: u64) {
        let wakers = {
            let mut state = self.web.lock();
            state.now_ms = now_ms;
            let mut wakers = Vec::new();
            state.answer_dials(self, &mut wakers);
            state.deliver(&mut wakers);
            wakers
        };

        for waker in wakers {
            waker.wake();
        }
    }

    pub fn power(&self, member: usize, up: bool) {
        let listener = {
            let mut state = self.web.lock();
            state.hosts[member].up = up;
            state.hosts[member].door.take()
        };

        // Dropped outside the lock, because dropping a socket takes it.
        drop(listener);
    }

    /// Closes all connections of a member in the order in which they were opened, as the kernel
    /// does for a process that has died. Dropping the runtime would close them too, but in an order
    /// that depends on the number of tasks in the whole process.
    pub fn hang_up(&self, member: usize) {
        let dials: Vec<Dial> = {
            let mut state = self.web.lock();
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

    /// Cuts or repairs a link in one direction.
    pub fn cut(&self, from: usize, to: usize, cut: bool) {
        self.web.lock().links[from][to].cut = cut;
    }

    /// Blocks or allows the connections that `from` opens, including those that exist.
    pub fn block(&self, from: usize, to: usize, block: Option<Block>) {
        let mut state = self.web.lock();
        state.links[from][to].block = block;

        let resets = block.is_some_and(|block| block != Block::Drop);
        for (id, pipe) in &mut state.pipes {
            if resets && (pipe.from, pipe.to) == (from, to) && *id < pipe.twin {
                pipe.under_way.push_front((0, Parcel::Reset));
            }
        }
    }

    pub fn delay(&self, from: usize, to: usize, delay_ms: (u64, u64)) {
        self.web.lock().links[from][to].delay_ms = delay_ms;
    }

    /// Repairs all links and resets their delays.
    pub fn calm(&self) {
        for link in self.web.lock().links.iter_mut().flatten() {
            *link = CALM;
        }
    }

    /// Resets all connections between two members.
    pub fn reset(&self, one: usize, other: usize) {
        let mut state = self.web.lock();
        let now_ms = state.now_ms;
        for pipe in state.pipes.values_mut() {
            if (pipe.from, pipe.to) == (one, other) || (pipe.to, pipe.from) == (one, other) {
                pipe.under_way.push_front((now_ms, Parcel::Reset));
            }
        }
    }

    fn dial(&self, from: usize, to: usize) -> Dialling {
        let mut state = self.web.lock();
        let id = state.number();
        let due_ms = state.due(from, to);
        state.dials.insert(id, Dial { from, to, due_ms, outcome: None, waker: None });
        Dialling { network: self.clone(), id }
    }
}

impl Web {
    fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    fn due(&mut self, from: usize, to: usize) -> u64 {
        let (min_ms, max_ms) = self.links[from][to].delay_ms;
        self.now_ms + 1 + min_ms + self.dice.below(max_ms - min_ms + 1)
    }

    /// Completes connection attempts. Both directions of the link must be intact, and the host must
    /// be up.
    fn answer_dials(&mut self, network: &Network, wakers: &mut Vec<Waker>) {
        let ready = |state: &Web, dial: &Dial| {
            let intact = !state.links[dial.from][dial.to].cut
                && !state.links[dial.to][dial.from].cut
                && state.links[dial.from][dial.to].block != Some(Block::Drop);
            dial.outcome.is_none() && dial.due_ms <= state.now_ms && intact && state.hosts[dial.to].up
        };
        let due: Vec<u64> =
            self.dials.iter().filter(|(_, dial)| ready(self, dial)).map(|(id, _)| *id).collect();

        for id in due {
            let from = self.dials[&id].from;
            let to = self.dials[&id].to;
            let block = self.links[from][to].block;
            let outcome = if block == Some(Block::UnknownName) {
                Err(io::ErrorKind::NotFound.into())
            } else if block.is_none() && self.hosts[to].door.is_some() {
                let (caller, callee) = self.connect(network, from, to);
                if let Some(listener) = &mut self.hosts[to].door {
                    listener.callers.push_back(callee);
                    wakers.extend(listener.waker.take());
                }
                Ok(caller)
            } else {
                Err(io::ErrorKind::ConnectionRefused.into())
            };

            let dial = self.dials.get_mut(&id).expect("the id was just read from the map");
            dial.outcome = Some(outcome);
            wakers.extend(dial.waker.take());
        }
    }

    fn connect(&mut self, network: &Network, from: usize, to: usize) -> (Socket, Socket) {
        let forward = self.number();
        let backward = self.number();
        for (id, reverse, from, to) in [(forward, backward, from, to), (backward, forward, to, from)] {
            self.pipes.insert(id, Pipe::new(from, to, reverse));
        }

        let socket = |reads, writes| Socket { network: network.clone(), reads, writes };
        (socket(backward, forward), socket(forward, backward))
    }

    fn deliver(&mut self, wakers: &mut Vec<Waker>) {
        let mut resets = Vec::new();
        let mut reverse_pipes = Vec::new();
        for (id, pipe) in &mut self.pipes {
            let link = self.links[pipe.from][pipe.to];
            let dropped = link.block == Some(Block::Drop) && *id < pipe.twin;
            if link.cut || dropped || !self.hosts[pipe.to].up {
                continue;
            }

            while pipe.under_way.front().is_some_and(|(due_ms, _)| *due_ms <= self.now_ms) {
                let Some((_, packet)) = pipe.under_way.pop_front() else { break };
                match packet {
                    Parcel::Bytes(_) if pipe.reader_gone => resets.push(pipe.twin),
                    Parcel::Bytes(bytes) => pipe.arrived.push_back(bytes),
                    Parcel::End => pipe.ended = true,
                    Parcel::Reset => {
                        pipe.reset = true;
                        pipe.under_way.clear();
                        reverse_pipes.push(pipe.twin);
                    }
                }
                wakers.extend(pipe.reader.take());
            }
        }

        for reverse in reverse_pipes {
            if let Some(pipe) = self.pipes.get_mut(&reverse) {
                pipe.reset = true;
                wakers.extend(pipe.writer.take());
                wakers.extend(pipe.reader.take());
            }
        }
        for pipe in resets {
            self.send(pipe, Parcel::Reset);
        }

        self.pipes.retain(|_, pipe| !(pipe.reader_gone && pipe.writer_gone));
    }

    /// Sends the end of the stream to the other side, unless that was done before or the host is
    /// down.
    fn end_writing(&mut self, pipe: u64) {
        let can_send = |pipe: &Pipe| !pipe.writer_gone && self.hosts[pipe.from].up;
        if self.pipes.get(&pipe).is_some_and(can_send) {
            self.send(pipe, Parcel::End);
        }

        if let Some(pipe) = self.pipes.get_mut(&pipe) {
            pipe.writer_gone = true;
        }
    }

    fn end_reading(&mut self, pipe: u64) {
        if let Some(pipe) = self.pipes.get_mut(&pipe) {
            pipe.reader_gone = true;
            pipe.arrived.clear();
        }
    }

    fn send(&mut self, pipe: u64, packet: Parcel) {
        let Some((from, to)) = self.pipes.get(&pipe).map(|pipe| (pipe.from, pipe.to)) else { return };
        let due_ms = self.due(from, to);
        if let Some(pipe) = self.pipes.get_mut(&pipe) {
            let last_ms = pipe.under_way.back().map_or(0, |(due_ms, _)| *due_ms);
            pipe.under_way.push_back((due_ms.max(last_ms), packet));
        }
    }
}

impl Pipe {
    fn new(from: usize, to: usize, reverse: u64) -> Pipe {
        Pipe {
            from,
            to,
            twin: reverse,
            under_way: VecDeque::new(),
            arrived: VecDeque::new(),
            held: 0,
            ended: false,
            reset: false,
            reader: None,
            writer: None,
            reader_gone: false,
            writer_gone: false,
        }
    }
}

/// A member's access to the network.
#[derive(Clone)]
pub struct Station {
    network: Network,
    member: usize,
}

impl fmt::Debug for Station {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Endpoint({})", self.member)
    }
}

impl Net for Station {
    fn dial(&self, url: Url) -> BoxFuture<'static, io::Result<Box<dyn PeerStream>>> {
        let hosts = self.network.web.lock().hosts.len();
        let to = (0..hosts).find(|member| Network::address(*member).ip().to_string() == url.host());
        let Some(to) = to else {
            return Box::pin(async { Err(io::ErrorKind::NotFound.into()) });
        };

        let pending = self.network.dial(self.member, to);
        Box::pin(async move { pending.await.map(|socket| Box::new(socket) as Box<dyn PeerStream>) })
    }

    fn listen(&self, _: SocketAddr, _: Schemes) -> BoxFuture<'static, io::Result<Box<dyn PeerListener>>> {
        let previous = self.network.web.lock().hosts[self.member].door.replace(Doorway::default());
        drop(previous);
        let listener = SimulatedListener { network: self.network.clone(), member: self.member };
        Box::pin(async move { Ok(Box::new(listener) as Box<dyn PeerListener>) })
    }
}

struct Dialling {
    network: Network,
    id: u64,
}

impl Future for Dialling {
    type Output = io::Result<Socket>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let mut state = self.network.web.lock();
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

impl Drop for Dialling {
    fn drop(&mut self) {
        let dial = self.network.web.lock().dials.remove(&self.id);
        // Dropped outside the lock, because dropping an unused socket closes it.
        drop(dial);
    }
}

struct SimulatedListener {
    network: Network,
    member: usize,
}

impl PeerListener for SimulatedListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Box<dyn PeerStream>>> {
        Box::pin(std::future::poll_fn(|context| {
            let mut state = self.network.web.lock();
            let Some(listener) = &mut state.hosts[self.member].door else { return Poll::Pending };
            match listener.callers.pop_front() {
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
        let listener = self.network.web.lock().hosts[self.member].door.take();
        // Dropped outside the lock, because dropping a socket takes it.
        drop(listener);
    }
}

/// One end of a connection.
struct Socket {
    network: Network,
    reads: u64,
    writes: u64,
}
