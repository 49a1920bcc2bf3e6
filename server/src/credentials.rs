//! Passwords and tokens of users. Which user may do what is part of the replicated state, and not
//! known here.
//!
//! | file        | content                                                    |
//! |-------------|------------------------------------------------------------|
//! | `passwords` | hashes and compares passwords on threads of their own      |
//! | `tokens`    | signs and verifies the tokens that a login gives           |
//! | `jwt`       | JSON Web Tokens, if the flags ask for them                 |

mod jwt;
mod passwords;
mod tokens;

pub use passwords::{PasswordError, Passwords};
pub use tokens::{SignError, Token, Tokens};
