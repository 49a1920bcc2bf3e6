//! A UDP socket that responds from the address at which the query arrived (RFC 2181, section 4.1).
//! On a wildcard address the kernel would choose the source by its routes, and a client that
//! queried a secondary or virtual address would discard the response.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::SocketAddr;
use std::os::fd::AsRawFd;

use nix::libc::{in_pktinfo, in6_pktinfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt, sockopt,
};
use tokio::io::Interest;
use tokio::net::UdpSocket;

use crate::transport::net;

pub struct Socket(UdpSocket);

/// The two ends of a received datagram.
#[derive(Clone, Copy)]
pub struct Route {
    pub client: SocketAddr,
    /// `None` if the socket has only one address.
    local: Option<LocalAddress>,
}

#[derive(Clone, Copy)]
enum LocalAddress {
    V4(in_pktinfo),
    /// Also an IPv4 address, on a dual-stack socket.
    V6(in6_pktinfo),
}

impl Socket {
    pub fn bind(address: SocketAddr) -> io::Result<Socket> {
        let socket = net::udp_socket(address)?;

        // On a wildcard address, a response must be sent from its query's destination address.
        match socket.local_addr()? {
            bound if !bound.ip().is_unspecified() => {}
            SocketAddr::V4(_) => setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?,
            SocketAddr::V6(_) => setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?,
        }
        Ok(Socket(socket))
    }

    /// Waits for a datagram, and returns its length and route.
    pub async fn receive(&self, buffer: &mut [u8]) -> io::Result<(usize, Route)> {
        let mut control = nix::cmsg_space!(in6_pktinfo);
        let receive = || {
            let mut buffers = [IoSliceMut::new(buffer)];
            let message = recvmsg::<SockaddrStorage>(
                self.0.as_raw_fd(),
                &mut buffers,
                Some(&mut control),
                MsgFlags::empty(),
            )?;

            let client =
                message.address.as_ref().and_then(socket_address).ok_or(io::ErrorKind::InvalidData)?;
            let local = message.cmsgs().into_iter().flatten().find_map(local_address);
            Ok((message.bytes, Route { client, local }))
        };
        self.0.async_io(Interest::READABLE, receive).await
    }

    /// Sends a datagram back along the route of a received one.
    pub async fn send(&self, datagram: &[u8], route: Route) -> io::Result<usize> {
        let send = || {
            let source = route.local.as_ref().map(|local| match local {
                LocalAddress::V4(info) => ControlMessage::Ipv4PacketInfo(info),
                LocalAddress::V6(info) => ControlMessage::Ipv6PacketInfo(info),
            });
            let client = SockaddrStorage::from(route.client);
            let buffers = [IoSlice::new(datagram)];
            Ok(sendmsg(self.0.as_raw_fd(), &buffers, source.as_slice(), MsgFlags::empty(), Some(&client))?)
        };
        self.0.async_io(Interest::WRITABLE, send).await
    }
}

fn socket_address(address: &SockaddrStorage) -> Option<SocketAddr> {
    let v4 = address.as_sockaddr_in().map(|address| SocketAddr::from(*address));
    v4.or_else(|| address.as_sockaddr_in6().map(|address| SocketAddr::from(*address)))
}

/// Returns the local address in a control message. Clears the interface, because the route to the
/// client may use another one.
fn local_address(message: ControlMessageOwned) -> Option<LocalAddress> {
    match message {
        ControlMessageOwned::Ipv4PacketInfo(info) => {
            Some(LocalAddress::V4(in_pktinfo { ipi_ifindex: 0, ..info }))
        }
        ControlMessageOwned::Ipv6PacketInfo(info) => {
            Some(LocalAddress::V6(in6_pktinfo { ipi6_ifindex: 0, ..info }))
        }
        _ => None,
    }
}
