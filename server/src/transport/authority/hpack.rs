//! Finds and replaces the authority in a compressed header block (RFC 7541). The replacement has
//! the same decoded length, so that the dynamic tables of both ends stay in agreement.

use tonic::codegen::http::uri::Authority;

pub enum AuthorityCheck {
    /// The authority is valid, refers to the table, or is absent.
    Valid,
    /// The authority was invalid. Contains the corrected block.
    Rewritten(Vec<u8>),
    /// The block could not be decoded.
    Undecodable,
}

/// Checks the authority in a header block, and replaces it if it is invalid.
pub fn fix_authority(block: &[u8]) -> AuthorityCheck {
    let mut rest = block;
    while !rest.is_empty() {
        match next_field(&mut rest) {
            Some(Field::Other) => {}
            Some(Field::Authority(value)) => {
                let Some(authority) = value.decoded() else { return AuthorityCheck::Undecodable };
                if Authority::try_from(authority.as_slice()).is_ok() {
                    return AuthorityCheck::Valid;
                }

                // Replace only the value, which ends where `rest` begins.
                let offset = block.len() - rest.len() - value.encoded_len;
                return AuthorityCheck::Rewritten([&block[..offset], &sanitize(&authority), rest].concat());
            }
            None => return AuthorityCheck::Undecodable,
        }
    }
    AuthorityCheck::Valid
}

/// Encodes `authority` as a string literal, replacing each non-alphanumeric byte with `-`. The
/// length is preserved, so that both ends agree on the size of the dynamic table.
fn sanitize(authority: &[u8]) -> Vec<u8> {
    let mut literal = Vec::new();
    put_integer(authority.len(), STRING_PREFIX_BITS, &mut literal);
    literal.extend(authority.iter().map(|byte| if byte.is_ascii_alphanumeric() { *byte } else { b'-' }));
    literal
}

/// A field of a header block.
enum Field<'a> {
    /// `:authority` with a literal value.
    Authority(StringLiteral<'a>),
    Other,
}

/// Decodes one header field (RFC 7541, section 6). Returns `None` if it is malformed.
fn next_field<'a>(rest: &mut &'a [u8]) -> Option<Field<'a>> {
    /// Index of `:authority` in the static table.
    const AUTHORITY: usize = 1;

    let first = *rest.first()?;
    let prefix_bits = match first {
        // An indexed field, or a change of the table's size: no text follows.
        0x80.. => return take_integer(rest, 7).map(|_| Field::Other),
        0x20..0x40 => return take_integer(rest, 5).map(|_| Field::Other),
        // A literal with incremental indexing has a 6-bit prefix; other literals have 4 bits.
        0x40..0x80 => 6,
        0x00..0x20 => 4,
    };

    // Index 0 means that the name follows as a string.
    let name_index = take_integer(rest, prefix_bits)?;
    let is_authority =
        if name_index == 0 { take_string(rest)?.is_authority_name() } else { name_index == AUTHORITY };
    let value = take_string(rest)?;
    Some(if is_authority { Field::Authority(value) } else { Field::Other })
}

/// A string literal (section 5.2).
struct StringLiteral<'a> {
    bytes: &'a [u8],
    huffman: bool,
    /// Encoded length, including its own length prefix.
    encoded_len: usize,
}

const STRING_PREFIX_BITS: u32 = 7;

/// Reads a string literal: a bit that marks Huffman coding, the length, and the bytes.
fn take_string<'a>(rest: &mut &'a [u8]) -> Option<StringLiteral<'a>> {
    let initial_len = rest.len();
    let huffman = rest.first()? & 0x80 != 0;
    let length = take_integer(rest, STRING_PREFIX_BITS)?;
    let (bytes, after) = rest.split_at_checked(length)?;
    *rest = after;
    Some(StringLiteral { bytes, huffman, encoded_len: initial_len - after.len() })
}

impl StringLiteral<'_> {
    fn is_authority_name(&self) -> bool {
        self.decoded().is_some_and(|name| name == b":authority")
    }

    /// Returns the decoded bytes, or `None` if the Huffman coding is invalid or unsupported.
    fn decoded(&self) -> Option<Vec<u8>> {
        if self.huffman { decode_huffman(self.bytes) } else { Some(self.bytes.to_vec()) }
    }
}

/// Decodes an integer with a prefix of `prefix` bits (RFC 7541, section 5.1). Returns `None` if it
/// is truncated or has more than three continuation bytes.
fn take_integer(rest: &mut &[u8], prefix: u32) -> Option<usize> {
    let prefix_max = (1 << prefix) - 1;
    let mut bytes = rest.iter();
    let mut value = usize::from(*bytes.next()?) & prefix_max;

    // A full prefix is followed by 7 bits per byte, lowest first. The high bit means "more follow".
    if value == prefix_max {
        let mut shift = 0;
        loop {
            let byte = *bytes.next()?;
            value += usize::from(byte & 0x7f) << shift;
            shift += 7;
            if byte & 0x80 == 0 {
                break;
            }
            // Three continuation bytes suffice for any length in a header block.
            if shift > 14 {
                return None;
            }
        }
    }

    *rest = bytes.as_slice();
    Some(value)
}

/// Encodes an integer with a prefix of `prefix` bits (RFC 7541, section 5.1) and no flag bits.
fn put_integer(mut value: usize, prefix: u32, out: &mut Vec<u8>) {
    let prefix_max = (1 << prefix) - 1;
    if value < prefix_max {
        out.push(value as u8);
        return;
    }

    // The remainder follows with 7 bits per byte, lowest first. The high bit means "more follow".
    out.push(prefix_max as u8);
    value -= prefix_max;
    while value >= 0x80 {
        out.push(0x80 | (value & 0x7f) as u8);
        value >>= 7;
    }
    out.push(value as u8);
}

/// The Huffman code (appendix B) up to 15 bits, which covers printable ASCII except the backslash.
/// The code is canonical: codes of one length are consecutive, in this order, followed by those of
/// the next length.
const HUFFMAN_CODE: [(u32, &[u8]); 10] = [
    (5, b"012aceiost"),
    (6, b" %-./3456789=A_bdfghlmnpru"),
    (7, b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz"),
    (8, b"&*,;XZ"),
    (10, b"!\"()?"),
    (11, b"'+|"),
    (12, b"#>"),
    (13, b"\0$@[]~"),
    (14, b"^}"),
    (15, b"<`{"),
];

/// Decodes a Huffman-coded string. Returns `None` for invalid padding or a code of over 15 bits.
fn decode_huffman(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut bits =
        bytes.iter().flat_map(|byte| (0..8).rev().map(move |shift| usize::from(byte >> shift & 1)));
    let mut text = Vec::new();

    'symbols: loop {
        let mut bit_count = 0;
        let mut code = 0;
        // The lowest code of the current length; a symbol's index is the distance from it.
        let mut first_code = 0;

        for (length, symbols) in HUFFMAN_CODE {
            while bit_count < length {
                let Some(bit) = bits.next() else {
                    // The rest of the last byte must be padding with ones.
                    let is_padding = bit_count < 8 && code + 1 == 1 << bit_count;
                    return is_padding.then_some(text);
                };
                bit_count += 1;
                code = code << 1 | bit;
                first_code <<= 1;
            }

            if let Some(symbol) = symbols.get(code - first_code) {
                text.push(*symbol);
                continue 'symbols;
            }
            first_code += symbols.len();
        }
        return None;
    }
}
