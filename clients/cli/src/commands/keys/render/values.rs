//! Reads the values that templates use from the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;
use std::sync::Arc;

use minijinja::Value;
use parking_lot::Mutex;
use tenure_client::Client;
use tenure_client::proto::etcdserverpb::ResponseHeader;
use tenure_client::proto::tenure::v1::service_range::Which;
use tenure_client::proto::tenure::v1::{ElectionLeaderRequest, Instance};
use tenure_proto::registry::traffic_shares;
use tenure_recipes::election::is_starting;
use tenure_recipes::registry::has_tag;

use super::raw_text;
use crate::failure::Failure;
use crate::output::instances::health_name;
use crate::output::{elections, escape};
use crate::pages;

/// Number of services that are read one by one before all that `services()` has listed are read at once.
const SINGLE_LOOKUPS_MAX: usize = 4;

/// The instances of all services with a prefix, by service, and their revision.
type Listing = (BTreeMap<String, Vec<Instance>>, i64);

/// A value that a template uses.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Dependency {
    Key(Vec<u8>),
    /// All keys with a prefix.
    Keys(Vec<u8>),
    /// The instances of a service. As in DNS, `name` may start with a further tag.
    Service {
        name: String,
        tag: Option<String>,
    },
    /// The names of all services with a prefix.
    Services(String),
    /// The `value` and the `epoch` of an election's leader, which must come from one reading.
    Leader(String),
}

/// The values of one pass. Each is read once. All keys are read at the same revision, so that no
/// file shows half of a transaction.
pub struct Values {
    client: Client,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    known: BTreeMap<Dependency, Value>,
    /// The services that were read for the known selections, and the tags of their instances.
    services: BTreeSet<String>,
    tags: BTreeSet<String>,
    warnings: BTreeSet<String>,
    /// The prefixes that `services()` has listed, with their instances once these are read.
    listings: BTreeMap<String, Option<Arc<Listing>>>,
    /// The revision of the first read, or 0 before it. No value is older.
    revision: i64,
    /// The message of a read without a response. Later reads fail at once instead of timing out too.
    outage: Option<String>,
}

impl Values {
    pub fn new(client: Client) -> Arc<Values> {
        Arc::new(Values { client, state: Mutex::default() })
    }

    /// Returns the dependencies that were read, and the revision after which they may have changed.
    pub fn dependencies(&self) -> (Vec<Dependency>, i64) {
        let state = self.state.lock();
        let others = state.known.keys().filter(|known| !matches!(known, Dependency::Service { .. }));
        let services =
            state.services.iter().map(|name| Dependency::Service { name: name.clone(), tag: None });
        (others.cloned().chain(services).collect(), state.revision)
    }

    pub fn tags(&self) -> BTreeSet<String> {
        self.state.lock().tags.clone()
    }

    /// Records a likely mistake in a template.
    pub fn warn(&self, warning: String) {
        self.state.lock().warnings.insert(warning);
    }

    pub fn warnings(&self) -> BTreeSet<String> {
        self.state.lock().warnings.clone()
    }

    /// Returns the value of a dependency, and caches it. A missing key or leader gives an undefined
    /// value. The first read pins the revision at which later keys are read. After a read without a
    /// response, further reads fail at once.
    pub async fn get(&self, dependency: Dependency) -> Result<Value, Failure> {
        let pinned_revision = {
            let state = self.state.lock();
            if let Some(value) = state.known.get(&dependency) {
                return Ok(value.clone());
            }
            if let Some(message) = &state.outage {
                return Err(Failure::unreachable(message));
            }
            state.revision
        };

        let result = self.read(&dependency, pinned_revision).await;

        let mut state = self.state.lock();
        let (value, revision) = result.inspect_err(|failure| {
            state.outage = failure.had_no_response().then(|| failure.to_string());
        })?;
        // Revision 0 means that no read has pinned a revision yet.
        if state.revision == 0 {
            state.revision = revision;
        }
        state.known.insert(dependency, value.clone());
        Ok(value)
    }

    /// Reads a dependency, keys as of `revision`. Returns its value and the cluster's revision.
    async fn read(&self, dependency: &Dependency, revision: i64) -> Result<(Value, i64), Failure> {
        match dependency {
            Dependency::Key(key) => {
                let response = self.client.kv().get(key).revision(revision).await?;
                let value = response.first().map(|pair| raw_text::from_bytes(&pair.value));
                Ok((value.map_or(Value::UNDEFINED, Value::from), response.revision))
            }
            Dependency::Keys(prefix) => {
                let response = self.client.kv().get(prefix).prefix().revision(revision).await?;
                let pairs = response.pairs.iter().map(|pair| {
                    (raw_text::from_bytes(&pair.key[prefix.len()..]), raw_text::from_bytes(&pair.value))
                });
                Ok((pairs.collect::<BTreeMap<_, _>>().into(), response.revision))
            }
            Dependency::Service { name, tag } => self.select_instances(name, tag.as_deref()).await,
            Dependency::Services(prefix) => self.read_service_names(prefix).await,
            Dependency::Leader(name) => {
                let request = ElectionLeaderRequest { name: name.clone(), detail: false };
                let response = self.client.admin().election(request).await?;
                let term = response.term.filter(|term| !response.vacant && !is_starting(term));
                let value = term.map_or(Value::UNDEFINED, |term| minijinja::context! { value => elections::leader_value(&term), epoch => term.epoch });
                Ok((value, revision_of(response.header)))
            }
        }
    }

    /// Returns the instances with `tag` that receive traffic, ordered by id.
    async fn select_instances(&self, name: &str, tag: Option<&str>) -> Result<(Value, i64), Failure> {
        let (mut instances, revision) = self.resolve_service(name).await?;
        instances.retain(|instance| tag.is_none_or(|tag| has_tag(instance, tag)));
        if instances.is_empty() {
            let condition = tag.map(|tag| format!(" with the tag {tag:?}")).unwrap_or_default();
            self.warn(format!("service({name:?}) finds no registered instance{condition}"));
        }

        instances.retain(|instance| instance.routable);
        self.state.lock().tags.extend(instances.iter().flat_map(tags_of));
        let shares = traffic_shares(&instances, |instance| instance.weight);
        let values = shares.into_iter().map(|(weight, instance)| instance_value(instance, weight));
        Ok((values.collect(), revision))
    }

    /// Reads `SERVICE` or `TAG.SERVICE`, where the service is the longest one that has instances. The
    /// revision is that of the first read.
    async fn resolve_service(&self, name: &str) -> Result<(Vec<Instance>, i64), Failure> {
        let mut result = self.read_instances(name).await;

        let splits = name.match_indices('.').map(|(dot, _)| (&name[..dot], &name[dot + 1..]));
        for (tag, service) in splits.filter(|(tag, service)| !tag.is_empty() && !service.is_empty()) {
            // A limited user may read only one of the possible services.
            let first_revision = match &result {
                Ok((instances, revision)) if instances.is_empty() => Some(*revision),
                Err(failure) if failure.is_denied() => None,
                _ => break,
            };
            let (mut instances, revision) = match self.read_instances(service).await {
                Err(failure) if failure.is_denied() => continue,
                read => read?,
            };

            let exists = !instances.is_empty();
            instances.retain(|instance| has_tag(instance, tag));
            result = Ok((instances, first_revision.unwrap_or(revision)));
            if exists {
                break;
            }
        }
        result
    }

    /// Reads all instances of a service. The revision is the first page's.
    async fn read_instances(&self, service: &str) -> Result<(Vec<Instance>, i64), Failure> {
        let read = if let Some((services, revision)) = self.listing_with(service).await?.as_deref() {
            (services.get(service).cloned().unwrap_or_default(), *revision)
        } else {
            let found = pages::instances(&self.client, Some(service), false).await?;
            (found.instances, revision_of(found.header))
        };
        self.state.lock().services.insert(service.to_owned());
        Ok(read)
    }

    /// Returns the instances of a listed prefix of `service`, if the templates use many services.
    async fn listing_with(&self, service: &str) -> Result<Option<Arc<Listing>>, Failure> {
        let prefix = {
            let state = self.state.lock();
            match state.listings.iter().find(|(prefix, _)| service.starts_with(*prefix)) {
                Some((_, Some(listing))) => return Ok(Some(listing.clone())),
                Some((prefix, None)) if state.services.len() >= SINGLE_LOOKUPS_MAX => prefix.clone(),
                Some(_) | None => return Ok(None),
            }
        };

        let found = pages::lookup(&self.client, Some(Which::Prefix(prefix.clone())), false).await?;
        let mut services: BTreeMap<String, Vec<Instance>> = BTreeMap::new();
        for instance in found.instances {
            let name = instance.registration.as_ref().map(|registration| registration.service.clone());
            services.entry(name.unwrap_or_default()).or_default().push(instance);
        }

        let listing = Some(Arc::new((services, revision_of(found.header))));
        self.state.lock().listings.insert(prefix, listing.clone());
        Ok(listing)
    }

    /// Reads the names of the services, in order. The revision is that of the first page.
    async fn read_service_names(&self, prefix: &str) -> Result<(Value, i64), Failure> {
        let (services, revision) = pages::services(&self.client, prefix).await?;
        self.state.lock().listings.insert(prefix.to_owned(), None);
        Ok((services.into_iter().map(|service| escape(&service.name)).collect(), revision))
    }
}

fn revision_of(header: Option<ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

/// Returns the names of the labels without a value.
fn tags_of(instance: &Instance) -> impl Iterator<Item = String> {
    let labels = instance.registration.iter().flat_map(|registration| &registration.labels);
    labels.filter(|(_, value)| value.is_empty()).map(|(name, _)| name.clone())
}

/// Converts an instance to a template value. `address`, `host` and `port` are those of its first
/// endpoint.
fn instance_value(instance: &Instance, weight: u32) -> Value {
    let registration = instance.registration.clone().unwrap_or_default();
    let endpoints = registration.endpoints.iter().map(|endpoint| {
        Value::from(BTreeMap::<&str, Value>::from([
            ("name", escape(&endpoint.name).into()),
            ("address", address(&endpoint.host, endpoint.port).into()),
            ("host", escape(&endpoint.host).into()),
            ("protocol", escape(&endpoint.protocol).into()),
            ("port", endpoint.port.into()),
        ]))
    });
    let endpoints: Vec<Value> = endpoints.collect();
    let first = registration.endpoints.first().cloned().unwrap_or_default();

    Value::from(BTreeMap::<&str, Value>::from([
        ("id", escape(&registration.id).into()),
        ("address", address(&first.host, first.port).into()),
        ("host", escape(&first.host).into()),
        ("port", first.port.into()),
        ("endpoints", endpoints.into()),
        ("zone", escape(&registration.zone).into()),
        ("version", escape(&registration.version).into()),
        ("weight", weight.into()),
        ("health", health_name(instance.health()).into()),
        ("stale", instance.stale.into()),
        ("tags", tags_of(instance).map(|tag| escape(&tag)).collect::<Vec<_>>().into()),
        (
            "labels",
            registration
                .labels
                .into_iter()
                .map(|(name, value)| (escape(&name), value))
                .collect::<BTreeMap<_, _>>()
                .into(),
        ),
    ]))
}

/// Returns `HOST:PORT`, with brackets for IPv6. Returns an empty string without a valid host and
/// port, so that a registration cannot inject directives into a configuration file.
fn address(host: &str, port: u32) -> String {
    let unbracketed = host.strip_circumfix('[', ']').unwrap_or(host);
    let is_name_or_ipv4 =
        !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));

    match (unbracketed.parse::<Ipv6Addr>(), port) {
        (Ok(ipv6), 1..=65_535) => format!("[{ipv6}]:{port}"),
        (Err(_), 1..=65_535) if is_name_or_ipv4 => format!("{host}:{port}"),
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_brackets_ipv6_and_is_empty_for_invalid_endpoints() {
        assert_eq!(address("web-1.example", 80), "web-1.example:80");
        assert_eq!(address("::1", 80), "[::1]:80");
        assert_eq!(address("[::1]", 80), "[::1]:80");
        assert_eq!(address("a; include /etc/x", 80), "");
        assert_eq!(address("10.0.0.1", 0), "");
    }
}
