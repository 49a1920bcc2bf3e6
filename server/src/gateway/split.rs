//! Splits a body that arrives in pieces into its JSON objects. It looks only at braces and quotes;
//! the parser checks the JSON itself.

use bytes::{Buf, Bytes, BytesMut};

/// The bytes that have arrived and do not belong to a returned object.
#[derive(Debug)]
pub struct Splitter {
    bytes: BytesMut,
    bytes_max: usize,
    /// Number of bytes that have been examined.
    scanned: usize,
    depth: usize,
    in_string: bool,
    escaped: bool,
}

/// Error for a body in which no further object can be found.
#[derive(Debug, PartialEq, Eq)]
pub enum Malformed {
    NoObject(char),
    TooLarge,
    Truncated,
}

impl std::fmt::Display for Malformed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Malformed::NoObject(character) => {
                write!(f, "invalid character {character:?} looking for beginning of value")
            }
            Malformed::TooLarge => f.write_str("the request exceeds the size limit; see --max-request-bytes"),
            Malformed::Truncated => f.write_str("unexpected EOF"),
        }
    }
}

impl Splitter {
    /// Creates a splitter that refuses an incomplete object of more than `bytes_max` bytes.
    pub fn new(bytes_max: usize) -> Splitter {
        let bytes = BytesMut::new();
        Splitter { bytes, bytes_max, scanned: 0, depth: 0, in_string: false, escaped: false }
    }

    pub fn push(&mut self, chunk: &[u8]) {
        self.bytes.extend_from_slice(chunk);
    }

    pub fn buffered_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the next object, or `None` if more bytes are needed.
    pub fn next(&mut self) -> Result<Option<Bytes>, Malformed> {
        // Between objects, skip whitespace and expect an opening brace.
        if self.depth == 0 {
            let whitespace = self.bytes.iter().take_while(|byte| byte.is_ascii_whitespace()).count();
            self.bytes.advance(whitespace);
            match self.bytes.first() {
                None => return Ok(None),
                Some(b'{') => {}
                Some(other) => return Err(Malformed::NoObject(char::from(*other))),
            }
        }

        while let Some(byte) = self.bytes.get(self.scanned) {
            self.scanned += 1;
            let ends_object = self.scan_byte(*byte);
            if ends_object {
                let object = self.bytes.split_to(self.scanned).freeze();
                self.scanned = 0;
                return Ok(Some(object));
            }
        }

        if self.bytes.len() > self.bytes_max { Err(Malformed::TooLarge) } else { Ok(None) }
    }

    /// Checks at the end of the body that no object is incomplete.
    pub fn end(&self) -> Result<(), Malformed> {
        if self.bytes.iter().all(u8::is_ascii_whitespace) { Ok(()) } else { Err(Malformed::Truncated) }
    }

    /// Examines one byte. Returns whether it ends the object.
    fn scan_byte(&mut self, byte: u8) -> bool {
        if self.in_string {
            match byte {
                _ if self.escaped => self.escaped = false,
                b'\\' => self.escaped = true,
                b'"' => self.in_string = false,
                _ => {}
            }
            return false;
        }

        match byte {
            b'"' => self.in_string = true,
            b'{' => self.depth += 1,
            b'}' => {
                self.depth -= 1;
                return self.depth == 0;
            }
            _ => {}
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splitting_is_independent_of_chunk_size() {
        let text = br#" {"a":"}{\"","b":{}}  {"c":1}{}"#;
        for size in 1..text.len() {
            let mut splitter = Splitter::new(100);
            let mut found = Vec::new();
            for chunk in text.chunks(size) {
                splitter.push(chunk);
                while let Some(object) = splitter.next().unwrap() {
                    found.push(object);
                }
            }

            assert_eq!(found, [&br#"{"a":"}{\"","b":{}}"#[..], br#"{"c":1}"#, b"{}"], "in pieces of {size}");
            assert_eq!(splitter.end(), Ok(()));
        }
    }

    #[test]
    fn splitter_rejects_malformed_input() {
        let next = |text: &[u8]| {
            let mut splitter = Splitter::new(10);
            splitter.push(text);
            splitter.next()
        };

        assert_eq!(next(b"x"), Err(Malformed::NoObject('x')));
        assert_eq!(next(b"}"), Err(Malformed::NoObject('}')));
        assert_eq!(next(b"{\"aaaaaaaaaaaaaaa"), Err(Malformed::TooLarge));

        let mut truncated = Splitter::new(10);
        truncated.push(b"{\"a\"");
        assert_eq!((truncated.next(), truncated.end()), (Ok(None), Err(Malformed::Truncated)));
    }
}
