//! The sources of this member's facts. Reading them also updates their metrics.

mod certificates;
mod disks;
mod identity;
mod member;
mod store;

use std::sync::Arc;

use tenure_proto::internal::MemberFacts;

use crate::config::Config;
use crate::metrics::Registry;
use crate::node::Node;
pub use certificates::CertificateMetrics;
use disks::DiskMetrics;
use identity::IdentityMetrics;
pub use identity::origin_of;
pub use member::HAS_LEADER;
use member::MemberMetrics;
use store::StoreMetrics;

pub struct FactMetrics {
    member: MemberMetrics,
    identity: IdentityMetrics,
    store: StoreMetrics,
    disks: DiskMetrics,
    certificates: CertificateMetrics,
}

impl FactMetrics {
    pub fn new(
        node: &Node,
        config: &Config,
        registry: &Arc<Registry>,
        certificates: CertificateMetrics,
    ) -> FactMetrics {
        FactMetrics {
            member: MemberMetrics::new(node, registry),
            identity: IdentityMetrics::new(node, config, registry),
            store: StoreMetrics::new(node, registry),
            disks: DiskMetrics::new(config, registry.clone(), node.meters.clone()),
            certificates,
        }
    }

    pub fn read(&self, now_ms: u64) -> MemberFacts {
        let mut facts = MemberFacts::default();
        self.member.update(&mut facts);
        self.identity.update(&mut facts);
        self.store.update(&mut facts);
        self.disks.update(&mut facts);
        self.certificates.update(&mut facts, now_ms);
        facts
    }
}
