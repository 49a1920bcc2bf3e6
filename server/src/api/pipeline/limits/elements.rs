//! Counts the elements of the lists and maps in an encoded message, without decoding it.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};

/// Maximum nesting of messages; prost's limit.
const DEPTH_MAX: usize = 100;

#[derive(Debug, PartialEq, Eq)]
pub enum Fault {
    /// The count is unknown. prost may decode much of such a message before it fails, so it must
    /// not be passed on.
    Malformed,
    /// The limit was exceeded at an element of this field.
    TooMany(FieldDescriptor),
}

/// Checks that a message and the messages within it have at most `elements_max` elements in total.
pub fn check(message: &[u8], descriptor: &MessageDescriptor, elements_max: usize) -> Result<(), Fault> {
    let mut remaining = elements_max;
    count(message, descriptor, DEPTH_MAX, &mut remaining)
}

fn count(
    mut input: &[u8],
    descriptor: &MessageDescriptor,
    depth_max: usize,
    remaining: &mut usize,
) -> Result<(), Fault> {
    while !input.is_empty() {
        let (number, content) = next_field(&mut input).ok_or(Fault::Malformed)?;
        let Some(field) = descriptor.get_field(number) else { continue };
        let kind = field.kind();

        if field.is_list() || field.is_map() {
            let elements = match (&kind, content) {
                (Kind::Message(_) | Kind::String | Kind::Bytes, _) | (_, None) => 1,
                // Packed numbers. Only the last byte of a varint lacks the top bit.
                (_, Some(packed)) => packed.iter().filter(|byte| **byte < 0x80).count(),
            };
            *remaining = remaining.checked_sub(elements).ok_or(Fault::TooMany(field))?;
        }
        if let (Kind::Message(inner), Some(content)) = (kind, content) {
            count(content, &inner, depth_max.checked_sub(1).ok_or(Fault::Malformed)?, remaining)?;
        }
    }
    Ok(())
}

/// Consumes one field. Returns its number and, if it is length-delimited, its content.
fn next_field<'a>(input: &mut &'a [u8]) -> Option<(u32, Option<&'a [u8]>)> {
    let (number, wire_type) = decode_key(input).ok()?;
    if wire_type != WireType::LengthDelimited {
        skip_field(wire_type, number, input, DecodeContext::default()).ok()?;
        return Some((number, None));
    }

    let length = usize::try_from(decode_varint(input).ok()?).ok()?;
    let (content, rest) = input.split_at_checked(length)?;
    *input = rest;
    Some((number, Some(content)))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use prost::Message;
    use tenure_proto::etcdserverpb::request_op::Request;
    use tenure_proto::etcdserverpb::{Compare, RequestOp, TxnRequest};
    use tenure_proto::tenure::v1::BeatRequest;

    use super::*;

    fn input_of(path: &str) -> MessageDescriptor {
        let name = crate::methods::Rpc::from_path(path).unwrap().signature().input;
        crate::methods::descriptors().get_message_by_name(name).unwrap()
    }

    #[test]
    fn nested_and_packed_elements_count() {
        let nested = TxnRequest { compare: vec![Compare::default(); 3], ..TxnRequest::default() };
        let operation = RequestOp { request: Some(Request::RequestTxn(nested)) };
        let txn = TxnRequest { success: vec![operation; 2], ..TxnRequest::default() };
        let beat = BeatRequest { sessions: vec![-1; 8], ..BeatRequest::default() };

        for (path, message) in [
            ("/etcdserverpb.KV/Txn", txn.encode_to_vec()),
            ("/tenure.v1.Sessions/Beat", beat.encode_to_vec()),
        ] {
            assert_eq!(check(&message, &input_of(path), 8), Ok(()));
            assert_matches!(check(&message, &input_of(path), 7), Err(Fault::TooMany(_)), "{path}");
        }
    }

    #[test]
    fn field_that_overruns_its_message_is_malformed() {
        // An operation of two bytes, whose transaction claims the four bytes after them.
        let message = [0x12, 2, 0x22, 4, 0x12, 0, 0x12, 0];
        assert_eq!(check(&message, &input_of("/etcdserverpb.KV/Txn"), 100), Err(Fault::Malformed));
    }
}
