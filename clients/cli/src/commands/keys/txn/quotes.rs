//! Parses quoted words as etcdctl's `txn` does: `"..."` with Go's escapes, `'...'` literally.

/// A quoted word at the beginning of a text.
#[derive(Debug, PartialEq, Eq)]
pub struct Quoted<'a> {
    /// The word without its quotes, with escapes resolved.
    pub word: Vec<u8>,
    /// The text after the closing quote.
    pub rest: &'a [u8],
}

/// Returns whether `text` begins with a quote, even if it is not closed.
pub fn starts_with_quote(text: &[u8]) -> bool {
    matches!(text.first(), Some(b'"' | b'\''))
}

/// Parses the quoted word at the beginning of `text`. Returns `None` if there is none, if its quote
/// is not closed, or if it has an escape that Go does not know.
pub fn parse_prefix(text: &[u8]) -> Option<Quoted<'_>> {
    let (&quote, mut rest) = text.split_first().filter(|_| starts_with_quote(text))?;
    let mut word = Vec::new();

    loop {
        let (&byte, remainder) = rest.split_first()?;
        rest = remainder;
        match byte {
            _ if byte == quote => return Some(Quoted { word, rest }),
            b'\\' if quote == b'"' => rest = unescape(rest, &mut word)?,
            _ => word.push(byte),
        }
    }
}

/// Parses `text` as one quoted word. Returns `None` if it is anything else.
pub fn parse_exact(text: &[u8]) -> Option<Vec<u8>> {
    parse_prefix(text).filter(|quoted| quoted.rest.is_empty()).map(|quoted| quoted.word)
}

/// Parses an escape whose backslash has been read already, and appends its value to `word`. Returns
/// the text after it.
fn unescape<'a>(text: &'a [u8], word: &mut Vec<u8>) -> Option<&'a [u8]> {
    let (&kind, rest) = text.split_first()?;
    let simple = match kind {
        b'a' => 0x07,
        b'b' => 0x08,
        b't' => b'\t',
        b'n' => b'\n',
        b'v' => 0x0b,
        b'f' => 0x0c,
        b'r' => b'\r',
        b'\\' | b'"' | b'\'' | b'/' => kind,
        // An octal escape has no marker, so `kind` is its first digit.
        b'0'..=b'7' => {
            let (value, rest) = parse_digits(text, 3, 8)?;
            word.push(u8::try_from(value).ok()?);
            return Some(rest);
        }
        b'x' => {
            let (value, rest) = parse_digits(rest, 2, 16)?;
            word.push(u8::try_from(value).ok()?);
            return Some(rest);
        }
        b'u' | b'U' => {
            let (value, rest) = parse_digits(rest, if kind == b'u' { 4 } else { 8 }, 16)?;
            let character = char::from_u32(value)?;
            word.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
            return Some(rest);
        }
        _ => return None,
    };

    word.push(simple);
    Some(rest)
}

/// Parses a number of exactly `digits` digits. Returns it with the text after it.
fn parse_digits(text: &[u8], digits: usize, radix: u32) -> Option<(u32, &[u8])> {
    let (number, rest) = text.split_at_checked(digits)?;
    // `from_str_radix` would accept a leading plus sign.
    let number = std::str::from_utf8(number).ok().filter(|number| !number.starts_with('+'))?;
    Some((u32::from_str_radix(number, radix).ok()?, rest))
}

/// Returns a quoted word that [`parse_prefix`] parses as `bytes`.
pub fn quote(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        // Go accepts all of JSON's escapes.
        Ok(text) => serde_json::Value::from(text).to_string(),
        Err(_) => format!("\"{}\"", bytes.escape_ascii()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_words_follow_go_syntax() {
        let cases: &[(&str, &[u8])] = &[
            (r#""a b""#, b"a b"),
            (r#"'a "b" \n'"#, br#"a "b" \n"#),
            (r#""\"\\\n\x00\377\u00e4""#, b"\"\\\n\x00\xff\xc3\xa4"),
            (r#""""#, b""),
        ];
        for (text, word) in cases {
            assert_eq!(parse_exact(text.as_bytes()).as_deref(), Some(*word), "{text}");
        }

        for text in ["", "a", r#""a"#, r#""a" b"#, r#""\q""#, r#""\400""#, r#""\x+1""#, r#""\ud800""#, "'"] {
            assert_eq!(parse_exact(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn quoting_round_trips() {
        for bytes in [&b"a b"[..], b"\"'\\\n\x1b\x7f", b"\xff\"\\'\n", "ä\u{202e}".as_bytes(), b""] {
            assert_eq!(parse_exact(quote(bytes).as_bytes()).as_deref(), Some(bytes));
        }
    }
}
