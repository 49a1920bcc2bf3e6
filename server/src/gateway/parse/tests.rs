//! Tests the conversion of JSON requests, also against prost-reflect.

use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage};

use super::*;
use crate::gateway::json;

const BYTES_MAX: usize = 1 << 20;

fn pool() -> DescriptorPool {
    DescriptorPool::decode(tenure_proto::DESCRIPTORS).unwrap()
}

fn descriptor(name: &str) -> MessageDescriptor {
    pool().get_message_by_name(&format!("etcdserverpb.{name}")).unwrap()
}

fn round_trip(name: &str, text: &str) -> Result<String, String> {
    json::write(&parse(text.as_bytes(), &descriptor(name), BYTES_MAX)?.bytes, &descriptor(name))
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
        round_trip("RangeRequest", json).unwrap_err();
    }

    let deep = format!("{}{}", r#"{"success":[{"request_txn":"#.repeat(5_000), "}".repeat(5_000));
    round_trip("TxnRequest", &deep).unwrap_err();
}

#[test]
fn every_field_takes_what_prost_reflect_accepts() {
    let values = r#"null true 0 1 -1 1.0 1.5 2147483648 4294967296 9223372036854775807 9223372036854775808.0
        18446744073709551615 -9223372036854775808 1e30 "" "7" "-7" "+7" "YQ==" "-_-_" "+_" "PUT" "é" {} {"a":"b"}
        {"a":null} {"a":1} [] [null] [1,-1] ["YQ","7"] [{},{}] [[]]"#;

    let pool = pool();
    let is_public = |message: &MessageDescriptor| {
        !message.is_map_entry()
            && !["google.", "tenure.internal"].iter().any(|name| message.full_name().starts_with(name))
    };
    for message in pool.all_messages().filter(is_public) {
        for (field, value) in message
            .fields()
            .flat_map(|field| values.split_whitespace().map(move |value| (field.clone(), value)))
        {
            let text = format!(r#"{{"{}":{value}}}"#, field.json_name());
            let expected =
                DynamicMessage::deserialize(message.clone(), &mut serde_json::Deserializer::from_str(&text));
            let parsed = parse(text.as_bytes(), &message, BYTES_MAX);

            match (expected, parsed) {
                (Ok(expected), Ok(parsed)) => {
                    let decoded = DynamicMessage::decode(message.clone(), parsed.bytes.as_slice()).unwrap();
                    assert_eq!(
                        decoded.encode_to_vec(),
                        expected.encode_to_vec(),
                        "{}: {text}",
                        message.name()
                    );
                }
                (Err(_), Err(_)) => {}
                // Unknown fields are ignored, and an enum's number may be written as 1.0.
                (Err(_), Ok(parsed)) if !parsed.unknown.is_empty() || value == "1.0" => {}
                (expected, parsed) => panic!("{}: {text}: {expected:?}, but {parsed:?}", message.name()),
            }
        }
    }
}

#[test]
fn last_value_of_a_repeated_name_counts() {
    let text = r#"{"success":[{"request_put":{"key":"YQ=="}}],"compare":[{"key":"Yg==","key":"Yw=="}],
        "failure":[{}],"success":[{"request_range":{}}],"failure":[],"compare":null}"#;
    let expected = r#"{"compare":[{"key":"Yw=="}],"success":[{"request_range":{}}]}"#;
    assert_eq!(round_trip("TxnRequest", text).unwrap(), expected);

    let error = round_trip("Compare", r#"{"version":1,"value":""}"#).unwrap_err();
    assert!(error.starts_with("multiple fields provided for oneof 'target_union'"), "{error}");
}

#[test]
fn neither_an_error_nor_the_encoding_is_much_larger_than_its_limit() {
    let error = round_trip("RangeRequest", &format!(r#"{{"limit":"{}"}}"#, "é".repeat(100_000))).unwrap_err();
    assert!(error.len() < 200, "{error}");

    let filters = format!(r#"{{"filters":[{}-1]}}"#, "-1,".repeat(BYTES_MAX / 4));
    assert!(round_trip("WatchCreateRequest", &filters).unwrap_err().contains("--max-request-bytes"));
}

#[test]
fn plain_text_in_a_field_of_bytes_names_the_field() {
    let error = round_trip("PutRequest", r#"{"key":"Zm9v","value":"a.b"}"#).unwrap_err();
    assert!(error.starts_with("the field `value` must be encoded in base64"), "{error}");
}
