//! Records the first message of a call, and renders it as JSON without values and passwords.
//!
//! Secrets are removed from the encoded message before it is decoded. The size of an entry and the
//! work for it therefore have a limit, and the keys of a large or incomplete request still appear.

use prost::encoding::{WireType, decode_key, decode_varint, encode_key, encode_varint};
use prost_reflect::{DynamicMessage, Kind, MapKey, MessageDescriptor, Value};
use serde_json::{Value as Json, json};

/// Fields that are never logged.
const SECRET_FIELDS: &[&str] = &["password", "hashedPassword", "value"];
/// Maximum number of bytes that are recorded of a message.
const RECORDED_BYTES_MAX: usize = 4 << 20;
/// Maximum encoded size of the logged fields of a message.
const LOGGED_BYTES_MAX: usize = 64 << 10;
/// Maximum nesting of logged messages.
const DEPTH_MAX: usize = 32;
/// Size of a gRPC message's prefix: a compression flag and a big-endian length.
const PREFIX_BYTES: usize = 5;

/// The start of a request body.
#[derive(Default)]
pub struct Recording {
    /// `None` for reflection.
    descriptor: Option<MessageDescriptor>,
    bytes: Vec<u8>,
    /// The result of [`Recording::filter`], once `bytes` has been cut back to the prefix.
    filtered: Option<(Vec<u8>, bool)>,
    /// Number of bytes that were received, recorded or not.
    received: usize,
}

/// A request as it is logged.
#[derive(Default)]
pub struct Rendered {
    /// Null if the message is missing or cannot be decoded.
    pub json: Json,
    pub is_truncated: bool,
}

impl Recording {
    pub fn new(descriptor: Option<MessageDescriptor>) -> Recording {
        Recording { descriptor, ..Recording::default() }
    }

    /// Adds the next bytes of the body. Those after the first message are only counted, and a large
    /// message is shrunk once it is complete.
    pub fn push(&mut self, data: &[u8]) {
        let was_complete = self.is_complete();
        self.received = self.received.saturating_add(data.len());
        if was_complete {
            return;
        }

        let wanted = self.message_end().unwrap_or(usize::MAX).min(RECORDED_BYTES_MAX);
        let missing = wanted.saturating_sub(self.bytes.len());
        self.bytes.extend_from_slice(&data[..missing.min(data.len())]);

        // The call may wait for long, when no budget covers its request any more.
        if self.is_complete() && self.bytes.len() > LOGGED_BYTES_MAX {
            self.shrink_to_logged_fields();
        }
    }

    /// Frees the recorded message, and keeps only its prefix and the fields that an entry shows.
    fn shrink_to_logged_fields(&mut self) {
        self.filtered = self.filter();
        self.bytes = self.bytes[..PREFIX_BYTES].to_vec();
    }

    /// Returns whether the first message has arrived completely.
    pub fn is_complete(&self) -> bool {
        self.message_end().is_some_and(|end| self.received >= end)
    }

    /// Returns whether the first message was followed by another.
    pub fn has_more(&self) -> bool {
        self.message_end().is_some_and(|end| self.received > end)
    }

    fn message_end(&self) -> Option<usize> {
        let length = u32::from_be_bytes(self.bytes.get(1..PREFIX_BYTES)?.try_into().ok()?);
        Some(PREFIX_BYTES.saturating_add(length as usize))
    }

    /// Renders as much of the first message as was recorded and fits into an entry. Returns an
    /// empty result if the message is compressed or its prefix is incomplete.
    pub fn render(&self) -> Rendered {
        let filtered = self.filtered.clone().or_else(|| self.filter());
        let Some(((fields, is_truncated), descriptor)) = filtered.zip(self.descriptor.clone()) else {
            return Rendered::default();
        };

        let decoded = DynamicMessage::decode(descriptor, fields.as_slice());
        Rendered { json: decoded.map_or(Json::Null, |message| message_to_json(&message)), is_truncated }
    }

    /// Returns the encoded fields that may be logged, and whether they are truncated.
    fn filter(&self) -> Option<(Vec<u8>, bool)> {
        // The first byte of gRPC's prefix is the compression flag.
        let is_uncompressed = self.bytes.first() == Some(&0);
        let end = self.message_end().filter(|_| is_uncompressed)?;
        let message = &self.bytes[PREFIX_BYTES..end.min(self.bytes.len())];

        let mut filter = Filter { budget: LOGGED_BYTES_MAX, is_truncated: self.bytes.len() < end };
        Some((filter.message(message, self.descriptor.as_ref()?, 0), filter.is_truncated))
    }
}

/// Copies the fields of an encoded message that may be logged.
struct Filter {
    /// Number of bytes that may still be copied.
    budget: usize,
    is_truncated: bool,
}

impl Filter {
    /// Returns a copy of an encoded message without secrets, shortened to fit the budget. Stops at
    /// a malformed field or beyond [`DEPTH_MAX`], and then sets `is_truncated`.
    fn message(&mut self, mut input: &[u8], descriptor: &MessageDescriptor, depth: usize) -> Vec<u8> {
        let mut output = Vec::new();
        while !input.is_empty() {
            if depth > DEPTH_MAX || self.copy_field(&mut input, descriptor, depth, &mut output).is_none() {
                self.is_truncated = true;
                break;
            }
        }
        output
    }

    /// Moves one field from `input` to `output`, or drops it. Returns `None` if the field is
    /// malformed or the budget is spent.
    fn copy_field(
        &mut self,
        input: &mut &[u8],
        descriptor: &MessageDescriptor,
        depth: usize,
        output: &mut Vec<u8>,
    ) -> Option<()> {
        let start = *input;
        let (number, wire_type) = decode_key(input).ok()?;
        let length = read_content_length(input, wire_type)?;

        // Dropped fields cost their head too, which bounds the number of fields that are visited.
        let head = &start[..start.len() - input.len()];
        self.budget = self.budget.checked_sub(head.len())?;
        let (content, rest) = input.split_at(length.min(input.len()));
        *input = rest;

        // Unknown and secret fields are dropped.
        let Some(field) = descriptor.get_field(number) else { return Some(()) };
        if is_secret(descriptor, field.name()) {
            return Some(());
        }

        let shortened = match (wire_type, field.kind()) {
            (WireType::LengthDelimited, Kind::Message(nested)) => self.message(content, &nested, depth + 1),
            (WireType::LengthDelimited, Kind::Bytes) => self.take(content).to_vec(),
            (WireType::LengthDelimited, Kind::String) => {
                String::from_utf8_lossy(self.take(content)).into_owned().into_bytes()
            }
            // Numbers cannot be shortened.
            _ if content.len() < length => return None,
            _ => {
                self.budget = self.budget.checked_sub(length)?;
                output.extend_from_slice(head);
                output.extend_from_slice(content);
                return Some(());
            }
        };

        // The length may have changed, so the field needs a new head.
        encode_key(number, wire_type, output);
        encode_varint(shortened.len() as u64, output);
        output.extend(shortened);
        Some(())
    }

    /// Returns the start of `content` that fits into the budget.
    fn take<'a>(&mut self, content: &'a [u8]) -> &'a [u8] {
        let length = content.len().min(self.budget);
        self.budget -= length;
        self.is_truncated |= length < content.len();
        &content[..length]
    }
}

/// Consumes the rest of a field's head after its key, and returns the length of the content that
/// follows. A varint value counts as part of the head. Returns `None` if the head is malformed or
/// belongs to a group.
fn read_content_length(input: &mut &[u8], wire_type: WireType) -> Option<usize> {
    match wire_type {
        WireType::Varint => decode_varint(input).ok().map(|_| 0),
        WireType::ThirtyTwoBit => Some(4),
        WireType::SixtyFourBit => Some(8),
        WireType::LengthDelimited => usize::try_from(decode_varint(input).ok()?).ok(),
        WireType::StartGroup | WireType::EndGroup => None,
    }
}

/// Returns whether the field `name` of a message must never be logged.
fn is_secret(message: &MessageDescriptor, name: &str) -> bool {
    // The headers of health checks may hold credentials.
    let is_header = message.full_name() == "tenure.v1.HealthCheck" && name == "headers";
    // Every map entry has a field called `value`, which is not the value of a key.
    is_header || (SECRET_FIELDS.contains(&name) && !message.is_map_entry())
}

/// Returns a message as JSON. Bytes are shown as text.
fn message_to_json(message: &DynamicMessage) -> Json {
    let fields = message.fields().map(|(field, value)| (field.name().to_owned(), value_to_json(value)));
    Json::Object(fields.collect())
}

fn value_to_json(value: &Value) -> Json {
    match value {
        Value::Bool(value) => json!(value),
        Value::I32(value) | Value::EnumNumber(value) => json!(value),
        Value::I64(value) => json!(value),
        Value::U32(value) => json!(value),
        Value::U64(value) => json!(value),
        Value::F32(value) => json!(value),
        Value::F64(value) => json!(value),
        Value::String(value) => json!(value),
        Value::Bytes(value) => json!(String::from_utf8_lossy(value)),
        Value::Message(message) => message_to_json(message),
        Value::List(values) => values.iter().map(value_to_json).collect(),
        Value::Map(entries) => {
            let name = |key: &MapKey| key.as_str().map_or_else(|| format!("{key:?}"), str::to_owned);
            entries.iter().map(|(key, value)| (name(key), value_to_json(value))).collect()
        }
    }
}
