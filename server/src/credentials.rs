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

pub use passwords::{PASSWORD_BYTES_MAX, PasswordError, Passwords};
pub use tokens::{LastUse, SignError, Token, TokenLease, Tokens};
