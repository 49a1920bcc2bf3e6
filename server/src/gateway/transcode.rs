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
    /// `last` is the number of the field that was written last, or 0.
    Object {
        shape: usize,
        remaining: usize,
        last: usize,
        in_list: bool,
    },
    Bytes {
        remaining: usize,
    },
    /// These two are converted once they are complete.
    String {
        length: usize,
    },
    Irregular {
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

    /// Appends text until the input is used up or a message ends. Returns whether one has ended.
    pub fn write(&mut self, text: &mut Vec<u8>) -> Result<bool, Invalid> {
        let mut input = &self.input[..];
        if self.open.is_empty() {
            let (Ok(_), Ok(length)) = (input.try_get_u8(), input.try_get_u32()) else { return Ok(false) };
            self.open.push(begin_message(&self.schema, 0, length as usize, text));
        }
        while step(&self.schema, &mut self.open, &mut input, text)? {}

        match input.len() {
            // An idle stream keeps no buffer.
            0 => self.input = BytesMut::new(),
            rest => self.input.advance(self.input.len() - rest),
        }
        Ok(self.open.is_empty())
    }
}

fn begin_message(schema: &Schema, shape: usize, length: usize, text: &mut Vec<u8>) -> Open {
    if schema.shapes[shape].fields.is_none() {
        return Open::Irregular { shape, length };
    }

    text.push(b'{');
    Open::Object { shape, remaining: length, last: 0, in_list: false }
}

/// Continues the innermost value. Returns false if there is none, or if it needs more input.
fn step(
    schema: &Schema,
    open: &mut Vec<Open>,
    input: &mut &[u8],
    text: &mut Vec<u8>,
) -> Result<bool, Invalid> {
    match open.last_mut() {
        None => return Ok(false),
        Some(Open::Object { remaining: 0, in_list, .. }) => {
            text.extend_from_slice(if *in_list { b"]}" } else { b"}" });
        }
        Some(Open::Object { shape, remaining, last, in_list }) => {
            // Each field has a key, then a number that is its value or its length.
            let mut rest = *input;
            let Ok(key) = decode_varint(&mut rest) else { return Ok(false) };
            let Ok(value) = decode_varint(&mut rest) else { return Ok(false) };
            let number = usize::try_from(key >> 3)?;
            let field = schema.field(*shape, number).ok_or("unknown field")?;

            let length = if matches!(field.r#type, Type::Number(_)) { 0 } else { usize::try_from(value)? };
            let size = length.saturating_add(input.len() - rest.len());
            *remaining = remaining.checked_sub(size).ok_or("a field is longer than its message")?;
            *input = rest;

            if value != 0 || field.shows_default {
                write_name(field, number, last, in_list, text);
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
        Some(Open::Irregular { shape, length }) => {
            let Some(message) = input.split_off(..*length) else { return Ok(false) };
            text.extend_from_slice(json::write(message, &schema.shapes[*shape].descriptor)?.as_bytes());
        }
    }

    open.pop();
    Ok(true)
}

/// Writes what precedes a field's value, or the next element of its list.
fn write_name(field: &Field, number: usize, last: &mut usize, in_list: &mut bool, text: &mut Vec<u8>) {
    if *in_list && number == *last {
        return text.push(b',');
    }

    if *last != 0 {
        text.extend_from_slice(if *in_list { b"]," } else { b"," });
    }
    text.extend_from_slice(field.opening.as_bytes());
    *last = number;
    *in_list = field.is_list;
}

/// Writes a number, or opens another type of value whose length is `value`.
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

fn write_number(kind: &Kind, value: u64, text: &mut Vec<u8>) -> serde_json::Result<()> {
    let quote = matches!(kind, Kind::Int64 | Kind::Uint64).then_some(b'"');

    text.extend(quote);
    match kind {
        Kind::Bool => serde_json::to_writer(&mut *text, &(value != 0)),
        Kind::Uint32 | Kind::Uint64 => serde_json::to_writer(&mut *text, &value),
        Kind::Enum(names) if let Some(named) = names.get_value(value as i32) => {
            serde_json::to_writer(&mut *text, named.name())
        }
        _ => serde_json::to_writer(&mut *text, &value.cast_signed()),
    }?;
    text.extend(quote);

    Ok(())
}
