//! The extremes of each kind of field. A case changes one field of a valid request.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor};
use serde_json::Value;

use super::fixture::Fixture;

/// Size of a field that leaves the rest of a request just within the default limit.
const REQUEST_BYTES: usize = 1_572_864 - 1_024;
const LENGTHS: [usize; 3] = [0, (64 << 10) + 1, REQUEST_BYTES];
/// Levels of a recursive message, around the limits of transactions, JSON, log entries and protobuf.
const DEPTHS: [usize; 7] = [31, 32, 41, 48, 49, 50, 2_000];

#[derive(Clone, Copy, Debug)]
enum Extreme {
    Number(i128),
    /// Bytes of a text.
    Length(usize),
    /// A message without fields.
    Empty,
    /// A list of this many valid elements.
    Elements(usize),
    /// A list of the shortest elements, as many as fit into a request.
    Flood,
}

/// The fields from the request down to one, and that field's value. No fields stand for the valid
/// request.
pub struct Case {
    path: Vec<FieldDescriptor>,
    extreme: Extreme,
}

/// A message or a field's value in both encodings. The protobuf of a field includes its key.
#[derive(Clone, Default)]
pub struct Encoded {
    pub json: String,
    pub protobuf: Vec<u8>,
}

/// The request of a case.
pub struct Call {
    pub message: Encoded,
    /// No field has an extreme value.
    pub is_valid: bool,
}

/// Returns all cases for a request type.
pub fn of(request: &MessageDescriptor) -> Vec<Case> {
    let mut cases = vec![Case { path: Vec::new(), extreme: Extreme::Empty }];
    collect(request, &[], &mut cases);
    cases
}

fn collect(message: &MessageDescriptor, parents: &[FieldDescriptor], cases: &mut Vec<Case>) {
    for field in message.fields() {
        let path = [parents, std::slice::from_ref(&field)].concat();
        cases.extend(extremes(&field).into_iter().map(|extreme| Case { path: path.clone(), extreme }));

        let Kind::Message(inner) = field.kind() else { continue };
        if let Some(start) = path.iter().position(|field| *field.parent_message() == inner) {
            let nested =
                |depth| path.iter().chain(path[start..].iter().cycle().take(depth * path[start..].len()));
            let paths = DEPTHS.map(|depth| nested(depth - 1).cloned().collect());
            cases.extend(paths.map(|path| Case { path, extreme: Extreme::Empty }));
        } else if !field.is_map() {
            collect(&inner, &path, cases);
        }
    }
}

fn extremes(field: &FieldDescriptor) -> Vec<Extreme> {
    let numbers = |numbers: &[i128]| numbers.iter().copied().map(Extreme::Number).collect();
    let mut extremes: Vec<Extreme> = match field.kind() {
        Kind::Message(_) if !field.is_map() => vec![Extreme::Empty],
        Kind::Message(_) | Kind::String | Kind::Bytes => LENGTHS.map(Extreme::Length).into(),
        Kind::Bool => numbers(&[0, 1]),
        Kind::Int32 => numbers(&[i32::MIN.into(), 0, i32::MAX.into()]),
        Kind::Uint32 => numbers(&[0, u32::MAX.into()]),
        Kind::Int64 => numbers(&[i64::MIN.into(), -1, 0, i64::MAX.into()]),
        Kind::Uint64 => numbers(&[0, u64::MAX.into()]),
        Kind::Enum(values) => {
            let known = values.values().map(|value| value.number());
            known.chain([i32::MIN, i32::MAX]).map(|number| Extreme::Number(number.into())).collect()
        }
        other => panic!("{} has a type without extremes: {other:?}", field.full_name()),
    };

    if field.is_list() || field.is_map() {
        extremes.extend([Extreme::Elements(0), Extreme::Elements(1_000), Extreme::Flood]);
    }
    extremes
}

impl Case {
    /// Builds the request. Long texts consist of `filler`.
    pub fn encode(&self, request: &MessageDescriptor, fixture: &Fixture, filler: &str) -> Call {
        let Some((last, parents)) = self.path.split_last() else {
            return Call { message: valid(request, fixture, None), is_valid: true };
        };
        let mut field = last;
        let mut value = self.value(last, fixture, filler);

        for parent in parents.iter().rev() {
            value = list_of(parent, &delimited(parent, with_field(field, &value, fixture)), 1);
            field = parent;
        }
        Call { message: with_field(field, &value, fixture), is_valid: false }
    }

    fn value(&self, field: &FieldDescriptor, fixture: &Fixture, filler: &str) -> Encoded {
        let (element, count) = match (self.extreme, field.kind()) {
            (Extreme::Number(value), _) => (number(field, value), 1),
            (Extreme::Length(bytes), _) => (text(field, &padded(&fixture.text(field), bytes, filler)), 1),
            (Extreme::Empty, _) => (shortest(field), 1),
            (Extreme::Elements(count), Kind::Message(inner)) if !field.is_map() => {
                (delimited(field, valid(&inner, fixture, None)), count)
            }
            (Extreme::Elements(count), Kind::Message(_) | Kind::String | Kind::Bytes) => {
                (text(field, &fixture.text(field)), count)
            }
            (Extreme::Elements(count), _) => (number(field, 1), count),
            (Extreme::Flood, _) => (shortest(field), REQUEST_BYTES / shortest(field).protobuf.len()),
        };
        list_of(field, &element, count)
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = self.path.iter().map(FieldDescriptor::name).collect();
        match names.len() {
            0 => write!(f, "valid values"),
            1..8 => write!(f, "{} = {:?}", names.join("."), self.extreme),
            depth => write!(f, "{}... of depth {depth}", names[..2].join(".")),
        }
    }
}

/// Returns a valid message, without the field `omitted` and its alternatives.
fn valid(message: &MessageDescriptor, fixture: &Fixture, omitted: Option<&FieldDescriptor>) -> Encoded {
    let mut fields = fixture.valid_fields(message);
    if let Some(omitted) = omitted {
        fields.remove(omitted.name());
        for alternative in omitted.containing_oneof().iter().flat_map(|oneof| oneof.fields()) {
            fields.remove(alternative.name());
        }
    }

    let json = Value::Object(fields);
    let decoded = DynamicMessage::deserialize(message.clone(), &json);
    let decoded = decoded.unwrap_or_else(|error| panic!("{json} is no {}: {error}", message.name()));
    Encoded { json: json.to_string(), protobuf: decoded.encode_to_vec() }
}

/// Returns a message that is valid except for the value of `field`.
fn with_field(field: &FieldDescriptor, value: &Encoded, fixture: &Fixture) -> Encoded {
    let Encoded { json, mut protobuf } = valid(field.parent_message(), fixture, Some(field));
    let separator = if json == "{}" { "" } else { "," };

    protobuf.extend_from_slice(&value.protobuf);
    Encoded { json: format!(r#"{{"{}":{}{separator}{}"#, field.name(), value.json, &json[1..]), protobuf }
}

/// Repeats an element, if the field is a list or a map.
fn list_of(field: &FieldDescriptor, element: &Encoded, count: usize) -> Encoded {
    let (open, close) = match field {
        _ if field.is_map() => ('{', '}'),
        _ if field.is_list() => ('[', ']'),
        _ => return element.clone(),
    };

    let json = format!("{},", element.json).repeat(count.min(REQUEST_BYTES / (element.json.len() + 1) + 1));
    Encoded {
        json: format!("{open}{}{close}", json.trim_end_matches(',')),
        protobuf: element.protobuf.repeat(count),
    }
}

fn shortest(field: &FieldDescriptor) -> Encoded {
    match field.kind() {
        Kind::Message(_) if !field.is_map() => {
            delimited(field, Encoded { json: "{}".into(), protobuf: Vec::new() })
        }
        Kind::Message(_) | Kind::String | Kind::Bytes => text(field, ""),
        _ => number(field, 0),
    }
}

fn number(field: &FieldDescriptor, value: i128) -> Encoded {
    let mut protobuf = Vec::new();
    encode_key(field.number(), WireType::Varint, &mut protobuf);
    encode_varint(value as u64, &mut protobuf);

    let json = if field.kind() == Kind::Bool { (value != 0).to_string() } else { value.to_string() };
    Encoded { json, protobuf }
}

/// Returns a string, bytes, or the entry of a map with this value. `text` needs no escapes.
fn text(field: &FieldDescriptor, text: &str) -> Encoded {
    let content = match field.kind() {
        Kind::Message(entry) => {
            let (key, value) = (
                self::text(&entry.map_entry_key_field(), "k"),
                self::text(&entry.map_entry_value_field(), text),
            );
            Encoded {
                json: format!("{}:{}", key.json, value.json),
                protobuf: [key.protobuf, value.protobuf].concat(),
            }
        }
        Kind::Bytes => Encoded { json: format!("\"{}\"", STANDARD.encode(text)), protobuf: text.into() },
        _ => Encoded { json: format!("\"{text}\""), protobuf: text.into() },
    };
    delimited(field, content)
}

fn delimited(field: &FieldDescriptor, content: Encoded) -> Encoded {
    let mut protobuf = Vec::new();
    encode_key(field.number(), WireType::LengthDelimited, &mut protobuf);
    encode_varint(content.protobuf.len() as u64, &mut protobuf);
    protobuf.extend_from_slice(&content.protobuf);
    Encoded { protobuf, ..content }
}

/// Lengthens a valid text so that it keeps its prefix, or stays a URL. Length 0 gives an empty text.
fn padded(valid: &str, bytes: usize, filler: &str) -> String {
    let Some(missing) = bytes.checked_sub(valid.len()) else { return String::new() };
    match valid.split_once("://") {
        Some((scheme, rest)) => format!("{scheme}://{}{rest}", "a".repeat(missing)),
        None => format!("{valid}{}", filler.repeat(missing.div_ceil(filler.len()))),
    }
}
