//! Reads a configuration file: YAML (and therefore JSON) whose keys are the flags' names, plus
//! etcd's few sections. Returns names and values as a command line would have given them, each with
//! its line, and all errors together. The caller supplies the known keys.

use std::collections::BTreeMap;

use tenure_units::yaml::{Content, Node, Pair, SyntaxError, parse_document};

use super::go_syntax::Kind;

/// Maximum size of a configuration file.
pub(super) const BYTES_MAX: usize = 1 << 20;

/// A setting in a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Entry {
    /// The flag that this entry sets.
    pub flag: String,
    /// The key as written, with its section: `client-transport-security.cert-file`.
    pub key: String,
    pub value: String,
    pub line: usize,
}

/// An error in a file, with its line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ConfigError {
    pub line: usize,
    pub text: String,
}

/// Section, key within the section, and the flag that it sets.
const SECTIONS: &[(&str, &str, &str)] = &[
    ("client-transport-security", "cert-file", "cert-file"),
    ("client-transport-security", "key-file", "key-file"),
    ("client-transport-security", "client-cert-file", "client-cert-file"),
    ("client-transport-security", "client-key-file", "client-key-file"),
    ("client-transport-security", "client-cert-auth", "client-cert-auth"),
    ("client-transport-security", "ca-file", "ca-file"),
    ("client-transport-security", "trusted-ca-file", "trusted-ca-file"),
    ("client-transport-security", "auto-tls", "auto-tls"),
    ("client-transport-security", "crl-file", "client-crl-file"),
    // etcd has no flags for the next two keys, and no keys for the two `crl-file`.
    ("client-transport-security", "allowed-cn", "client-cert-allowed-cn"),
    ("client-transport-security", "skip-client-san-verification", "client-skip-client-san-verification"),
    ("client-transport-security", "allowed-hostname", "client-cert-allowed-hostname"),
    ("peer-transport-security", "cert-file", "peer-cert-file"),
    ("peer-transport-security", "key-file", "peer-key-file"),
    ("peer-transport-security", "client-cert-file", "peer-client-cert-file"),
    ("peer-transport-security", "client-key-file", "peer-client-key-file"),
    ("peer-transport-security", "client-cert-auth", "peer-client-cert-auth"),
    ("peer-transport-security", "ca-file", "peer-ca-file"),
    ("peer-transport-security", "trusted-ca-file", "peer-trusted-ca-file"),
    ("peer-transport-security", "auto-tls", "peer-auto-tls"),
    ("peer-transport-security", "crl-file", "peer-crl-file"),
    ("peer-transport-security", "allowed-cn", "peer-cert-allowed-cn"),
    ("peer-transport-security", "allowed-hostname", "peer-cert-allowed-hostname"),
    ("peer-transport-security", "skip-client-san-verification", "peer-skip-client-san-verification"),
    ("socket-options", "reuse-port", "socket-reuse-port"),
    ("socket-options", "reuse-address", "socket-reuse-address"),
    ("discovery-config", "endpoints", "discovery-endpoints"),
    ("discovery-config", "token", "discovery-token"),
    ("discovery-config", "dial-timeout", "discovery-dial-timeout"),
    ("discovery-config", "request-timeout", "discovery-request-timeout"),
    ("discovery-config", "keepalive-time", "discovery-keepalive-time"),
    ("discovery-config", "keepalive-timeout", "discovery-keepalive-timeout"),
];

/// Parses the text of a file into its valid settings and all errors. `known` contains every flag
/// that a file may set, with its kind.
pub(super) fn read(text: &str, known: &BTreeMap<String, Kind>) -> (Vec<Entry>, Vec<ConfigError>) {
    let mut reader = Reader { known, entries: Vec::new(), errors: Vec::new() };
    match parse_document(text) {
        Ok(None) => {}
        Ok(Some(Node { content: Content::Mapping(pairs), .. })) => reader.read_root(pairs),
        Ok(Some(Node { line, .. })) => {
            let message = format!(
                "the file is not a mapping; expected one key: value pair per line{}",
                nbsp_hint(text)
            );
            reader.add_error(line, message);
        }
        Err(SyntaxError { line, text: reason }) => reader.add_error(line, reason + &nbsp_hint(text)),
    }

    (reader.entries, reader.errors)
}

/// Returns a hint if the text has a non-breaking space, which is invisible and common in text
/// copied from web pages.
fn nbsp_hint(text: &str) -> String {
    match text.lines().position(|line| line.contains('\u{a0}')) {
        Some(index) => {
            format!("; line {} has a non-breaking space: replace it with a regular space", index + 1)
        }
        None => String::new(),
    }
}

struct Reader<'a> {
    known: &'a BTreeMap<String, Kind>,
    entries: Vec<Entry>,
    errors: Vec<ConfigError>,
}

impl Reader<'_> {
    /// Reads the top-level mapping, in which each key is either a section or a flag name.
    fn read_root(&mut self, pairs: Vec<Pair>) {
        for pair in self.deduplicate(pairs, "") {
            if SECTIONS.iter().any(|(section, ..)| *section == pair.key) {
                self.read_section(pair);
            } else if self.known.contains_key(&pair.key) {
                let flag = pair.key.clone();
                self.read_setting(flag, pair.key, pair.value);
            } else {
                let sections = SECTIONS.iter().map(|(section, ..)| *section);
                let candidates = self.known.keys().map(String::as_str).chain(sections);
                let suggestion = closest_match(&pair.key, candidates);
                self.add_error(pair.line, unknown_key_message(&pair.key, suggestion));
            }
        }
    }

    /// Reads a section such as `client-transport-security`, and maps each of its keys to a flag.
    fn read_section(&mut self, section: Pair) {
        let entries = match section.value.content {
            Content::Mapping(pairs) => pairs,
            Content::Null => return,
            Content::Scalar { .. } | Content::List(_) => {
                let text =
                    format!("{} is a section: expected indented key: value pairs below it", section.key);
                return self.add_error(section.line, text);
            }
        };

        for pair in self.deduplicate(entries, &section.key) {
            let path = format!("{}.{}", section.key, pair.key);
            let section_keys = || SECTIONS.iter().filter(|(name, ..)| *name == section.key);
            match section_keys().find(|(_, key, _)| *key == pair.key) {
                Some((_, _, flag)) => self.read_setting((*flag).to_owned(), path, pair.value),
                None => {
                    let suggestion = closest_match(&pair.key, section_keys().map(|(_, key, _)| *key));
                    self.add_error(pair.line, unknown_key_message(&path, suggestion));
                }
            }
        }
    }

    /// Adds an entry that sets `flag`. `key` is the name used in the file, for error messages.
    fn read_setting(&mut self, flag: String, key: String, value: Node) {
        let kind = self.known.get(&flag).copied().unwrap_or(Kind::Value);
        let line = value.line;
        match to_flag_value(value.content, kind) {
            Ok(Some(value)) => self.entries.push(Entry { flag, key, value, line }),
            // As in etcd, a key without a value keeps the default.
            Ok(None) => {}
            Err(reason) => self.add_error(line, format!("{key} {reason}")),
        }
    }

    /// Keeps the first pair for each key, and reports the others as errors. `section` is empty for
    /// the top-level mapping.
    fn deduplicate(&mut self, pairs: Vec<Pair>, section: &str) -> Vec<Pair> {
        let mut unique: Vec<Pair> = Vec::new();
        for pair in pairs {
            match unique.iter().find(|other| other.key == pair.key) {
                None => unique.push(pair),
                Some(first) => {
                    let dot = if section.is_empty() { "" } else { "." };
                    let text = format!("{section}{dot}{} is already set on line {}", pair.key, first.line);
                    self.add_error(pair.line, text);
                }
            }
        }

        unique
    }

    fn add_error(&mut self, line: usize, text: String) {
        self.errors.push(ConfigError { line, text });
    }
}

fn unknown_key_message(key: &str, nearest: Option<&str>) -> String {
    match nearest {
        Some(suggestion) => format!("unknown key {key}; did you mean {suggestion}?"),
        None => format!("unknown key {key}; keys are the names of flags"),
    }
}

/// Converts a YAML value to command-line syntax. Returns `None` for a YAML null.
fn to_flag_value(content: Content, kind: Kind) -> Result<Option<String>, &'static str> {
    match content {
        Content::Mapping(_) => Err("must be a value, not a mapping"),
        Content::List(items) if kind == Kind::List => {
            let mut texts = Vec::new();
            for item in items {
                match item.content {
                    Content::Null => texts.push(String::new()),
                    Content::Scalar { text, .. } => texts.push(text),
                    Content::List(_) | Content::Mapping(_) => return Err("must be a list of scalars"),
                }
            }
            Ok(Some(texts.join(",")))
        }
        Content::List(_) => Err("must be a single value, not a list"),
        Content::Null => Ok(None),
        Content::Scalar { text, is_string } => Ok(Some(scalar_to_flag_value(text, is_string, kind))),
    }
}

/// Converts a YAML scalar to command-line syntax.
fn scalar_to_flag_value(text: String, is_string: bool, kind: Kind) -> String {
    match kind {
        // As in etcd's configuration file, a duration without a unit is in nanoseconds.
        Kind::Duration if !is_string => match tenure_units::normalize_integer(&text) {
            Some(ns) if !ns.starts_with('-') => format!("{ns}ns"),
            _ => text,
        },
        // Accept YAML 1.1 booleans even in quotes, because templates often quote them.
        Kind::Boolean => match text.to_ascii_lowercase().as_str() {
            "yes" | "on" | "y" => "true".to_owned(),
            "no" | "off" | "n" => "false".to_owned(),
            _ => text,
        },
        Kind::Duration | Kind::List | Kind::Number | Kind::Value => text,
    }
}

/// Returns the candidate with the smallest edit distance, unless that exceeds a third of the word's
/// length.
pub(super) fn closest_match<'a>(word: &str, candidates: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let (distance, suggestion) =
        candidates.map(|candidate| (edit_distance(word, candidate), candidate)).min()?;
    (distance <= word.len().max(3) / 3).then_some(suggestion)
}

/// Returns the edit distance: the number of letters to insert, delete or replace to turn one word
/// into the other.
fn edit_distance(from: &str, to: &str) -> usize {
    // Bounds the work for a very long key. Each further byte counts as one deletion.
    const COMPARED_BYTES_MAX: usize = 100;

    // The Wagner-Fischer algorithm, keeping only one row of its matrix.
    let mut row: Vec<usize> = (0..=to.len()).collect();
    for (i, left) in from.bytes().take(COMPARED_BYTES_MAX).enumerate() {
        let mut diagonal = std::mem::replace(&mut row[0], i + 1);
        for (j, right) in to.bytes().enumerate() {
            let substitution = diagonal + usize::from(left != right);
            diagonal = row[j + 1];
            row[j + 1] = substitution.min(row[j] + 1).min(diagonal + 1);
        }
    }
    row[to.len()] + from.len().saturating_sub(COMPARED_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Flag, value, line.
    type Setting = (String, String, usize);

    fn read_with(text: &str) -> (Vec<Setting>, Vec<(usize, String)>) {
        let known = [
            ("name", Kind::Value),
            ("data-dir", Kind::Value),
            ("pre-vote", Kind::Boolean),
            ("corrupt-check-time", Kind::Duration),
            ("heartbeat-interval", Kind::Value),
            ("log-outputs", Kind::List),
            ("cert-file", Kind::Value),
            ("peer-client-cert-auth", Kind::Boolean),
        ];
        let known = known.map(|(name, kind)| (name.to_owned(), kind)).into_iter().collect();

        let (entries, errors) = read(text, &known);
        (
            entries.into_iter().map(|entry| (entry.flag, entry.value, entry.line)).collect(),
            errors.into_iter().map(|error| (error.line, error.text)).collect(),
        )
    }

    fn settings(text: &str) -> Vec<Setting> {
        let (entries, errors) = read_with(text);
        assert!(errors.is_empty(), "{errors:?}");
        entries
    }

    fn single_error(text: &str) -> (usize, String) {
        let (_, mut errors) = read_with(text);
        assert_eq!(errors.len(), 1, "{errors:?}");
        errors.remove(0)
    }

    fn set(flag: &str, value: &str, line: usize) -> Setting {
        (flag.to_owned(), value.to_owned(), line)
    }

    #[test]
    fn yaml_values_convert_to_flag_values() {
        let text = "# a comment\nname: 'a b'\ndata-dir:\n\npre-vote: off\ncorrupt-check-time: 600000000000\n\
                    heartbeat-interval: 100\nlog-outputs: [stderr, /x.log]\n";
        let expected = [
            set("name", "a b", 2),
            set("pre-vote", "false", 5),
            set("corrupt-check-time", "600000000000ns", 6),
            set("heartbeat-interval", "100", 7),
            set("log-outputs", "stderr,/x.log", 8),
        ];
        assert_eq!(settings(text), expected);

        assert_eq!(settings("corrupt-check-time: 1h30m"), [set("corrupt-check-time", "1h30m", 1)]);
        assert_eq!(settings("name: 'null'"), [set("name", "null", 1)]);
        assert_eq!(
            settings(r#"{"name": "j", "pre-vote": false}"#),
            [set("name", "j", 1), set("pre-vote", "false", 1)]
        );

        for empty in ["", "---\n", "# nothing\n", "~", "name: ~", "client-transport-security:\n"] {
            assert_eq!(settings(empty), [], "{empty:?}");
        }
    }

    #[test]
    fn numbers_and_booleans_keep_their_spelling() {
        for name in ["1.10", "007", "0x1F", "1e3", ".inf", "NO", "99999999999999999999"] {
            let text = format!("# M\u{fc}nchen\r\ndata-dir: &a {name} # x\r\nname:\t*a\r\n");
            assert_eq!(settings(&text), [set("data-dir", name, 2), set("name", name, 3)]);
        }
    }

    #[test]
    fn section_keys_map_to_flags() {
        let text = "client-transport-security:\n  cert-file: c\npeer-transport-security:\n  client-cert-auth: true\n";
        assert_eq!(settings(text), [set("cert-file", "c", 2), set("peer-client-cert-auth", "true", 4)]);
    }

    #[test]
    fn errors_include_line_and_suggestion() {
        let cases = [
            (
                "name: a\nhartbeat-interval: 1",
                2,
                "unknown key hartbeat-interval; did you mean heartbeat-interval?",
            ),
            ("x: 1", 1, "unknown key x; keys are the names of flags"),
            (
                "peer-transport-securty:\n  a: b",
                1,
                "unknown key peer-transport-securty; did you mean peer-transport-security?",
            ),
            (
                "client-transport-security:\n  certfile: c",
                2,
                "unknown key client-transport-security.certfile; did you mean cert-file?",
            ),
            (
                "client-transport-security: c",
                1,
                "client-transport-security is a section: expected indented key: value pairs below it",
            ),
            ("name: a\nname: b", 2, "name is already set on line 1"),
            ("name: [a]", 1, "name must be a single value, not a list"),
            ("name:\n  a: b", 2, "name must be a value, not a mapping"),
            ("- name", 1, "the file is not a mapping; expected one key: value pair per line"),
            (
                "name: a\n---\nname: b",
                3,
                "invalid YAML: only single YAML document expected but multiple found",
            ),
            ("name: &a [*a]", 1, "invalid YAML: Recursive reference not allowed here"),
            ("log-outputs: [[[[[[a]]]]]]", 1, "log-outputs must be a list of scalars"),
        ];

        for (text, line, expected) in cases {
            assert_eq!(single_error(text), (line, expected.to_owned()), "{text}");
        }

        let (_, text) = single_error("pre-vote: true\nname:\u{a0}a\n");
        assert!(
            text.ends_with("; line 2 has a non-breaking space: replace it with a regular space"),
            "{text}"
        );
        let (line, text) = single_error("name: a\n  data-dir: 'x");
        assert!(line >= 2 && text.starts_with("invalid YAML: "), "{line} {text}");
    }

    #[test]
    fn all_file_errors_are_reported_together() {
        let (entries, errors) = read_with("nam: a\ndata-dir: d\npre-vot: true\nname: [x]\n");
        assert_eq!(entries, [set("data-dir", "d", 2)]);
        assert_eq!(errors.iter().map(|(line, _)| *line).collect::<Vec<_>>(), [1, 3, 4]);
    }
}
