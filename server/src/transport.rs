//! Everything between a socket and the services: listening, accepting, the limits of HTTP, and what
//! is added to a connection's bytes. The services themselves are passed in.
//!
//! | file               | what it does                                                 |
//! |--------------------|--------------------------------------------------------------|
//! | `net`              | the network between members, which a simulation replaces     |
//! | `socket`           | TCP and Unix sockets of clients                              |
//! | `tls`              | TLS for clients and between members                          |
//! | `accept`           | waits after a failed `accept`, and warns once a minute       |
//! | `connection`       | the origin of a request: its connection and its caller       |
//! | `connection_limit` | refuses clients while few file descriptors are left          |
//! | `traffic`          | counts the bytes of each connection                          |
//! | `authority`        | repairs a header of older etcd clients                       |
//! | `limits`           | HTTP/1 and HTTP/2 limits, each with the client that needs it |
//! | `threads`          | serves connections on several threads                        |
//! | `requests`         | runs a connection's requests in its own task                 |
//! | `intake`           | charges the headers and unread bytes of HTTP/2 requests      |
//! | `time_slices`      | limits the time for which a connection keeps its thread      |
//! | `deadline`         | ends a call whose `grpc-timeout` has passed                  |
//! | `services`         | passes a gRPC call to the service that it names              |
//! | `staged`           | responds on a port before its services exist                 |
//! | `held`             | delays the HTTP/2 handshake while the member starts          |

mod accept;
pub mod authority;
mod connection;
mod connection_limit;
mod deadline;
mod held;
mod intake;
mod limits;
pub mod net;
mod requests;
mod services;
mod socket;
mod staged;
mod threads;
mod time_slices;
pub mod tls;
pub mod traffic;

use std::any::Any;
use std::cell::RefCell;
use std::error::Error;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, StreamExt, TryFutureExt};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response, Version};
use tonic::transport::server::Connected;

use crate::budget::{Client, RequestBudget};
pub use accept::AcceptFailures;
pub use connection::{CachedToken, Caller, ConnectionInfo, RequestOrigin};
pub use connection_limit::ConnectionLimit;
pub use deadline::{CallDeadline, DeadlineLayer};
pub use held::HeldHandshake;
pub use intake::HEADER_BYTES;
pub use limits::HttpLimits;
use requests::RequestExecutor;
pub use requests::{beside_request, quiet_set};
pub use services::{ServiceEntry, Services};
pub use socket::{ClientListener, ClientSocket, ClientStream, ReleasedSocket};
pub use staged::Staged;
pub use threads::ServingThreads;
pub use time_slices::{Paced, is_over as is_time_slice_over};
use time_slices::{Remote, in_time_slices};

/// Number of connections that are accepted before other tasks run.
const ACCEPTS_PER_YIELD: u64 = 32;
/// Maximum size of one read from a connection that may use HTTP/1. The library doubles its buffer
/// whenever a read fills it, up to 400 KiB, and keeps it outside the request budget.
const HTTP1_READ_BYTES_MAX: usize = 24 << 10;

/// A service that is always ready, and responds to every request, if only with an error status.
pub trait HttpService<B>:
    Service<Request<Body>, Response = Response<B>, Error = !, Future: Send + 'static>
    + Clone
    + Send
    + Sync
    + 'static
{
}

impl<S, B> HttpService<B> for S where
    S: Service<Request<Body>, Response = Response<B>, Error = !, Future: Send + 'static>
        + Clone
        + Send
        + Sync
        + 'static
{
}

/// Serves each incoming connection in its own task on one of `threads`. Each item of `incoming` is
/// a closure that opens the connection on the serving thread.
///
/// When `shutdown` completes, stops accepting and waits for all connections to close gracefully.
/// Dropping the future also closes the connections gracefully, but does not wait for them.
pub async fn serve<O, C, S, B>(
    incoming: impl Stream<Item = O> + Send,
    threads: Arc<ServingThreads>,
    service: S,
    limits: HttpLimits,
    shutdown: impl Future<Output = ()> + Send,
) where
    O: FnOnce() -> io::Result<C> + Send + 'static,
    C: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
    S: HttpService<B>,
    B: http_body::Body<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>> + Unpin + Send + 'static,
{
    let (close, closing) = watch::channel(());
    {
        // This scope closes the listener before draining, so that no client waits in the backlog.
        let mut incoming = pin!(incoming);
        let mut shutdown = pin!(shutdown);
        for accepted in 1_u64.. {
            if accepted.is_multiple_of(ACCEPTS_PER_YIELD) {
                tokio::task::yield_now().await;
            }

            let open = tokio::select! {
                biased;
                () = &mut shutdown => break,
                open = incoming.next() => open,
            };
            let Some(open) = open else { break };

            let service = service.clone();
            let limits = limits.clone();
            let closing = closing.clone();
            threads.spawn(async move {
                // Opening fails if the client has disconnected or file descriptors have run out.
                if let Ok(connection) = open() {
                    // Only client connections have a `RequestOrigin` as their connect info.
                    let origin: Option<RequestOrigin> =
                        <dyn Any>::downcast_ref(&connection.connect_info()).cloned();
                    let mut served = Box::pin(serve_connection(connection, service, &limits, closing));
                    match origin {
                        Some(origin) => {
                            run_client(origin.connection.address, limits.request_budget.clone(), served).await
                        }
                        None => in_time_slices(Remote::Member, served.as_mut()).await,
                    }
                }
            });
        }
    }

    // Each connection holds a receiver, so the channel closes when the last one has ended.
    drop(closing);
    close.send_replace(());
    close.closed().await;
}

/// Drives a client's connection, subject to the budgets and yielding regularly to other tasks.
pub async fn run_client(
    address: Option<SocketAddr>,
    request_budget: Option<RequestBudget>,
    mut connection: Pin<Box<impl Future>>,
) {
    Client::serve(address, request_budget, in_time_slices(Remote::Client, connection.as_mut())).await;
}

/// Serves HTTP on one connection, with all its requests in the current task. Shuts the connection
/// down gracefully once `closing` signals.
async fn serve_connection<C, S, B>(
    connection: C,
    service: S,
    limits: &HttpLimits,
    closing: watch::Receiver<()>,
) where
    C: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
    S: HttpService<B>,
    B: http_body::Body<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>> + Unpin + Send + 'static,
{
    let connect_info = connection.connect_info();
    let client = Client::current();
    let requests = RequestExecutor::default();
    let executor = requests.clone();
    let window = limits.stream_window as usize;
    let service = RefCell::new(service);
    let handler = service_fn(move |request: Request<Incoming>| {
        let mut request = request.map(Paced::new);
        request.extensions_mut().insert(connect_info.clone());

        let request = if request.version() == Version::HTTP_2 && client.request_budget().is_some() {
            client.set_multiplexed();
            intake::charge(request, window, &executor)
        } else {
            request.map(Body::new)
        };
        service.borrow_mut().call(request).map_ok(|response| response.map(Paced::new))
    });

    let read_bytes_max = if limits.http1 { HTTP1_READ_BYTES_MAX } else { usize::MAX };
    let connection = TokioIo::new(Paced::new(connection).with_read_limit(read_bytes_max));
    let builder = limits.builder(requests.clone());
    if limits.http1 {
        let connection = builder.serve_connection_with_upgrades(connection, handler);
        requests
            .drive(serve_until_closed(connection, |connection| connection.graceful_shutdown(), closing))
            .await;
    } else {
        let connection = builder.serve_connection(connection, handler);
        requests
            .drive(serve_until_closed(connection, |connection| connection.graceful_shutdown(), closing))
            .await;
    }
}

/// Serves a connection until it ends. Once `closing` changes, or its sender is gone, the connection
/// accepts no new requests.
async fn serve_until_closed<C: Future>(
    connection: C,
    close: fn(Pin<&mut C>),
    mut closing: watch::Receiver<()>,
) {
    let mut connection = pin!(connection);
    tokio::select! {
        biased;
        // An error here means that the client disconnected, which is not a failure of this server.
        _ = connection.as_mut() => return,
        _ = closing.changed() => {}
    }
    close(connection.as_mut());
    connection.await;
}
