//! Authorizes requests against this member's state. The final check of a command happens when it is
//! applied.

use std::sync::Arc;

use tenure_proto::internal::{Author, Claims, Command};
use tenure_state::auth::Secret;
use tenure_state::{Access, AuthRefusal, LeaseId, Machine};

use super::error::Error;
use super::read_index::ReadIndex;
use crate::raft::View;

#[derive(Clone)]
pub struct Authorizer {
    view: Arc<View>,
    read_index: ReadIndex,
}

impl Authorizer {
    pub fn new(view: Arc<View>, read_index: ReadIndex) -> Authorizer {
        Authorizer { view, read_index }
    }

    /// Checks that `author` meets `requirement`. A failed check is repeated after catching up with
    /// the leader, because this member may not have applied a recent grant yet.
    pub async fn check(
        &self,
        author: &Author,
        requirement: impl Fn(Access<'_>, &Machine) -> Result<(), AuthRefusal>,
    ) -> Result<(), Error> {
        let evaluate = || {
            let machine = self.view.machine();
            machine.access(Some(author)).and_then(|access| requirement(access, &machine))
        };
        if evaluate().is_ok() {
            return Ok(());
        }

        // Boxed, to keep the future of every permitted call small.
        Box::pin(self.read_index.confirm()).await?;
        Ok(evaluate()?)
    }

    /// Checks that `author` has the permissions that a lock, election or registry call requires.
    pub async fn check_claims(&self, author: &Author, claims: &Claims) -> Result<(), Error> {
        self.check(author, |access, machine| access.check_claims(claims, machine.leases())).await
    }

    /// Returns whether `author` has opened this session, as far as this member knows.
    pub fn has_opened(&self, author: &Author, session: i64) -> bool {
        let machine = self.view.machine();
        let lease = machine.leases().get(LeaseId(session));
        machine.access(Some(author)).is_ok_and(|access| lease.is_some_and(|lease| access.has_opened(lease)))
    }

    /// Rejects a forbidden command of an anonymous caller early, so that it cannot fill the log.
    pub async fn check_proposal(&self, command: &Command) -> Result<(), Error> {
        match &command.author {
            Some(author) if self.is_anonymous(command) => {
                self.check(author, |access, machine| access.check_command(command, machine.leases())).await
            }
            _ => Ok(()),
        }
    }

    /// Returns whether authentication is enabled and the command's caller is anonymous.
    fn is_anonymous(&self, command: &Command) -> bool {
        command.author.as_ref().is_some_and(|author| author.user.is_empty()) && self.is_enabled()
    }

    /// Waits until this member has applied everything committed so far.
    pub async fn catch_up(&self) -> Result<(), Error> {
        Ok(self.read_index.confirm().await?)
    }

    pub fn is_limited(&self, author: &Author) -> bool {
        self.view.machine().access(Some(author)) != Ok(tenure_state::Access::Full)
    }

    /// Returns the key with which members sign tokens, or `None` if this member knows none.
    pub fn signing_key(&self) -> Option<Secret> {
        self.view.machine().auth().signing_key().cloned()
    }

    pub fn is_enabled(&self) -> bool {
        self.view.auth_enabled()
    }
}
