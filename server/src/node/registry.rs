//! The registry on this member, and its reconciler hooks: they record losses and end drains and
//! protections without a client's call.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::BoxFuture;
use tenure_recipes::registry::{
    Dependencies, KeyChange, Registry, ServiceCheck, affected as concerned_services,
};
use tenure_recipes::{Failure, Root};
use tenure_state::Event;

use super::primitives::LocalStore;
use super::reconciler::{self, Recipe};

pub const RECIPE: Recipe = Recipe { kind: "registry", affected, item_of: existing, reconcile };

/// Characters for the kinds of check. An item for the reconciler is one of them, followed by the
/// service's name.
const LOOKS: [(char, ServiceCheck); 3] =
    [('-', ServiceCheck::Emptied), ('+', ServiceCheck::Recovered), ('!', ServiceCheck::Ended)];

pub fn at(here: LocalStore) -> Registry<LocalStore> {
    let leases = here.clone();
    let calendar = here.clone();
    let supply = Dependencies {
        lease: Arc::new(move || leases.unused_lease()),
        unix_ms: Arc::new(move || calendar.unix_ms()),
    };
    Registry::new(here, Root::server(), supply)
}

fn affected(here: &LocalStore, events: &[&Event]) -> BTreeSet<String> {
    let deeds = events.iter().map(|event| {
        let deed = if event.place.tombstone { KeyChange::Deleted } else { KeyChange::Put };
        (&event.key[..], deed)
    });
    let root = Root::server();
    let worth_it = |service: &str, look: ServiceCheck| match look.needs(&root, service) {
        Some((prefix, there)) => here.has_keys_below(&prefix) == there,
        None => true,
    };
    let mut words = BTreeSet::new();
    for (service, looks) in concerned_services(&root, deeds) {
        let said = LOOKS.iter().filter(|(_, look)| looks.contains(look) && worth_it(&service, *look));
        words.extend(said.map(|(word, _)| format!("{word}{service}")));
    }
    words
}

/// Returns a check of the whole service, which finds what became due while there was no leader.
fn existing(key: &[u8]) -> Option<String> {
    reconciler::name(key).map(|service| format!("!{service}"))
}

fn reconcile(here: LocalStore, word: String) -> BoxFuture<'static, Result<(), Failure>> {
    Box::pin(async move {
        let mut letters = word.chars();
        let said = letters.next();
        let look =
            LOOKS.iter().find(|(word, _)| Some(*word) == said).map_or(ServiceCheck::Ended, |(_, look)| *look);
        at(here).run_check(letters.as_str(), look).await
    })
}
