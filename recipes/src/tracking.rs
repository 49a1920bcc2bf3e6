//! The parts of tracked acquisitions that locks and elections share: ids that are used once, notices
//! to a session's owner, and revocations. docs/internals/holder-protocol.md explains the protocol.

pub mod revocation;
pub(crate) mod slot;

use crate::key::ROOT;
use crate::numbers::SessionId;
use crate::step::Step;

const NOTICE: &str = "notice";

/// Returns the key that is written whenever a session's owner should read a new report.
pub fn notice_key(session: SessionId) -> Vec<u8> {
    ROOT.key(&[NOTICE, session.segment().as_str()])
}

/// Adds a write of the session's notice key to `step`, to wake the streams that follow the session.
/// The transaction fails if the session has ended.
pub(crate) fn notify(step: &mut Step, session: SessionId) {
    step.touch(notice_key(session), session.lease());
}
