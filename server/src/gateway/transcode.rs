//! Converts gRPC messages to JSON as their bytes arrive, to the text of [`json::write`]. Neither a
//! message nor its text is ever in memory as a whole.
//!
//! This relies on the input being this server's: fields are in the order of their numbers.

mod schema;
#[cfg(test)]
mod tests;

use std::error::Error;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf, BytesMut};
use prost::encoding::decode_varint;
use prost_reflect::Kind;

use super::json;
pub use schema::Schema;
use schema::{Field, Type};

/// The input is not a message of the expected type, which only a bug in this server can cause.
pub type Invalid = Box<dyn Error + Send + Sync>;

pub struct Transcoder {
    schema: Arc<Schema>,
    input: BytesMut,
    /// The values that have begun, the outermost first.
    open: Vec<Open>,
}

/// A value, with the number of its bytes that are neither converted nor part of an inner value.
enum Open {
    Object {
        shape: usize,
        remaining: usize,
        writer: ObjectWriter,
    },
    Bytes {
        remaining: usize,
    },
    /// A string, converted once it is complete.
    String {
        length: usize,
    },
    /// A message that prost-reflect converts once it is complete.
    Reflected {
        shape: usize,
        length: usize,
    },
}

impl Transcoder {
    pub fn new(schema: Arc<Schema>) -> Transcoder {
        Transcoder { schema, input: BytesMut::new(), open: Vec::new() }
    }

    pub fn push(&mut self, chunk: &[u8]) {
        self.input.extend_from_slice(chunk);
    }

    /// Transcodes buffered input and appends the JSON to `text`. Returns true if a message was
    /// completed, and false if more input is needed.
    pub fn write(&mut self, text: &mut Vec<u8>) -> Result<bool, Invalid> {
        let mut input = &self.input[..];
        if self.open.is_empty() {
            // Start the next message: read gRPC's flag byte and length. Shape 0 is the schema's
            // root type.
            let Ok(_compression_flag) = input.try_get_u8() else { return Ok(false) };
            let Ok(length) = input.try_get_u32() else { return Ok(false) };
            self.open.push(begin_message(&self.schema, 0, length as usize, text));
        }

        // Convert until the message ends or more input is needed.
        while step(&self.schema, &mut self.open, &mut input, text)? {}

        match input.len() {
            // An idle stream keeps no buffer.
            0 => self.input = BytesMut::new(),
            rest => self.input.advance(self.input.len() - rest),
        }
        Ok(self.open.is_empty())
    }
}

/// Starts transcoding a message of `length` bytes. `shape` is the index of its type in `schema`.
/// A type that cannot be transcoded field by field is buffered and converted by prost-reflect.
fn begin_message(schema: &Schema, shape: usize, length: usize, text: &mut Vec<u8>) -> Open {
    if schema.shapes[shape].fields.is_none() {
        return Open::Reflected { shape, length };
    }

    text.push(b'{');
    Open::Object { shape, remaining: length, writer: ObjectWriter::default() }
}

/// Transcodes the next piece of the value on top of the `open` stack, and pops the value once it is
/// complete. Returns false if the stack is empty or more input is needed.
fn step(
    schema: &Schema,
    open: &mut Vec<Open>,
    input: &mut &[u8],
    text: &mut Vec<u8>,
) -> Result<bool, Invalid> {
    match open.last_mut() {
        None => return Ok(false),
        Some(Open::Object { remaining: 0, writer, .. }) => writer.close(text),
        Some(Open::Object { shape, remaining, writer }) => {
            // A field starts with two varints: the key, then either a numeric value or a payload
            // length.
            let mut rest = *input;
            let Ok(key) = decode_varint(&mut rest) else { return Ok(false) };
            let Ok(value) = decode_varint(&mut rest) else { return Ok(false) };
            // The key's lowest three bits are the wire type.
            let number = usize::try_from(key >> 3)?;
            let field = schema.field(*shape, number).ok_or("unknown field")?;

            let length = if matches!(field.r#type, Type::Number(_)) { 0 } else { usize::try_from(value)? };
            let field_bytes = length.saturating_add(input.len() - rest.len());
            *remaining = remaining.checked_sub(field_bytes).ok_or("a field is longer than its message")?;
            *input = rest;

            // Zero and empty values are omitted, except in lists and in fields with presence.
            if value != 0 || field.shows_default {
                writer.begin_field(field, number, text);
                open.extend(begin_value(schema, field, value, text)?);
            }
            return Ok(true);
        }
        Some(Open::Bytes { remaining }) => {
            // Only the last group of base64 may have fewer than three bytes.
            let length = if input.len() < *remaining { input.len() / 3 * 3 } else { *remaining };
            let start = text.len();
            text.resize(start + length.div_ceil(3) * 4, 0);
            STANDARD.encode_slice(&input[..length], &mut text[start..])?;

            input.advance(length);
            *remaining -= length;
            if *remaining > 0 {
                return Ok(false);
            }
            text.push(b'"');
        }
        Some(Open::String { length }) => {
            let Some(string) = input.split_off(..*length) else { return Ok(false) };
            serde_json::to_writer(text, str::from_utf8(string)?)?;
        }
        Some(Open::Reflected { shape, length }) => {
            let Some(message) = input.split_off(..*length) else { return Ok(false) };
            text.extend_from_slice(json::write(message, &schema.shapes[*shape].descriptor)?.as_bytes());
        }
    }

    // Every arm that has not returned has completed its value.
    open.pop();
    Ok(true)
}

/// Writes the field names and punctuation of a JSON object.
#[derive(Default)]
struct ObjectWriter {
    /// Number of the field that was written last.
    last_field: Option<usize>,
    in_list: bool,
}

impl ObjectWriter {
    /// Writes the separator and field name before a value, or just a comma within a repeated field.
    fn begin_field(&mut self, field: &Field, number: usize, text: &mut Vec<u8>) {
        if self.in_list && self.last_field == Some(number) {
            text.push(b',');
            return;
        }

        if self.last_field.is_some() {
            text.extend_from_slice(if self.in_list { b"]," } else { b"," });
        }
        text.extend_from_slice(field.opening.as_bytes());
        self.last_field = Some(number);
        self.in_list = field.is_list;
    }

    /// Closes the object, and its last field if that is a list.
    fn close(&self, text: &mut Vec<u8>) {
        text.extend_from_slice(if self.in_list { b"]}" } else { b"}" });
    }
}

/// Starts transcoding a field's value. For a numeric field, writes `value` and returns `None`. For
/// any other field, `value` is the payload length, and the state for reading the payload is
/// returned.
fn begin_value(
    schema: &Schema,
    field: &Field,
    value: u64,
    text: &mut Vec<u8>,
) -> Result<Option<Open>, Invalid> {
    let length = value as usize;
    Ok(match &field.r#type {
        Type::Message(shape) => Some(begin_message(schema, *shape, length, text)),
        Type::String => Some(Open::String { length }),
        Type::Bytes => {
            text.push(b'"');
            Some(Open::Bytes { remaining: length })
        }
        Type::Number(kind) => {
            write_number(kind, value, text)?;
            None
        }
    })
}

/// Writes a varint as JSON: 64-bit integers as strings, and known enum values by name.
fn write_number(kind: &Kind, value: u64, text: &mut Vec<u8>) -> serde_json::Result<()> {
    let is_quoted = matches!(kind, Kind::Int64 | Kind::Uint64);
    if is_quoted {
        text.push(b'"');
    }

    match kind {
        Kind::Bool => serde_json::to_writer(&mut *text, &(value != 0)),
        Kind::Uint32 | Kind::Uint64 => serde_json::to_writer(&mut *text, &value),
        Kind::Enum(names) if let Some(named) = names.get_value(value as i32) => {
            serde_json::to_writer(&mut *text, named.name())
        }
        _ => serde_json::to_writer(&mut *text, &value.cast_signed()),
    }?;

    if is_quoted {
        text.push(b'"');
    }
    Ok(())
}
