//! Guards: proof of a grant that the store can check. As an etcd compare a guard is part of a
//! transaction; as text it is sent with any write in the metadata `tenure-guard`.
//!
//! The text has the form `<key>=<token>`, several joined by `,`. In the key, all bytes but `A-Z a-z
//! 0-9 - . _ ~ /` are written as `%XX`.

use std::fmt::Write;

use bytes::Bytes;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use tenure_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::{Compare, RangeRequest, RequestOp, TxnRequest};
use tenure_proto::tenure::v1::Guard;

use crate::key::unescape;
use crate::numbers::Token;
use crate::planted::{self, Bug};
use crate::primitives::{Failure, Primitives};

/// Maximum number of guards per request.
pub const GUARDS_MAX: usize = 64;
/// Maximum length of their text in bytes. HTTP libraries accept headers of this size, with room for
/// others.
pub const TEXT_BYTES_MAX: usize = 8 << 10;
/// The ASCII bytes that a guard's text escapes.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');

/// Error for a guard string that cannot be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid guard `{part}`: {reason}; pass the grant's guard text unchanged")]
pub struct Malformed {
    part: String,
    reason: &'static str,
}

/// Returns the guard of the grant that created `key` at revision `token`.
pub fn of(key: &[u8], token: Token) -> Guard {
    Guard { token: token.0, compare: Some(compare(key, token)), text: text(key, token) }
}

/// Returns a compare that holds while `key` exists with the creation revision `token`.
pub fn compare(key: &[u8], token: Token) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        key: Bytes::copy_from_slice(key),
        target_union: Some(TargetUnion::CreateRevision(token.revision())),
        ..Compare::default()
    }
}

/// Formats a guard as `<key>=<token>`, with the key percent-encoded.
pub fn text(key: &[u8], token: Token) -> String {
    let mut text = String::with_capacity(key.len() + 32);
    text.extend(percent_encode(key, ESCAPED));

    // Writing to a string cannot fail.
    let _ = write!(text, "={token}");
    text
}

/// Parses the text into 1 to [`GUARDS_MAX`] compares.
pub fn parse(text: &str) -> Result<Vec<Compare>, Malformed> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(malformed(text, "the text is longer than 8 KiB"));
    }

    let guards = text.split(',').map(|part| parse_one(part.trim())).collect::<Result<Vec<_>, _>>()?;
    if guards.len() > GUARDS_MAX {
        return Err(malformed(text, "a request can have at most 64 guards"));
    }
    Ok(guards)
}

/// Returns whether all guards hold. Linearizable.
pub async fn hold<P: Primitives>(primitives: &P, guards: Vec<Compare>) -> Result<bool, Failure> {
    // Add a read to make the transaction linearizable. etcd serves a transaction that has only
    // compares from the member's local state.
    let read = guards.first().map(|guard| RequestOp {
        request: Some(Request::RequestRange(RangeRequest {
            key: guard.key.clone(),
            count_only: true,
            ..RangeRequest::default()
        })),
    });

    let success: Vec<RequestOp> = read.into_iter().collect();
    let txn = TxnRequest { compare: guards, failure: success.clone(), success };
    Ok(primitives.txn(txn).await?.succeeded)
}

fn parse_one(part: &str) -> Result<Compare, Malformed> {
    let (name, token) = part.rsplit_once('=').ok_or_else(|| malformed(part, "expected KEY=TOKEN"))?;
    let token = Token(token.parse().map_err(|_| malformed(part, "the token is not an integer"))?);
    if token <= Token::NONE {
        return Err(malformed(part, "the token must be positive"));
    }

    let is_encoded = name.split('%').all(|run| percent_encode(run.as_bytes(), ESCAPED).to_string() == run);
    let key = unescape(name.as_bytes())
        .filter(|_| is_encoded)
        .ok_or_else(|| malformed(part, "the key is not correctly percent-encoded"))?;
    if key.is_empty() {
        return Err(malformed(part, "the key is empty"));
    }
    if planted::is(Bug::LaxGuard) {
        return Ok(Compare { result: CompareResult::Less.into(), ..compare(&key, Token(token.0 + 1)) });
    }
    Ok(compare(&key, token))
}

/// Builds the error. `part` comes from a client, so it is shortened and escaped.
fn malformed(part: &str, reason: &'static str) -> Malformed {
    const QUOTED_CHARS_MAX: usize = 64;
    let part = part.chars().take(QUOTED_CHARS_MAX).flat_map(char::escape_default).collect();
    Malformed { part, reason }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_key_round_trips_through_text() {
        let every_byte: Vec<u8> = (0..=255).collect();
        for key in [&b"/_tenure/lock/jobs%2Fnightly/h"[..], b"a=b,c%2", "ä ".as_bytes(), &every_byte] {
            let guard = of(key, Token(812));
            assert!(guard.text.is_ascii() && !guard.text.contains(' '), "{}", guard.text);
            assert_eq!(parse(&guard.text).unwrap(), [compare(key, Token(812))], "{}", guard.text);
            assert_eq!(guard.compare, Some(compare(key, Token(812))));
        }

        assert_eq!(text(b"/_tenure/lock/a b", Token(7)), "/_tenure/lock/a%20b=7");
    }

    #[test]
    fn parse_accepts_comma_separated_guards() {
        let joined = format!("{}, {}", text(b"a", Token(1)), text(b"b,=", Token(i64::MAX)));
        assert_eq!(parse(&joined).unwrap(), [compare(b"a", Token(1)), compare(b"b,=", Token(i64::MAX))]);
    }

    #[test]
    fn parse_rejects_malformed_guards() {
        let many = vec!["a=1"; GUARDS_MAX + 1].join(",");
        let long = "a".repeat(TEXT_BYTES_MAX);

        for input in [
            "", "a", "=1", "a=", "a=x", "a=0", "a=-4", "a=1,", "a%2=1", "a%zz=1", "a b=1", "ä=1", &many,
            &long,
        ] {
            assert!(parse(input).is_err(), "{input:?}");
        }

        let message = parse("a\n=x").unwrap_err().to_string();
        assert!(!message.contains('\n'), "{message}");
    }
}
