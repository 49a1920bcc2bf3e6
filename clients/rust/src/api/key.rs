//! Keys in the protocol's format.

use bytes::Bytes;
use tenure_proto::range::prefix_end;

pub(crate) fn bytes(text: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(text.as_ref())
}

/// Returns the start and the end of the keys with `prefix`. The protocol rejects an empty start.
pub(crate) fn range_of_prefix(prefix: Bytes) -> (Bytes, Bytes) {
    let end = end_of_prefix(&prefix);
    (if prefix.is_empty() { Bytes::from_static(&[0]) } else { prefix }, end)
}

/// Returns the exclusive range end that selects all keys starting with `prefix`. For a prefix that
/// is empty or all `0xff`, returns `\0`, which etcd treats as unbounded.
pub fn end_of_prefix(prefix: &[u8]) -> Bytes {
    prefix_end(prefix).into()
}
