//! The state of one grant, which its session updates and all its handles read.

use tenure_proto::tenure::v1::acquisition::State;
use tenure_proto::tenure::v1::lock_event::ReleaseRequested;
use tenure_proto::tenure::v1::revocation::Cause;
use tenure_proto::tenure::v1::{Acquisition, Handover, Revocation};
use tokio::sync::watch;

use crate::connection::clock::Moment;

/// A lock, permits or a term. Clones share the state.
#[derive(Clone)]
pub(crate) struct Grant(watch::Sender<Status>);

#[derive(Default)]
pub(crate) struct Status {
    pub token: i64,
    /// An upgrade was sent. A delayed copy may take effect at any time, so this is never cleared.
    pub upgrade_sent: bool,
    pub release_requested: Option<ReleaseRequested>,
    pub handover: Option<Handover>,
    /// The leader's code has waited for a handover, and so reacts to one itself.
    pub hears_handovers: bool,
    /// Why the leader's code must stop although its term is valid. Never cleared.
    pub stop_request: Option<String>,
    /// The leader's code is stopping for a reason of its own.
    pub is_stopping: bool,
    /// The note of a term whose work has failed.
    pub failure: Option<String>,
    /// Never cleared.
    pub end: Option<End>,
    /// The grant's name, while code that the library does not run may work under it.
    pub handle: Option<String>,
    /// Keeps a shutdown in its grace period.
    pub grace: Option<watch::Receiver<()>>,
}

#[derive(Clone)]
pub(crate) struct End {
    pub reason: String,
    /// Time by which the work must have stopped.
    pub limit: Moment,
}

impl Grant {
    pub fn new(token: i64) -> Grant {
        Grant(watch::Sender::new(Status { token, ..Status::default() }))
    }

    pub fn read<T>(&self, read: impl FnOnce(&Status) -> T) -> T {
        read(&self.0.borrow())
    }

    pub fn update(&self, update: impl FnOnce(&mut Status)) {
        self.0.send_modify(update);
    }

    /// Calls `read` now and after each status change, until it returns `Some`.
    pub async fn wait_for<T>(&self, read: impl Fn(&Status) -> Option<T>) -> T {
        let mut changes = self.0.subscribe();
        loop {
            if let Some(value) = self.read(&read) {
                return value;
            }
            // Cannot fail: `self` is a sender.
            let _ = changes.changed().await;
        }
    }

    pub fn has_ended(&self) -> bool {
        self.read(|status| status.end.is_some())
    }

    /// Marks the grant as ended; the holder's work must stop by `limit`. Repeated calls keep the
    /// first reason and the earliest limit.
    pub fn end(&self, reason: &str, limit: Moment) {
        self.update(|status| {
            let end = status.end.get_or_insert_with(|| End { reason: reason.to_owned(), limit });
            end.limit = end.limit.min(limit);
            status.grace = None;
        });
    }

    /// Checks the grant against its `entry` in the session report taken at `revision`. If the grant
    /// is still held, copies any pending release or handover request. Otherwise ends the grant,
    /// giving the holder until `limit` to stop.
    pub fn verify(&self, revision: i64, entry: Option<&Acquisition>, limit: Moment) {
        let (token, upgrade_sent) = self.read(|status| (status.token, status.upgrade_sent));

        // The token is the revision at which the grant was made, so older reports cannot list it.
        if token > revision {
            return;
        }

        // An upgrade raises the token, and the report may arrive before the upgrade's response.
        let is_ours = |reported: i64| reported == token || (upgrade_sent && reported > token);
        match entry {
            Some(entry) if entry.state() == State::Granted && is_ours(entry.token) => self.update(|status| {
                status.release_requested.clone_from(&entry.release_requested);
                status.handover.clone_from(&entry.handover);
            }),
            Some(Acquisition { revocation: Some(revocation), .. }) => {
                self.end(&describe_revocation(revocation), limit)
            }
            _ => self.end("the server ended the grant", limit),
        }
    }
}

/// Returns the text of the error that the holder of a revoked grant receives.
fn describe_revocation(revocation: &Revocation) -> String {
    let event = match revocation.cause() {
        Cause::Broken => "the lock was broken",
        Cause::Deposed => "the term ended: deposed",
        Cause::Killed => "the session was killed",
        Cause::Unspecified => "the grant was revoked",
    };
    with_attribution(event, &revocation.by, &revocation.reason)
}

/// Appends the operator's name and reason, where given, to the description of an event.
pub(crate) fn with_attribution(event: &str, by: &str, reason: &str) -> String {
    let by = if by.is_empty() { String::new() } else { format!(" by {by}") };
    let reason = if reason.is_empty() { String::new() } else { format!(": {reason}") };
    format!("{event}{by}{reason}")
}
