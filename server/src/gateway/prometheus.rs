//! Serves the registry in the format of Prometheus' `http_sd`: `GET /v1/prometheus/sd` returns the
//! instances of all services as targets, or of those that `service` or `prefix` select.
//!
//! Prometheus keeps its targets if the status is not 200, and drops them all if the list is empty.
//! This route therefore returns `[]` only for a revision that a quorum has confirmed, and not if all
//! services that the query names are unknown.
//!
//! Instances that are drained, in maintenance or unhealthy are included, because they are running
//! and need monitoring. Lost instances are omitted. `health=passing` returns only instances whose
//! health is passing. The label `weight` is positive for those that receive traffic.
//!
//! With authentication, the user must be allowed to read every service that the query covers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tenure_proto::registry::traffic_shares;
use tenure_proto::tenure::v1::{
    Endpoint, Health, Instance, InstanceSelector, ListServicesRequest, LookupRequest, LookupResponse,
    Protection, ServiceRange, service_range,
};
use tenure_recipes::Error;
use tenure_recipes::registry::Registry;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::header::{HeaderValue, WWW_AUTHENTICATE};
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{Response, StatusCode};

use super::{call, text_response, typed_response};
use crate::api::Api;
use crate::methods::Rpc;
use crate::node::{LocalStore, Node, registry};
use crate::runtime::offload::{self, Lane};

pub const PATH: &str = "/v1/prometheus/sd";
/// Name of the endpoint that is used if the query names none. An instance without it is listed with
/// its first endpoint.
const DEFAULT_ENDPOINT: &str = "metrics";
const LABEL_PREFIX: &str = "__meta_tenure_";
/// Maximum number of services that a query names.
const SERVICES_MAX: usize = 256;

#[derive(Clone)]
pub struct Discovery {
    registry: Registry<LocalStore>,
}

/// The parsed query.
#[derive(Debug, Default, PartialEq)]
struct Query {
    services: BTreeSet<String>,
    /// Start of the services' names. Used if the query names no service.
    prefix: String,
    selector: InstanceSelector,
    endpoint: Option<String>,
}

/// The selected instances, ordered by service, and the protections of their services.
#[derive(Default)]
struct Selection {
    instances: Vec<Instance>,
    protections: BTreeMap<String, Protection>,
}

impl Discovery {
    pub fn new(node: &Node) -> Discovery {
        Discovery { registry: registry::open(node.local_store()) }
    }

    /// Serves a service discovery request. Checks no permissions; see [`authorize`].
    pub async fn handle(&self, query: &str) -> Response<Body> {
        let query = match Query::parse(query) {
            Ok(query) => query,
            Err(text) => return text_response(StatusCode::BAD_REQUEST, text),
        };

        offload::run(Lane::Listing, self.clone().targets(query)).await
    }

    /// Returns the response that lists the selected instances as target groups.
    async fn targets(self, query: Query) -> Response<Body> {
        match self.instances(&query).await {
            Ok(Some(selection)) => {
                let body = selection.to_json(query.endpoint.as_deref());
                typed_response(StatusCode::OK, "application/json", body)
            }
            Ok(None) => {
                let line = |service| format!("service {service:?} has no instances and no policy\n");
                let text: String = query.services.iter().map(line).collect();
                text_response(StatusCode::NOT_FOUND, text)
            }
            Err(Error::Refused(refusal)) => text_response(StatusCode::BAD_REQUEST, format!("{refusal}\n")),
            Err(Error::Failed(failure)) => text_response(
                StatusCode::SERVICE_UNAVAILABLE,
                format!("cannot read the registry: {failure}\n"),
            ),
        }
    }

    /// Returns the selected instances that are not lost, or `None` if the query names services and
    /// none of them exists.
    async fn instances(&self, query: &Query) -> Result<Option<Selection>, Error> {
        let mut selection = Selection::default();
        for range in query.ranges() {
            let selector = Some(query.selector.clone());
            let mut request = LookupRequest { services: Some(range), selector, ..LookupRequest::default() };
            loop {
                let page = self.registry.lookup(request.clone()).await?;
                let not_lost =
                    page.instances.into_iter().filter(|instance| instance.health() != Health::Lost);
                selection.instances.extend(not_lost);
                let protections =
                    page.protections.into_iter().filter_map(|entry| Some((entry.service, entry.protection?)));
                selection.protections.extend(protections);
                request.after = page.next;
                if request.after.is_none() {
                    break;
                }
            }
        }

        if !selection.instances.is_empty() || query.services.is_empty() {
            return Ok(Some(selection));
        }

        // Distinguish a service without matching instances from an unknown service.
        for service in &query.services {
            if self.service_exists(service).await? {
                return Ok(Some(selection));
            }
        }
        Ok(None)
    }

    async fn service_exists(&self, service: &str) -> Result<bool, Error> {
        // Among the names with this prefix, an exact match sorts first.
        let list =
            ListServicesRequest { prefix: service.to_owned(), limit: 1, ..ListServicesRequest::default() };
        let first = self.registry.list_services(list).await?.services.into_iter().next();
        Ok(first.is_some_and(|first| first.name == service))
    }
}

/// Checks that the caller may read the requested services, by making minimal `Lookup` calls with
/// the caller's credentials.
pub async fn authorize(api: &Arc<Api>, head: &Parts) -> Result<(), Status> {
    // Let an invalid query through: the handler rejects it without revealing any data.
    let Ok(query) = Query::parse(head.uri.query().unwrap_or_default()) else { return Ok(()) };

    for range in query.ranges() {
        let lookup = LookupRequest { services: Some(range), limit: 1, ..LookupRequest::default() };
        call::unary::<LookupResponse>(api, Rpc::RegistryLookup, head, &lookup).await?;
    }
    Ok(())
}

/// Builds a 401 response with a Basic challenge. Prometheus keeps its current targets on an error.
pub fn unauthorized(status: &Status) -> Response<Body> {
    let text = format!("{}; authenticate with basic_auth or a token\n", status.message());
    let mut response = super::with_hints(text_response(StatusCode::UNAUTHORIZED, text), status);
    response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"tenure\""));
    response
}

impl Query {
    /// Parses the query string of a request. The error is a message for the client.
    fn parse(query: &str) -> Result<Query, String> {
        let mut parsed = Query::default();
        for (name, value) in url::form_urlencoded::parse(query.as_bytes()) {
            let selector = &mut parsed.selector;
            match (&*name, &*value) {
                ("service", "") => {
                    return Err("the parameter `service` is empty; omit it to list all services\n".to_owned());
                }
                ("service", service) => {
                    parsed.services.insert(service.to_owned());
                }
                ("prefix", prefix) if parsed.prefix.is_empty() => parsed.prefix = prefix.to_owned(),
                ("endpoint", endpoint) if parsed.endpoint.is_none() => {
                    parsed.endpoint = Some(endpoint.to_owned())
                }
                ("prefix" | "endpoint", _) => {
                    return Err(format!("the parameter {name} may be given only once\n"));
                }
                ("zone", zone) => selector.zones.push(zone.to_owned()),
                ("health", "passing") => selector.healths.push(Health::Passing.into()),
                ("label", label) => {
                    let (key, value) = label.split_once(':').ok_or("invalid label; use label=KEY:VALUE\n")?;
                    selector.labels.insert(key.to_owned(), value.to_owned());
                }
                (name, value) => {
                    return Err(format!(
                        "unsupported parameter {name}={value}; use service=NAME, prefix=TEXT, label=KEY:VALUE, zone=ZONE, \
                         health=passing, endpoint=NAME\n"
                    ));
                }
            }
        }

        if !parsed.services.is_empty() && !parsed.prefix.is_empty() {
            return Err("the parameters service and prefix cannot be combined\n".to_owned());
        }
        if parsed.services.len() > SERVICES_MAX {
            let count = parsed.services.len();
            return Err(format!(
                "at most {SERVICES_MAX} services are allowed, got {count}; use prefix=TEXT\n"
            ));
        }
        Ok(parsed)
    }

    /// Returns the ranges of services to look up.
    fn ranges(&self) -> Vec<ServiceRange> {
        let range = |which| ServiceRange { which: Some(which) };
        if self.services.is_empty() {
            return vec![range(service_range::Which::Prefix(self.prefix.clone()))];
        }
        self.services.iter().cloned().map(service_range::Which::Service).map(range).collect()
    }
}

impl Selection {
    /// Returns the list of target groups, including the labels that depend on the rest of the service.
    /// Each group is encoded at once, because its tree takes ten times the memory of its text.
    fn to_json(&self, endpoint_name: Option<&str>) -> String {
        let mut json = String::from("[");
        let mut separator = "";
        for instances in self.instances.chunk_by(|left, right| service_of(left) == service_of(right)) {
            let routable = (0..instances.len()).filter(|index| instances[*index].routable);
            let mut weights = vec![0; instances.len()];
            for (weight, index) in traffic_shares(routable, |index| instances[*index].weight) {
                weights[index] = weight;
            }

            for (instance, weight) in instances.iter().zip(weights) {
                let Some(mut group) = to_target_group(instance, endpoint_name) else { continue };
                let labels = &mut group["labels"];
                labels[format!("{LABEL_PREFIX}weight")] = weight.to_string().into();
                if instance.stale
                    && let Some(protection) = self.protections.get(service_of(instance))
                {
                    let until_unix_s = protection.until_unix_ms / 1_000;
                    labels[format!("{LABEL_PREFIX}protected_until")] = until_unix_s.to_string().into();
                }
                json.extend([separator, &group.to_string()]);
                separator = ",";
            }
        }
        json + "]"
    }
}

fn service_of(instance: &Instance) -> &str {
    instance.registration.as_ref().map_or("", |registration| &registration.service)
}

/// Converts an instance to a Prometheus target group. Returns `None` if the instance lacks the
/// requested endpoint.
fn to_target_group(instance: &Instance, endpoint_name: Option<&str>) -> Option<serde_json::Value> {
    let registration = instance.registration.as_ref()?;
    let find_endpoint = |name: &str| registration.endpoints.iter().find(|endpoint| endpoint.name == name);
    let endpoint = match endpoint_name {
        Some(name) => find_endpoint(name)?,
        None => find_endpoint(DEFAULT_ENDPOINT).or(registration.endpoints.first())?,
    };

    let health = instance.health().as_str_name().trim_start_matches("HEALTH_").to_lowercase();
    let attributes = [
        ("service", registration.service.clone()),
        ("id", registration.id.clone()),
        ("version", registration.version.clone()),
        ("zone", registration.zone.clone()),
        ("endpoint", endpoint.name.clone()),
        ("protocol", endpoint.protocol.clone()),
        ("health", health),
        ("routable", instance.routable.to_string()),
        ("draining", instance.drain.is_some().to_string()),
        ("maintenance", instance.maintenance.to_string()),
        ("stale", instance.stale.to_string()),
    ];

    let mut labels = serde_json::Map::new();
    for (name, value) in attributes {
        labels.insert(format!("{LABEL_PREFIX}{name}"), value.into());
    }
    for (name, value) in &registration.labels {
        labels.insert(format!("{LABEL_PREFIX}label_{}", sanitize_label(name)), value.as_str().into());
    }

    // Prometheus drops labels with empty values, so list their names as Consul lists tags.
    let empty_labels = registration.labels.iter().filter(|(_, value)| value.is_empty());
    let tags: Vec<&str> = empty_labels.map(|(name, _)| name.as_str()).collect();
    if !tags.is_empty() {
        labels.insert(format!("{LABEL_PREFIX}tags"), format!(",{},", tags.join(",")).into());
    }
    Some(serde_json::json!({ "targets": [format_address(endpoint)], "labels": labels }))
}

/// Formats `host:port`, with brackets around an IPv6 address.
fn format_address(Endpoint { host, port, .. }: &Endpoint) -> String {
    if host.contains(':') && !host.starts_with('[') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// Replaces the characters that Prometheus does not allow in label names.
fn sanitize_label(name: &str) -> String {
    name.chars().map(|character| if character.is_ascii_alphanumeric() { character } else { '_' }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_without_values_are_listed_as_tags() {
        let labels =
            [("canary", ""), ("team", "a"), ("v2", "")].map(|(name, value)| (name.into(), value.into()));
        let registration = tenure_proto::tenure::v1::Registration {
            labels: labels.into(),
            endpoints: vec![Endpoint::default()],
            ..Default::default()
        };
        let instance = Instance { registration: Some(registration), ..Instance::default() };

        let group = to_target_group(&instance, None).expect("the instance has an endpoint");
        assert_eq!(group["labels"]["__meta_tenure_tags"], ",canary,v2,");
    }

    #[test]
    fn query_parser_rejects_any_invalid_parameter() {
        let parsed =
            Query::parse("service=a%20b&label=tier:web:1&zone=x&health=passing&endpoint=admin").unwrap();
        assert_eq!((parsed.services, parsed.endpoint.as_deref()), (["a b".to_owned()].into(), Some("admin")));
        assert_eq!(parsed.selector.labels.get("tier").map(String::as_str), Some("web:1"));
        assert_eq!(parsed.selector.healths, [i32::from(Health::Passing)]);

        for query in [
            "service=a&prefix=b",
            "endpoint=a&endpoint=b",
            "service=",
            "service=a&label=x",
            "service=a&health=lost",
            "service=a&lable=x:y",
        ] {
            assert!(Query::parse(query).is_err(), "{query}");
        }
    }

    #[test]
    fn addresses_and_labels_use_prometheus_syntax() {
        let endpoint = |host: &str| Endpoint { host: host.into(), port: 80, ..Endpoint::default() };
        assert_eq!(format_address(&endpoint("::1")), "[::1]:80");
        assert_eq!(format_address(&endpoint("web-1")), "web-1:80");
        assert_eq!(sanitize_label("app.kubernetes.io/name"), "app_kubernetes_io_name");
    }
}
