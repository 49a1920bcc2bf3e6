//! Deliberate bugs, which show that the simulator's invariants would find real ones. Only the
//! simulator selects one. Builds without debug assertions contain none of them.

use std::cell::Cell;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// The successor of a deposed leader does not wait for it to stop.
    NoBarrier,
    /// A renewal succeeds although it cannot tell of a revocation.
    SilentRenewal,
    /// Shared waiters are admitted in one revision, and so get the same token.
    EqualTokens,
    /// A guard also holds if its key is gone.
    LaxGuard,
    /// A waiter's position is the revision of the lock's record, not that of its arrival.
    StalePosition,
    /// The last eligible candidate is elected.
    WorstCandidate,
    /// A slot is not checked again under the lock.
    UncheckedSlot,
    /// The history's cursor passes changes that were not recorded.
    EarlyCursor,
    /// A lock is not reconciled after its holder has expired.
    ForgottenLock,
    /// An election is not reconciled after its leader has expired.
    ForgottenElection,
    /// Silent instances are not marked as lost.
    ForgottenInstance,
    /// The slots of acquisition ids outlast their session.
    LeakedSlot,
    /// The expiry of the last leader is not a problem.
    HiddenVacancy,
    /// A new term forgets the failures of earlier ones.
    ForgottenFailures,
    /// A final rank from an earlier vacancy counts towards a quorum.
    OldReport,
    /// Priority outranks the final ranks.
    PriorityFirst,
    /// Two candidates with one id count twice towards a quorum.
    DoubleReport,
    /// Candidates outside the list of replicas count, as with a quorum alone.
    AnyReplica,
    /// A transfer takes every candidate that stands for one that has answered.
    UnaskedCandidates,
    /// Members open their connections to each other only at the first use.
    LateConnections,
    /// Members send the secret of the peer port only once they have applied its key.
    UnappliedSecret,
}

thread_local! {
    static SELECTED: Cell<Option<Bug>> = const { Cell::new(None) };
}

/// Selects a bug for the current thread.
pub fn select(bug: Bug) {
    SELECTED.set(Some(bug));
}

#[inline]
pub fn is(bug: Bug) -> bool {
    cfg!(debug_assertions) && SELECTED.get() == Some(bug)
}
