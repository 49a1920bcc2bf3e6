//! Copies the bytes of one connection in both directions. The end of one direction is passed on. Any
//! other end resets both sides, so that neither mistakes a part of a message for the whole.

use std::future::{pending, poll_fn};
use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, ready};
use std::time::{Duration, Instant};

use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};

/// Size of a read. A connection has a buffer only while it has bytes to pass on.
const BUFFER_BYTES: usize = 64 << 10;
/// An idle peer that has died is detected after a minute.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(30))
    .with_interval(Duration::from_secs(10))
    .with_retries(3);
/// Limits on the wait for a former leader's last response: for the leader to send it, and in total.
/// Megabytes of a finished response can still be in the sockets' buffers when the client is slow.
const LEADER_WAIT_MAX: Duration = Duration::from_millis(500);
const FLUSH_TIMEOUT: Duration = Duration::from_mins(1);
const FLUSH_TICK: Duration = Duration::from_millis(50);

/// The side of a copy that has failed.
enum Broken {
    Source,
    Destination,
}

/// Sets the options of a connection. They fail only if it is broken, which its first use shows.
pub fn prepare(stream: TcpStream) -> TcpStream {
    let socket = SockRef::from(&stream);
    let _ = socket.set_tcp_nodelay(true);
    let _ = socket.set_tcp_keepalive(&KEEPALIVE);
    let _ = socket.set_linger(Some(Duration::ZERO));
    stream
}

/// Relays until both directions have ended, one side fails, or `term_ended` returns.
pub async fn run(mut client: TcpStream, mut leader: TcpStream, term_ended: impl Future<Output = ()>) {
    let (is_request_whole, is_response_whole) = exchange(&mut client, &mut leader, term_ended).await;

    // A socket that closes in order still delivers what is in its buffer.
    for (stream, is_whole) in [(leader, is_request_whole), (client, is_response_whole)] {
        if is_whole {
            let _ = SockRef::from(&stream).set_linger(None);
        }
    }
}

/// Returns whether the leader and the client have each been sent all that the other had to send.
async fn exchange(
    client: &mut TcpStream,
    leader: &mut TcpStream,
    term_ended: impl Future<Output = ()>,
) -> (bool, bool) {
    let ((from_client, to_client), (from_leader, to_leader)) = (client.split(), leader.split());
    let (is_leader_slow, is_client_slow) = (AtomicBool::default(), AtomicBool::default());
    let mut request = pin!(copy(from_client, to_leader, &is_leader_slow));
    let mut response = pin!(copy(from_leader, to_client, &is_client_slow));
    let mut term_ended = pin!(term_ended);

    let client_half = tokio::select! {
        biased;
        () = &mut term_ended => return (false, flush(response, &is_client_slow).await),
        copied = &mut response => {
            let Ok(leader_half) = copied else { return (false, false) };
            return tokio::select! {
                biased;
                () = term_ended => (false, true),
                copied = request => (copied.is_ok(), true),
                () = failure_of(Some(leader_half)) => (false, true),
            };
        }
        copied = &mut request => match copied {
            Ok(client_half) => Some(client_half),
            Err(Broken::Source) => return (false, false),
            // A server that stops reading may still have sent the reason.
            Err(Broken::Destination) => None,
        },
    };

    let is_request_whole = client_half.is_some();
    tokio::select! {
        biased;
        () = term_ended => (false, flush(response, &is_client_slow).await),
        copied = &mut response => (is_request_whole && copied.is_ok(), copied.is_ok()),
        () = failure_of(client_half) => (false, false),
    }
}

/// Copies up to the end of `from`, passes that end on, and returns `from`. Sets `is_writing` while it
/// waits for `to`.
async fn copy<'a>(
    mut from: ReadHalf<'a>,
    mut to: WriteHalf<'_>,
    is_writing: &AtomicBool,
) -> Result<ReadHalf<'a>, Broken> {
    loop {
        let bytes = read(&mut from).await.map_err(|_| Broken::Source)?;
        if bytes.is_empty() {
            return to.shutdown().await.map(|()| from).map_err(|_| Broken::Destination);
        }
        is_writing.store(true, Ordering::Relaxed);
        to.write_all(&bytes).await.map_err(|_| Broken::Destination)?;
        is_writing.store(false, Ordering::Relaxed);
    }
}

fn read(from: &mut ReadHalf<'_>) -> impl Future<Output = io::Result<Vec<u8>>> {
    poll_fn(move |context| {
        ready!(from.as_ref().poll_read_ready(context))?;
        let mut bytes = Vec::with_capacity(BUFFER_BYTES);
        ready!(pin!(from.read_buf(&mut bytes)).poll(context))?;
        Poll::Ready(Ok(bytes))
    })
}

/// Returns whether the response has ended in order and in time.
async fn flush<T>(
    mut response: impl Future<Output = Result<T, Broken>> + Unpin,
    is_client_slow: &AtomicBool,
) -> bool {
    let mut leader_wait = Duration::ZERO;
    let started = Instant::now();
    while leader_wait < LEADER_WAIT_MAX && started.elapsed() < FLUSH_TIMEOUT {
        match tokio::time::timeout(FLUSH_TICK, &mut response).await {
            Ok(copied) => return copied.is_ok(),
            Err(_) if is_client_slow.load(Ordering::Relaxed) => {}
            Err(_) => leader_wait += FLUSH_TICK,
        }
    }
    false
}

/// Waits until a peer that has finished sending is found dead. No read would notice that.
async fn failure_of(peer: Option<ReadHalf<'_>>) {
    match peer {
        Some(peer) => drop(peer.ready(Interest::ERROR).await),
        None => pending().await,
    }
}
