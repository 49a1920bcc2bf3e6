//! Finds the elections whose replicas may refuse the recovered epochs. A replica that has seen a later
//! term declines to lead or follow an earlier one, until an operator skips the lost epochs.

use prost::Message;
use tenure_proto::tenure::v1::ElectionPolicy;
use tenure_recipes::ROOT;
use tenure_state::{Interval, Machine, Records};

use super::holders::NAMED_MAX;
use crate::load;

/// Returns the warning about the elections with a quorum, if there are any.
pub(super) fn warning(machine: &Machine, records: &dyn Records) -> Option<String> {
    let name_if_replicated = |key: &[u8]| {
        let policy = ElectionPolicy::decode(&load::value(machine, records, key).ok()??[..]).ok()?;
        ROOT.segments(key)?.pop().filter(|_| policy.quorum() > 0)
    };

    let (from, to) = ROOT.below(&["elections"]);
    let policies = Interval::new(&from, &to);
    let names: Vec<String> =
        machine.index().range(&policies).filter_map(|(key, _)| name_if_replicated(key)).collect();
    let more = if names.len() > NAMED_MAX { " and others" } else { "" };
    (!names.is_empty()).then(|| {
        format!(
            "the epochs of the replicated elections {}{more} may have gone back, and their replicas then stop. Once the \
             cluster serves, run the `tenure policy election NAME --after-epoch N` that `tenure doctor` gives; see \"When \
             epochs go back\" in docs/guides/elect-a-primary.md",
            names[..names.len().min(NAMED_MAX)].join(", ")
        )
    })
}
