//! Removes what files and programs leave around a value: quotes that no shell removed (as with
//! Docker's `--env-file` or argument lists in YAML), Windows line ends, whitespace, and numbers as
//! Helm prints them.
//!
//! They are removed where the value means the same without them. Values that decide which data this
//! member finds are never guessed: a path with quotes is refused, and a name or token with quotes
//! is kept with a warning, because members may have been started with it before.

use super::Error;
use super::go_syntax::Kind;
use super::sources::RawSetting;

/// Flags that are paths of data.
const PATH_FLAGS: [&str; 2] = ["data-dir", "wal-dir"];
/// Flags that belong to a member's or cluster's identity.
const IDENTITY_FLAGS: [&str; 2] = ["name", "initial-cluster-token"];

/// Strips surrounding quotes and whitespace from a flag's value, and expands exponents in numbers.
/// For a flag in [`IDENTITY_FLAGS`], only warns about the quotes or whitespace.
///
/// # Errors
/// The value contains control characters, or is a path surrounded by quotes or whitespace. The
/// value is normalized even then, to avoid follow-up errors.
pub(super) fn normalize_value(
    flag: &str,
    kind: Kind,
    setting: &mut RawSetting,
    warnings: &mut Vec<String>,
) -> Result<(), Error> {
    // Unlike a shell, systemd and Docker keep a comment that follows a value.
    if setting.value.contains(" #") {
        warnings.push(setting.with_location(format!(
            "{} seems to end with a comment, which is used as part of the value; put the comment on a line \
             of its own",
            setting.origin
        )));
    }

    let (bare, padding) = strip_padding(&setting.value);
    let rejection = match (control_character_error(&setting.value, kind), padding) {
        (Some(reason), _) => Some(setting.invalid_value_error(reason)),
        (None, Some(padding)) if PATH_FLAGS.contains(&flag) => Some(setting.invalid_value_error(&format!(
            "the path is surrounded by {padding}, which would become part of the directory name; remove the \
             {padding}, and rename the directory if it already holds data"
        ))),
        // Keep the value unchanged, because an existing member may have been created with it.
        (None, Some(padding)) if IDENTITY_FLAGS.contains(&flag) => {
            warnings.push(setting.with_location(format!(
                "{} is surrounded by {padding} and is used verbatim as {:?}; remove the {padding} if \
                 that is unintended",
                setting.origin, setting.value
            )));
            return Ok(());
        }
        (None, _) => None,
    };

    setting.value = match kind {
        Kind::Number => tenure_units::normalize_integer(bare).unwrap_or_else(|| bare.to_owned()),
        Kind::Boolean | Kind::Duration | Kind::List | Kind::Value => bare.to_owned(),
    };
    match rejection {
        Some(error) => Err(error),
        None => Ok(()),
    }
}

/// Returns a value without surrounding whitespace, line ends and quotes.
pub(super) fn unquote(value: &str) -> &str {
    strip_padding(value).0
}

/// Returns an error text for the first control character that a value of this kind must not
/// contain.
fn control_character_error(value: &str, kind: Kind) -> Option<&'static str> {
    // Lists may span several lines.
    let allowed = |c: char| kind == Kind::List && matches!(c, '\n' | '\t');
    match value.chars().find(|c| c.is_control() && !allowed(*c))? {
        '\r' => Some(
            "the value contains a carriage return (\\r); convert its file from Windows to Unix line endings",
        ),
        '\n' => Some("the value contains a newline; put it on one line"),
        _ => Some("the value contains a control character; remove it"),
    }
}

/// Strips surrounding whitespace and one pair of quotes. If anything was stripped, also returns
/// "quotes" or "whitespace" for use in messages.
fn strip_padding(value: &str) -> (&str, Option<&'static str>) {
    let trimmed = value.trim();
    let quoted = |quote: char| trimmed.strip_circumfix(quote, quote).filter(|inner| !inner.contains(quote));

    match quoted('"').or_else(|| quoted('\'')) {
        Some(inner) => (inner.trim(), Some("quotes")),
        None => (trimmed, (trimmed.len() < value.len()).then_some("whitespace")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn raw_setting(value: &str) -> RawSetting {
        RawSetting { value: value.to_owned(), origin: "ETCD_X".to_owned(), location: None }
    }

    fn normalized(flag: &str, kind: Kind, value: &str) -> Result<(String, Vec<String>), String> {
        let mut setting = raw_setting(value);
        let mut warnings = Vec::new();
        normalize_value(flag, kind, &mut setting, &mut warnings).map_err(|error| error.message)?;
        Ok((setting.value, warnings))
    }

    #[test]
    fn insignificant_quotes_and_whitespace_are_stripped() {
        for (kind, value, expected) in [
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
            assert_eq!(normalized("x", kind, value), Ok((expected.to_owned(), Vec::new())), "{value:?}");
        }
    }

    #[test]
    fn quoted_paths_are_rejected_and_quoted_names_kept() {
        for value in ["\"/volume\"", "'/volume'", "/volume "] {
            let rejection =
                normalized("data-dir", Kind::Value, value).expect_err("a quoted path must be rejected");
            assert!(rejection.contains("surrounded by"), "{rejection}");
        }

        for name in ["\"n1\"", "n1 "] {
            let (kept, warnings) = normalized("name", Kind::Value, name).expect("a quoted name must be kept");
            assert!(kept == name && warnings.len() == 1, "{kept:?} {warnings:?}");
        }
    }

    #[test]
    fn inline_comment_is_kept_with_a_warning() {
        for (value, count) in [("n1 # first", 1), ("\"n1\"  #first", 1), ("n#1", 0)] {
            let (kept, warnings) = normalized("name", Kind::Value, value).expect("the name must be kept");
            assert_eq!(kept, value);
            assert_eq!(warnings.iter().filter(|warning| warning.contains("comment")).count(), count);
        }
    }

    #[test]
    fn control_characters_are_rejected_with_a_reason() {
        for (kind, value, cause) in [
            (Kind::Value, "/volume\r", "Windows to Unix line endings"),
            (Kind::List, "http://a:1\r", "Windows to Unix line endings"),
            (Kind::Value, "token\n", "on one line"),
            (Kind::Value, "a\u{0}", "control character"),
        ] {
            let rejection = normalized("x", kind, value).expect_err("a control character must be rejected");
            assert!(rejection.contains(cause), "{rejection}");
        }
    }
}
