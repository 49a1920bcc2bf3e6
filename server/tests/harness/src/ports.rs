//! Free ports on loopback.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::ops::Range;
use std::sync::{Mutex, PoisonError};

use socket2::{Domain, Socket, Type};

/// Ranges of server ports. They lie below the kernel's range for outgoing connections, so that no
/// other process gets a server's port while that server restarts. Scripts have fixed ports between
/// the two.
const PORTS: [Range<u16>; 2] = [12_000..23_800, 25_000..31_900];
const BLOCK_SIZE: u16 = 100;

/// The ports of this process.
struct Reserve {
    /// A listener on the first port of each block, which keeps other test processes away from it.
    guards: Vec<TcpListener>,
    /// The other ports of these blocks that were not handed out yet.
    unused: BTreeSet<u16>,
}

impl Reserve {
    fn add_block(&mut self) {
        let mut blocks = PORTS.into_iter().flat_map(|range| range.step_by(BLOCK_SIZE.into()));
        let (first, guard) = blocks
            .find_map(|first| Some((first, TcpListener::bind((Ipv4Addr::LOCALHOST, first)).ok()?)))
            .unwrap_or_else(|| panic!("found no free ports in {PORTS:?}"));

        self.guards.push(guard);
        self.unused.extend(first + 1..first + BLOCK_SIZE);
    }
}

/// Returns a free port that no other test gets, in this process or in another one. A test that runs
/// in parallel may not have bound its port yet.
pub fn free_port() -> u16 {
    free_ports(&[0])
}

/// Returns a port such that it is free with each of these offsets added. They must be below 99.
pub fn free_ports(offsets: &[u16]) -> u16 {
    static RESERVE: Mutex<Reserve> = Mutex::new(Reserve { guards: Vec::new(), unused: BTreeSet::new() });
    let mut reserve = RESERVE.lock().unwrap_or_else(PoisonError::into_inner);

    loop {
        let is_free = |port: u16| reserve.unused.contains(&port) && try_port(port).is_ok();
        let fits = |first: &u16| offsets.iter().all(|offset| is_free(first + offset));
        if let Some(first) = reserve.unused.iter().copied().find(fits) {
            for offset in offsets {
                reserve.unused.remove(&(first + offset));
            }
            return first;
        }
        reserve.add_block();
    }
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
    fn ports_of_another_process_are_skipped() {
        let [mut first, mut second] =
            [(); 2].map(|()| Reserve { guards: Vec::new(), unused: BTreeSet::new() });
        first.add_block();
        second.add_block();

        assert!(!first.unused.is_empty() && first.unused.is_disjoint(&second.unused));
    }

    #[test]
    fn port_with_listener_is_not_free() {
        let port = free_port();
        let _listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
        assert_eq!(try_port(port).unwrap_err().kind(), io::ErrorKind::AddrInUse);
    }
}
