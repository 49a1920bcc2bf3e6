//! Identifies the caller by token, password or client certificate, and checks the method's access.
//! Services find the caller in the request's extensions.

mod legacy;
pub mod login;
mod token_leases;

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tenure_proto::EtcdError;
use tenure_proto::internal::{Author, Claims};
use tenure_state::AuthRefusal;
use tenure_state::auth::BY_CERTIFICATE;
use tokio::sync::watch;
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::codegen::http::{HeaderMap, HeaderName, HeaderValue};
use tonic::{Code, Extensions, Status};

pub use self::login::Credentials;
use self::token_leases::TokenLeases;
use super::audit::AuditedCall;
use crate::api::{claims, status};
use crate::credentials::{LastUse, Token};
use crate::methods::{Access, Method};
use crate::metrics::Readable;
use crate::node::{Authorizer, Error, LocalStore, Node};
use crate::raft::Unavailable;
use crate::transport::{CachedToken, Caller, ConnectionInfo, RequestOrigin};

/// Name of the metadata in which etcd's clients send their token.
static TOKEN: HeaderName = HeaderName::from_static("token");
/// Name of the metadata with which a client says that it has a password but no token, because
/// authentication was disabled at its login. Its certificate must then not be taken for its user.
static HAS_PASSWORD: HeaderName = HeaderName::from_static("tenure-has-password");
const BEARER: &[u8] = b"Bearer ";
const BASIC: &[u8] = b"Basic ";
/// Maximum time to wait until this member has applied the log index in a token.
const CATCH_UP_MAX: Duration = Duration::from_secs(5);

/// Time for which a connection caches a verified token. Only a verification resets the token's idle
/// timer, so this must be below the shortest `--auth-token-ttl`.
const TOKEN_CACHE_MS: u64 = 500;
const _: () = assert!(TOKEN_CACHE_MS < 1_000);

static ANONYMOUS: Author = Author { user: String::new(), auth_revision: 0 };

impl Caller {
    /// Returns the author for commands and reads. An anonymous caller has an empty name.
    pub fn author(&self) -> Result<&Author, AuthRefusal> {
        match self {
            Caller::Anonymous => Ok(&ANONYMOUS),
            Caller::InvalidToken => Err(AuthRefusal::InvalidToken),
            Caller::User(author) => Ok(author),
        }
    }
}

/// Identifies callers by their tokens and certificates.
pub struct Authenticator {
    authorizer: Authorizer,
    credentials: Credentials,
    token_leases: TokenLeases,
    applied: watch::Receiver<u64>,
    has_legacy_auth: bool,
    last_legacy_refusal: Readable,
    store: LocalStore,
}

/// Returns the token that a request carries.
fn token_header(headers: &HeaderMap) -> Option<&HeaderValue> {
    headers.get(&TOKEN).or_else(|| headers.get(AUTHORIZATION))
}

fn token_text(value: &HeaderValue) -> &[u8] {
    value.as_bytes().trim_prefix(BEARER)
}

impl Authenticator {
    pub fn new(node: &Node, credentials: Credentials, has_legacy_auth: bool) -> Authenticator {
        let token_leases = TokenLeases::new(node);
        Authenticator {
            authorizer: node.authorizer(),
            credentials,
            token_leases,
            applied: node.consensus.applied(),
            has_legacy_auth,
            last_legacy_refusal: node.meters.leases.last_legacy_refusal.clone(),
            store: node.local_store(),
        }
    }

    /// Identifies the caller, reports it to the audit log, and checks the method's access.
    pub async fn admit(
        &self,
        method: &Method,
        headers: &HeaderMap,
        connection: &ConnectionInfo,
        audit: Option<&Arc<AuditedCall>>,
    ) -> Result<Caller, Status> {
        if !self.authorizer.is_enabled() {
            return Ok(Caller::Anonymous);
        }

        // The rare paths are boxed, to keep the future of every other call small.
        let caller = match token_header(headers) {
            None => caller_without_token(headers, connection),
            Some(token) => match connection.cached_author(token, self.credentials.tokens.coarse_ms()) {
                Some(author) => Caller::User(author),
                None => Box::pin(self.identify(token, connection, audit)).await?,
            },
        };
        if let Some(audit) = audit {
            audit.set_caller(&caller);
        }

        if legacy::is_legacy_request(method.rpc) {
            // The handler of a renewal still decides by the lease.
            if self.has_legacy_auth {
                return Ok(caller);
            }
            if legacy::is_from_older_patroni(headers) {
                Box::pin(self.record_missing_login(&caller)).await;
            }
        }

        let claims = match method.access {
            Access::Anyone | Access::Permission(_) => return Ok(caller),
            Access::User => Claims::default(),
            Access::Backup => claims::to_save_backups(),
            Access::Operator(_) => claims::to_operate(Claims::default()),
            Access::Root => claims::to_administer(),
        };
        let author = caller.author().map_err(status::denied)?;
        Box::pin(self.authorizer.check_claims(author, &claims)).await.map_err(status::from_error)?;
        Ok(caller)
    }

    /// Revokes the request's token. Does nothing if it is invalid already, or a JWT.
    pub async fn revoke(&self, headers: &HeaderMap) -> Result<(), Error> {
        if let Some(value) = token_header(headers)
            && self.verify_token(value).await?.is_some()
            && let Some(key) = self.authorizer.signing_key()
            && let Some(lease) = self.credentials.tokens.revocation(token_text(value), &key.0)
        {
            self.token_leases.grant(lease).await?;
        }
        Ok(())
    }

    /// Records the time for the problem `legacy-login`, unless the caller has a valid login.
    async fn record_missing_login(&self, caller: &Caller) {
        let is_missing = match caller.author() {
            Ok(author) => {
                matches!(
                    self.authorizer.check_claims(author, &Claims::default()).await,
                    Err(Error::Refused(_))
                )
            }
            Err(_) => true,
        };
        if is_missing {
            self.last_legacy_refusal.set((self.store.unix_ms() / 1_000) as f64);
        }
    }

    /// Identifies the caller by password or token. Caches a valid token on the connection. A wrong
    /// password is an error, whereas an invalid token yields [`Caller::InvalidToken`].
    async fn identify(
        &self,
        token: &HeaderValue,
        connection: &ConnectionInfo,
        audit: Option<&Arc<AuditedCall>>,
    ) -> Result<Caller, Status> {
        if let Some((name, password)) = parse_basic_auth(token.as_bytes()) {
            if let Some(audit) = audit {
                audit.set_password_user(&name);
            }
            let payload = self.credentials.verify(name, password, connection.address).await?;
            return Ok(Caller::User(Arc::new(payload.author)));
        }

        let Some(payload) = self.verify_token(token).await.map_err(status::from_error)? else {
            return Ok(Caller::InvalidToken);
        };

        let author = Arc::new(payload.author.clone());
        let until_ms = self.credentials.tokens.coarse_ms() + TOKEN_CACHE_MS;
        connection.cache_token(CachedToken { token: token.clone(), author: author.clone(), until_ms });
        Ok(Caller::User(author))
    }

    /// Validates a token, and waits until this member has applied the log index at which the token
    /// was issued. Returns `None` for an invalid token. Renews the lease of a long-lived token in
    /// the background.
    async fn verify_token(&self, value: &HeaderValue) -> Result<Option<Arc<Token>>, Error> {
        let text = token_text(value);
        let tokens = &self.credentials.tokens;
        // This member may not have received the key yet. After a recovery there is none until the
        // first login, but a JWT does not depend on it.
        if tokens.needs_signing_key() && self.authorizer.signing_key().is_none() {
            self.authorizer.catch_up().await?;
        }
        let key = match self.authorizer.signing_key() {
            Some(key) => key.0,
            None if tokens.needs_signing_key() => return Ok(None),
            None => bytes::Bytes::new(),
        };
        // Check for a revocation first, because validating a token counts as a use of it.
        if tokens.revocation(text, &key).is_some_and(|lease| self.token_leases.is_applied(lease)) {
            return Ok(None);
        }
        let Some((token, last_use)) = tokens.validate(text, &key) else { return Ok(None) };

        // A long-lived token is valid only while its lease exists, so using it renews the lease.
        match last_use {
            LastUse::Recorded => {}
            LastUse::Unrecorded(lease) => self.token_leases.record_use(lease),
            LastUse::Unknown(lease) => {
                let has_lease = self.token_leases.exists(lease).await?;
                if !has_lease {
                    return Ok(None);
                }
                tokens.remember(text, token.clone());
                self.token_leases.record_use(lease);
            }
        }

        // The token may come from a member that is ahead of this one.
        self.wait_until_applied(token.index).await?;
        Ok(Some(token))
    }

    /// Waits until this member has applied the log up to `index`, at most for [`CATCH_UP_MAX`].
    async fn wait_until_applied(&self, index: u64) -> Result<(), Error> {
        if *self.applied.borrow() >= index {
            return Ok(());
        }

        let mut applied = self.applied.clone();
        let wait = applied.wait_for(|applied_index| *applied_index >= index);
        let reached = tokio::time::timeout(CATCH_UP_MAX, wait).await.map_err(|_| Unavailable::TimedOut)?;
        reached.map_err(|_| Unavailable::Stopped)?;
        Ok(())
    }
}

/// Returns the user that the connection's certificate names, unless the client has a password.
fn caller_without_token(headers: &HeaderMap, connection: &ConnectionInfo) -> Caller {
    if headers.contains_key(&HAS_PASSWORD) {
        return Caller::Anonymous;
    }

    let Some(name) = connection.common_name() else { return Caller::Anonymous };
    Caller::User(Arc::new(Author { user: name.to_owned(), auth_revision: BY_CERTIFICATE }))
}

/// Returns whether a call failed because its credentials are missing or wrong.
pub fn lacks_credentials(status: &Status) -> bool {
    // etcd does not use `Unauthenticated` for missing credentials or for a wrong password.
    status.code() == Code::Unauthenticated
        || matches!(
            EtcdError::parse(status.message()),
            Some(EtcdError::UserEmpty | EtcdError::AuthFailed | EtcdError::NoPasswordUser)
        )
}

/// Returns whether a call failed authentication or authorization.
pub fn is_denial(status: &Status) -> bool {
    status.code() == Code::PermissionDenied || lacks_credentials(status)
}

/// Parses HTTP's `Basic` scheme, which `curl --user` and Prometheus use.
fn parse_basic_auth(value: &[u8]) -> Option<(String, String)> {
    let encoded = value.strip_prefix(BASIC)?;
    let text = String::from_utf8(STANDARD.decode(encoded).ok()?).ok()?;
    let (name, password) = text.split_once(':')?;
    Some((name.to_owned(), password.to_owned()))
}

/// Returns a placeholder author for a stream with an invalid token. Permission checks reject it as
/// an invalid token, because no user has authenticated at revision 0.
pub fn invalid_token_author() -> Author {
    Author { user: "invalid token".to_owned(), auth_revision: 0 }
}

/// Returns the user on whose behalf a request is made, or an error if its token is invalid.
pub fn author<T>(request: &tonic::Request<T>) -> Result<Author, Status> {
    author_in(request.extensions()).cloned()
}

/// Returns the author in a request's extensions, or an error if its token is invalid.
pub fn author_in(extensions: &Extensions) -> Result<&Author, Status> {
    let origin = extensions.get::<RequestOrigin>();
    origin.map_or(Ok(&ANONYMOUS), |origin| origin.caller.author().map_err(status::denied))
}
