//! Converts a JSON request to protobuf in one pass. No tree is built, because one takes a hundred
//! times the size of a text such as `[{},{},{}]`.
//!
//! Fields have their names from the `.proto` files or in camel case. Integers may be numbers or
//! strings, enums names or numbers, and bytes may use either base64 alphabet, with or without padding
//! and line ends. A field that is `null` is absent. Of a repeated name, the last value counts. Unknown
//! fields are ignored and reported to the caller.

use std::borrow::Cow;
use std::fmt;
use std::ops::{Range, RangeInclusive};

use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine, alphabet};
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde::Deserialize;
use serde::de::{
    DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Unexpected, Visitor,
};
use smallvec::SmallVec;

use super::unknown::UnknownFields;

const BASE64: GeneralPurposeConfig = GeneralPurposeConfig::new()
    .with_decode_allow_trailing_bits(true)
    .with_decode_padding_mode(DecodePaddingMode::Indifferent);
const STANDARD: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, BASE64);
const URL_SAFE: GeneralPurpose = GeneralPurpose::new(&alphabet::URL_SAFE, BASE64);
/// Maximum number of characters of the request that an error quotes.
const QUOTED_CHARS_MAX: usize = 64;
/// Maximum initial capacity of the output. It holds a request for a lock without growing.
const RESERVED_BYTES_MAX: usize = 512;

/// A converted request.
#[derive(Debug, Default)]
pub struct Parsed {
    /// The message in protobuf encoding.
    pub bytes: Vec<u8>,
    pub unknown: UnknownFields,
}

/// Converts a JSON request to protobuf, and collects its unknown fields. An empty text stands for
/// the default message.
///
/// # Errors
/// Fails if the input is not valid JSON, does not match the message type, or has lists whose
/// encoding exceeds `bytes_max`.
pub fn parse(json: &[u8], descriptor: &MessageDescriptor, bytes_max: usize) -> Result<Parsed, String> {
    let bytes = Vec::with_capacity(json.len().min(RESERVED_BYTES_MAX));
    let mut output = Output { parsed: Parsed { bytes, ..Parsed::default() }, bytes_max };
    if !json.iter().all(u8::is_ascii_whitespace) {
        let mut reader = serde_json::Deserializer::from_slice(json);
        let root = Value {
            number: None,
            name: "",
            shape: Shape::One(Kind::Message(descriptor.clone())),
            output: &mut output,
        };
        root.deserialize(&mut reader).and_then(|()| reader.end()).map_err(|error| error.to_string())?;
    }
    Ok(output.parsed)
}

struct Output {
    parsed: Parsed,
    bytes_max: usize,
}

/// A name in a JSON object, which is copied only if it has an escape.
#[derive(Deserialize)]
#[serde(transparent)]
struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

/// The JSON value that a field takes.
enum Shape {
    One(Kind),
    List(Kind),
    /// An object, which is encoded as a list of this entry type.
    Map(MessageDescriptor),
}

/// Appends the encoding of the next JSON value to the output.
struct Value<'a> {
    /// The field's number. `None` for the request itself.
    number: Option<u32>,
    name: &'a str,
    shape: Shape,
    output: &'a mut Output,
}

impl<'a> Value<'a> {
    fn of(field: &'a FieldDescriptor, output: &'a mut Output) -> Value<'a> {
        let shape = match field.kind() {
            Kind::Message(entry) if field.is_map() => Shape::Map(entry),
            kind if field.is_list() => Shape::List(kind),
            kind => Shape::One(kind),
        };
        Value { number: Some(field.number()), name: field.name(), shape, output }
    }

    /// Returns the integers that this value may be, or `None` if it is not an integer.
    fn integers(&self) -> Option<RangeInclusive<i128>> {
        match self.shape {
            Shape::One(Kind::Int32 | Kind::Enum(_)) => Some(i32::MIN.into()..=i32::MAX.into()),
            Shape::One(Kind::Int64) => Some(i64::MIN.into()..=i64::MAX.into()),
            Shape::One(Kind::Uint32) => Some(0..=u32::MAX.into()),
            Shape::One(Kind::Uint64) => Some(0..=u64::MAX.into()),
            _ => None,
        }
    }

    fn write_integer<E: Error>(self, value: i128, found: Unexpected<'_>) -> Result<(), E> {
        let integers = self.integers().ok_or_else(|| E::invalid_type(found, &self))?;
        if !integers.contains(&value) {
            return Err(E::invalid_value(found, &self));
        }

        // A negative number is encoded in two's complement.
        self.write_varint(value as u64);
        Ok(())
    }

    fn write_varint(self, value: u64) {
        let bytes = &mut self.output.parsed.bytes;
        encode_key(self.number.unwrap_or_default(), WireType::Varint, bytes);
        encode_varint(value, bytes);
    }

    /// Appends the entries of a map. All maps have strings as keys.
    fn write_entries<'de, A: MapAccess<'de>>(
        self,
        entry: &MessageDescriptor,
        mut map: A,
    ) -> Result<(), A::Error> {
        while let Some(Name(key)) = map.next_key()? {
            let start = self.output.parsed.bytes.len();
            Value::of(&entry.map_entry_key_field(), self.output).visit_str(&key)?;
            map.next_value_seed(Value::of(&entry.map_entry_value_field(), self.output))?;
            self.output.delimit(self.number, start);
        }
        Ok(())
    }
}

impl Output {
    /// Turns the bytes from `start` on into the content of a field.
    fn delimit(&mut self, number: Option<u32>, start: usize) {
        let Some(number) = number else { return };
        let bytes = &mut self.parsed.bytes;
        let end = bytes.len();

        encode_key(number, WireType::LengthDelimited, bytes);
        encode_varint((end - start) as u64, bytes);
        let head_length = bytes.len() - end;
        bytes[start..].rotate_right(head_length);
    }

    /// Appends the fields of a message.
    fn write_fields<'de, A: MapAccess<'de>>(
        &mut self,
        message: &MessageDescriptor,
        mut map: A,
    ) -> Result<(), A::Error> {
        // The fields so far, in the order of their encodings.
        let mut written: SmallVec<(FieldDescriptor, Range<usize>), 12> = SmallVec::new();
        while let Some(Name(name)) = map.next_key()? {
            let Some(field) =
                message.get_field_by_name(&name).or_else(|| message.get_field_by_json_name(&name))
            else {
                self.parsed.unknown.add(&name, message);
                map.next_value::<IgnoredAny>()?;
                continue;
            };

            let start = self.parsed.bytes.len();
            if !map.next_value_seed(Nullable(Value::of(&field, self)))? {
                continue;
            }

            if let Some(oneof) = field.containing_oneof()
                && written
                    .iter()
                    .any(|(other, _)| *other != field && other.containing_oneof().as_ref() == Some(&oneof))
            {
                return Err(Error::custom(format!("multiple fields provided for oneof '{}'", oneof.name())));
            }

            // Protobuf would merge the two values of a repeated name, so remove the first.
            let earlier = written.iter().position(|(other, _)| *other == field);
            written.push((field, start..self.parsed.bytes.len()));
            if let Some(index) = earlier {
                let (_, removed) = written.remove(index);
                for (_, range) in &mut written[index..] {
                    *range = range.start - removed.len()..range.end - removed.len();
                }
                self.parsed.bytes.drain(removed);
            }
        }
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for Value<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Value<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.shape {
            Shape::List(_) => "a list",
            Shape::Map(_) | Shape::One(Kind::Message(_)) => "a map",
            Shape::One(Kind::Bool) => "a boolean",
            Shape::One(Kind::String) => "a string",
            Shape::One(Kind::Bytes) => "a base64-encoded string",
            Shape::One(Kind::Enum(_)) => "a string or integer",
            Shape::One(Kind::Int32) => "a 32-bit signed integer",
            Shape::One(Kind::Int64) => "a 64-bit signed integer or decimal string",
            Shape::One(Kind::Uint32) => "a 32-bit unsigned integer or decimal string",
            Shape::One(Kind::Uint64) => "a 64-bit unsigned integer or decimal string",
            Shape::One(_) => "no value, because the gateway does not support this field's type",
        })
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        if !matches!(self.shape, Shape::One(Kind::Bool)) {
            return Err(E::invalid_type(Unexpected::Bool(value), &self));
        }
        self.write_varint(value.into());
        Ok(())
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<(), E> {
        self.write_integer(value.into(), Unexpected::Signed(value))
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<(), E> {
        self.write_integer(value.into(), Unexpected::Unsigned(value))
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<(), E> {
        let found = Unexpected::Float(value);
        let Some(integers) = self.integers().filter(|_| value.fract() == 0.0) else {
            return Err(E::invalid_type(found, &self));
        };

        // Languages without 64-bit integers round the greatest one up.
        let integer = if value == *integers.end() as f64 { *integers.end() } else { value as i128 };
        self.write_integer(integer, found)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        let quoted = &text[..text.floor_char_boundary(QUOTED_CHARS_MAX)];
        let found = Unexpected::Str(quoted);
        let start = self.output.parsed.bytes.len();

        match &self.shape {
            Shape::One(Kind::String) => self.output.parsed.bytes.extend_from_slice(text.as_bytes()),
            Shape::One(Kind::Bytes) => {
                decode_base64(text, &mut self.output.parsed.bytes).map_err(|error| {
                    E::custom(format!("the field `{}` must be encoded in base64 ({error})", self.name))
                })?
            }
            Shape::One(Kind::Enum(values)) => {
                let unknown = || E::custom(format!("unrecognized enum value '{quoted}'"));
                let number = values.get_value_by_name(text).ok_or_else(unknown)?.number();
                return self.write_integer(number.into(), found);
            }
            _ => {
                let value = text.parse().map_err(|_| E::invalid_type(found, &self))?;
                return self.write_integer(value, found);
            }
        }

        self.output.delimit(self.number, start);
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        let Shape::List(kind) = &self.shape else { return Err(Error::invalid_type(Unexpected::Seq, &self)) };
        loop {
            let element = Value {
                number: self.number,
                name: self.name,
                shape: Shape::One(kind.clone()),
                output: self.output,
            };
            if list.next_element_seed(element)?.is_none() {
                return Ok(());
            }

            // The encoding of a negative number is several times as long as its text.
            if self.output.parsed.bytes.len() > self.output.bytes_max {
                return Err(Error::custom("the request exceeds the size limit; see --max-request-bytes"));
            }
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<(), A::Error> {
        match &self.shape {
            Shape::One(Kind::Message(message)) => {
                let start = self.output.parsed.bytes.len();
                self.output.write_fields(message, map)?;
                self.output.delimit(self.number, start);
                Ok(())
            }
            Shape::Map(entry) => {
                let entry = entry.clone();
                self.write_entries(&entry, map)
            }
            _ => Err(Error::invalid_type(Unexpected::Map, &self)),
        }
    }
}

/// The value of a field, which may be `null`. Yields false in that case.
struct Nullable<'a>(Value<'a>);

impl<'de> DeserializeSeed<'de> for Nullable<'_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<bool, D::Error> {
        deserializer.deserialize_option(self)
    }
}

impl<'de> Visitor<'de> for Nullable<'_> {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    fn visit_none<E: Error>(self) -> Result<bool, E> {
        Ok(false)
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<bool, D::Error> {
        self.0.deserialize(deserializer).map(|()| true)
    }
}

/// Appends the bytes that `text` encodes.
fn decode_base64(text: &str, bytes: &mut Vec<u8>) -> Result<(), base64::DecodeError> {
    let has_any = |first: char, second: char| text.contains(first) || text.contains(second);
    let engine = if has_any('-', '_') { &URL_SAFE } else { &STANDARD };
    let text =
        if has_any('\r', '\n') { Cow::Owned(text.replace(['\r', '\n'], "")) } else { Cow::Borrowed(text) };

    engine.decode_vec(text.as_bytes(), bytes)
}

#[cfg(test)]
mod tests;
