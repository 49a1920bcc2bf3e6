//! Sockets of clients: TCP, or a Unix socket for programs on the same machine.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, RawFd};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::task::{Context, Poll};

use rustix::fs::{FileType, Mode, chmod, lstat, unlink};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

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

/// A client's connection.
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

impl ReleasedSocket {
    /// Registers the socket with the current thread's runtime.
    pub fn adopt(self) -> io::Result<ClientSocket> {
        match self {
            ReleasedSocket::Tcp(socket) => TcpStream::from_std(socket).map(ClientSocket::Tcp),
            ReleasedSocket::Unix(socket) => UnixStream::from_std(socket).map(ClientSocket::Unix),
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

impl AsyncRead for ClientSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            ClientSocket::Tcp(socket) => Pin::new(socket).poll_read(context, buffer),
            ClientSocket::Unix(socket) => Pin::new(socket).poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for ClientSocket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            ClientSocket::Tcp(socket) => Pin::new(socket).poll_write(context, bytes),
            ClientSocket::Unix(socket) => Pin::new(socket).poll_write(context, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            ClientSocket::Tcp(socket) => Pin::new(socket).poll_write_vectored(context, slices),
            ClientSocket::Unix(socket) => Pin::new(socket).poll_write_vectored(context, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Writes go directly to the kernel, so there is nothing to flush.
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            ClientSocket::Tcp(socket) => Pin::new(socket).poll_shutdown(context),
            ClientSocket::Unix(socket) => Pin::new(socket).poll_shutdown(context),
        }
    }
}
