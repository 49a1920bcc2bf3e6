//! Service discovery: keeps the instances of a service up to date with one watch. While no member
//! can be reached, the last known instances remain available. A reset never empties the set: the
//! old instances remain until a new snapshot is complete.
//!
//! Every stream starts with a snapshot. A revision to resume from could belong to a history that
//! the cluster has lost.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tenure_proto::registry::traffic_shares;
use tenure_proto::tenure::v1::service_range::Which;
use tenure_proto::tenure::v1::watch_instances_response::Event;
use tenure_proto::tenure::v1::{
    Instance, InstanceSelector, ServiceRange, WatchInstancesRequest, WatchInstancesResponse,
};
use tokio::sync::watch;
use tokio::time::timeout;

use super::balance::{Balancer, Picked, instance_key};
use crate::api::stubs::registry;
use crate::connection::client::Client;
use crate::connection::clock::Moment;
use crate::connection::error::Error;
use crate::connection::feed::{Feed, HEARTBEAT};
use crate::connection::pin::ClusterPin;
use crate::connection::split::report;

/// Time between a refusal of the watch and the next attempt.
const REFUSAL_DELAY: Duration = Duration::from_secs(2);
/// The limits of the watches that no resolver uses. They outlast an outage for callers that resolve for
/// each request.
const IDLE_VIEWS_MAX: usize = 64;
const IDLE_MAX: Duration = Duration::from_mins(10);

/// The routable instances of a service, kept up to date.
///
/// ```no_run
/// # async fn call(host: &str, port: u32) {}
/// # async fn example(client: tenure_client::Client) -> Result<(), tenure_client::Error> {
/// let web = client.registry().resolve("web").await?;
/// while let Some(picked) = web.pick() {
///     let endpoint = &picked.registration().endpoints[0];
///     call(&endpoint.host, endpoint.port).await;
/// }
/// # Ok(())
/// # }
/// ```
pub struct Resolver {
    state: watch::Receiver<ResolverState>,
    /// The set that [`Resolver::changed`] reported last.
    seen: Arc<Vec<Instance>>,
    view: Arc<View>,
    client: Client,
}

#[derive(Clone)]
struct ResolverState {
    instances: Arc<Vec<Instance>>,
    is_loaded: bool,
    /// Time of the last message from the registry.
    last_received: Moment,
    error: Option<Error>,
}

/// The one watch of a service, which its resolvers share. It ends when the last reference is dropped.
struct View {
    service: String,
    state: watch::Receiver<ResolverState>,
    balancer: Balancer,
    /// Ends the wait for the first snapshot.
    give_up: Moment,
}

/// A client's watches, the longest unused first, each with the time of its last use.
#[derive(Default)]
struct Views(Mutex<VecDeque<(Arc<View>, Moment)>>);

impl Views {
    /// Returns the service's watch, and starts one if there is none that works.
    fn get(self: &Arc<Views>, client: &Client, service: &str) -> Arc<View> {
        let mut views = self.0.lock();
        let index = views.iter().position(|(view, _)| view.service == service);
        let known =
            index.and_then(|index| views.remove(index)).map(|(view, _)| view).filter(|view| view.works());

        let view = known.unwrap_or_else(|| View::start(client, service, Arc::downgrade(self)));
        views.push_back((view.clone(), Moment::now()));
        view
    }

    /// Ends the watches without a resolver that are too old or too many.
    fn prune(&self) {
        let now = Moment::now();
        let is_idle = |view: &Arc<View>| Arc::strong_count(view) == 1;
        let mut views = self.0.lock();

        let mut surplus =
            views.iter().filter(|(view, _)| is_idle(view)).count().saturating_sub(IDLE_VIEWS_MAX);
        views.retain_mut(|(view, used_at)| {
            if !is_idle(view) {
                *used_at = now;
                return true;
            }
            let stays = surplus == 0 && now.since(*used_at) < IDLE_MAX && view.works();
            surplus = surplus.saturating_sub(1);
            stays
        });
    }
}

impl View {
    fn start(client: &Client, service: &str, views: Weak<Views>) -> Arc<View> {
        let request = WatchInstancesRequest {
            services: Some(ServiceRange { which: Some(Which::Service(service.to_owned())) }),
            selector: Some(InstanceSelector { routable: true, ..InstanceSelector::default() }),
            ..WatchInstancesRequest::default()
        };
        let feed = Feed::new(client.detached(), request, |channel, request| {
            Box::pin(async move { registry(channel).watch(request).await })
        })
        .across_clusters(|_| {});

        let now = Moment::now();
        let initial =
            ResolverState { instances: Arc::default(), is_loaded: false, last_received: now, error: None };
        let (sender, state) = watch::channel(initial);
        let pin = client.pool().pin.clone();
        client.pool().spawn(async move {
            let expire = async {
                loop {
                    tokio::time::sleep(IDLE_MAX / 10).await;
                    views.upgrade().inspect(|views| views.prune());
                }
            };
            tokio::select! {
                biased;
                () = sender.closed() => {}
                () = follow(feed.with_heartbeat(HEARTBEAT), &pin, &sender) => {}
                () = expire => {}
            }
        });

        let give_up = now.after(client.options().request_timeout);
        Arc::new(View { service: service.to_owned(), state, balancer: Balancer::default(), give_up })
    }

    /// Returns false if the watch has ended, or was refused before its first snapshot.
    fn works(&self) -> bool {
        let is_refused = |state: &ResolverState| !state.is_loaded && state.error.is_some();
        self.state.has_changed().is_ok() && !is_refused(&self.state.borrow())
    }
}

impl Resolver {
    /// Returns a resolver of the service's routable instances, after the first complete snapshot. In an
    /// outage that outlasts the request timeout, it starts with none.
    pub(crate) async fn start(client: Client, service: &str) -> Result<Resolver, Error> {
        let views = client.attachment::<Views>();
        let view = views.get(&client, service);
        views.prune();

        let mut state = view.state.clone();
        let patience = view.give_up.since(Moment::now());
        let is_settled = |state: &ResolverState| state.is_loaded || state.error.is_some();
        if timeout(patience, state.wait_for(is_settled)).await.is_err() && !patience.is_zero() {
            report(format!("cannot resolve service {service} yet, so it has no instances"));
        }

        let ResolverState { instances: seen, is_loaded, error, .. } = state.borrow().clone();
        match error.filter(|_| !is_loaded) {
            _ if client.lifecycle().is_closed() => Err(Error::Closed),
            Some(error) => Err(error),
            None => Ok(Resolver { state, seen, view, client }),
        }
    }

    /// Returns the instances that receive traffic, ordered by id; weight 0 counts only if all have it. While
    /// no member can be reached, these are the last known ones. There are none once the client is closed.
    pub fn instances(&self) -> Arc<Vec<Instance>> {
        if self.client.lifecycle().is_closed() {
            Arc::default()
        } else {
            self.state.borrow().instances.clone()
        }
    }

    /// Returns the time since the last message from the registry, which sends one at least every
    /// ten seconds.
    pub fn age(&self) -> Duration {
        Moment::now().since(self.state.borrow().last_received)
    }

    /// Waits until [`Resolver::instances`] has changed since the previous call to this method.
    /// Fails while the cluster refuses the watch, which the resolver keeps retrying.
    pub async fn changed(&mut self) -> Result<(), Error> {
        loop {
            // The block ends the borrow before the await below.
            {
                let state = self.state.borrow_and_update();
                if let Some(error) = &state.error {
                    return Err(error.clone());
                }
                // Every message updates the state, but only a change replaces the `Arc`.
                if !Arc::ptr_eq(&state.instances, &self.seen) {
                    self.seen = state.instances.clone();
                    return Ok(());
                }
            }

            if self.state.changed().await.is_err() {
                return Err(Error::Closed);
            }
        }
    }

    /// Picks an instance for a request by the power of two choices: draws two instances by weight,
    /// and takes the one with fewer in-flight requests relative to its weight. Instances with
    /// weight 0 are drawn only if all have it.
    ///
    /// The request counts as in flight until the returned value is dropped. Returns `None` if there
    /// is no instance.
    pub fn pick(&self) -> Option<Picked> {
        self.view.balancer.pick(&self.instances())
    }
}

/// Applies the watch's messages and publishes the resulting instances. Retries after a refusal,
/// because a permission may come back.
async fn follow(
    mut feed: Feed<WatchInstancesRequest, WatchInstancesResponse>,
    pin: &ClusterPin,
    sender: &watch::Sender<ResolverState>,
) {
    let mut mirror = Mirror::default();
    let mut open_count = 0;

    loop {
        let response = match feed.next().await {
            Ok(response) => response,
            Err(error) => {
                sender.send_modify(|state| state.error = Some(error));
                tokio::time::sleep(REFUSAL_DELAY).await;
                continue;
            }
        };

        // A reopened stream starts an interrupted snapshot from the beginning.
        if feed.open_count != open_count {
            open_count = feed.open_count;
            mirror.discard_partial_snapshot();

            // An unrelated cluster lacks the instances that have not followed it yet.
            let pause = pin.refilled_at().map_or(Duration::ZERO, |time| time.since(Moment::now()));
            if !pause.is_zero() && !mirror.instances.is_empty() {
                feed.restart();
                tokio::time::sleep(pause).await;
                continue;
            }
        }

        let changed = response.event.is_some_and(|event| mirror.apply(event));

        sender.send_modify(|state| {
            state.last_received = Moment::now();
            state.error = None;
            state.is_loaded = mirror.is_loaded;
            if changed {
                state.instances = Arc::new(mirror.receivers());
            }
        });
    }
}

/// The set of instances that results from a watch's messages.
#[derive(Default)]
struct Mirror {
    /// Keyed by service and id.
    instances: BTreeMap<(String, String), Instance>,
    /// A snapshot has been completed.
    is_loaded: bool,
    /// Parts of a snapshot that is not yet complete.
    partial_snapshot: BTreeMap<(String, String), Instance>,
}

impl Mirror {
    fn receivers(&self) -> Vec<Instance> {
        let shares = traffic_shares(self.instances.values(), |instance| instance.weight);
        shares.into_iter().map(|(_, instance)| instance.clone()).collect()
    }

    /// Discards the parts of an interrupted snapshot.
    fn discard_partial_snapshot(&mut self) {
        self.partial_snapshot.clear();
    }

    /// Applies a watch event. Returns whether the set of instances may have changed.
    fn apply(&mut self, event: Event) -> bool {
        match event {
            Event::SnapshotPart(part) => {
                self.partial_snapshot
                    .extend(part.instances.into_iter().map(|instance| (instance_key(&instance), instance)));
                false
            }
            Event::SnapshotEnd(_) => {
                let changed = !self.is_loaded || self.instances != self.partial_snapshot;
                self.instances = std::mem::take(&mut self.partial_snapshot);
                self.is_loaded = true;
                changed
            }
            Event::Delta(delta) => {
                self.instances
                    .extend(delta.upserts.into_iter().map(|instance| (instance_key(&instance), instance)));
                for removal in delta.removals {
                    self.instances.remove(&(removal.service, removal.id));
                }
                true
            }
            Event::Bookmark(_) => false,
            Event::Reset(_) => {
                self.partial_snapshot.clear();
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tenure_proto::tenure::v1::Registration;
    use tenure_proto::tenure::v1::watch_instances_response::{
        Delta, Removal, Reset, SnapshotEnd, SnapshotPart,
    };

    use super::*;

    fn instance(id: &str) -> Instance {
        let registration = Registration { service: "web".into(), id: id.into(), ..Registration::default() };
        Instance { registration: Some(registration), ..Instance::default() }
    }

    fn part(ids: &[&str]) -> Event {
        Event::SnapshotPart(SnapshotPart { instances: ids.iter().map(|id| instance(id)).collect() })
    }

    fn end(revision: i64) -> Event {
        Event::SnapshotEnd(SnapshotEnd { revision })
    }

    fn delta(revision: i64, upserts: &[&str], removals: &[&str]) -> Event {
        let removal = |id: &&str| Removal { service: "web".into(), id: (*id).into(), ..Removal::default() };
        Event::Delta(Delta {
            revision,
            upserts: upserts.iter().map(|id| instance(id)).collect(),
            removals: removals.iter().map(removal).collect(),
        })
    }

    fn ids(mirror: &Mirror) -> Vec<&str> {
        mirror.instances.keys().map(|(_, id)| id.as_str()).collect()
    }

    #[test]
    fn reset_keeps_instances_until_the_snapshot_is_complete() {
        let mut mirror = Mirror::default();
        assert!(!mirror.apply(part(&["a"])));
        assert!(!mirror.apply(part(&["b"])));
        assert!(ids(&mirror).is_empty());
        assert!(mirror.apply(end(10)));
        assert_eq!(ids(&mirror), ["a", "b"]);

        mirror.apply(Event::Reset(Reset { compact_revision: 20 }));
        mirror.apply(part(&["c"]));
        assert_eq!(ids(&mirror), ["a", "b"]);

        // The stream breaks. Parts of the interrupted snapshot must not reappear.
        mirror.discard_partial_snapshot();
        mirror.apply(part(&["d"]));
        assert!(mirror.apply(end(30)));
        assert_eq!(ids(&mirror), ["d"]);
    }

    #[test]
    fn deltas_are_changes_but_a_repeated_snapshot_is_not() {
        let mut mirror = Mirror::default();
        assert!(mirror.apply(end(10)));

        assert!(mirror.apply(delta(11, &["a", "b"], &[])));
        assert!(mirror.apply(delta(12, &[], &["a"])));
        assert_eq!(ids(&mirror), ["b"]);

        mirror.apply(part(&["b"]));
        assert!(!mirror.apply(end(20)));
    }
}
