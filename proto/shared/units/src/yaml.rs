//! Parses YAML, and therefore JSON, into a tree that keeps each value's text and line.

use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::{
    DuplicateKeyPolicy, MessageFormatter, NonFiniteFloatPolicy, Spanned, UserMessageFormatter,
};

/// Maximum nesting of lists and mappings, including those of aliases and merge keys.
const DEPTH_MAX: usize = 16;
/// Maximum number of keys, values and brackets that the aliases of one document repeat.
const REPEATED_EVENTS_MAX: usize = 100_000;

#[derive(Debug)]
pub struct SyntaxError {
    pub line: usize,
    pub text: String,
}

#[derive(Clone, Debug)]
pub struct Node {
    pub line: usize,
    pub content: Content,
}

#[derive(Clone, Debug)]
pub enum Content {
    Null,
    /// The text as written, so that `1.10` and `007` keep their zeros. `is_string` is false for
    /// numbers and booleans without quotes.
    Scalar {
        text: String,
        is_string: bool,
    },
    List(Vec<Node>),
    Mapping(Vec<Pair>),
}

#[derive(Clone, Debug)]
pub struct Pair {
    pub key: String,
    pub line: usize,
    pub value: Node,
}

/// Parses `text` as a single YAML document. Returns `None` if the document is empty or null.
/// Resolves aliases and merge keys, and keeps duplicate keys.
pub fn parse_document(text: &str) -> Result<Option<Node>, SyntaxError> {
    let options = serde_saphyr::options! {
        // Any number of entries may share one anchor.
        budget: serde_saphyr::budget! { max_depth: DEPTH_MAX, enforce_alias_anchor_ratio: false },
        alias_limits: serde_saphyr::alias_limits! { max_total_replayed_events: REPEATED_EVENTS_MAX },
        duplicate_keys: DuplicateKeyPolicy::PassThrough,
        non_finite_float_policy: NonFiniteFloatPolicy::PassThrough,
        null_as_string: true,
        with_snippet: false,
    };
    let root = serde_saphyr::from_str_with_options(text, options).map_err(|error| SyntaxError {
        line: error.location().map_or(1, |location| location.line() as usize),
        text: format!("invalid YAML: {}", UserMessageFormatter.format_message(&error)),
    })?;
    Ok(Some(to_node(root, text)).filter(|node| !matches!(node.content, Content::Null)))
}

fn to_node(Spanned { value, referenced, defined }: Spanned<Value>, source: &str) -> Node {
    let content = match value {
        Value::Null => Content::Null,
        Value::String(text) => Content::Scalar { text, is_string: true },
        Value::NumberOrBoolean => {
            let start = defined.span().byte_offset().unwrap_or_default() as usize;
            let length = defined.span().byte_len().unwrap_or_default() as usize;
            // A tag overrides the quotes, as in `!!int "80"`.
            let text = source.get(start..start + length).unwrap_or_default().trim_matches(['"', '\'']);
            Content::Scalar { text: text.to_owned(), is_string: false }
        }
        Value::List(items) => Content::List(items.into_iter().map(|item| to_node(item, source)).collect()),
        Value::Mapping(pairs) => {
            let to_pair = |(key, value): (Spanned<String>, _)| Pair {
                line: key.referenced.line() as usize,
                key: key.value,
                value: to_node(value, source),
            };
            Content::Mapping(pairs.into_iter().map(to_pair).collect())
        }
    };
    Node { line: referenced.line() as usize, content }
}

/// A value as serde delivers it, which loses the spelling of numbers and booleans.
enum Value {
    Null,
    NumberOrBoolean,
    String(String),
    List(Vec<Spanned<Value>>),
    Mapping(Vec<(Spanned<String>, Spanned<Value>)>),
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(ValueVisitor)
    }
}

struct ValueVisitor;

macro_rules! visit_numbers_and_booleans {
    ($($method:ident($kind:ty)),*) => {
        $(fn $method<E>(self, _: $kind) -> Result<Value, E> {
            Ok(Value::NumberOrBoolean)
        })*
    };
}

impl<'de> Visitor<'de> for ValueVisitor {
    type Value = Value;

    visit_numbers_and_booleans! {
        visit_bool(bool), visit_i64(i64), visit_i128(i128), visit_u64(u64), visit_u128(u128), visit_f64(f64)
    }

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a scalar, a list or a mapping")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_str<E>(self, text: &str) -> Result<Value, E> {
        Ok(Value::String(text.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        std::iter::from_fn(|| items.next_element().transpose()).collect::<Result<_, _>>().map(Value::List)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut pairs: A) -> Result<Value, A::Error> {
        std::iter::from_fn(|| pairs.next_entry().transpose()).collect::<Result<_, _>>().map(Value::Mapping)
    }
}
