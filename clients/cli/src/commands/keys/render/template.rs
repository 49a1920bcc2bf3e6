//! The template language: Jinja with functions that read from the cluster.

use std::path::Path;
use std::sync::Arc;

use minijinja::syntax::SyntaxConfig;
use minijinja::value::{Kwargs, Rest, ValueOrKwargs};
use minijinja::{AutoEscape, Environment, Error, ErrorKind, Value};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::source::{self, Settling};
use super::values::{Dependency, Values};
use super::{line_ends, raw_text, undefined};
use crate::failure::Failure;

/// Returns the value of a dependency, or `None` if it cannot be read.
type Lookup = Arc<dyn Fn(Dependency) -> Option<Value> + Send + Sync>;

/// Reads and renders a template. The engine runs on a blocking thread, because its functions wait
/// for the cluster.
pub async fn render_file(path: &Path, settling: Settling, values: &Arc<Values>) -> Result<Vec<u8>, Failure> {
    let failed = |reason: String| Failure::failed(format!("{}: {reason}", path.display()));
    let source = source::read(path, settling).await.map_err(|error| failed(error.to_string()))?;

    let runtime = Handle::current();
    // The engine cannot carry a `Failure`, so a failed read stores it here.
    let read_failure = Arc::new(Mutex::new(None));
    let lookup: Lookup = Arc::new({
        let values = values.clone();
        let read_failure = read_failure.clone();
        move |dependency| {
            let result = runtime.block_on(values.get(dependency));
            result.map_err(|failure| *read_failure.lock() = Some(failure)).ok()
        }
    });
    let text = String::from_utf8_lossy(&source).into_owned();
    let rendered = tokio::task::spawn_blocking(move || render(&source, lookup)).await;

    for tag in values.tags().iter().filter(|tag| uses_label_value(&text, tag)) {
        values.warn(format!(
            "{}: the label {tag} is a tag, whose empty value counts as false; test `{tag:?} in i.tags`",
            path.display()
        ));
    }

    // A failed read keeps its own message and exit code.
    if let Some(failure) = read_failure.lock().take() {
        return Err(failure);
    }
    rendered.map_err(|error| failed(error.to_string()))?.map_err(failed)
}

fn render(source: &[u8], lookup: Lookup) -> Result<Vec<u8>, String> {
    // These are the byte-order marks of UTF-16.
    if source.starts_with(b"\xff\xfe") || source.starts_with(b"\xfe\xff") {
        return Err("the template is encoded in UTF-16; save it as UTF-8".to_owned());
    }

    // Editors on Windows add a byte-order mark, which most servers reject in their configuration.
    let source = raw_text::from_bytes(source.trim_prefix(b"\xef\xbb\xbf"));
    let rendered = environment(lookup).render_str(&line_ends::protect(&source), ());
    rendered.map(|text| raw_text::to_bytes(&text)).map_err(|error| describe_error(&source, &error))
}

/// Builds the template engine with Tenure's functions, which read the cluster through `lookup`.
/// Output is not escaped, and an undefined value is an error.
fn environment(lookup: Lookup) -> Environment<'static> {
    let mut syntax = SyntaxConfig::builder();
    syntax.trim_blocks(true).lstrip_blocks(true).keep_trailing_newline(true);

    let mut environment = Environment::new();
    environment.set_auto_escape_callback(|_| AutoEscape::None);
    environment.set_syntax(syntax.build().expect("the default delimiters are valid"));

    let read = move |dependency| lookup(dependency).ok_or_else(|| invalid("cannot read from the cluster"));
    let mut add_function = |name: &'static str, dependency: fn(String) -> Dependency| {
        let read = read.clone();
        environment.add_function(name, move |argument: String| read(dependency(argument)));
    };
    add_function("key", |key| Dependency::Key(raw_text::to_bytes(&key)));
    add_function("keys", |prefix| Dependency::Keys(raw_text::to_bytes(&prefix)));
    for (function, field) in [("leader", "value"), ("leader_epoch", "epoch")] {
        let read = read.clone();
        environment.add_function(function, move |name: String| {
            read(Dependency::Leader(name)).map(|leader| leader.get_attr(field).unwrap_or_default())
        });
    }

    let read_service = read.clone();
    environment.add_function("service", move |name: String, arguments: Rest<ValueOrKwargs>| {
        read_service(Dependency::Service { name, tag: parse_tag(&arguments)? })
    });
    // An `Option` would take an undefined prefix for an omitted one.
    environment.add_function("services", move |arguments: Rest<Value>| match &arguments[..] {
        [] => read(Dependency::Services(String::new())),
        [prefix] if prefix.is_none() => read(Dependency::Services(String::new())),
        [prefix] if undefined::is_missing(prefix) => Err(ErrorKind::UndefinedError.into()),
        [prefix] => read(Dependency::Services(prefix.to_string())),
        _ => Err(ErrorKind::TooManyArguments.into()),
    });
    environment.add_function("env", |name: String| match std::env::var_os(name) {
        Some(value) => raw_text::from_bytes(value.as_encoded_bytes()).into(),
        None => Value::UNDEFINED,
    });
    environment.add_filter("fromjson", parse_json);
    undefined::forbid(&mut environment);
    environment
}

/// Returns the tag in the arguments of `service` after the name: `"canary"` or `tag="canary"`.
fn parse_tag(arguments: &[ValueOrKwargs]) -> Result<Option<String>, Error> {
    let tag = match arguments {
        [] => return Ok(None),
        [keywords] if keywords.is_kwargs() => {
            let keywords = Kwargs::try_from(Value::clone(keywords))?;
            let tag: Option<Value> = keywords.get("tag")?;
            keywords.assert_all_used()?;
            tag.unwrap_or_default()
        }
        // In consul-template, this argument selects by health.
        [health] if matches!(health.as_str(), Some("any" | "passing" | "warning" | "critical")) => {
            return Err(invalid(
                "the second argument is a tag; to select by health, test the field `health`",
            ));
        }
        [tag] => Value::clone(tag),
        _ => return Err(ErrorKind::TooManyArguments.into()),
    };

    let text = tag.as_str().filter(|text| !text.is_empty());
    text.map(|text| Some(text.to_owned())).ok_or_else(|| invalid("the tag is undefined, empty or not text"))
}

/// Returns whether a template uses the value of the label `name`, and not only its presence.
fn uses_label_value(source: &str, name: &str) -> bool {
    let forms = [format!("labels.{name}"), format!("labels[\"{name}\"]"), format!("labels['{name}']")];
    let mut lines = source.lines().filter(|line| !line.contains("defined"));
    lines.any(|line| {
        let mut following = forms.iter().flat_map(|form| line.split(form.as_str()).skip(1));
        following.any(|rest| !rest.starts_with(|next: char| next.is_alphanumeric() || next == '_'))
    })
}

/// Parses JSON text. An undefined value stays undefined, so that `default` can follow.
fn parse_json(text: &Value) -> Result<Value, Error> {
    if text.is_undefined() {
        return Ok(Value::UNDEFINED);
    }

    let text = text.as_str().ok_or_else(|| invalid("fromjson expects text"))?;
    let parsed = serde_json::from_str(text.trim_start_matches('\u{feff}'));
    parsed.map(json_to_value).map_err(|error| invalid(&format!("the value is not valid JSON: {error}")))
}

fn json_to_value(json: serde_json::Value) -> Value {
    match json {
        serde_json::Value::Null => Value::from(()),
        serde_json::Value::Bool(value) => value.into(),
        serde_json::Value::Number(number) => {
            number.as_i128().map_or_else(|| number.as_f64().into(), Value::from)
        }
        serde_json::Value::String(text) => text.into(),
        serde_json::Value::Array(items) => items.into_iter().map(json_to_value).collect::<Vec<_>>().into(),
        serde_json::Value::Object(fields) => {
            let fields = fields.into_iter().map(|(name, value)| (name, json_to_value(value)));
            fields.collect::<std::collections::BTreeMap<_, _>>().into()
        }
    }
}

fn invalid(reason: &str) -> Error {
    Error::new(ErrorKind::InvalidOperation, reason.to_owned())
}

/// Formats a template error with its line number and source line.
fn describe_error(source: &str, error: &Error) -> String {
    let number = error.line().unwrap_or_default();
    let line = source.lines().nth(number.saturating_sub(1)).unwrap_or_default().trim();
    if error.kind() == ErrorKind::UndefinedError {
        return format!(
            "line {number} uses an undefined value: {line}; add `| default(\"...\")` to provide a fallback"
        );
    }

    let detail = error.detail().map(|detail| format!(": {detail}")).unwrap_or_default();
    let is_go_syntax = error.kind() == ErrorKind::SyntaxError && looks_like_go_template(line);
    let hint = if is_go_syntax {
        "; templates use Jinja syntax, not Go template syntax: see `tenure render --help`"
    } else {
        ""
    };
    format!("line {number}: {}{detail}: {line}{hint}", error.kind())
}

/// Recognizes the actions of consul-template and confd, such as `{{ range service "web" }}`.
fn looks_like_go_template(line: &str) -> bool {
    const OPENINGS: [&str; 8] = ["range ", "with ", "if ", "key ", "keyOrDefault ", "getv ", ".", "$"];
    let mut actions = line.split("{{").skip(1).map(|action| action.trim_start_matches(['-', ' ']));
    actions.any(|action| OPENINGS.iter().any(|opening| action.starts_with(opening)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Renders with a cluster in which only the key `json` exists.
    fn render_text(source: &str) -> Result<String, String> {
        let lookup = |dependency| match dependency {
            Dependency::Key(key) if key == b"json" => {
                Some(Value::from(r#"{"ports": [80, 443], "a": "x\"y"}"#))
            }
            Dependency::Services(_) => Some(Value::from(vec!["web"])),
            _ => Some(Value::UNDEFINED),
        };
        render(source.as_bytes(), Arc::new(lookup)).map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
    }

    #[test]
    fn undefined_value_requires_a_default() {
        assert_eq!(render_text("a\n{{ key('colour') | default('blue') }}\n"), Ok("a\nblue\n".to_owned()));
        assert_eq!(render_text("{{ env('TENURE_UNSET') | default('x') }}"), Ok("x".to_owned()));

        let reason = render_text("a\n{{ key('colour') }}").expect_err("the key is missing");
        assert!(reason.starts_with("line 2") && reason.contains("default("), "{reason}");
    }

    #[test]
    fn filters_do_not_hide_a_missing_key() {
        for filter in
            undefined::TEXT_FILTERS.iter().chain(&["int", "float", "length", "split", "lines", "list"])
        {
            assert!(render_text(&format!("{{{{ key('a') | {filter} }}}}")).is_err(), "{filter}");
        }
        for expression in ["[key('a'), 1] | join", "{'b': key('a')} | tojson", "'b' ~ key('a')"] {
            assert!(render_text(&format!("{{{{ {expression} }}}}")).is_err(), "{expression}");
        }

        assert_eq!(render_text("{{ key('a') | trim | default('b') }}"), Ok("b".to_owned()));
        assert_eq!(render_text("{{ ['a', 'b'] | map('upper') | join(',') }}"), Ok("A,B".to_owned()));
        assert_eq!(render_text("{{ [1] | tojson(indent=1) }}"), Ok("[\n 1\n]".to_owned()));
    }

    /// Renders an expression with `all`, a list in which one item lacks the label `rack`.
    fn evaluate(expression: &str) -> Result<String, String> {
        let all = "[{'id': 1, 'labels': {'rack': 7} }, {'id': 2, 'labels': {} }]";
        render_text(&format!("{{% set all = {all} %}}{{{{ {expression} }}}}"))
    }

    #[test]
    fn collections_and_arguments_do_not_hide_an_undefined_value() {
        let expressions = [
            "all | join(',', attribute='labels.rack')",
            "all | join(',', 'labels.rack')",
            "all | sum(attribute='labels.rack')",
            "all | sum('labels.rack')",
            "all | map(attribute='labels.rack') | list",
            "all | map(attribute='labels.rack') | max",
            "all | groupby('labels.rack')",
            "all | selectattr('id', 'eq', key('a')) | list",
            "all | sort(attribute=key('a'))",
            "[key('a'), 1]",
            "{key('a'): 1}",
            "[1 if false]",
            "key('a') | chain([1]) | join",
            "[1] | zip(key('a')) | list",
            "'a b' | split(key('a'))",
            "services(env('TENURE_UNSET')) | join",
            "keys(env('TENURE_UNSET')) | default(1)",
        ];
        for expression in expressions {
            let result = evaluate(expression);
            assert!(
                result.as_ref().is_err_and(|reason| reason.contains("undefined")),
                "{expression}: {result:?}"
            );
        }
    }

    #[test]
    fn handled_and_omitted_values_are_no_error() {
        for (expression, expected) in [
            ("['a', 'b' if false] | join", "a"),
            ("'b' if false", ""),
            ("('b' if false) | upper", ""),
            ("all | join(',', attribute='id')", "1,2"),
            ("all | sum(attribute='id')", "3"),
            ("all | map(attribute='labels.rack', default=0) | join", "70"),
            ("all | map(attribute='labels.rack') | select('defined') | join", "7"),
            ("all | selectattr('labels.rack', 'defined') | join(attribute='id')", "1"),
            ("[key('a')] | chain([1]) | map('default', 0) | join", "01"),
            ("services() | join", "web"),
        ] {
            assert_eq!(evaluate(expression).as_deref(), Ok(expected), "{expression}");
        }
    }

    #[test]
    fn json_filters_parse_and_quote() {
        let source = "{% set v = key('json') | fromjson %}\n{{ v.ports[1] }} {{ v.a | tojson }}";
        assert_eq!(render_text(source), Ok(r#"443 "x\"y""#.to_owned()));
        assert_eq!(render_text("{{ key('other') | fromjson | default(1) }}"), Ok("1".to_owned()));
        assert!(render_text("{{ 'x' | fromjson }}").is_err_and(|reason| reason.contains("not valid JSON")));
    }

    #[test]
    fn windows_template_keeps_its_line_ends_and_loses_its_byte_order_mark() {
        let source = "\u{feff}{% if true %}\r\na={% if true %}1{% endif %}\r\nb {# c #}\r\n{% endif %}\r\n";
        assert_eq!(render_text(source), Ok("a=1\r\nb \r\n".to_owned()));
    }

    #[test]
    fn go_template_error_names_the_expected_syntax() {
        let reason = render_text("{{ range service \"web\" }}{{ end }}").expect_err("it is not Jinja");
        assert!(reason.contains("Jinja syntax"), "{reason}");
    }
}
