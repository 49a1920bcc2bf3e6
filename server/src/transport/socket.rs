//! Sockets of clients: TCP, or a Unix socket for programs on the same machine.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, RawFd};
use std::path::{Path, PathBuf};

use rustix::fs::{FileType, Mode, chmod, lstat, unlink};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio_util::either::Either;

/// File mode of a Unix socket: its owner and group may connect. Callers are not checked in any
/// other way.
const MODE: Mode = Mode::from_raw_mode(0o660);
/// Maximum number of bytes that wait in the kernel beyond those in flight. By default there are
/// megabytes, and on a slow link the response to a renewal waits behind all of them.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 32 << 10;

/// A listener for clients.
#[derive(Debug)]
pub enum ClientListener {
    Tcp(TcpListener),
    Unix(SocketFile),
}

/// A Unix socket. Its file is removed when this is dropped.
#[derive(Debug)]
pub struct SocketFile {
    path: PathBuf,
    listener: UnixListener,
}

impl ClientListener {
    /// Listens on a Unix socket, replacing a stale socket file at `path`.
    ///
    /// # Errors
    /// Fails if another server listens on `path`, if `path` exists but is not a socket, or if the
    /// directory is not writable.
    pub fn unix(path: &Path) -> io::Result<ClientListener> {
        if let Ok(metadata) = lstat(path) {
            if FileType::from_raw_mode(metadata.st_mode) != FileType::Socket {
                return Err(io::Error::new(
                    io::ErrorKind::AlreadyExists,
                    "the file exists and is not a socket",
                ));
            }
            // Only a stale socket, on which no server listens, may be removed.
            if std::os::unix::net::UnixStream::connect(path).is_ok() {
                return Err(io::ErrorKind::AddrInUse.into());
            }
            unlink(path)?;
        }

        let listener = UnixListener::bind(path)?;
        let socket = SocketFile { path: path.to_owned(), listener };
        chmod(path, MODE)?;
        Ok(ClientListener::Unix(socket))
    }

    pub async fn accept(&self) -> io::Result<ClientSocket> {
        match self {
            ClientListener::Tcp(listener) => {
                let (socket, _) = listener.accept().await?;
                // These options only reduce latency, so a failure to set them is ignored.
                let _ = socket.set_nodelay(true);
                #[cfg(target_os = "linux")]
                let _ = socket2::SockRef::from(&socket).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
                Ok(ClientSocket::Tcp(socket))
            }
            ClientListener::Unix(socket) => Ok(ClientSocket::Unix(socket.listener.accept().await?.0)),
        }
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        // If this fails, the next start removes the file.
        let _ = unlink(&self.path);
    }
}

/// A client's connection that has just been accepted.
#[derive(Debug)]
pub enum ClientSocket {
    Tcp(TcpStream),
    Unix(UnixStream),
}

impl ClientSocket {
    /// Returns the client's address, or `None` for a Unix socket.
    pub fn address(&self) -> Option<SocketAddr> {
        match self {
            ClientSocket::Tcp(socket) => socket.peer_addr().ok().map(super::net::canonical),
            ClientSocket::Unix(_) => None,
        }
    }

    /// Deregisters the socket from the current runtime, so that another thread can serve it.
    pub fn release(self) -> io::Result<ReleasedSocket> {
        Ok(match self {
            ClientSocket::Tcp(socket) => ReleasedSocket::Tcp(socket.into_std()?),
            ClientSocket::Unix(socket) => ReleasedSocket::Unix(socket.into_std()?),
        })
    }
}

/// A client's connection that belongs to no runtime.
#[derive(Debug)]
pub enum ReleasedSocket {
    Tcp(std::net::TcpStream),
    Unix(std::os::unix::net::UnixStream),
}

/// A client's connection on the thread that serves it.
pub type ClientStream = Either<TcpStream, UnixStream>;

impl ReleasedSocket {
    /// Registers the socket with the current thread's runtime.
    pub fn adopt(self) -> io::Result<ClientStream> {
        match self {
            ReleasedSocket::Tcp(socket) => TcpStream::from_std(socket).map(Either::Left),
            ReleasedSocket::Unix(socket) => UnixStream::from_std(socket).map(Either::Right),
        }
    }
}

impl AsRawFd for ClientSocket {
    fn as_raw_fd(&self) -> RawFd {
        match self {
            ClientSocket::Tcp(socket) => socket.as_raw_fd(),
            ClientSocket::Unix(socket) => socket.as_raw_fd(),
        }
    }
}
