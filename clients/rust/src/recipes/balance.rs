//! Load balancing: draws two instances by weight and picks the less busy one. This spreads work
//! nearly as evenly as comparing all instances. It also avoids that all clients rush to the least
//! busy instance.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use rand::seq::IndexedRandom;
use tenure_proto::registry::traffic_shares;
use tenure_proto::tenure::v1::{Instance, Registration};

/// Number of requests in flight from this client, by service and id.
#[derive(Clone, Default)]
pub(crate) struct Balancer {
    in_flight: Arc<Mutex<HashMap<(String, String), u32>>>,
}

impl Balancer {
    /// Picks the less loaded of two random instances, and counts one request in flight for it.
    /// Returns `None` if there is no instance.
    pub fn pick(&self, instances: &[Instance]) -> Option<Picked> {
        let candidates = instances.iter().filter(|instance| instance.registration.is_some());
        let shares = traffic_shares(candidates, |instance| instance.weight);
        let draw =
            || shares.choose_weighted(&mut rand::rng(), |(weight, _)| u64::from(*weight)).ok().copied();
        let first = draw()?;
        let second = draw()?;

        // Idle instances have equal loads, so that the first draw, and thus the weight, decides.
        let mut in_flight = self.in_flight.lock();
        let load = |(weight, instance): (u32, &Instance)| {
            let count = in_flight.get(&instance_key(instance)).copied().unwrap_or_default();
            f64::from(count) / f64::from(weight)
        };
        let (_, chosen) = if load(second) < load(first) { second } else { first };

        *in_flight.entry(instance_key(chosen)).or_default() += 1;
        Some(Picked { instance: chosen.clone(), balancer: self.clone() })
    }
}

/// Returns the instance's service and id.
pub(super) fn instance_key(instance: &Instance) -> (String, String) {
    let registration = instance.registration.as_ref();
    registration
        .map(|registration| (registration.service.clone(), registration.id.clone()))
        .unwrap_or_default()
}

/// An instance that was picked for a piece of work. The work counts as in progress until this value
/// is dropped.
pub struct Picked {
    instance: Instance,
    balancer: Balancer,
}

impl Picked {
    pub fn instance(&self) -> &Instance {
        &self.instance
    }

    /// Returns the data that the instance registered, such as its endpoints and labels.
    pub fn registration(&self) -> &Registration {
        self.instance.registration.as_ref().expect("picked instances have a registration")
    }
}

impl Drop for Picked {
    fn drop(&mut self) {
        let mut in_flight = self.balancer.in_flight.lock();
        let key = instance_key(&self.instance);
        if let Some(count) = in_flight.get_mut(&key) {
            *count -= 1;
            if *count == 0 {
                in_flight.remove(&key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn instance(id: &str, weight: u32) -> Instance {
        let registration = Registration { service: "web".into(), id: id.into(), ..Registration::default() };
        Instance { registration: Some(registration), weight, ..Instance::default() }
    }

    #[test]
    fn pick_spreads_load_by_weight_and_requests_in_flight() {
        let balancer = Balancer::default();
        assert!(balancer.pick(&[]).is_none());
        assert!(balancer.pick(&[instance("last", 0)]).is_some());

        let instances = [instance("small", 100), instance("large", 300), instance("out", 0)];
        let picks: Vec<Picked> = (0..400).filter_map(|_| balancer.pick(&instances)).collect();
        let large = picks.iter().filter(|picked| picked.registration().id == "large").count();
        assert!((250..350).contains(&large), "expected about 300 of 400 picks, got {large}");
        assert!(picks.iter().all(|picked| picked.registration().id != "out"));

        drop(picks);
        assert!(balancer.in_flight.lock().is_empty());
    }
}
