//! Encodes small watch responses directly into one frame. A record is already an encoded
//! `KeyValue`, so each watcher costs a copy instead of a decoding and an encoding.

use std::borrow::Cow;

use bytes::BufMut;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, int32, key_len};
use tenure_proto::etcdserverpb::ResponseHeader;
use tenure_proto::mvccpb::event::EventType;
use tenure_state::changed_by::without_user;
use tenure_state::internal::Floors;
use tenure_state::{Delivery, Event, Previous};

use super::events::{EVENTS_TAG, is_in_memory, readable_previous, response_head};

/// Size of the events at which a frame is full.
pub const FRAME_BYTES: usize = 32 << 10;
/// Estimated size of a response without its events.
const HEAD_BYTES: usize = 32;
/// Numbers of the fields of `mvccpb.Event`.
const TYPE_TAG: u32 = 1;
const KV_TAG: u32 = 2;
const PREV_KV_TAG: u32 = 3;

/// Returns the estimated size of the response, or `None` if it is too large to be packed or needs
/// a read from the store.
pub fn size(delivery: &Delivery) -> Option<usize> {
    let bytes = delivery.size_up_to(FRAME_BYTES);
    (bytes < FRAME_BYTES && is_in_memory(delivery)).then_some(HEAD_BYTES + bytes)
}

/// Appends the response to a delivery that has a [`size`], with gRPC's prefix. `floors` is `None`
/// if replaced values are not wanted.
pub fn append(header: ResponseHeader, delivery: &Delivery, floors: Option<Floors>, frame: &mut Vec<u8>) {
    frame.put_u8(0); // Not compressed.
    let length_at = frame.len();
    frame.put_u32(0);

    let start = frame.len();
    response_head(header, delivery).encode_raw(frame);
    for event in delivery.events() {
        append_event(event, floors, frame);
    }

    let length = (frame.len() - start) as u32;
    frame[length_at..start].copy_from_slice(&length.to_be_bytes());
}

fn append_event(event: &Event, floors: Option<Floors>, frame: &mut Vec<u8>) {
    // The record of a deletion lacks its revision. The type of a put is the default, and is omitted.
    let (r#type, kv) = if event.record_id.tombstone {
        (Some(EventType::Delete.into()), Cow::Owned(event.key_value().encode_to_vec()))
    } else {
        (None, Cow::Borrowed(without_user(&event.record)))
    };
    let prev_kv = match readable_previous(event, floors) {
        Previous::Record(record) => Some(without_user(record)),
        Previous::Nothing | Previous::At(_) => None,
    };

    let length = r#type.map_or(0, |r#type| int32::encoded_len(TYPE_TAG, &r#type))
        + field_len(KV_TAG, &kv)
        + prev_kv.map_or(0, |prev_kv| field_len(PREV_KV_TAG, prev_kv));
    begin_field(EVENTS_TAG, length, frame);

    if let Some(r#type) = r#type {
        int32::encode(TYPE_TAG, &r#type, frame);
    }
    append_field(KV_TAG, &kv, frame);
    if let Some(prev_kv) = prev_kv {
        append_field(PREV_KV_TAG, prev_kv, frame);
    }
}

fn field_len(tag: u32, message: &[u8]) -> usize {
    key_len(tag) + encoded_len_varint(message.len() as u64) + message.len()
}

fn append_field(tag: u32, message: &[u8], frame: &mut Vec<u8>) {
    begin_field(tag, message.len(), frame);
    frame.extend_from_slice(message);
}

fn begin_field(tag: u32, length: usize, frame: &mut Vec<u8>) {
    encode_key(tag, WireType::LengthDelimited, frame);
    encode_varint(length as u64, frame);
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tenure_proto::etcdserverpb::WatchResponse;
    use tenure_proto::internal::ChangedBy;
    use tenure_proto::mvccpb::{self, KeyValue};
    use tenure_state::RecordId;

    use super::*;

    fn record_by_user(kv: &KeyValue) -> Bytes {
        [kv.encode_to_vec(), ChangedBy { user: "alice".into() }.encode_to_vec()].concat().into()
    }

    #[test]
    fn packed_event_equals_its_message_and_omits_the_user() {
        for value_bytes in [0, 1, 120, 20_000] {
            let deleted = KeyValue { key: "key".into(), mod_revision: 9, ..KeyValue::default() };
            let put = KeyValue { value: vec![7; value_bytes].into(), lease: -1, ..deleted.clone() };
            let previous = KeyValue { mod_revision: 8, ..put.clone() };

            for (r#type, kv) in [(EventType::Put, put), (EventType::Delete, deleted)] {
                let event = Event {
                    record_id: RecordId { main: 9, sub: 0, tombstone: r#type == EventType::Delete },
                    key: kv.key[..].into(),
                    record: record_by_user(&kv),
                    previous: Previous::Record(record_by_user(&previous)),
                };

                for floors in [None, Some(Floors::default())] {
                    let mut frame = Vec::new();
                    append_event(&event, floors, &mut frame);

                    let prev_kv = floors.map(|_| previous.clone());
                    let events = vec![mvccpb::Event { r#type: r#type.into(), kv: Some(kv.clone()), prev_kv }];
                    assert_eq!(frame, WatchResponse { events, ..WatchResponse::default() }.encode_to_vec());
                }
            }
        }
    }
}
