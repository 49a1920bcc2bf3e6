//! One-line error messages, with exit codes that tell scripts how to react.

use std::error::Error as _;
use std::fmt;
use std::process::ExitCode;

use tenure_data::backup;
use tenure_proto::EtcdError;

/// The reason why a member that runs cannot log a user in.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error("this member is not serving clients yet: {0}")]
    Waits(String),
    #[error("no leader, which a login needs: make sure that most members run and reach each other")]
    NoLeader,
}

impl Obstacle {
    pub fn waiting_reason(&self) -> Option<&str> {
        if let Obstacle::Waits(reason) = self { Some(reason) } else { None }
    }
}

/// The reason why a command failed.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct Failure {
    kind: Kind,
    text: String,
    /// A request failed without a response from any member.
    no_response: bool,
    /// The connection of a request failed. Unlike `no_response`, this outlasts a new message.
    connection_failed: bool,
    /// The user lacks the permission for a request, or the login was refused.
    is_denied: bool,
    /// The same request may succeed later.
    is_temporary: bool,
    obstacle: Option<Obstacle>,
    cause: Option<Box<tenure_client::Error>>,
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Failed = 1,
    Usage = 2,
    Unreachable = 3,
    Damaged = 4,
    NotAcquired = 75,
    Lost = 76,
    NotRun = 77,
    /// The exit code of GNU timeout.
    TimedOut = 124,
    /// Exit codes of shells for commands that cannot be run and for commands that do not exist.
    NotRunnable = 126,
    NotFound = 127,
}

/// Server errors that do not say what to do, each with its remedy. The server keeps the texts of
/// etcd and grpc-go, because clients match them.
const REMEDIES: [(&str, &str); 10] = [
    (
        EtcdError::PermissionDenied.text(),
        "`tenure whoami` shows this user's permissions, and root adds one with `tenure grant USER KIND NAME`; \
         the call may also need the role root, tenure:operator or tenure:backup, or a lease or session may belong to another user",
    ),
    (EtcdError::UserEmpty.text(), "authentication is enabled: pass --user, or --cert and --key"),
    (EtcdError::RootUserMissing.text(), "create it with `tenure user add root --role root`"),
    (EtcdError::RootRoleMissing.text(), "grant it with `tenure user grant root root`"),
    (EtcdError::Compacted.text(), "the history is already compacted to that revision or a later one"),
    (EtcdError::FutureRevision.text(), "`tenure endpoint status` shows the current revision"),
    (
        EtcdError::NoSpace.text(),
        "delete keys and run `tenure compact`, or raise --quota-backend-bytes or the memory; `tenure doctor` says which is full",
    ),
    (
        EtcdError::Unhealthy.text(),
        "the change could cost the quorum; `tenure doctor` shows the members to start or remove first",
    ),
    ("unknown service etcdserverpb.", "the endpoint may be a peer port; use the member's client URL"),
    (
        "unknown service tenure.v1.",
        "the endpoint may be a peer port, or belong to etcd; use the member's client URL",
    ),
];

/// Distinguishes errors that a member returned from calls without a response.
impl From<tenure_client::Error> for Failure {
    fn from(error: tenure_client::Error) -> Failure {
        let is_temporary = error.is_temporary();
        let cause = Some(Box::new(error.clone()));
        let failure = match error {
            tenure_client::Error::Unavailable(_) | tenure_client::Error::Untrusted(_) => {
                Failure { no_response: true, connection_failed: true, ..Failure::unreachable(error) }
            }
            tenure_client::Error::Unknown(_) => {
                Failure { no_response: true, connection_failed: true, ..Failure::failed(error) }
            }
            _ if error.etcd_error() == Some(EtcdError::UserEmpty) => Failure::failed(
                "authentication is required: pass --user NAME, with the password at the prompt or in TENURE_PASSWORD, \
                     or a client certificate with --cert and --key",
            ),
            tenure_client::Error::Refused { code: tonic::Code::PermissionDenied, .. } => {
                Failure { is_denied: true, ..Failure::failed(error) }
            }
            error => Failure::failed(error),
        };
        Failure { is_temporary, cause, ..failure }
    }
}

impl From<Obstacle> for Failure {
    fn from(obstacle: Obstacle) -> Failure {
        Failure { obstacle: Some(obstacle.clone()), ..Failure::unreachable(obstacle) }
    }
}

impl Failure {
    fn new(kind: Kind, text: impl fmt::Display) -> Failure {
        Failure {
            kind,
            text: text.to_string(),
            no_response: false,
            connection_failed: false,
            is_denied: false,
            is_temporary: false,
            obstacle: None,
            cause: None,
        }
    }

    /// Returns whether a request was refused for lack of permission.
    pub fn is_denied(&self) -> bool {
        self.is_denied
    }

    pub fn obstacle(&self) -> Option<&Obstacle> {
        self.obstacle.as_ref()
    }

    /// Returns the error of the client library from which this failure was converted.
    pub fn cause(&self) -> Option<&tenure_client::Error> {
        self.cause.as_deref()
    }

    pub fn is_temporary(&self) -> bool {
        self.is_temporary
    }

    /// Returns whether another client has the lock, leadership or instance ID.
    pub fn is_not_acquired(&self) -> bool {
        matches!(self.kind, Kind::NotAcquired)
    }

    pub fn is_lost(&self) -> bool {
        matches!(self.kind, Kind::Lost)
    }

    pub fn is_unreachable(&self) -> bool {
        matches!(self.kind, Kind::Unreachable)
    }

    /// Returns whether the failed request received no response, so that the cause is unknown.
    pub fn had_no_response(&self) -> bool {
        self.no_response
    }

    /// Returns whether a connection failed, in a call of the client library or in a direct one.
    pub fn may_be_caused_by_tls(&self) -> bool {
        self.connection_failed || self.is_unreachable()
    }

    /// Returns whether a member that serves clients has responded with an error.
    pub fn is_refusal(&self) -> bool {
        !self.may_be_caused_by_tls()
    }

    /// Returns the first refusal among the failures of several endpoints, or else the first failure.
    pub fn most_telling(failures: impl IntoIterator<Item = Failure>) -> Option<Failure> {
        failures.into_iter().min_by_key(|failure| !failure.is_refusal())
    }

    /// Replaces the text and keeps the exit code.
    pub fn with_message(self, text: String) -> Failure {
        Failure { text, no_response: false, ..self }
    }

    /// Returns the note for a term that this failure of its command has ended. The message is not
    /// suitable, because it may quote the command.
    pub fn ending_note(&self) -> Option<&'static str> {
        match self.kind {
            Kind::TimedOut => Some("the command exceeded --timeout"),
            Kind::NotRunnable | Kind::NotFound => Some("the command could not be started"),
            _ => None,
        }
    }

    pub fn failed(text: impl fmt::Display) -> Failure {
        Failure::new(Kind::Failed, text)
    }

    /// Creates a failure for the status of a call that did not go through the client library.
    pub fn of_call(status: &tonic::Status, text: impl fmt::Display) -> Failure {
        // Only errors of the transport have a source.
        let connection_failed = status.source().is_some();
        let is_temporary = !connection_failed && status.code() == tonic::Code::Unavailable;
        Failure { connection_failed, is_temporary, ..Failure::failed(text) }
    }

    /// Like [`Failure::of_call`], for a login. etcd's code for a wrong password is `InvalidArgument`.
    pub fn of_login(status: &tonic::Status) -> Failure {
        let is_denied = status.code() == tonic::Code::InvalidArgument;
        Failure { is_denied, ..Failure::of_call(status, status.message()) }
    }

    /// Creates a failure with exit code 2: the arguments are invalid, and nothing was run.
    pub fn usage(text: impl fmt::Display) -> Failure {
        Failure::new(Kind::Usage, text)
    }

    /// Returns the failure for a cluster with no reachable member.
    pub fn unreachable(text: impl fmt::Display) -> Failure {
        Failure::new(Kind::Unreachable, text)
    }

    /// Creates a failure with exit code 75: the lock, leadership or instance ID was not acquired.
    pub fn not_acquired(text: impl fmt::Display) -> Failure {
        Failure::new(Kind::NotAcquired, text)
    }

    /// Creates a failure with exit code 76: the lock, leadership or registration was lost.
    pub fn lost(text: impl fmt::Display) -> Failure {
        Failure::new(Kind::Lost, text)
    }

    /// Creates a failure with exit code 124: the command ran for longer than `--timeout`.
    pub fn timed_out(text: impl fmt::Display) -> Failure {
        Failure::new(Kind::TimedOut, text)
    }

    /// Marks a failure that happened before `lock`, `sem`, `elect` or `register` started its
    /// command. The exit code tells scripts that the command was not run.
    pub fn before_command(self) -> Failure {
        match self.kind {
            Kind::Usage | Kind::NotAcquired | Kind::NotRun | Kind::NotRunnable | Kind::NotFound => self,
            Kind::Failed | Kind::Unreachable | Kind::Damaged | Kind::Lost | Kind::TimedOut => {
                Failure { kind: Kind::NotRun, ..self }
            }
        }
    }

    /// Creates a failure with exit code 126: the command's process could not be set up.
    pub fn not_runnable(text: impl fmt::Display) -> Failure {
        Failure::new(Kind::NotRunnable, text)
    }

    /// Returns the failure for an `exec` error, with the exit code that a shell would use.
    pub fn from_exec_error(program: &str, error: &std::io::Error) -> Failure {
        let missing = error.kind() == std::io::ErrorKind::NotFound;
        let kind = if missing { Kind::NotFound } else { Kind::NotRunnable };
        Failure::new(kind, format!("cannot run {program}: {error}"))
    }

    /// Returns the failure for an unusable backup, and names its path.
    pub fn from_backup_error(path: &std::path::Path, error: &backup::Error) -> Failure {
        use tenure_disk::backup::ReadError;
        let kind = match error {
            backup::Error::Read(ReadError::NotABackup | ReadError::Damaged { .. }) => Kind::Damaged,
            backup::Error::Read(ReadError::Io { .. })
            | backup::Error::Unsupported(_)
            | backup::Error::Changed => Kind::Failed,
        };
        Failure::new(kind, format!("cannot use the backup {}: {error}", path.display()))
    }

    /// Returns the failure for an input file that is damaged or has another format.
    pub fn damaged(text: impl fmt::Display) -> Failure {
        Failure::new(Kind::Damaged, text)
    }

    /// Returns the text for the user, with a remedy if it contains a server error that has none.
    pub fn message(&self) -> String {
        let unexplained = REMEDIES
            .iter()
            .find(|(symptom, _)| self.text.split_once(symptom).is_some_and(|(_, rest)| !rest.contains("; ")));
        match unexplained {
            Some((_, remedy)) => format!("{}; {remedy}", self.text),
            None => self.text.clone(),
        }
    }

    pub fn exit_code(&self) -> ExitCode {
        ExitCode::from(self.kind as u8)
    }
}

#[cfg(test)]
mod tests {
    use tonic::Status;

    use super::*;

    #[test]
    fn failed_connection_is_told_from_a_refusal_by_its_source() {
        let broken = Status::from_error(std::io::Error::other("any text").into());
        let failure = Failure::of_call(&broken, broken.message());
        assert!(!failure.with_message("another text".to_owned()).is_refusal());

        let refused = Status::invalid_argument("no user is called `transport error`");
        assert!(Failure::of_call(&refused, refused.message()).is_refusal());
    }
}
