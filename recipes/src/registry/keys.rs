//! Builds and parses the registry's keys. Their layout is a public contract (docs/reference/key-layout.md).
//!
//! ```text
//! services/<service>                       policy; exists while the service has a policy or instances
//! former/<service>                         a revision; on a lease while the service is absent
//! stopped/<service>                        Unix milliseconds or a host, on a lease: an instance was stopped
//! departures/<service>/<id>                InstanceRecord, on a lease: an instance that has left
//! registry/<service>/instance/<id>         InstanceRecord; once lost, on the lease that removes it
//! registry/<service>/alive/<id>            empty, on the lease that heartbeats renew
//! registry/<service>/tombstone/<id>        Tombstone, on a lease of one TTL
//! registry/<service>/loss/<id>             empty, on a lease of one window: recently lost
//! registry/<service>/draining/<id>         empty; without the timer, the deadline has passed
//! registry/<service>/drain-timer/<id>      empty, on a lease until the deadline
//! registry/<service>/overrides/<id>        InstanceOverrides, on a lease: for an instance that returns
//! registry/<service>/protection            Protection; without the timer, it has to end
//! registry/<service>/protection-timer      empty, on a lease until the protection must end
//! registry/<service>/withdrawals           empty, written with each withdrawal that must leave a minimum
//! registry/<service>/projecting            empty; a change of the projections is in progress
//! registry/<service>/standby               empty; a projected instance may have weight 0
//! ```

use crate::key::ROOT;

const DEPARTURES: &str = "departures";
const FORMER: &str = "former";
const LOSSES: &str = "losses";
const STOPPED: &str = "stopped";
const REGISTRY: &str = "registry";
const SERVICES: &str = "services";

/// First key of a range, and its end, which is excluded.
pub type Range = (Vec<u8>, Vec<u8>);

/// Role of a key that belongs to one instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum InstanceKey {
    Instance,
    Alive,
    Tombstone,
    Loss,
    Draining,
    DrainTimer,
    Overrides,
}

impl InstanceKey {
    const ALL: [InstanceKey; 7] = [
        InstanceKey::Instance,
        InstanceKey::Alive,
        InstanceKey::Tombstone,
        InstanceKey::Loss,
        InstanceKey::Draining,
        InstanceKey::DrainTimer,
        InstanceKey::Overrides,
    ];

    fn segment(self) -> &'static str {
        match self {
            InstanceKey::Instance => "instance",
            InstanceKey::Alive => "alive",
            InstanceKey::Tombstone => "tombstone",
            InstanceKey::Loss => "loss",
            InstanceKey::Draining => "draining",
            InstanceKey::DrainTimer => "drain-timer",
            InstanceKey::Overrides => "overrides",
        }
    }
}

/// Role of a key that belongs to the whole service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServiceKey {
    Protection,
    ProtectionTimer,
    Withdrawals,
    Projecting,
    Standby,
}

impl ServiceKey {
    const ALL: [ServiceKey; 5] = [
        ServiceKey::Protection,
        ServiceKey::ProtectionTimer,
        ServiceKey::Withdrawals,
        ServiceKey::Projecting,
        ServiceKey::Standby,
    ];

    fn segment(self) -> &'static str {
        match self {
            ServiceKey::Protection => "protection",
            ServiceKey::ProtectionTimer => "protection-timer",
            ServiceKey::Withdrawals => "withdrawals",
            ServiceKey::Projecting => "projecting",
            ServiceKey::Standby => "standby",
        }
    }
}

/// A parsed key below `registry/`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ParsedKey {
    Instance { service: String, kind: InstanceKey, id: String },
    Service { service: String, kind: ServiceKey },
}

impl ParsedKey {
    /// Parses the segments after the service's name.
    pub(crate) fn parse(service: &str, role: &[&str]) -> Option<ParsedKey> {
        let service = service.to_owned();
        match *role {
            [segment, id] => {
                let kind = InstanceKey::ALL.into_iter().find(|kind| kind.segment() == segment)?;
                Some(ParsedKey::Instance { service, kind, id: id.to_owned() })
            }
            [segment] => {
                let kind = ServiceKey::ALL.into_iter().find(|kind| kind.segment() == segment)?;
                Some(ParsedKey::Service { service, kind })
            }
            _ => None,
        }
    }
}

pub fn instance_key(kind: InstanceKey, service: &str, id: &str) -> Vec<u8> {
    ROOT.key(&[REGISTRY, service, kind.segment(), id])
}

pub fn service_key(kind: ServiceKey, service: &str) -> Vec<u8> {
    ROOT.key(&[REGISTRY, service, kind.segment()])
}

pub fn policy(service: &str) -> Vec<u8> {
    ROOT.key(&[SERVICES, service])
}

/// Returns the key in which version 0.4.0 remembers failed instances.
pub fn losses(service: &str) -> Vec<u8> {
    ROOT.key(&[LOSSES, service])
}

pub fn former(service: &str) -> Vec<u8> {
    ROOT.key(&[FORMER, service])
}

pub fn all_former() -> Range {
    ROOT.below(&[FORMER])
}

pub fn stop(service: &str) -> Vec<u8> {
    ROOT.key(&[STOPPED, service])
}

pub fn all_stops() -> Range {
    ROOT.below(&[STOPPED])
}

pub fn departure(service: &str, id: &str) -> Vec<u8> {
    ROOT.key(&[DEPARTURES, service, id])
}

pub fn departures(service: &str) -> Range {
    ROOT.below(&[DEPARTURES, service])
}

/// Returns the range of the departures from services whose names start with `prefix`.
pub fn all_departures(prefix: &str) -> Range {
    ROOT.starting(&[DEPARTURES], prefix)
}

/// Returns the range of all of a service's keys except its policy and its departures.
pub fn service(service: &str) -> Range {
    ROOT.below(&[REGISTRY, service])
}

pub fn instances(service: &str) -> Range {
    ROOT.below(&[REGISTRY, service, InstanceKey::Instance.segment()])
}

pub fn alive(service: &str) -> Range {
    ROOT.below(&[REGISTRY, service, InstanceKey::Alive.segment()])
}

/// Returns the range of all keys of services whose names start with `prefix`.
pub fn services(prefix: &str) -> Range {
    ROOT.starting(&[REGISTRY], prefix)
}

pub fn policies(prefix: &str) -> Range {
    ROOT.starting(&[SERVICES], prefix)
}

/// Returns the service whose policy has this key.
pub fn parse_policy_key(key: &[u8]) -> Option<String> {
    match <[String; 2]>::try_from(ROOT.segments(key)?) {
        Ok([first, service]) if first == SERVICES => Some(service),
        _ => None,
    }
}

/// Parses a key; `None` if it is not one of the registry's.
pub fn parse(key: &[u8]) -> Option<ParsedKey> {
    ROOT.parse(key, |segments| {
        let [REGISTRY, service, ref role @ ..] = *segments else { return None };
        ParsedKey::parse(service, role)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_parse_back_and_lie_in_service_range() {
        for service in ["web", "a/b", "100%", "ä"] {
            let (from, to) = super::service(service);
            for kind in InstanceKey::ALL {
                let key = instance_key(kind, service, "x/1");
                assert!(from <= key && key < to);
                let parsed = ParsedKey::Instance { service: service.to_owned(), kind, id: "x/1".to_owned() };
                assert_eq!(parse(&key), Some(parsed));
            }

            for kind in ServiceKey::ALL {
                let key = service_key(kind, service);
                assert!(from <= key && key < to);
                assert_eq!(parse(&key), Some(ParsedKey::Service { service: service.to_owned(), kind }));
            }

            assert_eq!(parse_policy_key(&policy(service)).as_deref(), Some(service));
            let prefix: String = service.chars().take(2).collect();
            let (from, to) = services(&prefix);
            assert!((from..to).contains(&service_key(ServiceKey::Protection, service)));
        }

        let (from, to) = services("web");
        assert!(!(from..to).contains(&service_key(ServiceKey::Protection, "we")));
        assert_eq!(parse(&policy("web")), None);
        assert_eq!(parse(b"/_tenure/lock/a"), None);
    }
}
