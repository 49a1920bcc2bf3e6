//! Keeps an application's instances registered, changes their health, and resolves a service.

use std::ops::Range;

use tenure_client::Registered;
use tenure_proto::tenure::v1::Health;

use super::APPLICATIONS;
use super::context::Context;

pub struct Service {
    pub name: &'static str,
    /// Indexes of the hosts that have an instance.
    pub hosts: Range<usize>,
}

pub static SERVICES: [Service; 2] =
    [Service { name: "web", hosts: 0..APPLICATIONS }, Service { name: "api", hosts: 0..2 }];

/// Returns the name of a host, which is also the id of its instances and candidates.
pub fn instance_id(host: usize) -> String {
    format!("host{host}")
}

/// Registers an instance, and does so again after an operator has removed it.
pub async fn register(context: Context, service: &'static str) {
    loop {
        let instance = context.client.registry().instance(service, instance_id(context.index));
        // A refusal is expected while the tombstone of the previous registration lasts.
        if let Ok(registered) = instance.ttl(context.ttl()).takeover().register().await {
            tokio::select! {
                biased;
                () = registered.replaced() => {}
                () = change_health(&context, &registered) => registered.replaced().await,
            }
        }
        context.pause(500).await;
    }
}

/// Reports a random health from time to time, and a passing one once the faults have ended.
async fn change_health(context: &Context, registered: &Registered) {
    while !context.is_calm() {
        if context.one_in(15) {
            let states = [Health::Passing, Health::Passing, Health::Warning, Health::Critical];
            registered.set_health(states[context.below(4) as usize], "");
        }
        context.pause(600).await;
    }
    registered.set_health(Health::Passing, "");
}

/// Follows the routable instances of the first service.
pub async fn resolve(context: Context) {
    context.record().resolved.entry(context.pid).or_default();
    let resolver = context.client.registry().resolve(SERVICES[0].name).await;
    let Some(mut resolver) = context.expect("a resolver", resolver) else { return };

    loop {
        let instances = resolver.instances();
        let ids = instances.iter().flat_map(|instance| &instance.registration).map(|own| own.id.clone());
        context.record().resolved.insert(context.pid, ids.collect());

        if context.expect("a resolver", resolver.changed().await).is_none() {
            return;
        }
    }
}
