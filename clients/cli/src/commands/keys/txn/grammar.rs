//! Parses the arguments of `tenure txn`: compares such as `value(KEY)=TEXT` and operations such as
//! `put KEY VALUE`. Quoted keys and values are parsed as etcdctl's `txn` parses them; others are
//! taken literally. Ambiguous text is rejected.

use tenure_client::proto::etcdserverpb::Compare;
use tenure_client::when::{self, Is};

use super::quotes::{self, quote};
use crate::output;

/// The properties of a key that a condition can compare with an operator.
const TARGETS: [&str; 9] = ["value", "val", "version", "ver", "created", "create", "changed", "mod", "lease"];

/// Operators of other languages, which would parse as a valid one and a value that starts with `=`.
const UNSUPPORTED_OPERATORS: [&str; 4] = [">=", "<=", "==", "!=="];

/// One operation of a transaction.
#[derive(Debug, PartialEq, Eq)]
pub enum Operation {
    Put { key: Vec<u8>, value: Vec<u8> },
    Get(Keys),
    Delete(Keys),
}

/// The keys that an operation concerns.
#[derive(Debug, PartialEq, Eq)]
pub enum Keys {
    One(Vec<u8>),
    Prefix(Vec<u8>),
    /// Keys from the first one up to the second, which is excluded.
    Range(Vec<u8>, Vec<u8>),
}

/// Parses a transaction condition, such as `absent(KEY)` or `value(KEY)=TEXT`.
pub fn parse_compare(text: &[u8]) -> Result<Compare, String> {
    let invalid = || invalid_condition(text);
    let open = text.iter().position(|byte| *byte == b'(').ok_or_else(invalid)?;
    let target = text[..open].trim_ascii();
    let rest = &text[open + 1..];

    let is_existence_check = matches!(target, b"absent" | b"present");
    if !is_existence_check && !TARGETS.iter().any(|name| name.as_bytes() == target) {
        return Err(invalid());
    }

    let (key, rest) = split_key(text, rest, is_existence_check)?;
    if is_existence_check {
        return Ok(if target == b"absent" { when::absent(key) } else { when::present(key) });
    }

    reject_unsupported_operator(text, rest)?;
    let (operator, value) = parse_operator(rest).ok_or_else(invalid)?;
    let operand = || {
        let value = value.trim_ascii();
        let value = quotes::parse_exact(value).unwrap_or_else(|| value.to_vec());
        String::from_utf8(value).map_err(|_| invalid())
    };
    let integer = || operand()?.parse::<i64>().map_err(|_| invalid());

    Ok(match target {
        b"value" | b"val" => match value.strip_prefix(b"=") {
            None => when::value(key, operator, parse_word(text, "the value", value)?),
            // For example `value(KEY) = =TEXT`.
            Some(remainder) => return Err(ambiguity_error(text, "the value", value, remainder.trim_ascii())),
        },
        b"version" | b"ver" => when::version(key, operator, integer()?),
        b"created" | b"create" => when::created(key, operator, integer()?),
        b"changed" | b"mod" => when::changed(key, operator, integer()?),
        b"lease" => when::lease(key, operator, crate::arguments::parse_id(&operand()?)?),
        _ => return Err(invalid()),
    })
}

fn invalid_condition(compare: &[u8]) -> String {
    format!("invalid condition `{}`; see `tenure txn --help`", output::escape_bytes(compare))
}

/// Fails if `rest`, the part of the condition `text` after the key, starts with an operator that
/// transactions do not have.
fn reject_unsupported_operator(text: &[u8], rest: &[u8]) -> Result<(), String> {
    let rest = rest.trim_ascii_start();
    match UNSUPPORTED_OPERATORS.iter().find(|sign| rest.starts_with(sign.as_bytes())) {
        Some(sign) => Err(format!(
            "invalid condition `{}`: the operator {sign} is not supported; use =, !=, < or >, and quote a \
             value that starts with \"=\"",
            output::escape_bytes(text)
        )),
        None => Ok(()),
    }
}

/// Splits `rest`, which has the form `KEY)REMAINDER`, into the key and the remainder. `text` is the
/// whole condition, for error messages.
fn split_key<'a>(
    text: &[u8],
    rest: &'a [u8],
    is_existence_check: bool,
) -> Result<(Vec<u8>, &'a [u8]), String> {
    let quoted = quotes::parse_prefix(rest.trim_ascii_start());
    if let Some(quoted) = quoted
        && let Some(remainder) = quoted.rest.trim_ascii_start().strip_prefix(b")")
        && ends_key(remainder, is_existence_check)
    {
        return Ok((quoted.word, remainder));
    }

    // Both the key and the value may contain parentheses.
    let is_key_end = |index: usize| rest[index] == b')' && ends_key(&rest[index + 1..], is_existence_check);
    let possible_ends: Vec<usize> = (0..rest.len()).filter(|index| is_key_end(*index)).collect();
    match possible_ends[..] {
        [] if !is_existence_check && rest.contains(&b')') => Err(format!(
            "invalid condition `{}`: the operator is missing; write =, !=, < or > after the parenthesis",
            output::escape_bytes(text)
        )),
        [] => Err(invalid_condition(text)),
        [index] => Ok((parse_word(text, "the key", &rest[..index])?, &rest[index + 1..])),
        [first, second, ..] => Err(ambiguity_error(text, "the key", &rest[..first], &rest[..second])),
    }
}

/// Returns whether `remainder` may follow a key's closing parenthesis. It must be blank in an
/// existence check, and must start with an operator otherwise.
fn ends_key(remainder: &[u8], is_existence_check: bool) -> bool {
    if is_existence_check { remainder.trim_ascii().is_empty() } else { parse_operator(remainder).is_some() }
}

/// Parses the operator and returns it with the value that follows. If there is a space before the
/// operator, one space after it is skipped.
fn parse_operator(text: &[u8]) -> Option<(Is, &[u8])> {
    let signs: [(&[u8], Is); 4] =
        [(b"!=", Is::NotEqual), (b"=", Is::Equal), (b"<", Is::Less), (b">", Is::Greater)];
    let trimmed = text.trim_ascii_start();
    let (operator, value) =
        signs.into_iter().find_map(|(sign, operator)| Some((operator, trimmed.strip_prefix(sign)?)))?;

    // A space after the operator belongs to the value, unless there is also one before it.
    let has_leading_space = trimmed.len() < text.len();
    let value = if has_leading_space { value.trim_prefix(b" ") } else { value };
    Some((operator, value))
}

/// Parses a `put`, `get` or `del` operation.
pub fn parse_operation(text: &[u8]) -> Result<Operation, String> {
    let invalid = || format!("invalid operation `{}`; see `tenure txn --help`", output::escape_bytes(text));
    let trimmed = text.trim_ascii_start();
    let space = trimmed.iter().position(|byte| *byte == b' ').ok_or_else(invalid)?;
    let keyword = &trimmed[..space];
    let rest = trimmed[space..].trim_ascii_start();

    if rest.is_empty() {
        return Err(invalid());
    }
    if rest.starts_with(b"--") {
        return Err(format!(
            "`{}`: operations take no flags; use `get KEY...` for a prefix, and quote a key that \
             starts with --",
            output::escape_bytes(text)
        ));
    }

    match keyword {
        b"put" => parse_put(text, rest),
        b"get" => Ok(Operation::Get(parse_keys(text, keyword, rest)?)),
        b"del" => Ok(Operation::Delete(parse_keys(text, keyword, rest)?)),
        _ => Err(invalid()),
    }
}

/// Parses `rest` as the `KEY VALUE` of a put. An unquoted value is taken verbatim, including
/// whitespace. `text` is the whole operation, for error messages.
fn parse_put(text: &[u8], rest: &[u8]) -> Result<Operation, String> {
    let (key, remainder) = split_put_key(text, rest)?;
    // Only the first space is a separator. Further ones belong to the value.
    let value = parse_put_value(text, remainder.trim_prefix(b" "))?;
    Ok(Operation::Put { key, value })
}

/// Splits `rest` into the key of a put and the text after it, which is empty or starts with a
/// space. `text` is the whole operation, for error messages.
fn split_put_key<'a>(text: &[u8], rest: &'a [u8]) -> Result<(Vec<u8>, &'a [u8]), String> {
    if let Some(quoted) = quotes::parse_prefix(rest)
        && (quoted.rest.is_empty() || quoted.rest.starts_with(b" "))
    {
        return Ok((quoted.word, quoted.rest));
    }

    // An unquoted key ends at the first space. A tab or newline before that is ambiguous.
    let end = rest.iter().position(|byte| *byte == b' ').unwrap_or(rest.len());
    let (key, remainder) = rest.split_at(end);
    if let Some(index) = key.iter().position(u8::is_ascii_whitespace) {
        return Err(ambiguity_error(text, "the key", key, &key[..index]));
    }
    Ok((parse_word(text, "the key", key)?, remainder))
}

/// Parses the value of a put: either exactly one quoted word, or verbatim text. `text` is the whole
/// operation, for error messages.
fn parse_put_value(text: &[u8], value: &[u8]) -> Result<Vec<u8>, String> {
    let trimmed = value.trim_ascii();
    // If anything surrounds a quoted word, the quotes may or may not be part of the value.
    match quotes::parse_exact(trimmed) {
        Some(word) if trimmed.len() == value.len() => Ok(word),
        Some(word) => Err(ambiguity_error(text, "the value", value, &word)),
        None if quotes::starts_with_quote(value) => {
            Err(ambiguity_error(text, "the value", value, &strip_quotes(value)))
        }
        None => Ok(value.to_vec()),
    }
}

/// Parses `KEY`, `KEY...`, or `"FROM" "TO"`.
fn parse_keys(text: &[u8], keyword: &[u8], rest: &[u8]) -> Result<Keys, String> {
    if let Some(first) = quotes::parse_prefix(rest) {
        match first.rest.trim_ascii() {
            b"" => return Ok(Keys::One(first.word)),
            b"..." => return Ok(Keys::Prefix(first.word)),
            second => {
                if let Some(end) = quotes::parse_exact(second) {
                    return Ok(Keys::Range(first.word, end));
                }
            }
        }
    }

    let inner = rest.trim_ascii();
    // Unquoted words may be one key that contains whitespace, or the bounds of a range.
    if !quotes::starts_with_quote(inner)
        && let Some(space) = inner.iter().position(u8::is_ascii_whitespace)
    {
        let keyword = output::escape_bytes(keyword);
        let from = quote(&inner[..space]);
        let to = quote(inner[space..].trim_ascii());
        return Err(format!(
            "`{}` is ambiguous: write `{keyword} {}` for this one key, or `{keyword} {from} {to}` for the keys from \
             {from} up to {to}, as etcdctl reads it",
            output::escape_bytes(text),
            quote(rest)
        ));
    }

    Ok(match rest.strip_suffix(b"...") {
        Some(b"") => Keys::Prefix(Vec::new()),
        Some(prefix) => Keys::Prefix(parse_word(text, "the key", prefix)?),
        None => Keys::One(parse_word(text, "the key", rest)?),
    })
}

/// Parses `part` of `text`: either one quoted word, or literal text with neither quotes nor
/// whitespace at its edges. Anything else is ambiguous and returns an error.
fn parse_word(text: &[u8], label: &str, part: &[u8]) -> Result<Vec<u8>, String> {
    let inner = part.trim_ascii();
    match quotes::parse_exact(inner) {
        Some(word) => Ok(word),
        None if quotes::starts_with_quote(inner) => {
            Err(ambiguity_error(text, label, part, &strip_quotes(inner)))
        }
        None if inner.len() < part.len() => Err(ambiguity_error(text, label, part, inner)),
        None => Ok(part.to_vec()),
    }
}

/// Removes every occurrence of the quote character that `text` starts with.
fn strip_quotes(text: &[u8]) -> Vec<u8> {
    text.trim_ascii().iter().copied().filter(|byte| *byte != text[0]).collect()
}

/// Formats the error for a key or value (`label`) in `text` that could mean `first` or `second`.
fn ambiguity_error(text: &[u8], label: &str, first: &[u8], second: &[u8]) -> String {
    format!(
        "`{}` is ambiguous: {label} may be {} or {}; use one of these quoted forms",
        output::escape_bytes(text),
        quote(first),
        quote(second)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &str, value: &str) -> Result<Operation, String> {
        Ok(Operation::Put { key: key.into(), value: value.into() })
    }

    #[test]
    fn condition_parser_accepts_only_valid_syntax() {
        for (text, expected) in [
            ("absent(a)", when::absent("a")),
            (r#"absent("a")"#, when::absent("a")),
            ("present('a b')", when::present("a b")),
            (r#"absent(a"b")"#, when::absent(r#"a"b""#)),
            (" value(a(b)) = x", when::value("a(b)", Is::Equal, "x")),
            (r#"value("a") = "x y""#, when::value("a", Is::Equal, "x y")),
            (r#"value(a)={"f":"g()"}"#, when::value("a", Is::Equal, r#"{"f":"g()"}"#)),
            (r#"value("a)=b")=c)=d"#, when::value("a)=b", Is::Equal, "c)=d")),
            (r#"value(a)>"=b""#, when::value("a", Is::Greater, "=b")),
            ("value(a)=", when::value("a", Is::Equal, "")),
            ("version(a)!=3", when::version("a", Is::NotEqual, 3)),
            (r#"version("a") > "3""#, when::version("a", Is::Greater, 3)),
            ("mod(a) < 7 ", when::changed("a", Is::Less, 7)),
            ("lease(a)=1f", when::lease("a", Is::Equal, 0x1f)),
        ] {
            assert_eq!(parse_compare(text.as_bytes()), Ok(expected), "{text}");
        }

        for text in ["", "a", "value(a)", "version(a)=x", "other(a)=1", "absent(a)=1", "value(a)~1"] {
            assert!(parse_compare(text.as_bytes()).unwrap_err().contains("invalid condition"), "{text}");
        }

        for (text, reason) in [
            ("value(a)>=b", ">= is not supported"),
            (r#"value(a)=="b""#, "== is not supported"),
            ("version(a) <= 1", "<= is not supported"),
            (r#"create("a") "1""#, "the operator is missing"),
            ("exists(a)", "see `tenure txn --help`"),
        ] {
            let error = parse_compare(text.as_bytes()).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn operations_preserve_keys_and_values() {
        for (text, expected) in [
            ("put a b", put("a", "b")),
            ("put a me too", put("a", "me too")),
            ("put a  two\nlines\n", put("a", " two\nlines\n")),
            (r#"put a {"b": "c"}"#, put("a", r#"{"b": "c"}"#)),
            (r#"put a it's "fine""#, put("a", r#"it's "fine""#)),
            (r#"put a   "b": 1"#, put("a", r#"  "b": 1"#)),
            (r#"put "a b" "c""#, put("a b", "c")),
            ("put a", put("a", "")),
            ("get a", Ok(Operation::Get(Keys::One("a".into())))),
            ("get ...", Ok(Operation::Get(Keys::Prefix("".into())))),
            ("del a/...", Ok(Operation::Delete(Keys::Prefix("a/".into())))),
            (r#"del "a"..."#, Ok(Operation::Delete(Keys::Prefix("a".into())))),
            (r#"del "a...""#, Ok(Operation::Delete(Keys::One("a...".into())))),
            (r#"get "a" "b""#, Ok(Operation::Get(Keys::Range("a".into(), "b".into())))),
        ] {
            assert_eq!(parse_operation(text.as_bytes()), expected, "{text}");
        }

        for text in ["", "put", "a b", "move a b"] {
            assert!(parse_operation(text.as_bytes()).unwrap_err().contains("invalid operation"), "{text}");
        }
        assert!(parse_operation(b"get --prefix a").unwrap_err().contains("get KEY..."));
    }

    #[test]
    fn ambiguous_input_is_rejected_with_both_meanings() {
        for (text, first, second) in [
            (r#"put a "b" c"#, r#""\"b\" c""#, r#""b c""#),
            (r#"put a "b"#, r#""\"b""#, r#""b""#),
            (r#"put a  "b""#, r#"" \"b\"""#, r#""b""#),
            ("put a\nb", r#""a\nb""#, r#""a""#),
            ("get a ", r#""a ""#, r#""a""#),
            ("del a b", r#""a b""#, r#""a" "b""#),
            (r#"del "a"b"#, r#""\"a\"b""#, r#""ab""#),
        ] {
            let error = parse_operation(text.as_bytes()).unwrap_err();
            assert!(
                error.contains("ambiguous") && error.contains(first) && error.contains(second),
                "{error}"
            );
        }

        for (text, first, second) in [
            ("absent( a )", r#"" a ""#, r#""a""#),
            (r#"absent("a"b)"#, r#""\"a\"b""#, r#""ab""#),
            ("value(a)=b ", r#""b ""#, r#""b""#),
            ("value(a)= b", r#"" b""#, r#""b""#),
            ("value(a) = =b", r#""=b""#, r#""b""#),
            ("value(a)=b)=c", r#""a""#, r#""a)=b""#),
        ] {
            let error = parse_compare(text.as_bytes()).unwrap_err();
            assert!(
                error.contains("ambiguous") && error.contains(first) && error.contains(second),
                "{error}"
            );
        }
    }
}
