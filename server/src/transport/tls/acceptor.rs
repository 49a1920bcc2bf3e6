//! TLS for accepted connections. A caller has ten seconds for its first byte, and ten for the
//! handshake. At most [`HANDSHAKES_MAX`] can be unfinished; a further one ends the oldest, so that
//! idle connections cannot lock out other clients.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::pki_types::ServerName;
use rustls::server::NoServerSessionStorage;
use tenure_tls::{AllowedNames, Certificate, Usage, Verifier};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::oneshot;
use tokio_rustls::TlsAcceptor;
use tokio_util::either::Either;

use super::callers::Callers;
use super::material::{Expiry, LiveConfig, Material};
use super::recent_callers::RecentCallers;
use super::revocable::{Revocable, chain_of};
use super::socket::{Opened, TlsSocket, peekable};
use super::{Error, crypto_provider, protocol_versions, resolve_key_pair};
use crate::config::{Protocol, Tls};
use crate::metrics::Stopwatch;
use crate::runtime::bulk;
use crate::transport::ConnectionInfo;

const CLIENT_PORT: &str = "client";
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const HANDSHAKES_MAX: usize = 500;
/// Limits on waiting for a refused caller to close its connection.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
const LINGER_BYTES_MAX: u64 = 1 << 17;
/// Minimum interval between two warnings of refused connections.
const WARNING_INTERVAL: Duration = Duration::from_secs(1);
/// A client's certificate that lasts no longer is renewed automatically, and is always near its end.
const SHORT_LIFETIME_S: i64 = 2 * 86_400;
/// First byte of a TLS connection: the record type of a handshake.
const HANDSHAKE_RECORD: u8 = 22;

/// The schemes that one address accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Schemes {
    pub plain: bool,
    pub tls: bool,
}

/// Settings and state of one port.
pub struct Acceptor {
    config: Arc<LiveConfig<ServerConfig>>,
    /// Name of the port in log lines: `client` or `peer`.
    port: &'static str,
    /// `None` if the addresses of callers are not checked.
    callers: Option<Callers>,
    /// The common name of a client's certificate is its user.
    common_name_is_user: bool,
    handshakes: Mutex<Handshakes>,
    warnings: Mutex<Warnings>,
    pub recent_callers: RecentCallers,
}

/// The unfinished handshakes, the oldest first.
#[derive(Default)]
struct Handshakes {
    last_id: u64,
    pending: VecDeque<(u64, oneshot::Sender<()>)>,
}

/// The slot of a pending handshake. Dropping it frees the slot.
struct HandshakeSlot<'a> {
    acceptor: &'a Acceptor,
    id: u64,
}

impl Drop for HandshakeSlot<'_> {
    fn drop(&mut self) {
        self.acceptor.handshakes.lock().pending.retain(|(id, _)| *id != self.id);
    }
}

#[derive(Default)]
struct Warnings {
    last: Option<Stopwatch>,
    /// Number of refused connections since the last warning.
    suppressed: u64,
}

impl Acceptor {
    /// Loads a port's TLS configuration. `hosts` are the names for a self-signed certificate.
    pub fn new(tls: &Tls, data_dir: &Path, hosts: &[String]) -> Result<Acceptor, Error> {
        let pair = resolve_key_pair(tls, data_dir, hosts)?;
        let material = Material::load(tls, &pair, &tls.trust)?;
        // Only the flags of the peer port have a prefix.
        let is_peer = !tls.prefix.is_empty();
        let peer_usage = is_peer.then_some(Usage::Server);
        let allowed = allowed_names(tls)?;
        let protocol = tls.protocol.clone();
        let build = Box::new(move |material: &Material| config(&protocol, &allowed, material));

        Ok(Acceptor {
            config: Arc::new(LiveConfig::new(material, peer_usage, build)?),
            port: if is_peer { "peer" } else { CLIENT_PORT },
            callers: tls.checks_addresses.then(Callers::default),
            common_name_is_user: tls.common_name_is_user,
            handshakes: Mutex::default(),
            warnings: Mutex::default(),
            recent_callers: RecentCallers::default(),
        })
    }

    /// Returns the expiry of the certificates in use. May read files.
    pub fn expiry(&self) -> Expiry {
        self.config.expiry()
    }

    /// Wraps an accepted socket. The TLS handshake is deferred until the first read or write.
    pub fn accept<S>(
        self: &Arc<Self>,
        socket: S,
        address: Option<SocketAddr>,
        schemes: Schemes,
    ) -> TlsSocket<S>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let acceptor = self.clone();
        let info = Arc::new(ConnectionInfo::new(address));
        let socket_info = info.clone();

        let opening = Box::pin(async move {
            let opened = acceptor.open(socket, &info, schemes).await;
            opened.inspect_err(|error| acceptor.warn(address, error))
        });
        TlsSocket::opening(opening, socket_info)
    }

    /// Detects TLS by the first byte, checks that `schemes` allows the connection, and performs the
    /// handshake if there is one.
    async fn open<S>(&self, socket: S, info: &ConnectionInfo, schemes: Schemes) -> io::Result<Opened<S>>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let mut socket = peekable(socket);
        let first_byte = self.with_limits(socket.fill_buf()).await?.first().copied();
        let first_byte = first_byte.ok_or(io::ErrorKind::UnexpectedEof)?;
        if first_byte != HANDSHAKE_RECORD {
            if schemes.plain {
                return Ok(Either::Left(socket));
            }
            return Err(io::Error::other("received a non-TLS connection on an https:// address"));
        }
        if !schemes.tls {
            return Err(io::Error::other("received a TLS handshake on an http:// address"));
        }

        // Handshakes are CPU-heavy. Pace them, so that a reconnect storm cannot delay heartbeats.
        if self.port == CLIENT_PORT {
            bulk::turn().await;
        }
        self.with_limits(self.handshake(socket, info)).await
    }

    /// Runs a handshake step. Fails if the step times out or is evicted by newer handshakes.
    async fn with_limits<T>(&self, step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let (_slot, evicted) = self.acquire_slot();
        tokio::select! {
            biased;
            result = step => result,
            () = tokio::time::sleep(HANDSHAKE_TIMEOUT) => Err(io::ErrorKind::TimedOut.into()),
            _ = evicted => Err(io::Error::other(format!("too many pending TLS handshakes (limit {HANDSHAKES_MAX})"))),
        }
    }

    /// Performs the TLS handshake. If configured, checks the caller's address against its
    /// certificate, and records the certificate's common name in `info`.
    async fn handshake<S>(&self, socket: BufReader<S>, info: &ConnectionInfo) -> io::Result<Opened<S>>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let handshake = TlsAcceptor::from(self.config.get()).accept(socket).into_fallible();
        let stream = match handshake.await {
            Ok(stream) => stream,
            Err((error, socket)) => {
                linger(socket).await;
                return Err(tenure_tls::explain_io(error));
            }
        };

        let (_, session) = stream.get_ref();
        let certificate = session.peer_certificates().and_then(|chain| chain.first());
        if let Some(callers) = &self.callers
            && let Some(certificate) = certificate
            && let Some(address) = info.address
            && !callers.allows_address(certificate, address.ip()).await
        {
            return Err(io::Error::other(
                "the certificate is not valid for the peer's address: none of its names resolves to it; \
                 check the name server and the certificate, or behind NAT set \
                 --peer-skip-client-san-verification",
            ));
        }

        if let Some(certificate) = certificate {
            let certificate = Certificate::parse(certificate).map_err(io::Error::other)?;
            let name = certificate.common_name().unwrap_or_default();
            if self.port == CLIENT_PORT && certificate.lifetime() > SHORT_LIFETIME_S {
                let address = info.address.map(|address| address.ip());
                info.hold_certificate(self.recent_callers.record(
                    name.clone(),
                    address,
                    certificate.expiry(),
                ));
            }
            if self.common_name_is_user {
                info.set_common_name(name);
            }
        }
        info.set_tls();
        let chain = chain_of(session);
        Ok(Either::Right(Box::new(Revocable::new(stream, chain, Usage::Client, &self.config))))
    }

    /// Takes a handshake slot, evicting the oldest handshake if all slots are in use. The returned
    /// receiver fires if the new handshake is evicted in turn.
    fn acquire_slot(&self) -> (HandshakeSlot<'_>, oneshot::Receiver<()>) {
        let (evict, evicted) = oneshot::channel();
        let mut handshakes = self.handshakes.lock();
        if handshakes.pending.len() >= HANDSHAKES_MAX
            && let Some((_, oldest)) = handshakes.pending.pop_front()
        {
            // Sending fails only if the oldest handshake has already ended.
            let _ = oldest.send(());
        }

        handshakes.last_id += 1;
        let id = handshakes.last_id;
        handshakes.pending.push_back((id, evict));
        (HandshakeSlot { acceptor: self, id }, evicted)
    }

    /// Logs a refused connection with etcd's message, at most once a second.
    fn warn(&self, address: Option<SocketAddr>, error: &io::Error) {
        // Load balancers and port scanners connect and leave again.
        if error.kind() == io::ErrorKind::UnexpectedEof {
            tracing::debug!(?address, %error, "connection closed before the TLS handshake");
            return;
        }

        let mut warnings = self.warnings.lock();
        if warnings.last.is_some_and(|last| last.elapsed() < WARNING_INTERVAL) {
            warnings.suppressed += 1;
            return;
        }
        let suppressed = std::mem::take(&mut warnings.suppressed);
        warnings.last = Some(Stopwatch::start());
        drop(warnings);

        let address = address.map(|address| address.to_string()).unwrap_or_default();
        tracing::warn!("remote-addr" = address, %error, more = suppressed, "rejected connection on {} endpoint", self.port);
    }
}

/// Discards what a refused caller has already sent. Closing a socket with unread data resets the
/// connection, and the caller would lose the alert that names the reason.
async fn linger(mut socket: impl AsyncRead + AsyncWrite + Unpin) {
    let drain = async {
        socket.shutdown().await?;
        tokio::io::copy(&mut socket.take(LINGER_BYTES_MAX), &mut tokio::io::sink()).await
    };
    // The connection ends in any case.
    let _ = tokio::time::timeout(LINGER_TIMEOUT, drain).await;
}

pub(super) fn allowed_names(tls: &Tls) -> Result<AllowedNames, Error> {
    let parse_hostname = |name: &String| {
        ServerName::try_from(name.clone()).map_err(|_| Error::new(format!("invalid host name {name:?}")))
    };
    Ok(AllowedNames {
        hostnames: tls.allowed_hostnames.iter().map(parse_hostname).collect::<Result<_, _>>()?,
        common_names: tls.allowed_names.clone(),
    })
}

/// Builds the rustls configuration of a port. It verifies client certificates only if `material`
/// has trusted CAs.
fn config(protocol: &Protocol, allowed: &AllowedNames, material: &Material) -> Result<ServerConfig, Error> {
    let builder = ServerConfig::builder_with_provider(crypto_provider(protocol))
        .with_protocol_versions(&protocol_versions(protocol))
        .map_err(Error::new)?;

    let mut config = match material.verifier() {
        None => builder.with_no_client_auth().with_cert_resolver(material.resolver()),
        Some(verifier) => {
            let verifier = Arc::new(Verifier { allowed_clients: allowed.clone(), ..verifier });
            let mut config =
                builder.with_client_cert_verifier(verifier).with_cert_resolver(material.resolver());
            // A resumed session skips the verifier, and would outlive the caller's certificate.
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
            config
        }
    };

    // ALPN is optional: the server detects the HTTP version from the connection's first bytes.
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(config)
}
