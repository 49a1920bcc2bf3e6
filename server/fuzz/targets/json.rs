//! Fuzzes the gateway's conversions between JSON and protobuf, and compares them with
//! prost-reflect's. The first byte of the input selects the type of message.

#![no_main]

#[allow(dead_code)]
#[path = "../../src/gateway"]
mod gateway {
    pub mod json;
    pub mod parse;
    pub mod transcode;
    mod unknown;
}

use std::sync::{Arc, LazyLock};

use gateway::parse::parse;
use gateway::transcode::{Invalid, Schema, Transcoder};
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor};
use serde_json::{Value, json};
use tenure_fuzz::{within_memory, write_seeds};

/// Texts that mutations rarely produce. They replace the highest bytes, which UTF-8 never uses.
const TOKENS: [&str; 10] = [
    "null",
    "{}",
    "[]",
    "-1",
    "1e3",
    "2147483648",
    "9223372036854775807",
    "18446744073709551615",
    "\\u0041",
    "\\n",
];

/// The requests and responses of all methods for clients.
static TYPES: LazyLock<Vec<(MessageDescriptor, Arc<Schema>)>> = LazyLock::new(|| {
    let pool = DescriptorPool::decode(tenure_proto::DESCRIPTORS).unwrap();
    let mut types = Vec::new();
    for service in pool.services().filter(|service| service.package_name() != "tenure.internal") {
        for message in service.methods().flat_map(|method| [method.input(), method.output()]) {
            if types.iter().all(|(known, _)| *known != message) {
                types.push((message.clone(), Arc::new(Schema::new(&message))));
            }
        }
    }
    assert!(types.len() <= 256);
    types
});

libfuzzer_sys::fuzz_target!(init: write_seeds(seeds()), |input: &[u8]| check(input));

fn seeds() -> impl Iterator<Item = Vec<u8>> {
    let seed = |index, message| [&[index as u8], example(message, 0).to_string().as_bytes()].concat();
    TYPES.iter().enumerate().map(move |(index, (message, _))| seed(index, message))
}

/// Returns a message with all fields, except that it has only the first one of each oneof.
fn example(message: &MessageDescriptor, depth: usize) -> Value {
    let is_wanted = |field: &FieldDescriptor| {
        depth < 3
            && field.containing_oneof().is_none_or(|oneof| oneof.fields().next().as_ref() == Some(field))
    };
    let value = |field: &FieldDescriptor| match field.kind() {
        Kind::Message(_) if field.is_map() => json!({ "a": "b" }),
        Kind::Message(inner) => example(&inner, depth + 1),
        Kind::Enum(values) => json!(values.values().last().unwrap().name()),
        Kind::Bool => json!(true),
        Kind::Bytes | Kind::String => json!("YQ=="),
        Kind::Int64 => json!("-1"),
        _ => json!(1),
    };
    let member = |field: FieldDescriptor| {
        (field.name().to_owned(), if field.is_list() { json!([value(&field)]) } else { value(&field) })
    };
    message.fields().filter(is_wanted).map(member).collect()
}

fn check(input: &[u8]) {
    let Some((index, input)) = input.split_first() else { return };
    let (descriptor, schema) = &TYPES[usize::from(*index) % TYPES.len()];
    let _ = transcode(schema, input, 7);

    let mut text = Vec::new();
    for byte in input {
        match TOKENS.get(usize::from(u8::MAX - byte)) {
            Some(token) => text.extend(token.as_bytes()),
            None => text.push(*byte),
        }
    }

    let parsed = within_memory((16 << 10) + 20 * text.len(), || parse(&text, descriptor, usize::MAX));
    let message = parsed.map(|parsed| decode(descriptor, &parsed.bytes));
    let mut reader = serde_json::Deserializer::from_slice(&text);
    if let Ok(expected) = DynamicMessage::deserialize(descriptor.clone(), &mut reader)
        && reader.end().is_ok()
    {
        assert_eq!(message.as_ref().map(to_value), Ok(to_value(&expected)), "{}", descriptor.name());
    }

    let Ok(message) = message else { return };
    let written = transcode(schema, &message.encode_to_vec(), 1 + input.len() % 64).unwrap();
    assert_eq!(serde_json::from_slice::<Value>(&written).unwrap(), to_value(&message));
    let again = parse(&written, descriptor, usize::MAX).unwrap();
    assert_eq!(to_value(&decode(descriptor, &again.bytes)), to_value(&message));
}

fn decode(descriptor: &MessageDescriptor, bytes: &[u8]) -> DynamicMessage {
    DynamicMessage::decode(descriptor.clone(), bytes).unwrap()
}

/// Returns a form in which the order of a map's entries and explicit defaults make no difference.
fn to_value(message: &DynamicMessage) -> Value {
    let descriptor = prost_reflect::ReflectMessage::descriptor(message);
    gateway::json::write(&message.encode_to_vec(), &descriptor).unwrap().parse().unwrap()
}

fn transcode(schema: &Arc<Schema>, message: &[u8], piece_bytes: usize) -> Result<Vec<u8>, Invalid> {
    let frame = [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat();
    let mut transcoder = Transcoder::new(schema.clone());
    let mut text = Vec::new();
    for piece in frame.chunks(piece_bytes) {
        transcoder.push(piece);
        transcoder.write(&mut text)?;
    }
    Ok(text)
}
