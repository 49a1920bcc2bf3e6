//! The user who made a change, which is kept in the change's record. The field follows those of
//! etcd's message, so decoding a record as a `KeyValue` skips it.

use bytes::Bytes;
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, skip_field};
use tenure_proto::internal::ChangedBy;
use tenure_proto::mvccpb::KeyValue;

use crate::records::Fatal;

/// Number of the last field of a `KeyValue`.
const LAST_TAG: u32 = 6;

/// Encodes `kv` for the store, followed by the name of the user who wrote it, unless `user` is
/// empty.
pub(crate) fn encode_record(kv: &KeyValue, user: &str) -> Bytes {
    if user.is_empty() {
        return Bytes::from(kv.encode_to_vec());
    }

    let changed_by = ChangedBy { user: user.to_owned() };
    let mut record = Vec::with_capacity(kv.encoded_len() + changed_by.encoded_len());
    kv.encode(&mut record)
        .and_then(|()| changed_by.encode(&mut record))
        .expect("encoding into a Vec cannot fail");
    Bytes::from(record)
}

/// Returns the user who made the change, or an empty name if none is recorded.
pub fn user(record: &[u8]) -> Result<String, Fatal> {
    match ChangedBy::decode(record) {
        Ok(changed_by) => Ok(changed_by.user),
        Err(error) => Err(Fatal(format!("cannot decode a record in the store: {error}"))),
    }
}

/// Strips the user name from an encoded record, so that checksums and events match etcd's.
pub fn without_user(record: &[u8]) -> &[u8] {
    // The user is encoded after all fields of the `KeyValue`.
    let mut rest = record;
    while !rest.is_empty() {
        let length = record.len() - rest.len();
        let Ok((tag, wire_type)) = decode_key(&mut rest) else { break };
        if tag > LAST_TAG {
            return record.get(..length).unwrap_or(record);
        }
        if skip_field(wire_type, tag, &mut rest, DecodeContext::default()).is_err() {
            break;
        }
    }
    record
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_is_invisible_to_key_value_decoders() {
        let kv = KeyValue { key: "a".into(), value: "b".into(), version: 1, ..KeyValue::default() };
        let plain = encode_record(&kv, "");
        let extended = encode_record(&kv, "app");

        assert_eq!(user(&plain), Ok(String::new()));
        assert_eq!(user(&extended), Ok("app".to_owned()));
        assert_eq!(KeyValue::decode(extended.clone()), Ok(kv));
        assert_eq!(without_user(&extended), plain);
        assert_eq!(without_user(&plain), plain);
    }
}
