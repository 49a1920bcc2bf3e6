//! Serves the registry in the format of Prometheus' `http_sd`: `GET /v1/prometheus/sd?service=NAME`
//! returns the instances of a service as targets.
//!
//! Prometheus keeps its targets if the status is not 200, and drops them all if the list is empty.
//! So `[]` is returned only if the service is known and has no instances at a revision that a
//! quorum has confirmed.
//!
//! Instances that are drained, in maintenance or unhealthy are included, because they are running
//! and need monitoring. Lost instances are omitted. `health=passing` returns only instances whose
//! health is passing.

use http_body_util::Full;
use prost::Message;
use tenure_proto::tenure::v1::{
    Endpoint, Health, Instance, InstanceSelector, ListServicesRequest, LookupRequest, ServiceRange,
    service_range,
};
use tenure_recipes::Error;
use tenure_recipes::registry::Registry;
use tonic::body::Body;
use tonic::codegen::http::header::{HeaderValue, WWW_AUTHENTICATE};
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{Response, StatusCode};
use tonic::{Code, Status};

use super::frames::frame;
use super::{GrpcRoutes, call, plain, typed};
use crate::node::{LocalStore, Node, registry};
use crate::offload::{self, Lane};

pub const PATH: &str = "/v1/prometheus/sd";
/// Name of the endpoint that is used if the query names none. An instance without it is listed with
/// its first endpoint.
const METRICS: &str = "metrics";
const META: &str = "__meta_tenure_";
/// The call that needs the same permission as the page.
const LOOKUP: &str = "/tenure.v1.Registry/Lookup";

#[derive(Clone)]
pub struct Discovery {
    registry: Registry<LocalStore>,
}

/// The parsed query.
#[derive(Debug, Default, PartialEq)]
struct Question {
    service: String,
    selector: InstanceSelector,
    endpoint: Option<String>,
}

impl Discovery {
    pub fn new(node: &Node) -> Discovery {
        Discovery { registry: registry::at(node.here()) }
    }

    pub async fn answer(&self, query: &str) -> Response<Body> {
        let question = match Question::parse(query) {
            Ok(question) => question,
            Err(text) => return plain(StatusCode::BAD_REQUEST, text),
        };

        offload::run(Lane::Listing, self.clone().targets(question)).await
    }

    async fn targets(self, question: Question) -> Response<Body> {
        match self.instances(&question).await {
            Ok(Some(instances)) => {
                let groups =
                    instances.iter().filter_map(|instance| group(instance, question.endpoint.as_deref()));
                let groups: Vec<_> = groups.collect();
                typed(StatusCode::OK, "application/json", serde_json::Value::Array(groups).to_string())
            }
            Ok(None) => {
                let text =
                    format!("no service {:?} is registered, and none has a policy\n", question.service);
                plain(StatusCode::NOT_FOUND, text)
            }
            Err(Error::Refused(refusal)) => plain(StatusCode::BAD_REQUEST, format!("{refusal}\n")),
            Err(Error::Failed(failure)) => plain(
                StatusCode::SERVICE_UNAVAILABLE,
                format!("the registry cannot be read now: {failure}\n"),
            ),
        }
    }

    /// Returns the selected instances that are not lost, or `None` if the service does not exist.
    async fn instances(&self, question: &Question) -> Result<Option<Vec<Instance>>, Error> {
        let services =
            Some(ServiceRange { which: Some(service_range::Which::Service(question.service.clone())) });
        let selector = Some(question.selector.clone());
        let mut ask = LookupRequest { services, selector, ..LookupRequest::default() };
        let mut instances = Vec::new();
        loop {
            let found = self.registry.lookup(ask.clone()).await?;
            instances
                .extend(found.instances.into_iter().filter(|instance| instance.health() != Health::Lost));
            ask.after = found.next;
            if ask.after.is_none() {
                break;
            }
        }
        let known = !instances.is_empty() || self.knows(&question.service).await?;
        Ok(known.then_some(instances))
    }

    async fn knows(&self, service: &str) -> Result<bool, Error> {
        let list =
            ListServicesRequest { prefix: service.to_owned(), limit: 1, ..ListServicesRequest::default() };
        let first = self.registry.list_services(list).await?.services.into_iter().next();
        Ok(first.is_some_and(|first| first.name == service))
    }
}

/// Checks that the caller may look up the service, by a call with its credentials.
pub async fn check<S: GrpcRoutes>(service: S, head: &Parts) -> Result<(), Status> {
    // An invalid query is explained by the page itself, and reveals nothing.
    let Ok(question) = Question::parse(head.uri.query().unwrap_or_default()) else { return Ok(()) };
    let services = Some(ServiceRange { which: Some(service_range::Which::Service(question.service)) });
    let lookup = LookupRequest { services, limit: 1, ..LookupRequest::default() };
    let message = Body::new(Full::from(frame(&lookup.encode_to_vec())));
    let response = call::ask(service, call::grpc_request(LOOKUP, head, message)).await;
    match Status::from_header_map(response.headers()) {
        Some(status) if is_about_the_caller(&status) => Err(status),
        _ => Ok(()),
    }
}

fn is_about_the_caller(status: &Status) -> bool {
    match status.code() {
        Code::Unauthenticated | Code::PermissionDenied => true,
        // etcd's code for a missing login.
        Code::InvalidArgument => status.message().starts_with("etcdserver: "),
        _ => false,
    }
}

/// Returns the response for a caller who may not look up the service. Prometheus then keeps its
/// targets.
pub fn refused(status: &Status) -> Response<Body> {
    let text = format!("{}; log in with basic_auth or a token\n", status.message());
    let mut response = plain(StatusCode::UNAUTHORIZED, text);
    response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"tenure\""));
    response
}

impl Question {
    fn parse(query: &str) -> Result<Question, String> {
        let mut question = Question::default();
        for (name, value) in url::form_urlencoded::parse(query.as_bytes()) {
            let selector = &mut question.selector;
            match (&*name, &*value) {
                ("service", service) => question.service = service.to_owned(),
                ("endpoint", endpoint) => question.endpoint = Some(endpoint.to_owned()),
                ("zone", zone) => selector.zones.push(zone.to_owned()),
                ("health", "passing") => selector.healths.push(Health::Passing.into()),
                ("label", label) => {
                    let (key, value) = label.split_once(':').ok_or("write label=KEY:VALUE\n")?;
                    selector.labels.insert(key.to_owned(), value.to_owned());
                }
                (name, value) => {
                    return Err(format!(
                        "{name}={value} is not understood: ask for service=NAME, and with it label=KEY:VALUE, zone=ZONE, \
                         health=passing, endpoint=NAME\n"
                    ));
                }
            }
        }
        match question.service.is_empty() {
            true => Err("say which: service=NAME\n".to_owned()),
            false => Ok(question),
        }
    }
}

/// Returns the target of an instance with its labels, or `None` if the instance does not have the
/// endpoint.
fn group(instance: &Instance, endpoint: Option<&str>) -> Option<serde_json::Value> {
    let registration = instance.registration.as_ref()?;
    let named = |name: &str| registration.endpoints.iter().find(|endpoint| endpoint.name == name);
    let endpoint = match endpoint {
        Some(name) => named(name)?,
        None => named(METRICS).or(registration.endpoints.first())?,
    };
    let health = instance.health().as_str_name().trim_start_matches("HEALTH_").to_lowercase();
    let facts = [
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
    let facts = facts.into_iter().map(|(name, value)| (format!("{META}{name}"), value.into()));
    let labels = registration.labels.iter();
    let labels = labels.map(|(name, value)| (format!("{META}label_{}", word(name)), value.as_str().into()));
    let labels: serde_json::Map<String, serde_json::Value> = facts.chain(labels).collect();
    Some(serde_json::json!({ "targets": [address(endpoint)], "labels": labels }))
}

fn address(Endpoint { host, port, .. }: &Endpoint) -> String {
    match host.contains(':') && !host.starts_with('[') {
        true => format!("[{host}]:{port}"),
        false => format!("{host}:{port}"),
    }
}

/// Replaces the characters that Prometheus does not allow in label names.
fn word(name: &str) -> String {
    name.chars().map(|letter| if letter.is_ascii_alphanumeric() { letter } else { '_' }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn questions_are_read_whole_or_not_at_all() {
        let question =
            Question::parse("service=a%20b&label=tier:web:1&zone=x&health=passing&endpoint=admin").unwrap();
        assert_eq!((question.service.as_str(), question.endpoint.as_deref()), ("a b", Some("admin")));
        assert_eq!(question.selector.labels.get("tier").map(String::as_str), Some("web:1"));
        assert_eq!(question.selector.healths, [i32::from(Health::Passing)]);
        for query in ["", "service=", "service=a&label=x", "service=a&health=lost", "service=a&lable=x:y"] {
            assert!(Question::parse(query).is_err(), "{query}");
        }
    }

    #[test]
    fn an_address_of_many_colons_stands_in_brackets() {
        let endpoint = |host: &str| Endpoint { host: host.into(), port: 80, ..Endpoint::default() };
        assert_eq!(address(&endpoint("::1")), "[::1]:80");
        assert_eq!(address(&endpoint("web-1")), "web-1:80");
        assert_eq!(word("app.kubernetes.io/name"), "app_kubernetes_io_name");
    }
}
