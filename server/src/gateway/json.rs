//! Converts messages to JSON and back, with the conventions of etcd's gateway. Fields have their
//! names from the `.proto` files, 64-bit numbers are strings, bytes are in base64, enums have
//! names, and fields that are zero, false or empty are omitted.
//!
//! Requests may also use camel case, plain numbers, enum numbers, and either base64 alphabet, with
//! or without padding and line ends. Unknown fields are ignored and reported to the caller.

use prost::Message;
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor, SerializeOptions};
use serde_json::Value;

use super::unknown::UnknownField;

/// A decoded request.
#[derive(Debug, Default)]
pub struct Decoded {
    /// The message in protobuf encoding.
    pub bytes: Vec<u8>,
    pub unknown: Vec<UnknownField>,
}

/// Converts a JSON request to protobuf, and collects its unknown fields.
///
/// # Errors
/// Fails if the input is not valid JSON or does not match the message type.
pub fn read(json: &[u8], descriptor: &MessageDescriptor) -> Result<Decoded, String> {
    // An empty body stands for the default message.
    if json.iter().all(u8::is_ascii_whitespace) {
        return Ok(Decoded::default());
    }

    let mut reader = serde_json::Deserializer::from_slice(json);
    let strictly_parsed = DynamicMessage::deserialize(descriptor.clone(), &mut reader);
    if let Ok(message) = strictly_parsed
        && reader.end().is_ok()
    {
        return Ok(Decoded { bytes: message.encode_to_vec(), unknown: Vec::new() });
    }

    // Retry with normalized JSON. prost-reflect's option to ignore unknown fields would also ignore
    // unknown enum names, which must be rejected.
    let mut value: Value = serde_json::from_slice(json).map_err(|error| error.to_string())?;
    let mut unknown = Vec::new();
    normalize(&mut value, descriptor, &mut unknown);
    let message =
        DynamicMessage::deserialize(descriptor.clone(), value).map_err(|error| error.to_string())?;
    Ok(Decoded { bytes: message.encode_to_vec(), unknown })
}

/// Recursively strips input that etcd accepts but prost-reflect rejects: unknown fields, and line
/// breaks in base64. Appends the stripped fields to `unknown`.
fn normalize(value: &mut Value, descriptor: &MessageDescriptor, unknown: &mut Vec<UnknownField>) {
    // Protobuf's well-known types have special JSON mappings.
    if descriptor.package_name() == "google.protobuf" {
        return;
    }
    let Value::Object(fields) = value else { return };

    let find_field =
        |name: &str| descriptor.get_field_by_json_name(name).or_else(|| descriptor.get_field_by_name(name));
    fields.retain(|name, _| {
        let is_known = find_field(name).is_some();
        if !is_known {
            unknown.push(UnknownField::new(name, descriptor));
        }
        is_known
    });

    for (name, value) in fields {
        let Some(field) = find_field(name).filter(|field| !field.is_map()) else { continue };
        let values = match value {
            Value::Array(values) => values.as_mut_slice(),
            single => std::slice::from_mut(single),
        };
        for value in values {
            match (field.kind(), value) {
                (Kind::Message(descriptor), value) => normalize(value, &descriptor, unknown),
                (Kind::Bytes, Value::String(text)) => {
                    text.retain(|character| !matches!(character, '\r' | '\n'))
                }
                _ => {}
            }
        }
    }
}

/// Encodes a response as JSON.
///
/// # Errors
/// Fails if the bytes are not a message of this type, which only a bug in this server can cause.
pub fn write(bytes: &[u8], descriptor: &MessageDescriptor) -> Result<String, String> {
    let message = DynamicMessage::decode(descriptor.clone(), bytes).map_err(|error| error.to_string())?;
    let options = SerializeOptions::new()
        .use_proto_field_name(true)
        .stringify_64_bit_integers(true)
        .skip_default_fields(true);

    let mut text = Vec::new();
    let mut writer = serde_json::Serializer::new(&mut text);
    message.serialize_with_options(&mut writer, &options).map_err(|error| error.to_string())?;
    String::from_utf8(text).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use prost_reflect::DescriptorPool;

    use super::*;

    fn descriptor(name: &str) -> MessageDescriptor {
        let pool = DescriptorPool::decode(tenure_proto::DESCRIPTORS).unwrap();
        pool.get_message_by_name(&format!("etcdserverpb.{name}")).unwrap()
    }

    fn round_trip(name: &str, json: &str) -> Result<String, String> {
        write(&read(json.as_bytes(), &descriptor(name))?.bytes, &descriptor(name))
    }

    #[test]
    fn json_follows_etcd_conventions() {
        for (name, input, expected) in [
            (
                "PutRequest",
                r#"{"key":"Zm9v","value":"","prevKv":true,"lease":77}"#,
                r#"{"key":"Zm9v","lease":"77","prev_kv":true}"#,
            ),
            ("LeaseGrantRequest", r#"{"TTL":"60","ID":"-1"}"#, r#"{"TTL":"60","ID":"-1"}"#),
            (
                "RangeRequest",
                r#"{"sort_order":1,"sort_target":"MOD","unknown":[{}]}"#,
                r#"{"sort_order":"ASCEND","sort_target":"MOD"}"#,
            ),
            (
                "HashKVResponse",
                r#"{"hash":4000000000,"compact_revision":"5"}"#,
                r#"{"hash":4000000000,"compact_revision":"5"}"#,
            ),
            ("MemberAddRequest", r#"{"peerURLs":["http://a:1"]}"#, r#"{"peerURLs":["http://a:1"]}"#),
            (
                "TxnRequest",
                r#"{"compare":[{"target":"CREATE","create_revision":"0","key":"YQ=="}]}"#,
                r#"{"compare":[{"target":"CREATE","key":"YQ==","create_revision":"0"}]}"#,
            ),
            ("DefragmentRequest", "", "{}"),
            // Base64 with line ends, without padding, with unused bits set, and in the URL
            // alphabet.
            ("PutRequest", r#"{"key":"Zm9v\r\nYmFy\n"}"#, r#"{"key":"Zm9vYmFy"}"#),
            ("PutRequest", r#"{"key":"YQ","value":"YR=="}"#, r#"{"key":"YQ==","value":"YQ=="}"#),
            ("PutRequest", r#"{"key":"-_-_"}"#, r#"{"key":"+/+/"}"#),
            (
                "TxnRequest",
                r#"{"success":[{"request_put":{"key":"YW\nE="}}]}"#,
                r#"{"success":[{"request_put":{"key":"YWE="}}]}"#,
            ),
        ] {
            assert_eq!(round_trip(name, input).unwrap(), expected, "{input}");
        }
    }

    #[test]
    fn invalid_json_is_rejected_without_panic() {
        for json in [
            "x",
            "[]",
            "{",
            r#"{"key":"%"}"#,
            r#"{"key":5}"#,
            r#"{"sort_order":"BOGUS"}"#,
            r#"{"limit":"x"}"#,
            "{} {}",
        ] {
            read(json.as_bytes(), &descriptor("RangeRequest")).unwrap_err();
        }

        let deep = format!("{}{}", r#"{"success":[{"request_txn":"#.repeat(5_000), "}".repeat(5_000));
        read(deep.as_bytes(), &descriptor("TxnRequest")).unwrap_err();
    }
}
