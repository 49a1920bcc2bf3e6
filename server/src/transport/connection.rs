//! The origin of a request: facts about its connection, and its caller.

use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tenure_proto::internal::Author;
use tonic::codegen::http::HeaderValue;

/// The origin of a request, in its extensions.
#[derive(Clone, Debug, Default)]
pub struct RequestOrigin {
    pub connection: Arc<ConnectionInfo>,
    /// Anonymous until the API has authenticated the caller.
    pub caller: Caller,
}

/// The caller of a request.
#[derive(Clone, Debug, Default)]
pub enum Caller {
    /// There is neither a token nor a certificate that names a user.
    #[default]
    Anonymous,
    InvalidToken,
    User(Arc<Author>),
}

/// Facts about a connection. Shared by its requests.
#[derive(Debug, Default)]
pub struct ConnectionInfo {
    /// `None` for a Unix socket.
    pub address: Option<SocketAddr>,
    /// Set while the HTTP/2 handshake is held back. Clearing it releases the handshake.
    pub is_held: AtomicBool,
    /// Set by the handshake.
    tls: OnceLock<()>,
    common_name: OnceLock<String>,
    certificate_in_use: OnceLock<Arc<()>>,
    cached_token: Mutex<Option<CachedToken>>,
}

/// The latest valid token of a connection, which spares later requests its verification.
pub struct CachedToken {
    pub token: HeaderValue,
    pub author: Arc<Author>,
    /// The token must be verified again from this time on.
    pub until_ms: u64,
}

// Omits the token, which is a secret.
impl fmt::Debug for CachedToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CachedToken").field("author", &self.author).finish_non_exhaustive()
    }
}

impl ConnectionInfo {
    pub fn new(address: Option<SocketAddr>) -> ConnectionInfo {
        ConnectionInfo { address, ..ConnectionInfo::default() }
    }

    /// Returns the common name of the client certificate, which may be empty. Returns `None` if the
    /// client sent no certificate, or if certificate authentication is disabled.
    pub fn common_name(&self) -> Option<&str> {
        self.common_name.get().map(String::as_str)
    }

    /// Returns the user that `token` authenticates, if the token has an unexpired cache entry.
    pub fn cached_author(&self, token: &HeaderValue, now_ms: u64) -> Option<Arc<Author>> {
        let guard = self.cached_token.lock();
        let cached = guard.as_ref()?;
        (cached.token == *token && now_ms < cached.until_ms).then(|| cached.author.clone())
    }

    /// Replaces the cached token.
    pub fn cache_token(&self, token: CachedToken) {
        *self.cached_token.lock() = Some(token);
    }

    pub fn is_plain_tcp(&self) -> bool {
        self.address.is_some() && self.tls.get().is_none()
    }

    /// Records that the TLS handshake is complete.
    pub fn set_tls(&self) {
        self.tls.get_or_init(|| ());
    }

    /// Keeps the client's certificate among the recent ones for as long as the connection lasts.
    pub fn hold_certificate(&self, in_use: Arc<()>) {
        self.certificate_in_use.get_or_init(|| in_use);
    }

    /// Records the common name once the certificate was verified.
    pub fn set_common_name(&self, common_name: String) {
        // A connection has one handshake, so nothing was recorded before.
        let _ = self.common_name.set(common_name);
    }
}
