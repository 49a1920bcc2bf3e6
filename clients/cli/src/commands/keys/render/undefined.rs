//! Keeps undefined values out of rendered files. The engine's strict mode does not look into lists
//! and maps, and many of its filters take an undefined argument for an empty or omitted one.

use std::sync::LazyLock;

use minijinja::value::{Kwargs, Rest, ValueKind, ValueOrKwargs};
use minijinja::{Environment, Error, ErrorKind, UndefinedBehavior, Value, escape_formatter};

/// The built-in filters that write their input as text.
pub const TEXT_FILTERS: [&str; 14] = [
    "capitalize",
    "e",
    "escape",
    "format",
    "indent",
    "lower",
    "pprint",
    "replace",
    "safe",
    "string",
    "title",
    "tojson",
    "trim",
    "upper",
];

/// The filters that combine all items, or one attribute of each, into one value.
const REDUCING_FILTERS: [&str; 4] = ["join", "max", "min", "sum"];

/// Filters whose input may have undefined items, because a later filter can still handle those.
const OTHER_FILTERS: [&str; 15] = [
    "batch",
    "chain",
    "dictsort",
    "groupby",
    "list",
    "reject",
    "rejectattr",
    "round",
    "select",
    "selectattr",
    "slice",
    "sort",
    "split",
    "unique",
    "zip",
];

/// Depth to which values are searched. A namespace can contain itself.
const DEPTH_MAX: usize = 200;

/// A strict engine with the original filters.
static BUILTINS: LazyLock<Environment<'static>> = LazyLock::new(|| {
    let mut environment = Environment::new();
    environment.set_undefined_behavior(UndefinedBehavior::Strict);
    // As in Ansible, for `selectattr("tags", "contains", "canary")`.
    environment.add_test("contains", |items: Vec<Value>, item: String| items.contains(&item.into()));
    environment
});

/// Makes it an error to write a value that is or contains an undefined one. A filter that would
/// hide such a value returns an undefined result instead, so that `default` can follow.
pub fn forbid(environment: &mut Environment<'static>) {
    environment.set_undefined_behavior(UndefinedBehavior::Strict);
    environment.set_formatter(|output, state, value| {
        if is_unwritable(value) {
            return Err(ErrorKind::UndefinedError.into());
        }
        escape_formatter(output, state, value)
    });

    for name in TEXT_FILTERS.into_iter().chain(REDUCING_FILTERS).chain(OTHER_FILTERS) {
        environment.add_filter(name, move |arguments: Rest<ValueOrKwargs>| {
            let arguments = arguments.into_values();
            if would_hide(name, &arguments) { Ok(Value::UNDEFINED) } else { apply_builtin(name, &arguments) }
        });
    }
}

/// Returns whether a value is undefined. The result of an `if` without `else` does not count: the
/// engine writes it as empty text.
pub fn is_missing(value: &Value) -> bool {
    value.is_undefined() && BUILTINS.empty_state().format(value.clone()).is_err()
}

fn apply_builtin(filter: &str, arguments: &[Value]) -> Result<Value, Error> {
    BUILTINS.empty_state().apply_filter(filter, arguments)
}

/// Returns whether a filter would drop an undefined value or turn it into text.
fn would_hide(filter: &str, arguments: &[Value]) -> bool {
    if arguments.iter().any(|value| is_missing(value) || value.is_kwargs() && is_unwritable(value)) {
        return true;
    }

    match filter {
        // These have a word for an undefined value.
        "pprint" | "tojson" => arguments.iter().any(|value| contains_undefined(value, DEPTH_MAX)),
        _ if TEXT_FILTERS.contains(&filter) => arguments.iter().any(is_unwritable),
        _ if REDUCING_FILTERS.contains(&filter) => match reduced_items(filter, arguments) {
            Ok(items) => items.iter().any(is_unwritable),
            Err(error) => error.kind() == ErrorKind::UndefinedError,
        },
        _ => false,
    }
}

/// Returns the values that one of the [`REDUCING_FILTERS`] combines.
fn reduced_items(filter: &str, arguments: &[Value]) -> Result<Vec<Value>, Error> {
    let attribute = match (filter, arguments) {
        ("join", [_, _, attribute, ..]) | ("sum", [_, attribute, ..]) if !attribute.is_kwargs() => {
            attribute.clone()
        }
        (_, [.., keywords]) if keywords.is_kwargs() => keywords.get_attr("attribute")?,
        _ => Value::UNDEFINED,
    };

    let mut items = arguments.first().cloned().unwrap_or_default();
    if attribute.as_str().is_some() {
        items = apply_builtin("map", &[items, Kwargs::from_iter([("attribute", attribute)]).into()])?;
    }
    Ok(items.try_iter()?.collect())
}

fn is_unwritable(value: &Value) -> bool {
    if value.is_undefined() { is_missing(value) } else { contains_undefined(value, DEPTH_MAX) }
}

/// Returns whether a value or any part of it is undefined. Parts beyond `depth_left` count as such.
fn contains_undefined(value: &Value, depth_left: usize) -> bool {
    let contains = |part: &Value| depth_left == 0 || contains_undefined(part, depth_left - 1);
    let mut items = value.try_iter().into_iter().flatten();
    match value.kind() {
        ValueKind::Seq | ValueKind::Iterable => items.any(|item| contains(&item)),
        ValueKind::Map => {
            items.any(|key| contains(&key) || value.get_item(&key).is_ok_and(|item| contains(&item)))
        }
        _ => value.is_undefined(),
    }
}
