//! Extracts the start of a failing HTTP response's body, which usually says what is wrong.

use tenure_proto::tenure::v1::HealthCheck;

/// Maximum length of an excerpt, in characters.
const EXCERPT_MAX: usize = 120;
/// Shorter values of a request, such as that of `full=1`, are not treated as secrets.
const SECRET_BYTES_MIN: usize = 5;
/// Request headers whose values are not secret.
const PUBLIC_HEADERS: [&str; 3] = ["accept", "host", "user-agent"];

/// Returns the start of the body as one line, or `None` if it is empty or binary. Error pages often
/// quote the request, so the values of its headers and of `query` are masked.
pub(crate) fn excerpt(body: &[u8], check: &HealthCheck, query: &str) -> Option<String> {
    if body.contains(&0) {
        return None;
    }

    let body = String::from_utf8_lossy(body);
    let words = body.split(|character: char| character.is_whitespace() || character.is_control());
    let text = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ");

    let secrets = secrets(check, query);
    let mut rest = text.chars();
    let mut excerpt = String::new();
    for _ in 0..EXCERPT_MAX {
        let quoted = secrets.iter().filter_map(|secret| rest.as_str().strip_prefix(secret));
        match quoted.min_by_key(|after| after.len()) {
            Some(after) => {
                excerpt.push('*');
                rest = after.chars();
            }
            None => excerpt.extend(rest.next()),
        }
    }

    if rest.next().is_some() {
        excerpt.push_str("...");
    }
    (!excerpt.is_empty()).then_some(excerpt)
}

fn secrets<'a>(check: &'a HealthCheck, query: &'a str) -> Vec<&'a str> {
    let is_public = |name: &str| PUBLIC_HEADERS.iter().any(|public| name.eq_ignore_ascii_case(public));
    let headers = check.headers.iter().filter(|(name, _)| !is_public(name));
    let in_headers = headers.flat_map(|(_, value)| value.split([' ', '\t', ',', ';', '=']));
    let in_query = query.split('&').map(|pair| pair.split_once('=').map_or(pair, |(_, value)| value));
    in_headers.chain(in_query).filter(|secret| secret.len() >= SECRET_BYTES_MIN).collect()
}
