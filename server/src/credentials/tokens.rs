//! Authentication tokens. They are signed and not stored, so any member accepts them, also
//! after a restart or a change of leader. The signing key is part of the replicated state.
//!
//! ```text
//!  version u8 │ issued u64 (Unix ms) │ revision u64 │ index u64 │ user's name │ HMAC-SHA-256     in base64
//! ```
//!
//! A token expires when it was not used for the configured time. Each member tracks when it last
//! saw a token. For other members and for restarts, uses are also recorded in a lease, at most ten
//! times per lifetime. A token that is used only briefly needs no lease: it is valid by its age.
//! A logout grants another lease, which marks the token as revoked until it has expired.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use aws_lc_rs::hmac;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use moka::sync::Cache;
use tenure_proto::internal::Author;

use super::jwt::Jwt;
use crate::config::TokenKind;
use crate::runtime::clock::Clock;

const VERSION: u8 = 1;
const HEADER_BYTES: usize = 25;
const SIGNATURE_BYTES: usize = 32;
/// Number of tokens whose last use is remembered.
const CACHED_TOKENS_MAX: u64 = 100_000;
/// Maximum number of times that a member records the use of a token within one lifetime.
const RECORDS_PER_LIFETIME: u64 = 10;

/// The content of a token.
#[derive(Clone, Debug, PartialEq)]
pub struct Token {
    /// The user, and the revision of users and roles at which it logged in.
    pub author: Author,
    /// A member must have applied the log up to this index to know the user.
    pub index: u64,
}

/// The lease that exists while a long-lived token is in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenLease {
    pub id: i64,
    pub ttl_s: i64,
}

/// A member's knowledge of the last use of a correctly signed token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LastUse {
    /// The token is valid, and the other members know that.
    Recorded,
    /// The token is valid, and this use has to be recorded in the lease.
    Unrecorded(TokenLease),
    /// The token is older than its lifetime, and this member has not seen it in that time. It is
    /// valid only if the lease exists.
    Unknown(TokenLease),
}

/// A valid token that this member has seen within its lifetime.
struct UsedToken {
    token: Arc<Token>,
    /// Unix time at which the token was issued, or at which this member last recorded its use.
    recorded_ms: AtomicU64,
}

/// This member has no key to sign tokens with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SignError;

pub struct Tokens {
    clock: Arc<dyn Clock>,
    kind: Kind,
}

enum Kind {
    Native {
        lifetime_ms: u64,
        used: Cache<Box<[u8]>, Arc<UsedToken>>,
    },
    Jwt {
        jwt: Box<Jwt>,
        /// Verified tokens, with their expiry time in Unix seconds.
        verified: Cache<Box<[u8]>, (Arc<Token>, u64)>,
    },
    /// Authentication returns an empty token, which is never accepted. Users need certificates.
    None,
}

impl Tokens {
    /// Creates an issuer and validator for the configured kind of token.
    ///
    /// # Errors
    /// The keys for JSON Web Tokens cannot be used.
    pub fn new(kind: &TokenKind, clock: Arc<dyn Clock>) -> Result<Tokens, String> {
        let kind = match kind {
            TokenKind::Simple { lifetime } => Kind::Native {
                lifetime_ms: lifetime.as_millis() as u64,
                used: Cache::builder().max_capacity(CACHED_TOKENS_MAX).time_to_idle(*lifetime).build(),
            },
            TokenKind::Jwt(settings) => {
                Kind::Jwt { jwt: Box::new(Jwt::new(settings)?), verified: Cache::new(CACHED_TOKENS_MAX) }
            }
            TokenKind::None => Kind::None,
        };
        Ok(Tokens { clock, kind })
    }

    /// Returns a token for a user who has logged in. `key` is the cluster's signing key.
    pub fn issue(&self, token: &Token, key: &[u8]) -> Result<String, SignError> {
        match &self.kind {
            Kind::Native { .. } => Ok(self.sign(token, key)),
            Kind::Jwt { jwt, .. } => jwt.issue(token, self.clock.unix_ms() / 1000),
            Kind::None => Ok(String::new()),
        }
    }

    /// Returns whether tokens are signed with the cluster's replicated key.
    pub fn needs_signing_key(&self) -> bool {
        matches!(self.kind, Kind::Native { .. })
    }

    /// Returns a cheap, low-resolution timestamp for expiring cached tokens.
    pub fn coarse_ms(&self) -> u64 {
        self.clock.coarse_ms()
    }

    /// Returns the content of a token and what is known of its last use. Returns `None` if the
    /// token is invalid, or is an expired JWT. The caller must record a use that is returned as
    /// `Unrecorded`, because later calls assume that it did.
    pub fn validate(&self, text: &[u8], key: &[u8]) -> Option<(Arc<Token>, LastUse)> {
        match &self.kind {
            Kind::Native { lifetime_ms, used } => self.validate_native(text, key, *lifetime_ms, used),
            Kind::Jwt { jwt, verified } => {
                let unix_s = self.clock.unix_ms() / 1000;
                if let Some((token, expires_s)) = verified.get(text) {
                    return (unix_s < expires_s).then_some((token, LastUse::Recorded));
                }

                let (token, expires_s) = jwt.verify(text, unix_s)?;
                let token = Arc::new(token);
                verified.insert(text.into(), (token.clone(), expires_s));
                Some((token, LastUse::Recorded))
            }
            Kind::None => None,
        }
    }

    /// Validates a token in this module's format, as [`Tokens::validate`] describes. Notes the use
    /// in `used`, unless the token is older than its lifetime and unknown to this member.
    fn validate_native(
        &self,
        text: &[u8],
        key: &[u8],
        lifetime_ms: u64,
        used: &Cache<Box<[u8]>, Arc<UsedToken>>,
    ) -> Option<(Arc<Token>, LastUse)> {
        let unix_ms = self.clock.unix_ms();
        let lease = || token_lease(text, key, lifetime_ms);

        // A cache hit resets the idle timer, so a token that is in use does not expire.
        let entry = match used.get(text) {
            Some(entry) => entry,
            None => {
                let (token, issued_ms) = decode(text, key)?;
                let token = Arc::new(token);
                // Saturate, because clock skew can put the issue time in the future.
                if unix_ms.saturating_sub(issued_ms) >= lifetime_ms {
                    return Some((token, LastUse::Unknown(lease())));
                }

                let entry = Arc::new(UsedToken { token, recorded_ms: issued_ms.into() });
                used.insert(text.into(), entry.clone());
                entry
            }
        };

        // Ask the caller to record a use only a few times per lifetime.
        let unrecorded_ms = unix_ms.abs_diff(entry.recorded_ms.load(Ordering::Relaxed));
        if unrecorded_ms < lifetime_ms / RECORDS_PER_LIFETIME {
            return Some((entry.token.clone(), LastUse::Recorded));
        }
        entry.recorded_ms.store(unix_ms, Ordering::Relaxed);
        Some((entry.token.clone(), LastUse::Unrecorded(lease())))
    }

    /// Returns the lease that exists if the token is revoked. A JWT cannot be revoked.
    pub fn revocation(&self, text: &[u8], key: &[u8]) -> Option<TokenLease> {
        let Kind::Native { lifetime_ms, .. } = self.kind else { return None };
        // The double TTL outlasts the token's own lease. The prefix is unique, as no token has a space.
        Some(token_lease(&[b"revoked ", text].concat(), key, lifetime_ms.saturating_mul(2)))
    }

    /// Remembers a token whose last use was [`LastUse::Unknown`], and whose lease exists.
    pub fn remember(&self, text: &[u8], token: Arc<Token>) {
        if let Kind::Native { used, .. } = &self.kind {
            let recorded_ms = AtomicU64::new(self.clock.unix_ms());
            used.insert(text.into(), Arc::new(UsedToken { token, recorded_ms }));
        }
    }

    /// Encodes and signs a token in the format described in the module documentation.
    fn sign(&self, token: &Token, key: &[u8]) -> String {
        let mut bytes = vec![VERSION];
        for number in [self.clock.unix_ms(), token.author.auth_revision, token.index] {
            bytes.extend(number.to_be_bytes());
        }
        bytes.extend(token.author.user.as_bytes());

        let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), &bytes);
        bytes.extend(signature.as_ref());
        URL_SAFE_NO_PAD.encode(bytes)
    }
}

/// Returns a token's content and the Unix time of its issue, or `None` if it is invalid.
fn decode(text: &[u8], key: &[u8]) -> Option<(Token, u64)> {
    let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
    let (signed, signature) = bytes.split_at_checked(bytes.len().checked_sub(SIGNATURE_BYTES)?)?;
    hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, key), signed, signature).ok()?;

    let (header, user) = signed.split_at_checked(HEADER_BYTES)?;
    if header[0] != VERSION {
        return None;
    }

    // The version byte is followed by three big-endian numbers.
    let read_u64 = |offset: usize| header[offset..offset + 8].try_into().map(u64::from_be_bytes).ok();
    let issued_ms = read_u64(1)?;
    let auth_revision = read_u64(9)?;
    let index = read_u64(17)?;

    let author = Author { user: String::from_utf8(user.to_vec()).ok()?, auth_revision };
    Some((Token { author, index }, issued_ms))
}

/// Returns a token's lease. All members derive the same ID, which reveals nothing about the token.
fn token_lease(text: &[u8], key: &[u8], lifetime_ms: u64) -> TokenLease {
    let digest = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text);
    let bits = digest.as_ref().iter().take(8).fold(0, |bits, byte| bits << 8 | i64::from(*byte));

    // Lease IDs are positive.
    TokenLease { id: (bits & i64::MAX).max(1), ttl_s: (lifetime_ms / 1000) as i64 }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::runtime::clock::ManualClock;

    const HOUR: Duration = Duration::from_hours(1);

    fn token() -> Token {
        Token { author: Author { user: "ann".to_owned(), auth_revision: 7 }, index: 812 }
    }

    fn tokens(clock: &Arc<ManualClock>) -> Tokens {
        Tokens::new(&TokenKind::Simple { lifetime: HOUR }, clock.clone()).unwrap()
    }

    #[test]
    fn token_is_valid_on_every_member_with_the_key() {
        let clock = Arc::new(ManualClock::starting_at(1_000_000));
        let issuer = tokens(&clock);
        let other = tokens(&clock);

        let text = issuer.issue(&token(), b"key").unwrap();
        assert_eq!(other.validate(text.as_bytes(), b"key"), Some((Arc::new(token()), LastUse::Recorded)));
        assert!(text.bytes().all(|byte| byte.is_ascii_graphic()), "the token must be a valid header value");
    }

    #[test]
    fn use_of_an_old_token_is_recorded_once_on_its_lease() {
        let clock = Arc::new(ManualClock::starting_at(1_000_000));
        let issuer = tokens(&clock);
        let other = tokens(&clock);
        let text = issuer.issue(&token(), b"key").unwrap();
        other.validate(text.as_bytes(), b"key").unwrap();

        clock.advance(HOUR.as_millis() as u64);
        let last_use = |member: &Tokens| member.validate(text.as_bytes(), b"key").unwrap().1;
        let LastUse::Unrecorded(lease) = last_use(&other) else { panic!("the use must be recorded") };
        assert_eq!(lease.ttl_s, 3600);
        assert_eq!(last_use(&other), LastUse::Recorded, "one record covers a tenth of the lifetime");
        assert_eq!(last_use(&issuer), LastUse::Unknown(lease), "only the lease vouches for an old token");
    }

    #[test]
    fn modified_or_foreign_token_is_rejected() {
        let tokens = tokens(&Arc::new(ManualClock::starting_at(1_000_000)));
        let text = tokens.issue(&token(), b"key").unwrap();
        assert!(tokens.validate(text.as_bytes(), b"other key").is_none());

        for offset in 0..text.len() - 1 {
            let mut changed = text.clone().into_bytes();
            changed[offset] = if changed[offset] == b'A' { b'B' } else { b'A' };
            assert!(tokens.validate(&changed, b"key").is_none(), "changed at {offset}");
        }

        for length in 0..text.len() {
            assert!(tokens.validate(&text.as_bytes()[..length], b"key").is_none(), "cut at {length}");
        }
        assert!(tokens.validate(b"abcdefghijklmnop.99999", b"key").is_none());
    }
}
