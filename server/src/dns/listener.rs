//! Receives queries over UDP and TCP, and sends their responses.
//!
//! | queue                | bound                                                       |
//! |----------------------|-------------------------------------------------------------|
//! | UDP queries          | [`UDP_QUERIES_MAX`] in progress, then the socket's buffer   |
//! | TCP connections      | [`CONNECTIONS_MAX`], each with one query at a time          |
//! | late responses       | their [`Room`]; further ones are sent at once               |

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::ReadHalf;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::DnsServer;
use super::late::{Reply, Room};
use super::message::Transport;
use super::udp::{Route, Socket};
use crate::runtime::offload::{self, Lane};
use crate::transport::net;

/// Maximum number of TCP connections per address.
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
    udp: Socket,
    tcp: TcpListener,
}

impl DnsListener {
    pub fn bind(address: SocketAddr) -> io::Result<DnsListener> {
        let ports_shared = false;
        let tcp = net::listener(address, ports_shared)?;

        // Bind UDP to the TCP listener's actual address, in case the configured port was 0.
        Ok(DnsListener { udp: Socket::bind(tcp.local_addr()?)?, tcp })
    }

    /// Serves queries until this future is dropped.
    pub(super) async fn serve(self, dns: &Arc<DnsServer>) {
        let room = Room::default();
        futures::future::join(serve_udp(dns, &self.udp, room.clone()), serve_tcp(dns, &self.tcp, room)).await;
    }
}

/// Serves UDP queries, up to [`UDP_QUERIES_MAX`] at a time.
async fn serve_udp(dns: &Arc<DnsServer>, socket: &Socket, room: Room) {
    let queries = stream::unfold(vec![0; QUERY_BYTES_MAX], |mut buffer| async move {
        loop {
            // Yield, because each query may take a millisecond and hundreds may be waiting.
            tokio::task::yield_now().await;
            match socket.receive(&mut buffer).await {
                Ok((length, route)) => return Some(((buffer[..length].to_vec(), route), buffer)),
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    });

    let serve_query = |(packet, route): (Vec<u8>, Route)| async move {
        Some((respond(dns, packet, route.client.ip(), Transport::Udp).await?, route))
    };
    let replies = queries.map(serve_query).buffer_unordered(UDP_QUERIES_MAX).filter_map(std::future::ready);

    let mut responses = room.release(replies.boxed()).boxed();
    while let Some((response, route)) = responses.next().await {
        // A client retries if the response is lost.
        let _ = socket.send(&response, route).await;
    }
}

/// Accepts TCP connections. Those beyond [`CONNECTIONS_MAX`] are closed immediately.
async fn serve_tcp(dns: &Arc<DnsServer>, listener: &TcpListener, room: Room) {
    let mut connections = JoinSet::new();
    loop {
        let Ok((socket, client)) = listener.accept().await else {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        };

        // Reap the tasks of closed connections.
        while connections.try_join_next().is_some() {}

        if connections.len() < CONNECTIONS_MAX {
            connections.spawn(serve_connection(dns.clone(), socket, client.ip(), room.clone()));
        }
    }
}

/// Serves the length-prefixed queries of a TCP connection, until the client disconnects, times out,
/// or sends a packet that is too large or is ignored.
async fn serve_connection(
    dns: Arc<DnsServer>,
    mut socket: TcpStream,
    client: IpAddr,
    room: Room,
) -> io::Result<()> {
    let (reader, mut writer) = socket.split();
    let dns = &dns;
    let replies = stream::unfold(reader, |mut reader| async move {
        // A client that pipelines queries must not monopolize the thread.
        tokio::task::yield_now().await;
        let packet = tokio::time::timeout(IDLE_TIMEOUT, read_query(&mut reader)).await.ok()?.ok()?;
        Some(((respond(dns, packet, client, Transport::Tcp).await?, ()), reader))
    });

    let mut responses = room.release(replies.boxed()).boxed();
    while let Some((response, ())) = responses.next().await {
        let length = u16::try_from(response.len()).map_err(io::Error::other)?;
        let message = [&length.to_be_bytes()[..], &response].concat();
        tokio::time::timeout(IDLE_TIMEOUT, writer.write_all(&message)).await??;
    }
    Ok(())
}

async fn read_query(reader: &mut ReadHalf<'_>) -> io::Result<Vec<u8>> {
    let length = usize::from(reader.read_u16().await?);
    if length > QUERY_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }

    let mut packet = vec![0; length];
    reader.read_exact(&mut packet).await?;
    Ok(packet)
}

/// Runs [`DnsServer::respond`] as a job that leaves the runtime thread if it reads much data.
async fn respond(
    dns: &Arc<DnsServer>,
    packet: Vec<u8>,
    client: IpAddr,
    transport: Transport,
) -> Option<Reply> {
    let dns = dns.clone();
    offload::run(Lane::Bulk, async move { dns.respond(&packet, client.to_canonical(), transport).await })
        .await
}
