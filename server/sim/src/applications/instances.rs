//! Keeps an application's instances registered, changes their health, restarts them, and resolves a
//! service.

use std::ops::Range;
use std::time::Duration;

use tenure_client::Registered;
use tenure_proto::tenure::v1::{Health, LookupRequest};
use tokio::time::sleep;

use super::APPLICATIONS;
use super::context::Context;

/// Longer than the interval of heartbeats, and than the difference between two members' clocks.
pub const DISTINCT: Duration = Duration::from_millis(1_300);

pub struct Service {
    pub name: &'static str,
    /// Indexes of the hosts that have an instance.
    pub hosts: Range<usize>,
}

pub static SERVICES: [Service; 3] = [
    Service { name: "web", hosts: 0..APPLICATIONS },
    Service { name: "api", hosts: 0..2 },
    Service { name: POOL, hosts: 2..APPLICATIONS },
];

/// The service whose instances start slowly, and take a new id each time.
pub const POOL: &str = "pool";

/// Returns the name of a host, which is also the id of its candidates, and of its instances outside
/// the pool.
pub fn instance_id(host: usize) -> String {
    format!("host{host}")
}

/// Registers an instance, and does so again after an operator has removed it or has asked for a restart.
pub async fn register(context: Context, service: &'static str) {
    let mut is_restarting = false;
    loop {
        let started = if service == POOL {
            start_in_pool(&context, is_restarting).await
        } else {
            // A refusal is expected while the tombstone of the previous registration lasts.
            let instance = context.client.registry().instance(service, instance_id(context.index));
            instance.ttl(context.ttl()).takeover().register_now().await.ok()
        };
        let Some(registered) = started else {
            context.pause(500).await;
            continue;
        };
        if is_restarting {
            context.record().restarting = None;
        }

        let run = async {
            if service != POOL {
                change_health(&context, &registered).await;
            }
            while context.record().restarting != Some((service, context.index)) {
                context.pause(500).await;
            }
        };
        is_restarting = tokio::select! {
            biased;
            () = registered.replaced() => false,
            () = run => true,
        };

        if is_restarting {
            while registered.withdraw().await.is_err() {
                context.pause(200).await;
            }
            sleep(DISTINCT).await;
        }
        context.pause(500).await;
    }
}

/// Starts an instance under a new id, and lets it pass its first check later. In some restarts, a
/// predecessor comes first, and is terminated while this one starts.
async fn start_in_pool(context: &Context, is_restarting: bool) -> Option<Registered> {
    // Under the default policy, the record of a former id would outlast the run.
    while !context.record().has_policies {
        context.pause(200).await;
    }

    let mut predecessor = None;
    if is_restarting && context.one_in(2) {
        // Dropping the registration ends its heartbeats.
        predecessor = register_new_id(context, Health::Passing).await.map(|(_, id)| id);
        sleep(DISTINCT).await;
    }

    let (registered, _) = register_new_id(context, Health::Starting).await?;
    if let Some(id) = predecessor {
        while is_routable(context, &id).await {
            context.pause(500).await;
        }
    }
    context.pause(1_500).await;

    registered.set_health(Health::Passing, "");
    while is_restarting && registered.update(|_| {}).await.is_err() {
        context.pause(200).await;
    }
    Some(registered)
}

async fn register_new_id(context: &Context, health: Health) -> Option<(Registered, String)> {
    let id = format!("{}-{}", instance_id(context.index), context.record().pool_ids.len());
    context.record().pool_ids.push((context.index, id.clone()));

    let instance = context.client.registry().instance(POOL, &id).ttl(context.ttl()).health(health);
    Some((instance.register_now().await.ok()?, id))
}

/// Returns whether an instance is routable, or the lookup has failed.
async fn is_routable(context: &Context, id: &str) -> bool {
    let Ok(found) = context.client.admin().lookup(LookupRequest::default()).await else { return true };
    let routable = found.instances.into_iter().filter(|instance| instance.routable);
    routable.flat_map(|instance| instance.registration).any(|registration| registration.id == id)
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
