//! Takes away what a session's owner may no longer have, and leaves the rest of the session alone.

use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::revocation::Cause;
use tenure_proto::tenure::v1::{DeposeRequest, LockQueued};

use crate::election::Elections;
use crate::key::ROOT;
use crate::layout::{ElectionKey, InstanceKey, InternalKey, RegistryKey};
use crate::lock::keys::{Part, part};
use crate::lock::{self, BreakRequest, QueuePlace};
use crate::numbers::{SessionId, Token};
use crate::primitives::Primitives;
use crate::reads::{Freshness, Reads, decode};
use crate::refusal::Error;
use crate::step::Step;
use crate::tracking::{self, revocation};

/// The reason that a revoked holder is given.
const REASON: &str = "the session's user no longer has the permission";

/// Ends what these keys of a session stand for. A grant is revoked as if by an operator, a waiter
/// leaves its queues, and an instance falls silent. A waiter that was granted its lock in the
/// meantime needs another call.
///
/// A key that fails does not keep the others from being handled. The last error is returned.
pub async fn forfeit<P: Primitives>(
    primitives: &P,
    session: SessionId,
    keys: Vec<Vec<u8>>,
    unix_ms: i64,
) -> Result<(), Error> {
    let call = Call { primitives, session, unix_ms };
    let mut result = Ok(());
    for key in keys {
        result = call.forfeit(key).await.and(result);
    }

    revocation::start_timers(primitives, session).await?;
    result
}

struct Call<'a, P> {
    primitives: &'a P,
    session: SessionId,
    unix_ms: i64,
}

impl<P: Primitives> Call<'_, P> {
    async fn forfeit(&self, key: Vec<u8>) -> Result<(), Error> {
        let Call { primitives, session, unix_ms } = *self;
        let mut found = Reads::default().key(key).run(primitives, Freshness::Linearizable).await?;
        let Some(kv) = found.take_one().filter(|kv| kv.lease == session.lease()) else { return Ok(()) };

        match part(&kv.key) {
            Some((name, Part::Holder { owner, .. })) => {
                let request = BreakRequest { reason: REASON.to_owned(), unix_ms, ..BreakRequest::default() };
                lock::revoke_untimed(primitives, &name, Token::of(&kv), &owner, &request, Cause::Broken)
                    .await?;
            }
            Some((_, Part::Queued { number, owner })) => {
                let LockQueued { locks, .. } = decode(&kv)?;
                let waiter = QueuePlace { owner, locks, number, revision: found.revision };
                lock::abandon(primitives, &waiter, unix_ms).await?;
            }
            Some((_, Part::Broken(_))) => self.delete(&kv).await?,
            // A waiter's position goes with its queue entry.
            Some(_) => {}
            None => self.forfeit_other(&kv).await?,
        }
        Ok(())
    }

    /// Handles a key that is not a lock's.
    async fn forfeit_other(&self, kv: &KeyValue) -> Result<(), Error> {
        if !kv.key.starts_with(ROOT.as_bytes()) {
            return self.delete(kv).await;
        }

        match InternalKey::parse(&kv.key) {
            Some(InternalKey::Election(name, ElectionKey::Leader(_))) => {
                let request = DeposeRequest {
                    name,
                    token: kv.create_revision,
                    note: REASON.to_owned(),
                    ..DeposeRequest::default()
                };
                Elections::new(self.primitives.clone()).depose(&request).await.map(drop)
            }
            Some(
                InternalKey::Election(_, ElectionKey::Candidate { .. } | ElectionKey::Deposed)
                | InternalKey::Registry(RegistryKey::Instance { kind: InstanceKey::Alive, .. }),
            ) => self.delete(kv).await,
            _ => Ok(()),
        }
    }

    /// Deletes a key as the session's end would, unless it has changed, and notifies the session.
    async fn delete(&self, kv: &KeyValue) -> Result<(), Error> {
        let mut step = Step::default();
        step.require_unchanged(kv.key.to_vec(), kv.mod_revision);
        step.delete(kv.key.to_vec());
        tracking::notify(&mut step, self.session);

        step.run(self.primitives).await?;
        Ok(())
    }
}
