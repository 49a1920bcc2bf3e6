//! Finds Patroni's `sync` keys in recovered data. In `synchronous_mode`, Patroni promotes only a node
//! that this key names, and an outdated key can name one that lacks commits. A recovery keeps the key,
//! because without it Patroni could promote any node.

use bytes::Bytes;
use tenure_state::{Interval, Machine, Records};

use crate::load;

/// Maximum number of keys that a timeline lists.
const KEYS_MAX: usize = 256;
const V2_NODES: &str = "/_tenure/v2/keys";

/// The stored key of a Patroni cluster's synchronous nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyncKey(pub Bytes);

impl SyncKey {
    /// Returns the keys that name a leader, and lie beside the key `initialize` of a Patroni cluster.
    pub(super) fn find(machine: &Machine, records: &dyn Records) -> Vec<SyncKey> {
        let is_of_patroni = |key: &[u8]| {
            // The key of a v2 node ends with a slash, and its value follows a line of the server's own.
            let (scope, end) = match key.strip_suffix(b"/sync/") {
                Some(scope) if scope.starts_with(V2_NODES.as_bytes()) => (scope, "/"),
                _ => (key.strip_suffix(b"/sync")?, ""),
            };
            load::value(machine, records, &[scope, b"/initialize", end.as_bytes()].concat()).ok()??;

            let value = load::value(machine, records, key).ok()??;
            let json =
                if end.is_empty() { &value[..] } else { value.splitn(2, |byte| *byte == b'\n').nth(1)? };
            serde_json::from_slice::<serde_json::Value>(json).ok()?["leader"].is_string().then_some(())
        };

        let all = Interval::new(&[0], &[0]);
        let keys = machine.index().range(&all).map(|(key, _)| key);
        keys.filter(|key| is_of_patroni(key).is_some())
            .take(KEYS_MAX)
            .map(|key| SyncKey(key.to_vec().into()))
            .collect()
    }

    /// Returns the key as Patroni knows it, and whether that uses the v2 API.
    pub fn path(&self) -> (String, bool) {
        let key = String::from_utf8_lossy(&self.0);
        key.strip_circumfix(V2_NODES, '/')
            .map_or_else(|| (key.to_string(), false), |path| (path.to_owned(), true))
    }

    pub(super) fn warning(&self) -> String {
        let (path, is_v2) = self.path();
        let command = if is_v2 { "ETCDCTL_API=2 etcdctl rm" } else { "tenure del" };
        format!(
            "Patroni's key {path:?} may name a node that lacks commits. If the primary may have changed since, stop \
             Patroni on all nodes but the latest primary before you start the members, and then delete the key with \
             `{command}`; see \"After a restore\" in docs/guides/patroni.md"
        )
    }
}
