//! The states of a session, and the reasons for its loss.

/// The state of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// The session is alive, and everything it holds is held.
    Held,
    /// A renewal is overdue. Everything the session holds is still held. The state may return to
    /// `Held`, or become `Lost` soon.
    Doubtful,
    /// Nothing that the session held may be relied on any more. This state is final.
    Lost(Loss),
}

/// The reason why a session is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Loss {
    /// No renewal was confirmed in time. The server has ended the session or will end it.
    #[error("no renewal was confirmed in time")]
    NotRenewed,
    /// The server reported that the session no longer exists, or a recovery has replaced its cluster.
    #[error("the server ended the session")]
    Ended,
    /// This client closed the session.
    #[error("the session was closed")]
    Closed,
}
