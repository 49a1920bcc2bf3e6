//! Runs name lookups on threads that nothing waits for.
//!
//! A lookup cannot be cancelled, and takes up to a minute if the name server does not respond. On a
//! runtime's own blocking threads, it would delay the exit, and compete with work for the disk.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::LazyLock;

use tokio::runtime::{Builder, Runtime};

/// Provides only its pool of at most 512 blocking threads, and is never shut down.
static POOL: LazyLock<io::Result<Runtime>> =
    LazyLock::new(|| Builder::new_current_thread().thread_name("lookup").build());

/// Runs a blocking function of the system's resolver.
pub async fn run<T: Send + 'static>(lookup: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    let pool = POOL.as_ref().map_err(|error| io::Error::other(error.to_string()))?;
    Ok(pool.spawn_blocking(lookup).await?)
}

/// Returns the addresses of a host name or IP address.
pub async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(address, port)]);
    }

    let target = (host.to_owned(), port);
    run(move || Ok(target.to_socket_addrs()?.collect())).await?
}
