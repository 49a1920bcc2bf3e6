//! Passwords and tokens of users. Permissions are part of the replicated state.
//!
//! | file        | content                                                    |
//! |-------------|------------------------------------------------------------|
//! | `passwords` | hashes and compares passwords on threads of their own      |
//! | `throttle`  | limits the rate at which passwords can be guessed          |
//! | `tokens`    | signs and verifies authentication tokens                   |
//! | `jwt`       | JSON Web Tokens, if configured                             |

mod jwt;
mod passwords;
pub mod throttle;
mod tokens;

pub use passwords::{PasswordError, Passwords};
pub use tokens::{LastUse, SignError, Token, TokenLease, Tokens};

/// Draws the key with which the members of a cluster sign tokens.
pub fn new_signing_key() -> bytes::Bytes {
    bytes::Bytes::copy_from_slice(&crate::runtime::ids::Rng::from_system().bytes::<32>())
}
