//! Verifies a user's name and password, for the Auth service and for calls that carry both.

use std::sync::Arc;

use tenure_proto::internal::Author;
use tonic::{Code, Status};

use crate::api::status;
use crate::credentials::{PasswordError, Passwords, Token, Tokens};
use crate::node::{Node, View};
use crate::raft::Unavailable;

/// Passwords and tokens of users.
#[derive(Clone)]
pub struct Credentials {
    pub passwords: Arc<Passwords>,
    pub tokens: Arc<Tokens>,
    view: Arc<View>,
}

impl Credentials {
    pub fn new(node: &Node, passwords: Passwords, tokens: Tokens) -> Credentials {
        Credentials { passwords: Arc::new(passwords), tokens: Arc::new(tokens), view: node.view.clone() }
    }

    /// Verifies a user's password, and returns the payload for a new token.
    pub async fn verify(&self, name: String, password: String) -> Result<Token, Status> {
        // Copy the user's data, so that the state is not locked while the password is hashed.
        let (user, auth_revision, index) = {
            let (machine, index) = self.view.machine_with_index();
            if !machine.auth().is_enabled() {
                let text = "etcdserver: authentication is not enabled";
                return Err(Status::new(Code::FailedPrecondition, text));
            }

            let user = machine.auth().user(&name);
            let user = user.map(|user| (user.password_hash.0.clone(), user.no_password));
            (user, machine.auth().revision(), index)
        };

        if user.as_ref().is_some_and(|(_, no_password)| *no_password) {
            return Err(Status::unknown(
                "auth: authentication failed, password was given for no password user",
            ));
        }

        let hash = user.map(|(hash, _)| hash);
        let is_correct = self.passwords.verify(&name, password, hash).await.map_err(password_status)?;
        if !is_correct {
            return Err(Status::invalid_argument(
                "etcdserver: authentication failed, invalid user ID or password",
            ));
        }

        Ok(Token { author: Author { user: name, auth_revision }, index })
    }
}

/// Returns etcd's status for a password that cannot be hashed or compared.
pub fn password_status(error: PasswordError) -> Status {
    match error {
        PasswordError::TooLong => Status::unknown("bcrypt: password length exceeds 72 bytes"),
        PasswordError::Busy => status::from_error(Unavailable::Busy.into()),
    }
}
