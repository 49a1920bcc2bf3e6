//! The types of the values below `/_tenure/`, as docs/key-layout.md lists them.

use tenure_recipes::Root;

/// Returns the name of the message type stored under a reserved key. Returns `None` for other keys,
/// and for reserved keys whose value is not a message.
pub fn type_of(key: &[u8]) -> Option<&'static str> {
    let segments = Root::server().segments(key)?;
    let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
    Some(match segments[..] {
        ["session" | "opened", _] => "tenure.v1.Session",
        ["ended", _] => "tenure.v1.Ended",
        ["revoked", ..] => "tenure.v1.RevocationRecord",
        ["lock", _, "revoked", ..] => "tenure.v1.LockHolder",
        ["lock", _, "state"] => "tenure.v1.LockRecord",
        ["lock", _, "holder" | "upgraded", ..] => "tenure.v1.LockHolding",
        ["lock", _, "mark", ..] | ["lock", _, "delay"] => "tenure.v1.LockMark",
        ["lock", _, "queue", ..] => "tenure.v1.LockQueued",
        ["lock", _, "place", ..] => "tenure.v1.LockPlace",
        ["lock", _, "ended", ..] => "tenure.v1.LockBroken",
        ["lock", _, "policy"] => "tenure.v1.LockPolicy",
        ["elections", _] => "tenure.v1.ElectionPolicy",
        ["election", _, "candidate", ..] | ["election", _, "term", "leader", _] => "tenure.v1.Candidate",
        ["election", _, "term", "now"] | ["election", _, "term", "past", _] => "tenure.v1.ElectionTerm",
        ["election", _, "deposed", ..] => "tenure.v1.ElectionTerm",
        ["election", _, "handover"] => "tenure.v1.Handover",
        ["election", _, "transfer", _] => "tenure.v1.EndedTransfer",
        ["services", _] => "tenure.v1.ServicePolicy",
        ["hosts", ..] => "tenure.v1.HostDrain",
        ["losses", _] => "tenure.v1.ServiceLosses",
        ["registry", _, "instance", _] => "tenure.v1.InstanceRecord",
        ["registry", _, "tombstone", _] => "tenure.v1.Tombstone",
        ["registry", _, "overrides", _] => "tenure.v1.InstanceOverrides",
        ["registry", _, "protection"] => "tenure.v1.Protection",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use prost_reflect::DescriptorPool;

    use super::*;

    #[test]
    fn value_types_match_the_documented_key_layout() {
        let page = include_str!("../../../docs/key-layout.md");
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
            assert_eq!(type_of(key.as_bytes()), Some(message.full_name()), "{key}");
            checked += 1;
        }

        assert!(checked >= 20, "only {checked} rows were found");
        assert_eq!(type_of(b"/registry/pods/a"), None);
    }
}
