//! Parses a command line like Go's flag package, because this is how operators write etcd's flags:
//! `-name x`, `--name x`, `--name=x`, and booleans only as `--flag` or `--flag=false`. The caller
//! supplies the known flags.

/// A flag's name without dashes, and its value as text.
pub(super) type Pair = (String, String);

/// The kind of a flag's value. The command line only distinguishes booleans from the rest; the
/// configuration file needs all kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Boolean,
    /// A duration. In a file, a bare number is in nanoseconds.
    Duration,
    /// A comma-separated list. A file may also use a YAML list.
    List,
    /// A whole number, possibly with a unit.
    Number,
    Value,
}

/// Error for a command line that cannot be parsed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SyntaxError {
    UnknownFlag(String),
    MissingValue(String),
    BadSyntax(String),
    /// A word that is not a flag. The second field is the boolean flag directly before it, whose
    /// value it may be.
    UnexpectedArgument(String, Option<String>),
}

/// Splits arguments (without the program's name) into flags and their values, in order.
pub(super) fn split(
    arguments: &[String],
    kind_of: impl Fn(&str) -> Option<Kind>,
) -> Result<Vec<Pair>, SyntaxError> {
    let mut pairs: Vec<Pair> = Vec::new();
    // The previous flag, if it was a boolean without a value. Used to diagnose `--flag false`.
    let mut bare_boolean = None;
    let mut rest = arguments.iter();

    while let Some(argument) = rest.next() {
        let word = match argument.strip_prefix("--").or_else(|| argument.strip_prefix('-')) {
            Some("") if argument == "--" => break,
            None | Some("") => return Err(SyntaxError::UnexpectedArgument(argument.clone(), bare_boolean)),
            Some(word) => word,
        };
        if word.starts_with(['-', '=']) {
            return Err(SyntaxError::BadSyntax(argument.clone()));
        }

        let (name, inline_value) = match word.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (word, None),
        };
        let kind = kind_of(name).ok_or_else(|| SyntaxError::UnknownFlag(name.to_owned()))?;
        bare_boolean = (kind == Kind::Boolean && inline_value.is_none()).then(|| name.to_owned());

        let value = match (inline_value, kind) {
            (Some(value), _) => value,
            (None, Kind::Boolean) => "true".to_owned(),
            (None, _) => rest.next().ok_or_else(|| SyntaxError::MissingValue(name.to_owned()))?.clone(),
        };
        pairs.push((name.to_owned(), value));
    }

    // Anything after `--` is a positional argument, and the server takes none.
    match rest.next() {
        Some(stray) => Err(SyntaxError::UnexpectedArgument(stray.clone(), None)),
        None => Ok(pairs),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<Vec<Pair>, SyntaxError> {
        let arguments: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        split(&arguments, |name| match name {
            "name" | "quota" => Some(Kind::Value),
            "pre-vote" => Some(Kind::Boolean),
            _ => None,
        })
    }

    fn pair(name: &str, value: &str) -> Pair {
        (name.to_owned(), value.to_owned())
    }

    #[test]
    fn flags_accept_one_or_two_dashes_and_equals() {
        for line in ["--name x", "-name x", "--name=x", "-name=x", "--name x --"] {
            assert_eq!(read(line).unwrap(), [pair("name", "x")], "{line}");
        }
        assert_eq!(read("--name=").unwrap(), [pair("name", "")]);
        assert_eq!(read("--name=a=b").unwrap(), [pair("name", "a=b")]);
        assert_eq!(
            read("--quota -1 -name --pre-vote").unwrap(),
            [pair("quota", "-1"), pair("name", "--pre-vote")]
        );
    }

    #[test]
    fn boolean_flags_do_not_consume_the_next_argument() {
        assert_eq!(read("--pre-vote").unwrap(), [pair("pre-vote", "true")]);
        assert_eq!(read("--pre-vote=false").unwrap(), [pair("pre-vote", "false")]);
        let stray = SyntaxError::UnexpectedArgument("false".to_owned(), Some("pre-vote".to_owned()));
        assert_eq!(read("--pre-vote false").unwrap_err(), stray);
    }

    #[test]
    fn syntax_errors_are_distinguished() {
        assert_eq!(read("--nonsense").unwrap_err(), SyntaxError::UnknownFlag("nonsense".to_owned()));
        assert_eq!(read("--nonsense=1").unwrap_err(), SyntaxError::UnknownFlag("nonsense".to_owned()));
        assert_eq!(read("--name").unwrap_err(), SyntaxError::MissingValue("name".to_owned()));
        assert_eq!(read("---name x").unwrap_err(), SyntaxError::BadSyntax("---name".to_owned()));
        assert_eq!(read("--=x").unwrap_err(), SyntaxError::BadSyntax("--=x".to_owned()));
        assert_eq!(read("gateway").unwrap_err(), SyntaxError::UnexpectedArgument("gateway".to_owned(), None));
        assert_eq!(read("-").unwrap_err(), SyntaxError::UnexpectedArgument("-".to_owned(), None));
        assert_eq!(
            read("--pre-vote -- x").unwrap_err(),
            SyntaxError::UnexpectedArgument("x".to_owned(), None)
        );
    }
}
