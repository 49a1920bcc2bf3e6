//! Carries arbitrary bytes through the template engine, which accepts only UTF-8. Each byte that is
//! not valid UTF-8 is represented by a private-use character, and restored in the output.

/// The character for byte 0. The following 255 characters represent the other bytes.
const FIRST_ESCAPE: u32 = 0x10_fe00;

/// Converts bytes to text, such that [`to_bytes`] returns the same bytes.
pub fn from_bytes(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            // The input may itself contain the characters that represent bytes.
            match escaped_byte(character) {
                Some(_) => text.extend(escape(character.encode_utf8(&mut [0; 4]).as_bytes())),
                None => text.push(character),
            }
        }
        text.extend(escape(chunk.invalid()));
    }
    text
}

pub fn to_bytes(text: &str) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len());
    for character in text.chars() {
        match escaped_byte(character) {
            Some(byte) => bytes.push(byte),
            None => bytes.extend(character.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    bytes
}

fn escape(bytes: &[u8]) -> impl Iterator<Item = char> {
    bytes.iter().filter_map(|byte| char::from_u32(FIRST_ESCAPE + u32::from(*byte)))
}

fn escaped_byte(character: char) -> Option<u8> {
    u32::from(character).checked_sub(FIRST_ESCAPE)?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_bytes_survive_the_round_trip() {
        let all_bytes: Vec<u8> = (0..=255).collect();
        for bytes in [&all_bytes[..], "Zürich \u{10fe41}".as_bytes(), b"\xf4\x8f\xb8"] {
            assert_eq!(to_bytes(&from_bytes(bytes)), bytes);
        }
        assert_eq!(from_bytes("Zürich".as_bytes()), "Zürich");
    }
}
