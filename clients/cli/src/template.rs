//! Renders templates and discovers their dependencies. The caller reads the missing values and
//! renders again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use minijinja::syntax::SyntaxConfig;
use minijinja::{AutoEscape, Environment, Error, ErrorKind, UndefinedBehavior, Value};
use parking_lot::Mutex;
use tenure_client::Client;
use tenure_client::proto::tenure::v1::service_range::Which;
use tenure_client::proto::tenure::v1::{
    ElectionLeaderRequest, Instance, InstanceSelector, LookupRequest, ServiceRange,
};
use tenure_recipes::Root;

use crate::failure::Failure;
use crate::ls;

/// A value that a template uses.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Dependency {
    Key(String),
    /// All keys with a prefix.
    Keys(String),
    Service(String),
    Leader(String),
}

pub type ResolvedValues = BTreeMap<Dependency, Value>;

type Function = (&'static str, fn(String) -> Dependency);

/// The functions of templates.
const FUNCTIONS: [Function; 4] = [
    ("key", Dependency::Key),
    ("keys", Dependency::Keys),
    ("service", Dependency::Service),
    ("leader", Dependency::Leader),
];

/// The result of rendering a template.
#[derive(Debug, PartialEq, Eq)]
pub enum Rendered {
    Text(String),
    /// These values must be known first. There may be more.
    Missing(BTreeSet<Dependency>),
    Failed(String),
}

/// Renders a template with the `known` values, or returns the dependencies that are missing.
pub fn render(source: &str, known: &ResolvedValues) -> Rendered {
    let known = Arc::new(known.clone());
    let missing: Arc<Mutex<BTreeSet<Dependency>>> = Arc::default();
    let mut environment = Environment::new();
    environment.set_undefined_behavior(UndefinedBehavior::Strict);
    environment.set_auto_escape_callback(|_| AutoEscape::None);
    environment.set_syntax(syntax());

    for (name, constructor) in FUNCTIONS {
        let known = known.clone();
        let missing = missing.clone();
        environment.add_function(name, move |argument: String| {
            let dependency = constructor(argument);
            known.get(&dependency).cloned().unwrap_or_else(|| {
                missing.lock().insert(dependency);
                Value::UNDEFINED
            })
        });
    }

    let result = environment.render_str(source, ());
    let missing = std::mem::take(&mut *missing.lock());
    match result {
        // An unknown value may have ended the rendering early.
        _ if !missing.is_empty() => Rendered::Missing(missing),
        Ok(text) => Rendered::Text(text),
        Err(error) => Rendered::Failed(describe_error(source, &error)),
    }
}

/// Returns Jinja settings that suit configuration files: block tags leave no blank lines, and the
/// trailing newline is kept.
fn syntax() -> SyntaxConfig {
    let mut syntax = SyntaxConfig::builder();
    syntax.trim_blocks(true).lstrip_blocks(true).keep_trailing_newline(true);
    syntax.build().expect("the default delimiters are valid")
}

/// Formats a template error with its line number and source line.
fn describe_error(source: &str, error: &Error) -> String {
    let number = error.line().unwrap_or_default();
    let line = source.lines().nth(number.saturating_sub(1)).unwrap_or_default().trim();
    match error.kind() {
        ErrorKind::UndefinedError => format!(
            "line {number} uses an undefined value: {line}; add `| default(\"...\")` to provide a fallback"
        ),
        _ => format!("line {number}: {error}"),
    }
}

impl Dependency {
    /// Returns the key to watch, and whether it is a prefix.
    pub fn watch_key(&self) -> (Vec<u8>, bool) {
        match self {
            Dependency::Key(key) => (key.clone().into_bytes(), false),
            Dependency::Keys(prefix) => (prefix.clone().into_bytes(), true),
            Dependency::Service(name) => (Root::server().below(&["registry", name]).0, true),
            Dependency::Leader(name) => (Root::server().below(&["election", name, "term"]).0, true),
        }
    }

    /// Reads the value from the cluster. A missing key or leader gives an undefined value.
    pub async fn read(&self, client: &Client) -> Result<Value, Failure> {
        match self {
            Dependency::Key(key) => {
                let response = client.kv().get(key).await?;
                Ok(response.first().map_or(Value::UNDEFINED, |record| string_value(&record.value)))
            }
            Dependency::Keys(prefix) => {
                let response = client.kv().get(prefix).prefix().await?;
                let strip_prefix = |key: &[u8]| String::from_utf8_lossy(&key[prefix.len()..]).into_owned();
                let values = response
                    .pairs
                    .iter()
                    .map(|record| (strip_prefix(&record.key), string_value(&record.value)));
                Ok(values.collect::<BTreeMap<_, _>>().into())
            }
            Dependency::Service(name) => read_instances(client, name).await,
            Dependency::Leader(name) => {
                let request = ElectionLeaderRequest { name: name.clone(), detail: false };
                let response = client.admin().election(request).await?;
                let term = response.term.filter(|_| !response.vacant);
                Ok(term.map_or(Value::UNDEFINED, |term| ls::leader_value(&term).into()))
            }
        }
    }
}

fn string_value(value: &[u8]) -> Value {
    String::from_utf8_lossy(value).into_owned().into()
}

/// Returns the routable instances, ordered by id.
async fn read_instances(client: &Client, service: &str) -> Result<Value, Failure> {
    let services = Some(ServiceRange { which: Some(Which::Service(service.to_owned())) });
    let selector = Some(InstanceSelector { routable: true, ..InstanceSelector::default() });
    let mut request = LookupRequest { services, selector, ..LookupRequest::default() };
    let mut instances = Vec::new();

    loop {
        let page = client.admin().lookup(request.clone()).await?;
        instances.extend(page.instances.iter().map(instance_value));
        request.after = page.next;
        if request.after.is_none() {
            return Ok(instances.into());
        }
    }
}

/// Converts an instance to a template value. `host` and `port` are those of its first endpoint.
fn instance_value(instance: &Instance) -> Value {
    let registration = instance.registration.clone().unwrap_or_default();
    let endpoints = registration.endpoints.iter().map(|endpoint| {
        Value::from(BTreeMap::<&str, Value>::from([
            ("name", endpoint.name.as_str().into()),
            ("host", endpoint.host.as_str().into()),
            ("protocol", endpoint.protocol.as_str().into()),
            ("port", endpoint.port.into()),
        ]))
    });
    let endpoints: Vec<Value> = endpoints.collect();
    let first = registration.endpoints.first().cloned().unwrap_or_default();

    Value::from(BTreeMap::<&str, Value>::from([
        ("id", registration.id.into()),
        ("host", first.host.into()),
        ("port", first.port.into()),
        ("endpoints", endpoints.into()),
        ("zone", registration.zone.into()),
        ("version", registration.version.into()),
        ("weight", instance.weight.into()),
        ("labels", registration.labels.into()),
    ]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn render_reports_missing_dependencies() {
        let source = "{% for i in service(\"web\") %}{{ i.host }} {{ key(i.host) }}\n{% endfor %}";
        let web = Dependency::Service("web".to_owned());
        assert_eq!(render(source, &ResolvedValues::new()), Rendered::Missing([web.clone()].into()));

        let instance = Value::from(BTreeMap::from([("host", Value::from("<a>"))]));
        let mut known = ResolvedValues::from([(web, Value::from(vec![instance]))]);
        let key = Dependency::Key("<a>".to_owned());
        assert_eq!(render(source, &known), Rendered::Missing([key.clone()].into()));

        known.insert(key, "1".into());
        assert_eq!(render(source, &known), Rendered::Text("<a> 1\n".to_owned()));
    }

    #[test]
    fn undefined_value_requires_a_default() {
        let known = ResolvedValues::from([(Dependency::Key("colour".to_owned()), Value::UNDEFINED)]);
        assert_eq!(
            render("a\n{{ key(\"colour\") | default(\"blue\") }}\n", &known),
            Rendered::Text("a\nblue\n".to_owned())
        );

        let Rendered::Failed(reason) = render("a\n{{ key(\"colour\") }}", &known) else {
            panic!("rendering must fail")
        };
        assert!(reason.starts_with("line 2") && reason.contains("default("), "{reason}");
        assert!(matches!(render("{% for %}", &known), Rendered::Failed(_)));
    }
}
