//! Messages as protobuf, in buffers of a size that suits coordination.

use std::cell::RefCell;
use std::marker::PhantomData;

use bytes::BufMut;
use prost::Message;
use tonic::Status;
use tonic::codec::{self, BufferSettings, DecodeBuf, EncodeBuf};

/// Initial size of the buffer for a message, in bytes. Most messages fit, and it is the largest size
/// for which the allocator has a short path. Larger messages enlarge it.
const BUFFER_BYTES: usize = 1 << 10;
/// Size of encoded messages that a stream sends together, in bytes.
const BATCH_BYTES: usize = 32 << 10;
/// Size of the largest message that is encoded in [`SCRATCH`] first, in bytes.
const SCRATCH_BYTES: usize = 4 << 10;

thread_local! {
    /// Buffer for a small message. A growable one checks its capacity for each byte of a varint.
    static SCRATCH: RefCell<Vec<u8>> = RefCell::new(vec![0; SCRATCH_BYTES]);
}

/// The codec of all services.
pub struct Codec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for Codec<T, U> {
    fn default() -> Codec<T, U> {
        Codec(PhantomData)
    }
}

impl<T, U> codec::Codec for Codec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = Encoder<T>;
    type Decoder = Decoder<U>;

    fn encoder(&mut self) -> Encoder<T> {
        Encoder(PhantomData)
    }

    fn decoder(&mut self) -> Decoder<U> {
        Decoder(PhantomData)
    }
}

/// The sending half of [`Codec`].
pub struct Encoder<T>(PhantomData<T>);

impl<T: Message> codec::Encoder for Encoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        // Try the fixed-size buffer first, which is faster to encode into.
        let is_encoded = SCRATCH.with_borrow_mut(|scratch| {
            let mut rest = &mut scratch[..];
            // If the message does not fit, `encode` fails without writing, so `length` is 0.
            let is_small = message.encode(&mut rest).is_ok();
            let length = SCRATCH_BYTES - rest.len();
            buffer.put_slice(&scratch[..length]);
            is_small
        });

        if !is_encoded {
            message.encode(buffer).expect("a growable buffer cannot be full");
        }
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, BATCH_BYTES)
    }
}

/// The receiving half of [`Codec`].
pub struct Decoder<U>(PhantomData<U>);

impl<U: Message + Default> codec::Decoder for Decoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        U::decode(buffer).map(Some).map_err(|error| Status::internal(error.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, BATCH_BYTES)
    }
}
