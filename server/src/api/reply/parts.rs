//! Divides messages into parts that are encoded one after another, to the bytes that prost would
//! write. The elements of a list are freed as they are encoded.

use std::collections::VecDeque;
use std::mem::take;

use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use prost::encoding::{self, DecodeContext, WireType};
use tenure_proto::etcdserverpb::response_op::Response;
use tenure_proto::etcdserverpb::*;
use tenure_proto::tenure::v1;
use tonic::{Code, Status};

use super::INLINE_ELEMENTS_MAX;
use crate::budget::FRAME_BYTES;
use crate::retry::ErrorKind;
use crate::runtime::bulk;

/// Size of gRPC's prefix of a message: a flag for compression, and the length.
const PREFIX_BYTES: usize = 5;
/// Size at which a frame is full. It leaves room for the last element to end within the frame.
const FRAME_BYTES_MIN: usize = FRAME_BYTES - (4 << 10);
/// Unsent size up to which parts are dropped on the runtime's thread.
const INLINE_DROP_BYTES_MAX: usize = 256 << 10;

/// A message that can be encoded in parts.
pub trait Divisible: Message + Default + 'static {
    /// Returns the total number of elements in repeated fields, without iterating over long lists.
    fn elements(&self) -> usize;

    /// Appends the message's fields to `parts`, in the order of their numbers.
    fn divide(self, parts: &mut Parts);
}

/// The parts of one or more messages that have not been sent yet.
#[derive(Default)]
pub struct Parts {
    queue: VecDeque<Part>,
    length: usize,
}

enum Part {
    Encoded(Bytes),
    List { encode_next: EncodeNext, is_long: bool },
}

/// Appends the next element of a list. Returns false if there is none.
type EncodeNext = Box<dyn FnMut(&mut Vec<u8>) -> bool + Send>;

/// Appends a small message of `length` bytes, with gRPC's prefix.
pub fn append(message: &impl Message, length: usize, frame: &mut Vec<u8>) {
    let start = frame.len();
    frame.resize(start + PREFIX_BYTES + length, 0);

    // Skip the compression flag, which stays 0. Writing to a slice is faster than to a `Vec`.
    let mut rest = &mut frame[start + 1..];
    rest.put_u32(length as u32);
    message.encode_raw(&mut rest);
}

impl Parts {
    /// Splits messages into parts, adding gRPC's length prefix to each message. Takes time linear
    /// in the number of list elements. Fails if a message exceeds gRPC's 4 GiB limit.
    pub fn of(messages: impl IntoIterator<Item: Divisible>) -> Result<Parts, Status> {
        let mut parts = Parts::default();
        for message in messages {
            let length = parts.push_prefixed(message, |length, prefix| {
                prefix.put_u8(0); // Not compressed.
                prefix.put_u32(length as u32);
            });
            if u32::try_from(length).is_err() {
                let text = format!("tenure: a message of {length} bytes is too large for gRPC; use paging");
                return Err(ErrorKind::Unanswerable.status(Code::ResourceExhausted, text));
            }
        }
        Ok(parts)
    }

    /// Returns the number of bytes that remain to be encoded.
    pub fn length(&self) -> usize {
        self.length
    }

    /// Encodes the next frame, of at most [`FRAME_BYTES`]. Removes its content from the parts.
    pub fn next_frame(&mut self) -> Vec<u8> {
        let mut frame = Vec::with_capacity(self.length.min(FRAME_BYTES));
        while frame.len() < FRAME_BYTES_MIN
            && let Some(part) = self.queue.front_mut()
        {
            let has_more = match part {
                Part::Encoded(bytes) => {
                    frame.put(bytes.take(FRAME_BYTES - frame.len()));
                    !bytes.is_empty()
                }
                Part::List { encode_next, .. } => encode_next(&mut frame),
            };
            if has_more {
                continue;
            }

            // Freeing a long list would block the runtime thread.
            let finished = self.queue.pop_front();
            if let Some(list @ Part::List { is_long: true, .. }) = finished {
                bulk::discard(list);
            }
        }

        // A large element has overfilled the frame, so requeue the excess. Copy the frame, because
        // a slice would keep the whole element in memory while the frame is buffered.
        if frame.len() > FRAME_BYTES {
            let mut rest = Bytes::from(frame);
            frame = rest.split_to(FRAME_BYTES).to_vec();
            self.queue.push_front(Part::Encoded(rest));
        }

        self.length -= frame.len();
        frame
    }

    /// Adds bytes that are already encoded.
    pub fn push_encoded(&mut self, bytes: Bytes) {
        self.length += bytes.len();
        self.queue.push_back(Part::Encoded(bytes));
    }

    /// Adds a message, preceded by the length prefix from `write_prefix`. Returns the message
    /// length.
    fn push_prefixed(
        &mut self,
        message: impl Divisible,
        write_prefix: impl FnOnce(usize, &mut Vec<u8>),
    ) -> usize {
        // Reserve a slot for the prefix, and fill it once the length is known.
        let position = self.queue.len();
        let initial_length = self.length;
        self.push_encoded(Bytes::new());
        message.divide(self);

        let length = self.length - initial_length;
        let mut prefix = Vec::new();
        write_prefix(length, &mut prefix);
        self.length += prefix.len();
        self.queue[position] = Part::Encoded(prefix.into());
        length
    }

    /// Adds a message as the field with the number `tag`.
    fn push_nested(&mut self, tag: u32, message: impl Divisible) {
        self.push_prefixed(message, |length, prefix| {
            encoding::encode_key(tag, WireType::LengthDelimited, prefix);
            encoding::encode_varint(length as u64, prefix);
        });
    }

    /// Adds a list whose encoding has `length` bytes.
    fn push_list<T: Send + 'static>(&mut self, list: Vec<T>, length: usize, encode: fn(&T, &mut Vec<u8>)) {
        let is_long = list.len() > INLINE_ELEMENTS_MAX;
        let mut list = list.into_iter();
        let encode_next = move |frame: &mut Vec<u8>| {
            let Some(element) = list.next() else { return false };
            encode(&element, frame);
            true
        };

        self.length += length;
        self.queue.push_back(Part::List { encode_next: Box::new(encode_next), is_long });
    }

    /// Removes the leading fields numbered below `tag` from the encoded `fields`, and adds them as
    /// a part.
    fn push_fields_before(&mut self, tag: u32, fields: &mut Bytes) {
        let mut rest = &fields[..];
        let mut length = 0;
        while !rest.is_empty() {
            let Ok((number, wire_type)) = encoding::decode_key(&mut rest) else { break };
            if number >= tag {
                break;
            }

            let skipped = encoding::skip_field(wire_type, number, &mut rest, DecodeContext::default());
            if skipped.is_err() {
                break;
            }
            length = fields.len() - rest.len();
        }

        self.push_encoded(fields.split_to(length));
    }
}

impl Drop for Parts {
    fn drop(&mut self) {
        // Freeing a large response would block the runtime thread.
        let is_long = |part: &Part| matches!(part, Part::List { is_long: true, .. });
        if self.length > INLINE_DROP_BYTES_MAX || self.queue.iter().any(is_long) {
            bulk::discard(take(&mut self.queue));
        }
    }
}

/// Implements [`Divisible`] for messages, given their long lists in the order of the field numbers.
macro_rules! lists {
    ($($message:ty { $($kind:ident $list:ident = $tag:literal),+ })+) => {
        $(impl Divisible for $message {
            fn elements(&self) -> usize {
                [$(self.$list.len()),+].iter().sum()
            }

            fn divide(mut self, parts: &mut Parts) {
                $(let $list = take(&mut self.$list);)+
                let mut others = Bytes::from(self.encode_to_vec());
                $(
                    parts.push_fields_before($tag, &mut others);
                    let length = encoding::$kind::encoded_len_repeated($tag, &$list);
                    parts.push_list($list, length, |element, frame| encoding::$kind::encode($tag, element, frame));
                )+
                parts.push_encoded(others);
            }
        })+

        #[test]
        fn field_numbers_match_the_messages() {
            $(super::tests::assert_encodes_like_prost({
                let mut message = <$message>::default();
                $(message.$list.push(Default::default());)+
                message
            });)+
        }
    };
}

lists! {
    RangeResponse { message kvs = 2 }
    DeleteRangeResponse { message prev_kvs = 3 }
    WatchResponse { message events = 11 }
    LeaseLeasesResponse { message leases = 2 }
    LeaseTimeToLiveResponse { bytes keys = 5 }
    v1::GetSessionResponse { message belongings = 4 }
    v1::InspectLockResponse { message holders = 3, message waiters = 4 }
    v1::ListHostDrainsResponse { message drains = 2 }
    v1::ListLocksResponse { message locks = 2 }
    v1::ListServicesResponse { message services = 2 }
    v1::ListSessionsResponse { message sessions = 2 }
    v1::LookupResponse { message instances = 2 }
}

/// Implements [`Divisible`] for messages of streams, which are encoded in one step.
macro_rules! whole {
    ($($message:ty),+) => {
        $(impl Divisible for $message {
            fn elements(&self) -> usize {
                1
            }

            fn divide(self, parts: &mut Parts) {
                parts.push_encoded(self.encode_to_vec().into());
            }
        })+
    };
}

whole!(v1::WatchInstancesResponse, v1::WatchLocksResponse);

impl Divisible for PutResponse {
    fn elements(&self) -> usize {
        1
    }

    fn divide(self, parts: &mut Parts) {
        let length = self.encoded_len();
        parts.push_list(vec![self], length, |response, frame| response.encode_raw(frame));
    }
}

impl Divisible for RangeStreamResponse {
    fn elements(&self) -> usize {
        self.range_response.as_ref().map_or(0, Divisible::elements)
    }

    fn divide(self, parts: &mut Parts) {
        if let Some(range) = self.range_response {
            // Field 1 is `range_response`.
            parts.push_nested(1, range);
        }
    }
}

impl Divisible for TxnResponse {
    fn elements(&self) -> usize {
        self.responses.iter().map(|response| 1 + response.elements()).sum()
    }

    fn divide(mut self, parts: &mut Parts) {
        let responses = take(&mut self.responses);
        parts.push_encoded(self.encode_to_vec().into());
        for response in responses {
            // Field 3 is `responses`, the last one.
            parts.push_nested(3, response);
        }
    }
}

impl Divisible for ResponseOp {
    fn elements(&self) -> usize {
        match &self.response {
            Some(Response::ResponseRange(range)) => range.elements(),
            Some(Response::ResponseDeleteRange(delete)) => delete.elements(),
            Some(Response::ResponseTxn(txn)) => txn.elements(),
            Some(Response::ResponsePut(_)) | None => 0,
        }
    }

    fn divide(self, parts: &mut Parts) {
        // The numbers are those of the fields in the `response` oneof.
        match self.response {
            Some(Response::ResponseRange(range)) => parts.push_nested(1, range),
            Some(Response::ResponsePut(put)) => parts.push_nested(2, put),
            Some(Response::ResponseDeleteRange(delete)) => parts.push_nested(3, delete),
            Some(Response::ResponseTxn(txn)) => parts.push_nested(4, txn),
            None => {}
        }
    }
}
