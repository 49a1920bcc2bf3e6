//! The types of the values below `/_tenure/`, as docs/reference/key-layout.md lists them.

use tenure_recipes::layout::{ElectionKey, InstanceKey, InternalKey, LockKey, RegistryKey, ServiceKey};

/// Returns the name of the message type stored under a reserved key. Returns `None` for other keys,
/// and for reserved keys whose value is not a message.
pub fn type_of(key: &[u8]) -> Option<&'static str> {
    Some(match InternalKey::parse(key)? {
        InternalKey::Session | InternalKey::Opened => "tenure.v1.Session",
        InternalKey::Ended => "tenure.v1.Ended",
        InternalKey::Revocation => "tenure.v1.RevocationRecord",
        InternalKey::Lock(_, role) => match role {
            LockKey::Revoked(_) => "tenure.v1.LockHolder",
            LockKey::State => "tenure.v1.LockRecord",
            LockKey::Holder { .. } => "tenure.v1.LockHolding",
            LockKey::Mark(_) => "tenure.v1.LockMark",
            LockKey::Delay => "tenure.v1.LockDelayMark",
            LockKey::Queued { .. } => "tenure.v1.LockQueued",
            LockKey::Place(_) => "tenure.v1.LockPlace",
            LockKey::Broken(_) => "tenure.v1.LockBroken",
            LockKey::Policy => "tenure.v1.LockPolicy",
        },
        InternalKey::ElectionPolicy(_) => "tenure.v1.ElectionPolicy",
        InternalKey::Election(_, role) => match role {
            ElectionKey::Candidate { .. } | ElectionKey::Leader(_) => "tenure.v1.Candidate",
            ElectionKey::LatestTerm | ElectionKey::PastTerm(_) | ElectionKey::Deposed => {
                "tenure.v1.ElectionTerm"
            }
            ElectionKey::Handover => "tenure.v1.Handover",
            ElectionKey::Transfer(_) => "tenure.v1.EndedTransfer",
            ElectionKey::Timer(_) | ElectionKey::Settling => return None,
        },
        InternalKey::ServicePolicy(_) => "tenure.v1.ServicePolicy",
        InternalKey::HostDrain => "tenure.v1.HostDrain",
        InternalKey::FormerService(_) | InternalKey::Stop(_) => return None,
        InternalKey::JobSchedule(_) => "tenure.v1.JobScheduleRecord",
        InternalKey::JobRunner(_) => "tenure.v1.JobRunner",
        InternalKey::Losses(_) => "tenure.v1.ServiceLosses",
        InternalKey::Departure(..) => "tenure.v1.InstanceRecord",
        InternalKey::Registry(role) => match role {
            RegistryKey::Instance { kind: InstanceKey::Instance, .. } => "tenure.v1.InstanceRecord",
            RegistryKey::Instance { kind: InstanceKey::Tombstone, .. } => "tenure.v1.Tombstone",
            RegistryKey::Instance { kind: InstanceKey::Overrides, .. } => "tenure.v1.InstanceOverrides",
            RegistryKey::Service { kind: ServiceKey::Protection, .. } => "tenure.v1.Protection",
            _ => return None,
        },
    })
}

#[cfg(test)]
mod tests {
    use prost_reflect::DescriptorPool;

    use super::*;

    #[test]
    fn value_types_match_the_documented_key_layout() {
        let page = include_str!("../../../docs/reference/key-layout.md");
        let pool = DescriptorPool::decode(tenure_proto::DESCRIPTORS).expect("embedded descriptors are valid");

        let mut parent = String::new();
        let mut checked = 0;
        for row in page.lines() {
            if let Some((_, rest)) = row.split_once("All below `") {
                parent = rest.split('`').next().unwrap_or_default().to_owned();
            }

            // Check each table row whose value column names a message type.
            let cells: Vec<&str> = row.split('|').map(|cell| cell.trim().trim_matches('`')).collect();
            let [_, key, value, _, _, ..] = cells[..] else { continue };
            let Some(message) = pool.get_message_by_name(&format!("tenure.v1.{value}")) else { continue };

            let key = match key.strip_prefix(".../") {
                Some(rest) => format!("/_tenure/registry/<service>/{rest}"),
                None if key.starts_with("/_tenure/") => key.to_owned(),
                None => format!("{parent}{key}"),
            };
            let key = key.replace("<session>", "1").replace("<epoch>", "1");
            assert_eq!(type_of(key.as_bytes()), Some(message.full_name()), "{key}");
            checked += 1;
        }

        assert!(checked >= 20, "only {checked} rows were found");
        assert_eq!(type_of(b"/registry/pods/a"), None);
    }
}
