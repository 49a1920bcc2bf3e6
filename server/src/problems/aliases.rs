//! Gives the subjects of problems names that reveal nothing, for metrics that need no login. An alias is
//! a truncated HMAC under a random key that all members share, and that has no other use.

use aws_lc_rs::hmac;
use tenure_problems::Kind;
use tenure_recipes::primitives::NO_LEASE;
use tenure_recipes::reads::{Freshness, Reads};
use tenure_recipes::step::Step;
use tenure_recipes::{Primitives, ROOT, level};

use crate::credentials::new_signing_key;
use crate::node::LocalStore;

/// Among 200 problems, two aliases are equal once in 50 million cases.
const DIGEST_BYTES: usize = 5;

pub struct Aliases(hmac::Key);

impl Aliases {
    /// Reads the key, and creates it if there is none. Returns `None` if that is not possible now.
    pub async fn load(store: &LocalStore) -> Option<Aliases> {
        let name = ROOT.key(&["alias-key"]);
        let read =
            async |freshness| Reads::default().key(name.clone()).run(store, freshness).await.ok()?.take_one();

        let mut stored = read(Freshness::Serializable).await;
        if stored.is_none() && store.feature_level() >= level::ALIASES {
            let mut step = Step::default();
            step.require_absent(name.clone());
            step.put_bytes(name.clone(), new_signing_key().into(), NO_LEASE);
            step.commit(store).await.ok()?;
            stored = read(Freshness::Linearizable).await;
        }
        Some(Aliases(hmac::Key::new(hmac::HMAC_SHA256, &stored?.value)))
    }

    /// Returns an alias such as `service-3fa9c2d1e0`, or `None` for the cluster and its members.
    pub fn of(&self, kind: Kind, name: &str) -> Option<String> {
        let kind = Some(kind).filter(|kind| kind.is_of_application())?.as_str();
        let digest = hmac::sign(&self.0, format!("{kind}/{name}").as_bytes());
        let digits: String =
            digest.as_ref()[..DIGEST_BYTES].iter().map(|byte| format!("{byte:02x}")).collect();
        Some(format!("{kind}-{digits}"))
    }
}
