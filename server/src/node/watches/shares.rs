//! Limits the memory of clients' watchers, and shares it among their connections.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};

use tenure_state::CreateError;

use crate::budget::Client;

/// Memory of a stream that has watchers, and of the call that it belongs to.
pub(super) const STREAM_BYTES: usize = 4 << 10;

/// The watchers that share a limit. Those of the member's own tasks have none.
#[derive(Clone, Copy, Debug)]
pub enum WatchClass {
    Keys,
    /// Those behind waits for locks, elections, sessions and services.
    Recipes,
}

impl WatchClass {
    pub const ALL: [WatchClass; 2] = [WatchClass::Keys, WatchClass::Recipes];
}

/// The memory of one class, in bytes.
pub(super) struct Shares {
    bytes_max: usize,
    used: usize,
    by_connection: HashMap<usize, (usize, Option<SocketAddr>)>,
    /// A watcher was refused since the use was last well below half.
    has_refused: bool,
}

/// The memory that the watchers of one host take.
struct HostUse {
    bytes: usize,
    connections: usize,
    /// The bytes and the address of the host's largest connection.
    largest: (usize, SocketAddr),
}

impl Shares {
    pub fn new(bytes_max: usize) -> Shares {
        Shares { bytes_max, used: 0, by_connection: HashMap::new(), has_refused: false }
    }

    /// Checks that a connection may take `bytes` more. Once half is in use, it may have a quarter.
    pub fn check(&mut self, connection: &Client, bytes: usize) -> Result<(), CreateError> {
        let used = self.used.saturating_add(bytes);
        let own =
            || self.by_connection.get(&connection.id()).map_or(0, |(own, _)| *own).saturating_add(bytes);
        let refusal = if used > self.bytes_max / 2 && own() > self.bytes_max / 4 {
            CreateError::TooManyOnConnection
        } else if used > self.bytes_max {
            CreateError::TooMany
        } else {
            return Ok(());
        };

        if !std::mem::replace(&mut self.has_refused, true)
            && let Some(HostUse { bytes, connections, largest: (_, remote) }) = self.largest_host()
        {
            tracing::warn!(%remote, connections, bytes, "refusing watchers; this host has the most watchers");
        }
        Err(refusal)
    }

    /// Returns the host whose connections take the most memory together, because a client may leak
    /// connections that have one watcher each.
    fn largest_host(&self) -> Option<HostUse> {
        let mut hosts: HashMap<IpAddr, HostUse> = HashMap::new();
        for &(bytes, address) in self.by_connection.values() {
            let Some(address) = address else { continue };
            let unused = HostUse { bytes: 0, connections: 0, largest: (0, address) };
            let host = hosts.entry(address.ip()).or_insert(unused);
            host.bytes += bytes;
            host.connections += 1;
            host.largest = host.largest.max((bytes, address));
        }
        hosts.into_values().max_by_key(|host| host.bytes)
    }

    /// Records that the memory of one of a connection's streams has changed.
    pub fn update(&mut self, connection: &Client, before: usize, after: usize) {
        self.used = self.used + after - before;
        self.has_refused &= self.is_crowded();

        let (own, _) = self.by_connection.entry(connection.id()).or_insert((0, connection.address()));
        *own = *own + after - before;
        if *own == 0 {
            self.by_connection.remove(&connection.id());
        }
    }

    pub fn is_refusing(&self) -> bool {
        self.has_refused && self.is_crowded()
    }

    fn is_crowded(&self) -> bool {
        self.used > self.bytes_max / 5 * 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes memory in steps of 10 until that is refused. Returns the amount and the refusal.
    fn exhaust(shares: &mut Shares, connection: &Client) -> (usize, CreateError) {
        let mut taken = 0;
        loop {
            if let Err(refusal) = shares.check(connection, 10) {
                return (taken, refusal);
            }
            shares.update(connection, taken, taken + 10);
            taken += 10;
        }
    }

    #[test]
    fn host_with_many_small_connections_is_named_before_a_larger_connection() {
        let mut shares = Shares::new(1_000);
        shares.by_connection.insert(0, (30, Some(([10, 0, 0, 1], 1).into())));
        for port in 1..=5 {
            shares.by_connection.insert(port.into(), (10, Some(([10, 0, 0, 2], port).into())));
        }

        let HostUse { bytes, connections, largest: (_, remote) } = shares.largest_host().unwrap();
        assert_eq!((remote.ip(), connections, bytes), ([10, 0, 0, 2].into(), 5, 50));
    }

    #[test]
    fn first_connection_gets_half_and_later_ones_a_quarter() {
        let mut shares = Shares::new(1_000);
        let clients: [Client; 4] = Default::default();
        assert_eq!(exhaust(&mut shares, &clients[0]), (500, CreateError::TooManyOnConnection));
        assert_eq!(exhaust(&mut shares, &clients[1]), (250, CreateError::TooManyOnConnection));
        shares.update(&clients[2], 0, 100);
        assert_eq!(exhaust(&mut shares, &clients[3]), (150, CreateError::TooMany));
        assert!(shares.is_refusing());

        shares.update(&clients[0], 500, 0);
        shares.update(&clients[1], 250, 0);
        assert!(!shares.is_refusing());
        assert_eq!(shares.by_connection.len(), 2);
    }
}
