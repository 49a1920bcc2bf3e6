//! The tokens that a login gives. They are signed and not stored, so any member accepts them, also
//! after a restart or a change of leader. The signing key is part of the replicated state.
//!
//! ```text
//!  version u8 │ issued u64 (Unix ms) │ revision u64 │ index u64 │ user's name │ HMAC-SHA-256     in base64
//! ```
//!
//! A token ends when it was not used for the configured time. Each member remembers for itself when
//! a token was last used; one that it does not remember counts from when it was issued.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use moka::sync::Cache;
use ring::hmac;
use tenure_proto::internal::Author;

use super::jwt::Jwt;
use crate::clock::Clock;
use crate::config::TokenKind;

const VERSION: u8 = 1;
const HEAD_BYTES: usize = 25;
const SIGNATURE_BYTES: usize = 32;
/// Number of tokens whose last use is remembered.
const REMEMBERED_MAX: u64 = 100_000;

/// The content of a token.
#[derive(Clone, Debug, PartialEq)]
pub struct Token {
    /// The user, and the revision of users and roles at which it logged in.
    pub author: Author,
    /// A member must have applied the log up to this index to know the user.
    pub index: u64,
}

/// This member has no key to sign tokens with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SignError;

pub struct Tokens {
    clock: Arc<dyn Clock>,
    kind: Kind,
}

enum Kind {
    Own {
        lifetime_ms: u64,
        used: Cache<Box<[u8]>, Arc<Token>>,
    },
    Jwt {
        jwt: Box<Jwt>,
        /// Verified tokens, with the time at which they end in Unix seconds.
        verified: Cache<Box<[u8]>, (Arc<Token>, u64)>,
    },
    /// A login gives an empty token, which nobody accepts. Users have certificates.
    None,
}

impl Tokens {
    /// # Errors
    /// The keys for JSON Web Tokens cannot be used.
    pub fn new(kind: &TokenKind, clock: Arc<dyn Clock>) -> Result<Tokens, String> {
        let kind = match kind {
            TokenKind::Own { lifetime } => Kind::Own {
                lifetime_ms: lifetime.as_millis() as u64,
                used: Cache::builder().max_capacity(REMEMBERED_MAX).time_to_idle(*lifetime).build(),
            },
            TokenKind::Jwt(settings) => {
                Kind::Jwt { jwt: Box::new(Jwt::new(settings)?), verified: Cache::new(REMEMBERED_MAX) }
            }
            TokenKind::None => Kind::None,
        };
        Ok(Tokens { clock, kind })
    }

    /// Returns a token for a user who has logged in. `key` is the cluster's signing key.
    pub fn issue(&self, token: &Token, key: &[u8]) -> Result<String, SignError> {
        match &self.kind {
            Kind::Own { .. } => Ok(self.sign(token, key)),
            Kind::Jwt { jwt, .. } => jwt.issue(token, self.clock.unix_ms() / 1000),
            Kind::None => Ok(String::new()),
        }
    }

    /// Returns a time for remembering a token briefly.
    pub fn coarse_ms(&self) -> u64 {
        self.clock.coarse_ms()
    }

    /// Returns the content of a token, or `None` if it is invalid or its time is over.
    pub fn read(&self, text: &[u8], key: &[u8]) -> Option<Arc<Token>> {
        match &self.kind {
            Kind::Own { lifetime_ms, used } => {
                if let Some(token) = used.get(text) {
                    return Some(token);
                }
                let token = Arc::new(self.verify(text, key, *lifetime_ms)?);
                used.insert(text.into(), token.clone());
                Some(token)
            }
            Kind::Jwt { jwt, verified } => {
                let unix_s = self.clock.unix_ms() / 1000;
                if let Some((token, end)) = verified.get(text) {
                    return (unix_s < end).then_some(token);
                }
                let (token, end) = jwt.read(text, unix_s)?;
                let token = Arc::new(token);
                verified.insert(text.into(), (token.clone(), end));
                Some(token)
            }
            Kind::None => None,
        }
    }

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

    fn verify(&self, text: &[u8], key: &[u8], lifetime_ms: u64) -> Option<Token> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let (signed, signature) = bytes.split_at_checked(bytes.len().checked_sub(SIGNATURE_BYTES)?)?;
        hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, key), signed, signature).ok()?;
        let (head, user) = signed.split_at_checked(HEAD_BYTES)?;
        if head[0] != VERSION {
            return None;
        }
        let number = |at: usize| head[at..at + 8].try_into().map(u64::from_be_bytes).ok();
        // Clocks of members differ a little, so a token may come from the future.
        if self.clock.unix_ms().saturating_sub(number(1)?) >= lifetime_ms {
            return None;
        }
        let author = Author { user: String::from_utf8(user.to_vec()).ok()?, auth_revision: number(9)? };
        Some(Token { author, index: number(17)? })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::clock::ManualClock;

    const HOUR: Duration = Duration::from_secs(3600);

    fn token() -> Token {
        Token { author: Author { user: "ann".to_owned(), auth_revision: 7 }, index: 812 }
    }

    fn tokens(clock: &Arc<ManualClock>) -> Tokens {
        Tokens::new(&TokenKind::Own { lifetime: HOUR }, clock.clone()).unwrap()
    }

    #[test]
    fn every_member_with_the_key_reads_a_token() {
        let clock = Arc::new(ManualClock::starting_at(1_000_000));
        let one = tokens(&clock);
        let other = tokens(&clock);
        let text = one.issue(&token(), b"key").unwrap();
        assert_eq!(other.read(text.as_bytes(), b"key").as_deref(), Some(&token()));
        assert!(text.bytes().all(|byte| byte.is_ascii_graphic()), "it fits into a header");

        let issued = one.issue(&token(), b"key").unwrap();
        clock.advance(HOUR.as_millis() as u64);
        assert!(other.read(text.as_bytes(), b"key").is_some(), "it was used meanwhile");
        assert!(one.read(issued.as_bytes(), b"key").is_none(), "its time is over");
    }

    #[test]
    fn a_changed_or_foreign_token_is_refused() {
        let tokens = tokens(&Arc::new(ManualClock::starting_at(1_000_000)));
        let text = tokens.issue(&token(), b"key").unwrap();
        assert!(tokens.read(text.as_bytes(), b"other key").is_none());
        for at in 0..text.len() - 1 {
            let mut changed = text.clone().into_bytes();
            changed[at] = if changed[at] == b'A' { b'B' } else { b'A' };
            assert!(tokens.read(&changed, b"key").is_none(), "changed at {at}");
        }
        for length in 0..text.len() {
            assert!(tokens.read(&text.as_bytes()[..length], b"key").is_none(), "cut at {length}");
        }
        assert!(tokens.read(b"abcdefghijklmnop.99999", b"key").is_none());
    }
}
