//! Verifies a user's name and password, for the Auth service and for calls that carry both.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use tenure_proto::EtcdError;
use tenure_proto::internal::Author;
use tonic::{Code, Status};

use crate::api::status;
use crate::credentials::{PasswordError, Passwords, Token, Tokens};
use crate::node::{Node, View};
use crate::raft::Unavailable;
use crate::retry::ErrorKind;

/// Passwords and tokens of users.
#[derive(Clone)]
pub struct Credentials {
    pub passwords: Arc<Passwords>,
    pub tokens: Arc<Tokens>,
    view: Arc<View>,
}

/// The state that a login needs. It is a copy, so that no lock is held while a password is hashed.
struct LoginState {
    /// The bcrypt hash, or `None` for an unknown user.
    password_hash: Option<Bytes>,
    no_password: bool,
    auth_revision: u64,
    /// Log index at which the state was read.
    index: u64,
}

impl Credentials {
    pub fn new(node: &Node, passwords: Passwords, tokens: Arc<Tokens>) -> Credentials {
        Credentials { passwords: Arc::new(passwords), tokens, view: node.view.clone() }
    }

    /// Verifies a user's password, and returns the payload for a new token.
    pub async fn verify(
        &self,
        name: String,
        password: String,
        address: Option<SocketAddr>,
    ) -> Result<Token, Status> {
        let LoginState { password_hash, no_password, auth_revision, index } = self.read_login_state(&name)?;
        if no_password {
            return Err(ErrorKind::Refused.status(Code::Unknown, EtcdError::NoPasswordUser));
        }

        let address = address.map(|address| address.ip());
        let is_correct =
            self.passwords.verify(&name, password, password_hash, address).await.map_err(password_status)?;
        if !is_correct {
            return Err(ErrorKind::Refused.status(Code::InvalidArgument, EtcdError::AuthFailed));
        }

        Ok(Token { author: Author { user: name, auth_revision }, index })
    }

    /// Reads the state for a login as `name`. Fails if authentication is disabled.
    fn read_login_state(&self, name: &str) -> Result<LoginState, Status> {
        let (machine, index) = self.view.machine_with_index();
        let auth = machine.auth();
        if !auth.is_enabled() {
            return Err(ErrorKind::Refused.status(Code::FailedPrecondition, EtcdError::AuthNotEnabled));
        }

        let user = auth.user(name);
        Ok(LoginState {
            password_hash: user.map(|user| user.password_hash.0.clone()),
            no_password: user.is_some_and(|user| user.no_password),
            auth_revision: auth.revision(),
            index,
        })
    }
}

/// Returns etcd's status for a password that cannot be hashed or compared.
pub fn password_status(error: PasswordError) -> Status {
    match error {
        PasswordError::TooLong => {
            ErrorKind::Refused.status(Code::InvalidArgument, "bcrypt: password length exceeds 72 bytes")
        }
        PasswordError::Busy => status::from_error(Unavailable::Busy.into()),
    }
}
