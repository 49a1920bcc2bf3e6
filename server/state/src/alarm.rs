//! Alarms: conditions of a single member that make the whole cluster refuse some requests.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::{AlarmMember, AlarmType, TxnRequest};
use tenure_proto::internal::command::Operation;

use crate::change::{Effect, Write};
use crate::outcome::Refusal;
use crate::stored;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Alarms {
    /// Pairs of alarm type and member id.
    raised: BTreeSet<(i32, u64)>,
}

/// The alarms for the response, with the effects and writes of the change.
type Outcome = (Vec<AlarmMember>, Vec<Effect>, Vec<Write>);

impl Alarms {
    /// Returns the raised alarms of `member` (0 for any) and of kind `alarm` (`None` for any).
    pub fn list(&self, member: u64, alarm: AlarmType) -> Vec<AlarmMember> {
        let matches = |&&(kind, id): &&(i32, u64)| {
            (member == 0 || id == member) && (alarm == AlarmType::None || kind == alarm as i32)
        };

        self.raised
            .iter()
            .filter(matches)
            .map(|&(alarm, member_id)| AlarmMember { member_id, alarm })
            .collect()
    }

    pub fn is_raised(&self, alarm: AlarmType) -> bool {
        self.raised.iter().any(|&(kind, _)| kind == alarm as i32)
    }

    /// Checks whether the raised alarms allow an operation.
    ///
    /// `CORRUPT` rejects every operation on keys or leases. `NOSPACE` rejects operations that grow
    /// the store, unless `is_exempt` is set (for example, to hand over a released lock).
    pub(crate) fn check(&self, operation: &Operation, is_exempt: bool) -> Result<(), Refusal> {
        if self.raised.is_empty() {
            return Ok(());
        }

        let accesses_data = match operation {
            Operation::Put(_)
            | Operation::Txn(_)
            | Operation::LeaseGrant(_)
            | Operation::DeleteRange(_)
            | Operation::Compact(_)
            | Operation::CompactInternal(_)
            | Operation::AutoCompact(_)
            | Operation::LeaseRevoke(_)
            | Operation::LeaseExpire(_) => true,
            Operation::LeaseCheckpoint(_)
            | Operation::Alarm(_)
            | Operation::MemberPublish(_)
            | Operation::RevisionRaise(_)
            | Operation::RevisionAges(_)
            | Operation::RecordEvents(_)
            | Operation::LevelRaise(_)
            | Operation::AuthChange(_) => false,
        };
        let grows = match operation {
            Operation::Put(_) | Operation::LeaseGrant(_) => true,
            Operation::Txn(txn) => has_put(txn),
            _ => false,
        };

        if accesses_data && self.is_raised(AlarmType::Corrupt) {
            return Err(Refusal::Corrupt);
        }
        if grows && !is_exempt && self.is_raised(AlarmType::Nospace) {
            return Err(Refusal::NoSpace);
        }
        Ok(())
    }

    /// Raises an alarm. The response lists the alarm even if it was already raised. Does nothing
    /// for `AlarmType::None`.
    pub(crate) fn raise(&mut self, member: u64, alarm: AlarmType) -> Outcome {
        if alarm == AlarmType::None {
            return Outcome::default();
        }

        let raised = AlarmMember { member_id: member, alarm: alarm as i32 };
        let is_new = self.raised.insert((alarm as i32, member));
        if !is_new {
            return (vec![raised], Vec::new(), Vec::new());
        }

        let key = stored::alarm_key(member, alarm as i32);
        let write = Write::Meta { key, value: Some(Bytes::from(raised.encode_to_vec())) };
        (vec![raised], vec![Effect::AlarmRaised(raised)], vec![write])
    }

    /// Clears the alarms that [`Alarms::list`] selects, and returns them.
    pub(crate) fn clear(&mut self, member: u64, alarm: AlarmType) -> Outcome {
        let cleared = self.list(member, alarm);

        let mut effects = Vec::new();
        let mut writes = Vec::new();
        for alarm in &cleared {
            self.raised.remove(&(alarm.alarm, alarm.member_id));
            effects.push(Effect::AlarmCleared(*alarm));
            writes.push(Write::Meta { key: stored::alarm_key(alarm.member_id, alarm.alarm), value: None });
        }
        (cleared, effects, writes)
    }

    pub(crate) fn restore(&mut self, alarm: AlarmMember) {
        self.raised.insert((alarm.alarm, alarm.member_id));
    }
}

fn has_put(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
        Some(Request::RequestPut(_)) => true,
        Some(Request::RequestTxn(nested)) => has_put(nested),
        _ => false,
    })
}
