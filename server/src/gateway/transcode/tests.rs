//! Compares the transcoder with prost-reflect, for every type of response.

use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, Value};

use super::*;
use crate::gateway::frames::frame;

/// Returns a pseudo-random number below `bound`, from a linear congruential generator.
fn random_below(seed: &mut u64, bound: usize) -> usize {
    *seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
    (*seed >> 33) as usize % bound
}

/// Generates a value of this type, favouring boundary numbers and characters that need escaping.
fn random_value(kind: &Kind, depth: usize, seed: &mut u64) -> Value {
    let number = [0, 1, 2, 300, -1, i64::MIN, i64::MAX][random_below(seed, 7)];
    match kind {
        Kind::Message(inner) => Value::Message(random_message(inner, depth + 1, seed)),
        Kind::Bytes => Value::Bytes((0..=255).rev().take(random_below(seed, 12).pow(2) / 2).collect()),
        Kind::String => Value::String("a\"\n\u{1}é\\".chars().take(random_below(seed, 7)).collect()),
        Kind::Bool => Value::Bool(number > 0),
        Kind::Enum(_) => Value::EnumNumber(number as i32),
        Kind::Int32 => Value::I32(number as i32),
        Kind::Int64 => Value::I64(number),
        Kind::Uint32 => Value::U32(number as u32),
        Kind::Uint64 => Value::U64(number as u64),
        other => Value::default_value(other),
    }
}

/// Generates a message with a random subset of its fields. `depth` bounds recursive types.
fn random_message(kind: &MessageDescriptor, depth: usize, seed: &mut u64) -> DynamicMessage {
    let mut message = DynamicMessage::new(kind.clone());
    for field in kind.fields() {
        let count = random_below(seed, 3);
        if count == 0 || depth > 5 {
            continue;
        }

        let mut next = |kind: Kind| random_value(&kind, depth, seed);
        let value = match field.kind() {
            // One entry, because the library writes maps in random order.
            Kind::Message(entry) if field.is_map() => {
                let key = next(entry.map_entry_key_field().kind()).into_map_key().unwrap();
                Value::Map([(key, next(entry.map_entry_value_field().kind()))].into())
            }
            _ if field.is_list() => Value::List((0..count).map(|_| next(field.kind())).collect()),
            kind => next(kind),
        };
        message.set_field(&field, value);
    }
    message
}

#[test]
fn output_matches_prost_reflect_for_any_chunk_size() {
    let pool = DescriptorPool::decode(tenure_proto::DESCRIPTORS).unwrap();
    let mut seed = 1;
    for method in pool.services().flat_map(|service| service.methods().collect::<Vec<_>>()) {
        let descriptor = method.output();
        let messages: Vec<_> =
            (0..20).map(|_| random_message(&descriptor, 0, &mut seed).encode_to_vec()).collect();
        let input: Vec<u8> = messages.iter().flat_map(|message| frame(message)).collect();
        let expected: String =
            messages.iter().map(|bytes| json::write(bytes, &descriptor).unwrap() + "\n").collect();

        let mut transcoder = Transcoder::new(Arc::new(Schema::new(&descriptor)));
        for size in [1, 7, input.len()] {
            let mut text = Vec::new();
            for chunk in input.chunks(size) {
                transcoder.push(chunk);
                while transcoder.write(&mut text).unwrap() {
                    text.push(b'\n');
                }
            }
            assert_eq!(
                String::from_utf8(text).unwrap(),
                expected,
                "{} in pieces of {size}",
                descriptor.name()
            );
        }
    }
}

#[test]
fn responses_with_lists_are_transcoded_incrementally() {
    let pool = DescriptorPool::decode(tenure_proto::DESCRIPTORS).unwrap();
    let public = pool.all_messages().filter(|descriptor| descriptor.package_name() != "tenure.internal");
    for descriptor in public.filter(|descriptor| descriptor.name().ends_with("Response")) {
        let has_list =
            descriptor.fields().any(|field| field.is_list() && field.kind().as_message().is_some());
        assert!(!has_list || Schema::new(&descriptor).shapes[0].fields.is_some(), "{}", descriptor.name());
    }
}
