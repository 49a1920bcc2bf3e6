//! Reports Patroni's `sync` keys that a recovery has kept, until Patroni writes them again.

use tenure_data::recovery::SyncKey;
use tenure_problems::{Code, Problem};
use tenure_proto::internal::Timeline;

use crate::node::View;

/// Returns a problem for each key of `timeline` that has not been written since the recovery.
pub fn problems(view: &View, timeline: &Timeline) -> Vec<Problem> {
    let machine = view.machine();
    let is_outdated = |key: &[u8]| {
        let newest = machine.index().get(key).and_then(|history| history.live());
        newest.is_some_and(|newest| newest.main <= timeline.revision)
    };

    let to_problem = |key: SyncKey| {
        let (path, is_v2) = key.path();
        let api = if is_v2 { "v2 " } else { "" };
        let predicate = format!(
            "has Patroni's {api}key {path:?} from before its recovery, which may name a node that lacks commits"
        );
        Problem::new(Code::OutdatedSyncKey, "", predicate)
    };
    timeline.sync_keys.iter().filter(|key| is_outdated(key)).cloned().map(SyncKey).map(to_problem).collect()
}
