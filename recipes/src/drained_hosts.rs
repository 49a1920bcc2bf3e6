//! The keys of the kept drains of hosts, which both the registry and the elections read.

use crate::key::ROOT;

/// First segment of the keys.
pub const KIND: &str = "hosts";
const ALL_SERVICES: &str = "all";
const ONE_SERVICE: &str = "service";

/// Maximum number of names of one host in a request.
pub const NAMES_MAX: usize = 64;

/// Returns the key of a `HostDrain`. `host` is normalized; an empty `service` means all.
pub fn key(service: &str, host: &str) -> Vec<u8> {
    match service {
        "" => ROOT.key(&[KIND, ALL_SERVICES, host]),
        _ => ROOT.key(&[KIND, ONE_SERVICE, service, host]),
    }
}

/// Returns the range of the keys of all kept drains.
pub fn range() -> (Vec<u8>, Vec<u8>) {
    ROOT.below(&[KIND])
}

/// Returns the range of the drains that are not limited to a service.
pub(crate) fn of_all_services() -> (Vec<u8>, Vec<u8>) {
    ROOT.below(&[KIND, ALL_SERVICES])
}

/// Returns the range of the drains that are limited to this service, or to any if it is empty.
pub(crate) fn of_service(service: &str) -> (Vec<u8>, Vec<u8>) {
    match service {
        "" => ROOT.below(&[KIND, ONE_SERVICE]),
        _ => ROOT.below(&[KIND, ONE_SERVICE, service]),
    }
}
