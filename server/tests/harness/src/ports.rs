//! Free ports on loopback.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Mutex, PoisonError};

use socket2::{Domain, Socket, Type};

/// Range of server ports. It lies below the kernel's range for outgoing connections, so that no
/// other process gets a server's port while that server restarts.
const PORTS: std::ops::Range<u16> = 12_000..31_900;

/// Returns a free port that this process has not handed out before. A test that runs in parallel
/// may not have bound its port yet.
pub fn free_port() -> u16 {
    free_ports(&[0])
}

/// Returns a port such that it is free with each of these offsets added.
pub fn free_ports(offsets: &[u16]) -> u16 {
    static ALLOCATED: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    let mut allocated = ALLOCATED.lock().unwrap_or_else(PoisonError::into_inner);

    for _ in 0..1_000 {
        let first = rand::random_range(PORTS);
        let ports = offsets.iter().map(|offset| first + offset);
        let is_free = |port: u16| !allocated.contains(&port) && try_port(port).is_ok();
        if ports.clone().all(is_free) {
            allocated.extend(ports);
            return first;
        }
    }
    panic!("found no free ports in {PORTS:?}");
}

/// Binds the port for a moment, but does not listen on it. Another thread may start a process just
/// then, which has a copy of the socket until its program runs. A copy that listened would keep the
/// port in use.
fn try_port(port: u16) -> io::Result<()> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, port)).into())
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::process::Command;

    use super::*;

    #[test]
    fn port_stays_free_while_processes_are_spawned() {
        std::thread::scope(|scope| {
            let spawner = scope.spawn(|| (0..500).all(|_| Command::new("true").status().is_ok()));
            let ports = (0..5_000).take_while(|_| !spawner.is_finished()).map(|_| free_port());
            let in_use = ports.filter(|port| TcpListener::bind(("127.0.0.1", *port)).is_err());

            assert_eq!(in_use.count(), 0, "ports reported as free were in use");
            assert!(spawner.join().unwrap());
        });
    }

    #[test]
    fn port_with_listener_is_not_free() {
        let port = free_port();
        let _listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
        assert_eq!(try_port(port).unwrap_err().kind(), io::ErrorKind::AddrInUse);
    }
}
