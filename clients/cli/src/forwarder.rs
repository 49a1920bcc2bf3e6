//! Passes TCP connections to the leader of an election, for `tenure forward` and `tenure elect --forward`.
//!
//! The connections have threads of their own, and leave some descriptors unused, so that traffic never
//! delays a renewal or the start of a command.
//!
//! | file      | content                                                    |
//! |-----------|------------------------------------------------------------|
//! | `route`   | the current term and its address, as the election has them |
//! | `connect` | the wait for a leader that accepts a connection            |
//! | `relay`   | the copying of one connection's bytes                      |

mod connect;
mod relay;
mod route;

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tenure_client::Election;
use tokio::net::{TcpListener, TcpSocket};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{Semaphore, watch};

use self::route::Route;
use crate::child::exec;
use crate::failure::Failure;
use crate::output::warn;
use crate::signals;

/// Stays below the number of local ports that Linux has for one destination.
const CONNECTIONS_MAX: u64 = 20_000;
/// Descriptors for the session, the command and the checks. A connection takes two others.
const RESERVED_FILES: u64 = 128;
const THREADS_MAX: usize = 4;
const BACKLOG: u32 = 4_096;
/// Time for which load balancers may still send connections after SIGTERM.
const LINGER: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Minimum time between two warnings about connections.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

pub struct Forwarder {
    shared: Arc<Shared>,
    /// Always present, until the forwarder is dropped.
    runtime: Option<Runtime>,
}

struct Shared {
    address: SocketAddr,
    route: watch::Sender<Route>,
    connections_max: usize,
    last_warning: Mutex<Option<Instant>>,
}

impl Forwarder {
    /// Prepares to listen, and fails if the address is not available.
    pub fn new(address: SocketAddr) -> Result<Forwarder, Failure> {
        let failure = |error| Failure::failed(format!("cannot listen on {address}: {error}"));
        drop(bind(address).map_err(failure)?);

        let files = exec::raise_file_limit(2 * CONNECTIONS_MAX + RESERVED_FILES);
        let connections_max = (files.saturating_sub(RESERVED_FILES) / 2).clamp(1, CONNECTIONS_MAX) as usize;
        let threads = std::thread::available_parallelism().map_or(1, |count| count.get().min(THREADS_MAX));
        let runtime =
            Builder::new_multi_thread().worker_threads(threads).enable_all().build().map_err(failure)?;

        let shared = Shared {
            address,
            route: watch::Sender::default(),
            connections_max,
            last_warning: Mutex::default(),
        };
        Ok(Forwarder { shared: Arc::new(shared), runtime: Some(runtime) })
    }

    /// Follows the election, and accepts connections from the end of `ready`. Both continue in the background.
    pub fn start(&self, election: Election, ready: impl Future<Output = ()> + Send + 'static) {
        let Some(runtime) = self.runtime.as_ref().map(Runtime::handle).cloned() else { return };
        let shared = self.shared.clone();
        tokio::spawn(async move {
            let listen = async {
                ready.await;
                runtime.spawn(shared.clone().listen());
            };
            tokio::join!(route::follow(&election, &shared.route), route::report_outages(&election), listen);
        });
    }

    /// Ends this process's own term with `token`, whose end a cut-off observer would not report.
    pub fn end_term(&self, token: i64) {
        self.shared.route.send_if_modified(|route| {
            let is_current = route.token == token;
            if is_current {
                *route = Route::default();
            }
            is_current
        });
    }

    /// Keeps forwarding for some seconds, unless another signal arrives.
    pub async fn linger(&self) {
        let _ = signals::unless_signalled(tokio::time::sleep(LINGER)).await;
    }
}

impl Drop for Forwarder {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Shared {
    async fn listen(self: Arc<Self>) {
        let listener = loop {
            match bind(self.address).and_then(|socket| socket.listen(BACKLOG)) {
                Ok(listener) => break listener,
                Err(error) => self.warn(format_args!("cannot listen on {}; retrying: {error}", self.address)),
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        };
        warn(&format!("listening on {}", listener.local_addr().unwrap_or(self.address)));
        self.accept(listener).await;
    }

    async fn accept(self: Arc<Self>, listener: TcpListener) {
        let permits = Arc::new(Semaphore::new(self.connections_max));
        loop {
            let client = match listener.accept().await {
                Ok((client, _)) => relay::prepare(client),
                Err(error) => {
                    self.warn(format_args!("cannot accept a connection: {error}"));
                    tokio::time::sleep(RETRY_PAUSE).await;
                    continue;
                }
            };
            let Ok(permit) = permits.clone().try_acquire_owned() else {
                self.warn(format_args!(
                    "refused a connection, because {} are open; each takes two of `ulimit -Hn` beyond \
                     the first {RESERVED_FILES}, up to {CONNECTIONS_MAX} connections",
                    self.connections_max
                ));
                continue;
            };

            let shared = self.clone();
            tokio::spawn(async move {
                let mut routes = shared.route.subscribe();
                // Boxed, so that an idle connection does not keep the memory of this step.
                match Box::pin(connect::to_leader(&mut routes, shared.address)).await {
                    Ok((leader, token)) => {
                        let term_ended = async { drop(routes.wait_for(|route| route.token != token).await) };
                        relay::run(client, relay::prepare(leader), term_ended).await;
                    }
                    Err(cause) => shared.warn(format_args!("closed a connection: {cause}")),
                }
                drop(permit);
            });
        }
    }

    /// Prints a warning, unless another one was recent.
    fn warn(&self, text: std::fmt::Arguments<'_>) {
        let mut last = self.last_warning.lock();
        if last.is_none_or(|time| time.elapsed() >= WARNING_INTERVAL) {
            *last = Some(Instant::now());
            drop(last);
            warn(&text.to_string());
        }
    }
}

fn bind(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

/// Parses the address of a listener.
pub fn parse_address(text: &str) -> Result<SocketAddr, &'static str> {
    let address = text.to_socket_addrs().ok().and_then(|addresses| addresses.min_by_key(SocketAddr::is_ipv6));
    address.ok_or("expected an address with a port, such as 0.0.0.0:80 or 127.0.0.1:5432")
}
