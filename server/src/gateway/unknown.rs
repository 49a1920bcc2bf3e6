//! Fields of a JSON request that its message does not have. Tenure's own services refuse them, because
//! a misspelt `exit_code` would record a success. etcd's ignore them, as its gateway does, and the
//! response names them. A client chooses otherwise with `Prefer: handling=lenient` or `strict`
//! (RFC 7240).

use std::fmt;

use prost_reflect::MessageDescriptor;
use tonic::codegen::http::HeaderMap;
use tonic::codegen::http::header::HeaderValue;

/// Response header that names the unknown fields, separated by commas.
pub const UNKNOWN_FIELDS: &str = "tenure-unknown-fields";
const PREFER: &str = "prefer";
/// Maximum number of fields that are named, and of characters of each.
const REPORTED_FIELDS_MAX: usize = 8;
const NAME_CHARS_MAX: usize = 64;
/// Minimum similarity of a suggested field name, from 0 (nothing in common) to 1 (equal).
const SIMILARITY_MIN: f64 = 0.8;

/// The fields of a request that the server ignores.
#[derive(Debug, Default)]
pub struct UnknownFields {
    /// The first [`REPORTED_FIELDS_MAX`].
    named: Vec<UnknownField>,
    count: usize,
}

impl UnknownFields {
    pub fn add(&mut self, name: &str, message: &MessageDescriptor) {
        if self.named.len() < REPORTED_FIELDS_MAX {
            self.named.push(UnknownField::new(name, message));
        }
        self.count += 1;
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }
}

#[derive(Debug)]
struct UnknownField {
    name: String,
    nearest: Option<String>,
}

impl UnknownField {
    /// Records an unknown field, and suggests the most similar field of `message`.
    fn new(name: &str, message: &MessageDescriptor) -> UnknownField {
        // The name is echoed in a response header, so sanitize and truncate it.
        let characters =
            name.chars().map(|character| if character.is_ascii_graphic() { character } else { '?' });
        let name: String = characters.take(NAME_CHARS_MAX).collect();

        let candidates = message.fields().map(|field| (strsim::jaro_winkler(&name, field.name()), field));
        let nearest = candidates.max_by(|(left, _), (right, _)| left.total_cmp(right));
        let nearest = nearest.filter(|(similarity, _)| *similarity >= SIMILARITY_MIN);
        UnknownField { nearest: nearest.map(|(_, field)| field.name().to_owned()), name }
    }
}

impl fmt::Display for UnknownField {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.nearest {
            Some(nearest) => write!(f, "{} (did you mean {nearest}?)", self.name),
            None => f.write_str(&self.name),
        }
    }
}

/// Returns whether a request for `path` is refused if it has unknown fields.
pub fn is_strict(path: &str, headers: &HeaderMap) -> bool {
    let mut is_strict = path.starts_with("/v1/");
    let values = headers.get_all(PREFER).into_iter().filter_map(|value| value.to_str().ok());
    for preference in values.flat_map(|value| value.split([',', ';'])) {
        match preference.trim().replace('"', "").to_ascii_lowercase().as_str() {
            "handling=strict" => return true,
            "handling=lenient" => is_strict = false,
            _ => {}
        }
    }
    is_strict
}

/// Returns the value of [`UNKNOWN_FIELDS`], or `None` if all fields are known.
pub fn header_value(fields: &UnknownFields) -> Option<HeaderValue> {
    if fields.is_empty() { None } else { HeaderValue::try_from(format_list(fields)).ok() }
}

/// Returns the text of the error for a strict request.
pub fn describe(fields: &UnknownFields) -> String {
    format!("unknown fields: {}", format_list(fields))
}

/// Formats up to [`REPORTED_FIELDS_MAX`] fields as a comma-separated list, with "N more" for the
/// rest.
fn format_list(fields: &UnknownFields) -> String {
    let mut names: Vec<String> = fields.named.iter().map(ToString::to_string).collect();
    names.sort();
    if fields.count > REPORTED_FIELDS_MAX {
        names.push(format!("{} more", fields.count - REPORTED_FIELDS_MAX));
    }
    names.join(", ")
}

#[cfg(test)]
mod tests {
    use prost_reflect::DescriptorPool;

    use super::*;

    #[test]
    fn similar_field_name_is_suggested() {
        let pool = DescriptorPool::decode(tenure_proto::DESCRIPTORS).unwrap();
        let put = pool.get_message_by_name("etcdserverpb.PutRequest").unwrap();
        let describe = |name: &str| UnknownField::new(name, &put).to_string();

        assert_eq!(describe("vlaue"), "vlaue (did you mean value?)");
        assert_eq!(describe("prevkv"), "prevkv (did you mean prev_kv?)");
        assert_eq!(describe("color"), "color");
        assert_eq!(describe("a\r\nSet-Cookie: ü"), "a??Set-Cookie:??");

        let mut many = UnknownFields::default();
        (0..1_000).for_each(|_| many.add(&"x".repeat(1_000), &put));
        let value = header_value(&many).unwrap();
        assert!(value.len() < 1_000 && value.to_str().unwrap().ends_with("x, 992 more"), "{value:?}");
        assert_eq!(header_value(&UnknownFields::default()), None);
    }

    #[test]
    fn strict_handling_is_parsed_from_prefer_header() {
        let parses_as_strict = |value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(PREFER, value.parse().unwrap());
            is_strict("/v3/kv/put", &headers)
        };

        assert!(parses_as_strict("handling=strict") && parses_as_strict("wait=5, Handling=\"strict\"; x=1"));
        assert!(
            !parses_as_strict("handling=lenient")
                && !parses_as_strict("strict")
                && !is_strict("/v3/kv/put", &HeaderMap::new())
        );
    }
}
