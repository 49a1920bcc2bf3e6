//! The parts of DER that x509-parser does not read, or not strictly.

use x509_parser::asn1_rs::{Any, Class, FromDer, Tag};

/// Splits `bytes` into consecutive values. Returns `None` if one is malformed.
pub(crate) fn values(mut bytes: &[u8]) -> Option<Vec<Any<'_>>> {
    let mut values = Vec::new();
    while !bytes.is_empty() {
        let (rest, value) = Any::from_der(bytes).ok()?;
        values.push(value);
        bytes = rest;
    }
    Some(values)
}

/// Returns the values in the one sequence that `bytes` holds.
pub(crate) fn sequence(bytes: &[u8]) -> Option<Vec<Any<'_>>> {
    match values(bytes)?.as_slice() {
        [sequence] if sequence.tag() == Tag::Sequence => values(sequence.data),
        _ => None,
    }
}

/// Returns whether `value` has the context-specific tag `number`.
pub(crate) fn has_context_tag(value: &Any<'_>, number: u32) -> bool {
    value.class() == Class::ContextSpecific && value.tag() == Tag(number)
}

/// Decodes a string in a distinguished name, as Go does. Returns `None` for other types.
pub(crate) fn text(value: &Any<'_>) -> Option<String> {
    match value.tag() {
        Tag::Utf8String | Tag::PrintableString | Tag::Ia5String | Tag::NumericString => {
            str::from_utf8(value.data).ok().map(str::to_owned)
        }
        // In practice, this type holds Latin-1.
        Tag::T61String => Some(value.data.iter().copied().map(char::from).collect()),
        // UCS-2, with an optional terminator.
        Tag::BmpString => {
            let (units, []) = value.data.as_chunks::<2>() else { return None };
            let units = units.trim_suffix(&[[0, 0]]);
            units.iter().map(|unit| char::from_u32(u16::from_be_bytes(*unit).into())).collect()
        }
        _ => None,
    }
}

/// Returns a form of a value in a distinguished name that ignores string type, case and repeated
/// whitespace.
pub(crate) fn comparable_text(value: &Any<'_>) -> String {
    match text(value) {
        Some(text) => format!("{:?}", text.to_lowercase().split_whitespace().collect::<Vec<_>>()),
        None => format!("{:?}", value.data),
    }
}
