//! Notifies systemd about the state of this process, for units of `Type=notify`. Does nothing if no
//! supervisor asked for it. The crate `sd-notify` does the same, but cannot send to an abstract
//! socket, which some container managers give.

use std::ffi::OsString;
#[cfg(target_os = "linux")]
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// The supervisor's socket, if there is one.
#[derive(Debug, Clone, Default)]
pub struct Supervisor {
    socket: Option<OsString>,
}

impl Supervisor {
    /// Creates a notifier from `NOTIFY_SOCKET`, which is a path or `@` and an abstract socket name.
    pub fn new(socket: Option<OsString>) -> Supervisor {
        Supervisor { socket: socket.filter(|socket| !socket.is_empty()) }
    }

    /// Returns whether a supervisor asked for notifications.
    pub fn is_present(&self) -> bool {
        self.socket.is_some()
    }

    /// Notifies systemd that this member is ready to serve clients.
    pub fn ready(&self) {
        self.notify("READY=1");
    }

    /// Reports that this member is stopping.
    pub fn stopping(&self) {
        self.notify("STOPPING=1");
    }

    fn notify(&self, message: &str) {
        let Some(socket) = &self.socket else { return };
        let sent = parse_socket_address(socket)
            .and_then(|address| UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address));

        if let Err(error) = sent {
            tracing::warn!(
                "cannot send {message} to {}: {error}; check that NOTIFY_SOCKET is systemd's socket",
                socket.display()
            );
        }
    }
}

/// Parses the value of `NOTIFY_SOCKET`: a path, or the name of an abstract socket after `@`.
fn parse_socket_address(socket: &OsString) -> std::io::Result<SocketAddr> {
    match socket.as_bytes().strip_prefix(b"@") {
        #[cfg(target_os = "linux")]
        Some(name) => SocketAddr::from_abstract_name(name),
        #[cfg(not(target_os = "linux"))]
        Some(_) => Err(std::io::Error::other("abstract sockets exist only on Linux")),
        None => SocketAddr::from_pathname(socket),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ready_and_stopping_are_sent_as_separate_datagrams() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("notify");
        let systemd = UnixDatagram::bind(&path).unwrap();
        let supervisor = Supervisor::new(Some(path.into()));

        supervisor.ready();
        supervisor.stopping();

        let mut message = [0; 64];
        for expected in ["READY=1", "STOPPING=1"] {
            let length = systemd.recv(&mut message).unwrap();
            assert_eq!(&message[..length], expected.as_bytes());
        }
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn notify_socket_with_at_sign_is_abstract() {
        let address = parse_socket_address(&"@tenure".into()).unwrap();
        assert_eq!(address.as_abstract_name(), Some(&b"tenure"[..]));

        // A missing or unreachable socket must not cause a panic.
        Supervisor::new(None).ready();
        Supervisor::new(Some("/nowhere/at/all".into())).ready();
    }
}
