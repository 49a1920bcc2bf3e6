//! The registry on this member, and its reconciler hooks: they record losses and end drains and
//! protections without a client's call.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::BoxFuture;
use tenure_recipes::Failure;
use tenure_recipes::registry::{
    Dependencies, KeyChange, Registry, ServiceCheck, affected as affected_services,
};
use tenure_state::Event;

use super::primitives::LocalStore;
use super::reconciler::{self, ChangedKeys, Recipe};

pub const RECIPE: Recipe = Recipe { kind: "registry", items_for_events, item_for_key, reconcile };

/// Characters for the kinds of check. An item for the reconciler is one of them, followed by the
/// service's name.
const CHECK_TAGS: [(char, ServiceCheck); 5] = [
    ('-', ServiceCheck::Emptied),
    ('+', ServiceCheck::Recovered),
    ('!', ServiceCheck::Ended),
    ('0', ServiceCheck::Standby),
    ('>', ServiceCheck::Departed),
];

/// Returns the registry on this member's store.
pub fn open(store: LocalStore) -> Registry<LocalStore> {
    let leases = store.clone();
    let clock = store.clone();
    let dependencies = Dependencies {
        lease: Arc::new(move || leases.next_lease_id()),
        unix_ms: Arc::new(move || clock.unix_ms()),
    };

    Registry::new(store, dependencies)
}

/// Returns the service checks that a revision's events call for, as items for the reconciler.
fn items_for_events(store: &LocalStore, events: &[&Event]) -> BTreeSet<String> {
    let changes = events.iter().map(|event| {
        let change = if event.record_id.tombstone { KeyChange::Deleted } else { KeyChange::Put };
        (&event.key[..], change)
    });

    // A lookup in the local index rules out checks that would find nothing to do. If the lookup is
    // inconclusive, the check runs.
    let may_apply = |service: &str, check: ServiceCheck| match check.needs(service) {
        Some((prefix, must_exist)) => store.prefix_exists(&prefix).is_none_or(|exists| exists == must_exist),
        None => true,
    };

    let mut items = BTreeSet::new();
    for (service, checks) in affected_services(changes) {
        let due_checks =
            CHECK_TAGS.iter().filter(|(_, check)| checks.contains(check) && may_apply(&service, *check));
        items.extend(due_checks.map(|(tag, _)| format!("{tag}{service}")));
    }
    items
}

/// Returns the work item for a full check (tag `!`) of the service that `key` belongs to.
fn item_for_key(key: &[u8]) -> Option<String> {
    reconciler::parse_name(key).map(|service| format!("!{service}"))
}

/// Runs the check that an item encodes; see [`CHECK_TAGS`].
fn reconcile(store: LocalStore, item: String, keys: ChangedKeys) -> BoxFuture<'static, Result<(), Failure>> {
    Box::pin(async move {
        // An item is the tag of a check, followed by the service's name.
        let mut chars = item.chars();
        let first_char = chars.next();
        let check = CHECK_TAGS
            .iter()
            .find(|(tag, _)| Some(*tag) == first_char)
            .map_or(ServiceCheck::Ended, |(_, check)| *check);

        match (check, keys) {
            (ServiceCheck::Ended, Some(keys)) => open(store).reconcile_after(chars.as_str(), &keys).await,
            _ => open(store).run_check(chars.as_str(), check).await,
        }
    })
}
