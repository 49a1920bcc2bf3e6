//! Decodes the bytes of a configuration file: UTF-8, or UTF-16 as some Windows editors save it.

/// Decodes a file as UTF-8, or as UTF-16 if it starts with a UTF-16 byte-order mark.
///
/// # Errors
/// The encoding is invalid or unsupported. The message names the cause.
pub fn decode_text(bytes: Vec<u8>) -> Result<String, String> {
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(&bytes);
    let cause = if text.contains('\0') {
        "the file has NUL characters, as in UTF-32 or in UTF-16 without a byte-order mark".to_owned()
    } else if is_malformed {
        let valid = text.chars().take_while(|character| *character != char::REPLACEMENT_CHARACTER);
        let line = valid.filter(|character| *character == '\n').count() + 1;
        format!("the file is not {} in line {line}", encoding.name())
    } else {
        return Ok(text.into_owned());
    };
    Err(format!("{cause}; save it as UTF-8"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        format!("\u{feff}{text}").encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn utf8_and_utf16_with_bom_are_decoded() {
        let expected = "name: m\u{fc}nchen\r\n";
        for bytes in [
            expected.as_bytes().to_vec(),
            format!("\u{feff}{expected}").into_bytes(),
            utf16(expected, u16::to_le_bytes),
            utf16(expected, u16::to_be_bytes),
        ] {
            assert_eq!(decode_text(bytes).as_deref(), Ok(expected));
        }

        assert_eq!(decode_text(Vec::new()).as_deref(), Ok(""));
    }

    #[test]
    fn unsupported_encodings_are_rejected_with_a_reason() {
        let without_mark = utf16("name: a", u16::to_le_bytes)[2..].to_vec();
        for (bytes, cause) in [
            (b"a: b\nname: m\xfcnchen\n".to_vec(), "not UTF-8 in line 2"),
            (without_mark, "UTF-16 without a byte-order mark"),
            (b"\xff\xfe\0\0n\0\0\0".to_vec(), "UTF-32"),
            (b"\xff\xfen\0a".to_vec(), "not UTF-16LE in line 1"),
        ] {
            let error = decode_text(bytes).expect_err(cause);
            assert!(error.contains(cause) && error.contains("save it as UTF-8"), "{error}");
        }
    }
}
