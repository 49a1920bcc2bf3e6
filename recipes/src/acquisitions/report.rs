//! Builds a session's report, and follows the notices that call for a new one.

use std::collections::BTreeMap;
use std::pin::pin;

use futures::future::select;
use tenure_proto::etcdserverpb::RangeRequest;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1::acquisition::State;
use tenure_proto::tenure::v1::{Acquisition, RevocationRecord, SessionReport};

use super::inventory::{Inventory, Item, LeaseKeys, Role};
use crate::numbers::{SessionId, Token};
use crate::primitives::{Changes, Failure, Primitives};
use crate::reads::decode;
use crate::tracking::{self, revocation};
use crate::{election, guard, session};

const ATTEMPTS_MAX: usize = 8;

/// Returns a session's report, or `None` if the session has ended. Linearizable.
pub async fn report<P: LeaseKeys>(
    primitives: &P,
    session: SessionId,
) -> Result<Option<SessionReport>, Failure> {
    report_with_guards(primitives, session, i64::MAX).await
}

/// Returns a report in which the grants after the revision `guards_after` have their guards.
async fn report_with_guards<P: LeaseKeys>(
    primitives: &P,
    session: SessionId,
    guards_after: i64,
) -> Result<Option<SessionReport>, Failure> {
    for _ in 0..ATTEMPTS_MAX {
        match read(primitives, session, guards_after).await {
            // The inventory's revision was compacted before the remaining keys were read.
            Err(Failure::Compacted { .. }) => {}
            result => return result,
        }
    }
    Err(Failure::contended(format!(
        "compactions interrupted the acquisition report of session {session}; retry"
    )))
}

/// Makes one attempt to build the report, reading all keys at the inventory's revision.
async fn read<P: LeaseKeys>(
    primitives: &P,
    session: SessionId,
    guards_after: i64,
) -> Result<Option<SessionReport>, Failure> {
    let all_ids = None;
    let inventory = Inventory::read(primitives, session, all_ids).await?;
    let Some(Inventory { mut items, revision }) = inventory else { return Ok(None) };

    let mut acquisitions = BTreeMap::new();
    items.sort_by_key(|item| item.acquisition_id);
    for items in items.chunk_by(|a, b| a.acquisition_id == b.acquisition_id) {
        let mut acquisition = describe(items);
        if let [item] = items
            && item.created > guards_after
            && acquisition.state() == State::Granted
        {
            acquisition.guard = Some(guard::of(&item.key, Token(item.created)));
            acquisition.epoch = election::epoch_of(&item.name, &item.key).unwrap_or_default().0;
        }

        // A leader's entry also carries the election's pending handover request.
        if let [Item { role: Role::Leader, name, .. }] = items {
            let handover = read_at(primitives, (election::handover_key(name), Vec::new()), revision).await?;
            acquisition.handover = handover.first().and_then(|kv| decode(kv).ok());
        }
        acquisitions.insert(acquisition.id, acquisition);
    }

    // A revoked acquisition is reported as revoked even if some of its keys still exist.
    let revocations = read_at(primitives, revocation::range(session), revision).await?;
    for kv in revocations {
        // A damaged record must not fail the renewal. Its grant is missing, and so counts as lost.
        let Ok(RevocationRecord { acquisition_id: id, revocation, .. }) = decode(&kv) else { continue };
        let token = revocation.as_ref().map_or(0, |revocation| revocation.token);
        let state = State::Revoked.into();
        acquisitions.insert(id, Acquisition { id, state, token, revocation, ..Acquisition::default() });
    }

    // A report cannot name the grants without an id.
    acquisitions.remove(&0);
    Ok(Some(SessionReport { revision, acquisitions: acquisitions.into_values().collect() }))
}

/// Builds the report entry of one acquisition. `items` has one element per lock or election.
fn describe(items: &[Item]) -> Acquisition {
    let mut acquisition = Acquisition::default();
    for item in items {
        let state = match &item.role {
            Role::Waiter { .. } => State::Waiting,
            // An acquisition that has lost one of its locks counts as revoked.
            Role::Holder(_, holding) if items.len() < holding.lock_count as usize => State::Revoked,
            Role::Holder(..) | Role::Leader => State::Granted,
        };
        acquisition.id = item.acquisition_id;
        acquisition.set_state(state);
        acquisition.question = item.question.as_deref().cloned();

        if state != State::Waiting {
            acquisition.token = acquisition.token.max(item.created);
        }
        if let Role::Holder(_, holding) = &item.role
            && acquisition.release_requested.is_none()
        {
            acquisition.release_requested.clone_from(&holding.release_requested);
        }
    }
    acquisition
}

/// Reads a range at a revision that this member has already applied.
async fn read_at<P: Primitives>(
    primitives: &P,
    (key, range_end): (Vec<u8>, Vec<u8>),
    revision: i64,
) -> Result<Vec<KeyValue>, Failure> {
    let range = RangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        revision,
        serializable: true,
        ..RangeRequest::default()
    };
    Ok(primitives.range(range).await?.kvs)
}

/// The reports of a session that is being followed.
pub struct Reports<P: Primitives> {
    primitives: P,
    session: SessionId,
    /// Watches of the notice key and of the session's record. `None` while a report is due.
    watches: Option<(P::Changes, P::Changes)>,
    /// The revision of the previous report.
    reported: Option<i64>,
}

/// Follows a session's reports. The watches start with the first [`Reports::read`].
pub fn follow<P: LeaseKeys>(primitives: &P, session: SessionId) -> Reports<P> {
    Reports { primitives: primitives.clone(), session, watches: None, reported: None }
}

impl<P: LeaseKeys> Reports<P> {
    /// Waits until a new report should be read. Returns immediately before the first read.
    /// Cancel-safe.
    pub async fn changed(&mut self) -> Result<(), Failure> {
        let Some((notices, record)) = &mut self.watches else { return Ok(()) };
        let change = select(pin!(notices.next()), pin!(record.next())).await.factor_first().0;

        self.watches = None;
        match change {
            // A compaction may have hidden a notice, so it also makes a report due.
            Ok(_) | Err(Failure::Compacted { .. }) => Ok(()),
            Err(failure) => Err(failure),
        }
    }

    /// Reads the session's current report and starts watching for later changes. Returns `None` if
    /// the session has ended.
    pub async fn read(&mut self) -> Result<Option<SessionReport>, Failure> {
        let Reports { primitives, session, watches, reported } = self;
        let report = report_with_guards(primitives, *session, reported.unwrap_or(i64::MAX)).await?;
        let Some(report) = report else { return Ok(None) };
        *reported = Some(report.revision);

        let from = report.revision + 1;
        let notices = primitives.watch(tracking::notice_key(*session), Vec::new(), from).await?;
        let record = primitives.watch(session::session_key(*session), Vec::new(), from).await?;
        *watches = Some((notices, record));
        Ok(Some(report))
    }
}
