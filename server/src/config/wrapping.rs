//! Removes what files and programs leave around a value: quotes that no shell removed (as with
//! Docker's `--env-file` or argument lists in YAML), Windows line ends, blanks, and numbers as Helm
//! prints them.
//!
//! They are removed where the value means the same without them. Values that decide which data this
//! member finds are never guessed: a path with quotes is refused, and a name or token with quotes
//! is kept with a warning, because members may have been started with it before.

use super::Error;
use super::go_syntax::Kind;
use super::sources::Given;

/// Flags that are paths of data.
const PLACES: [&str; 2] = ["data-dir", "wal-dir"];
/// Flags that belong to a member's or cluster's identity.
const NAMES: [&str; 2] = ["name", "initial-cluster-token"];

/// Removes what does not belong to the value of one of Tenure's own flags.
///
/// # Errors
/// Fails if the value has control characters, or if it is a path in quotes or blanks. The value is
/// then replaced by the one that was probably meant, so that it causes no second error.
pub(super) fn taken_off(
    flag: &str,
    kind: Kind,
    given: &mut Given,
    warnings: &mut Vec<String>,
) -> Result<(), Error> {
    let (bare, around) = unwrapped(&given.value);
    let refused = match (control_character(&given.value, kind), around) {
        (Some(why), _) => Some(given.invalid(why)),
        (None, Some(around)) if PLACES.contains(&flag) => Some(given.invalid(&format!(
            "it has {around} around it, and the data would go to a directory of that name; write it without them, and if there \
             is data in such a directory, rename that"
        ))),
        (None, Some(around)) if NAMES.contains(&flag) => {
            warnings.push(given.placed(format!(
                "{} has {around} around it, which are taken for a part of it: {:?}; write it without them if that is not meant",
                given.origin, given.value
            )));
            return Ok(());
        }
        (None, _) => None,
    };
    given.value = match kind {
        Kind::Number => tenure_units::whole_number(bare).unwrap_or_else(|| bare.to_owned()),
        Kind::Boolean | Kind::Duration | Kind::List | Kind::Value => bare.to_owned(),
    };
    refused.map_or(Ok(()), Err)
}

/// Returns a value without surrounding blanks, line ends and quotes.
pub(super) fn bare(value: &str) -> &str {
    unwrapped(value).0
}

/// Returns an error text for the first control character that a value of this kind must not
/// contain.
fn control_character(value: &str, kind: Kind) -> Option<&'static str> {
    // Lists may span several lines.
    let allowed = |c: char| kind == Kind::List && matches!(c, '\n' | '\t');
    match value.chars().find(|c| c.is_control() && !allowed(*c))? {
        '\r' => Some(
            "it has a carriage return (\\r) in it: the file it comes from has line ends of Windows; save that with line ends \
             of Unix",
        ),
        '\n' => Some("it has a line end in it; write it on one line"),
        _ => Some("it has a control character in it, which no value needs; write it anew"),
    }
}

/// Returns the value without surrounding blanks and one pair of quotes, and the name of what was
/// removed.
fn unwrapped(value: &str) -> (&str, Option<&'static str>) {
    let trimmed = value.trim();
    let quoted =
        |quote: char| trimmed.strip_prefix(quote)?.strip_suffix(quote).filter(|inner| !inner.contains(quote));
    match quoted('"').or_else(|| quoted('\'')) {
        Some(inner) => (inner.trim(), Some("quotes")),
        None => (trimmed, (trimmed.len() < value.len()).then_some("blanks")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn given(value: &str) -> Given {
        Given { value: value.to_owned(), origin: "ETCD_X".to_owned(), place: None }
    }

    fn taken(flag: &str, kind: Kind, value: &str) -> Result<(String, Vec<String>), String> {
        let mut given = given(value);
        let mut warnings = Vec::new();
        taken_off(flag, kind, &mut given, &mut warnings).map_err(|error| error.message)?;
        Ok((given.value, warnings))
    }

    #[test]
    fn quotes_and_blanks_go_where_they_mean_nothing() {
        for (kind, value, meant) in [
            (Kind::List, "\"http://a:1\"", "http://a:1"),
            (Kind::List, " 'http://a:1' ", "http://a:1"),
            (Kind::List, "a=http://a:1,\n  b=http://b:1\n", "a=http://a:1,\n  b=http://b:1"),
            (Kind::Boolean, "\"true\"", "true"),
            (Kind::Duration, "5s ", "5s"),
            (Kind::Number, "\"8.589934592e+09\"", "8589934592"),
            (Kind::Number, "512MB", "512MB"),
            (Kind::Value, "\"a\",\"b\"", "\"a\",\"b\""),
            (Kind::Value, "\"", "\""),
        ] {
            assert_eq!(taken("x", kind, value), Ok((meant.to_owned(), Vec::new())), "{value:?}");
        }
    }

    #[test]
    fn which_data_is_found_is_never_guessed() {
        for value in ["\"/volume\"", "'/volume'", "/volume "] {
            let refused = taken("data-dir", Kind::Value, value).expect_err("it is a path");
            assert!(refused.contains("around it"), "{refused}");
        }
        for name in ["\"n1\"", "n1 "] {
            let (kept, warnings) = taken("name", Kind::Value, name).expect("it may have been used before");
            assert!(kept == name && warnings.len() == 1, "{kept:?} {warnings:?}");
        }
    }

    #[test]
    fn control_characters_are_refused_with_their_cause() {
        for (kind, value, cause) in [
            (Kind::Value, "/volume\r", "line ends of Windows"),
            (Kind::List, "http://a:1\r", "line ends of Windows"),
            (Kind::Value, "token\n", "on one line"),
            (Kind::Value, "a\u{0}", "control character"),
        ] {
            let refused = taken("x", kind, value).expect_err("it has one");
            assert!(refused.contains(cause), "{refused}");
        }
    }
}
