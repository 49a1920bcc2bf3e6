//! Reads a list of instances from YAML or JSON. Each entry is turned into flags, so that a file and
//! a command line accept the same values.
//!
//! An empty file is invalid, because it may be half written; `[]` removes all instances. Ports are
//! best written as a list, because the first is the default and tools may reorder a mapping.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::{Arg, ArgAction, Command, FromArgMatches};
use tenure_proto::tenure::v1::HealthCheck;
use tenure_units::yaml::{Content, Node, Pair, SyntaxError, parse_document};

use super::description::{self, Description, Name, Planned};
use crate::commands::registry::text_file;
use crate::output::warn;

/// Keys whose values may be numbers. In all others, `1.0` is text.
const NUMERIC_KEYS: [&str; 6] = ["port", "weight", "ttl", "every", "check-timeout", "check-failures"];

/// Extensions of the files that are read in a directory, and their maximum number.
const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];
const FILES_MAX: usize = 10_000;

/// Reads and validates the instances in a file or directory. The error names the file and the line.
pub fn read(path: &Path) -> Result<Vec<Planned>, String> {
    let files = if path.is_dir() { list_files(path)? } else { vec![path.to_owned()] };

    let mut list = List::default();
    for file in &files {
        let source = text_file::read(file)?;
        list.add(file, &source).map_err(|SyntaxError { line, text }| {
            format!("{}:{line}: {text}{}", file.display(), find_foreign_syntax(&source).unwrap_or_default())
        })?;
    }
    Ok(list.planned)
}

/// Returns the files of a directory, ordered by name. Hidden ones belong to editors or Kubernetes.
fn list_files(directory: &Path) -> Result<Vec<PathBuf>, String> {
    let unreadable = |error: std::io::Error| format!("cannot read {}: {error}", directory.display());
    let mut files = Vec::new();

    for entry in directory.read_dir().map_err(unreadable)? {
        let entry = entry.map_err(unreadable)?;
        if entry.file_name().as_encoded_bytes().starts_with(b".") {
            continue;
        }

        let path = entry.path();
        let extension = path.extension().unwrap_or_default();
        if !EXTENSIONS.iter().any(|known| extension.eq_ignore_ascii_case(known)) {
            warn(&format!("ignoring {}, which does not end in .yaml, .yml or .json", path.display()));
        } else if !path.is_file() {
            return Err(format!("{} is not a regular file", path.display()));
        } else if files.len() == FILES_MAX {
            return Err(format!("{} has more than {FILES_MAX} files", directory.display()));
        } else {
            files.push(path);
        }
    }

    files.sort();
    Ok(files)
}

/// Returns a hint about text that the parser reports only by its consequences.
fn find_foreign_syntax(source: &str) -> Option<String> {
    source.lines().enumerate().find_map(|(index, line)| {
        let found = match line.trim_start().as_bytes() {
            [b'/', b'/' | b'*', ..] => "a comment that does not start with #",
            [b'`', b'`', b'`', ..] => "a Markdown code fence",
            _ if line.contains('\u{a0}') => "a non-breaking space",
            _ => return None,
        };
        Some(format!("; line {} has {found}", index + 1))
    })
}

fn error_at(line: usize, text: impl Into<String>) -> SyntaxError {
    SyntaxError { line, text: text.into() }
}

/// The instances of the files that have been parsed.
#[derive(Default)]
struct List<'a> {
    planned: Vec<Planned>,
    /// The file and line of each instance.
    origins: BTreeMap<Name, (&'a Path, usize)>,
    remote_checks: BTreeMap<String, HealthCheck>,
}

impl<'a> List<'a> {
    /// Parses a list of instances, or a single one. Rejects an instance that is listed twice, and
    /// different checks for the remote instances of one service.
    fn add(&mut self, file: &'a Path, text: &str) -> Result<(), SyntaxError> {
        let command = description::command();
        for entry in parse_entries(text)? {
            let line = entry.line;
            let plan = parse_entry(&command, entry)?;

            let name = plan.name();
            if let Some((other, first)) = self.origins.insert(name.clone(), (file, line)) {
                let text =
                    format!("instance {name} is already listed on line {first} of {}", other.display());
                return Err(error_at(line, text));
            }
            if let Some(check) = &plan.remote_check
                && self
                    .remote_checks
                    .insert(name.service.clone(), check.clone())
                    .is_some_and(|other| other != *check)
            {
                let text = format!(
                    "the remote instances of {} have different health checks; use the same health check \
                     for all of them",
                    name.service
                );
                return Err(error_at(line, text));
            }
            self.planned.push(plan);
        }
        Ok(())
    }
}

/// Returns the YAML node of each instance in the document. Fails if the document is empty.
fn parse_entries(text: &str) -> Result<Vec<Node>, SyntaxError> {
    // The list may be nested under a single top-level key, `services`.
    let root = parse_document(text)?.map(|root| match root.content {
        Content::Mapping(mut pairs) if pairs.len() == 1 && pairs[0].key == "services" => {
            pairs.remove(0).value
        }
        content => Node { line: root.line, content },
    });

    match root {
        Some(Node { content: Content::List(entries), .. }) => Ok(entries),
        // PowerShell's ConvertTo-Json writes a list of one entry as that entry.
        Some(entry @ Node { content: Content::Mapping(_), .. }) => Ok(vec![entry]),
        _ => Err(error_at(
            1,
            "expected a list of instances, such as `- {service: web, port: 8080}`, or `[]` for none",
        )),
    }
}

/// Converts an entry to the equivalent command line and parses that, so that the file and the flags
/// are validated alike.
fn parse_entry(command: &Command, entry: Node) -> Result<Planned, SyntaxError> {
    let Content::Mapping(pairs) = entry.content else {
        return Err(error_at(entry.line, "expected an instance with keys such as `service` and `port`"));
    };

    let mut flags = Vec::new();
    let mut service = Vec::new();
    let mut line_by_key = BTreeMap::new();
    let mut has_tag_list = false;
    for Pair { key, line, value } in pairs {
        let argument = find_argument(command, &key).ok_or_else(|| {
            let known: Vec<&str> = command.get_arguments().map(key_of).collect();
            error_at(line, format!("unknown key {key:?}; valid keys are {}", known.join(", ")))
        })?;
        if let Some(first) = line_by_key.insert(key_of(argument), line) {
            return Err(error_at(line, format!("{key} is already set on line {first}")));
        }

        match (key_of(argument), &value.content) {
            ("tag", Content::List(_)) => has_tag_list = true,
            ("port", Content::Mapping(ports)) if ports.len() > 1 => warn(&format!(
                "line {line}: {:?} is the default port only because it is the first key of a mapping, which \
                 tools may reorder; write a list, such as [\"http=8080\", \"admin=9100\"]",
                ports[0].key
            )),
            _ => {}
        }

        let words =
            to_words(argument, value.content).map_err(|reason| error_at(line, format!("{key} {reason}")))?;
        // The service name is the only positional argument. It goes last, after `--`.
        if argument.is_positional() { service = words } else { flags.extend(words) }
    }

    let words = flags.into_iter().chain(["--".to_owned()]).chain(service);
    let matches = command.clone().try_get_matches_from(words);
    let description = matches.and_then(|matches| Description::from_arg_matches(&matches));
    let mut description = description.map_err(|error| locate_error(&error, &line_by_key, entry.line))?;
    description.has_tag_list = has_tag_list;

    let plan = description.plan().map_err(|text| error_at(entry.line, text))?;
    plan.check_limits().map_err(|text| error_at(entry.line, text))?;
    Ok(plan)
}

/// Returns the first paragraph of clap's message, at the line of the key that it names, or else at
/// `entry_line`.
fn locate_error(error: &clap::Error, line_by_key: &BTreeMap<&str, usize>, entry_line: usize) -> SyntaxError {
    let message = error.to_string();
    let paragraph = message.trim_start_matches("error: ").split("\n\n").next().unwrap_or_default();

    let named_key = line_by_key.iter().find(|(key, _)| paragraph.contains(&format!("'--{key} ")));
    let line = named_key.map_or(entry_line, |(_, line)| *line);
    error_at(line, paragraph.split_whitespace().collect::<Vec<_>>().join(" "))
}

fn key_of(argument: &Arg) -> &str {
    argument.get_long().unwrap_or(argument.get_id().as_str())
}

fn is_repeatable(argument: &Arg) -> bool {
    matches!(argument.get_action(), ArgAction::Append)
}

/// Finds the flag for a key. Accepts aliases, and the plural of a repeatable flag.
fn find_argument<'a>(command: &'a Command, key: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|argument| {
        let is_plural = is_repeatable(argument) && key.strip_suffix('s') == Some(key_of(argument));
        key == key_of(argument)
            || is_plural
            || argument.get_all_aliases().is_some_and(|all| all.contains(&key))
    })
}

/// Converts a value to command-line words. A null value gives none. The error is a message that
/// follows the name of the key.
fn to_words(argument: &Arg, content: Content) -> Result<Vec<String>, &'static str> {
    let key = key_of(argument);
    let normalize = |text| if NUMERIC_KEYS.contains(&key) { normalize_number(text) } else { text };
    let scalar = |node: Node| match node.content {
        Content::Null => Ok(String::new()),
        Content::Scalar { text, .. } => Ok(normalize(text)),
        Content::List(_) | Content::Mapping(_) => Err("must not contain lists or mappings"),
    };
    // A mapping becomes `NAME:VALUE` words for HTTP headers, and `KEY=VALUE` words otherwise.
    let separator = if key == "check-header" { ':' } else { '=' };

    let values: Vec<String> = match content {
        Content::Null => Vec::new(),
        Content::Scalar { text, .. } if matches!(argument.get_action(), ArgAction::SetTrue) => {
            return match text.to_ascii_lowercase().as_str() {
                "true" | "yes" | "on" => Ok(vec![format!("--{key}")]),
                "false" | "no" | "off" => Ok(Vec::new()),
                _ => Err("must be true or false"),
            };
        }
        Content::Scalar { text, .. } => vec![normalize(text)],
        _ if !is_repeatable(argument) => return Err("must be a single value"),
        Content::List(items) => items.into_iter().map(scalar).collect::<Result<_, _>>()?,
        Content::Mapping(_) if key == "tag" => return Err("must be a list"),
        Content::Mapping(pairs) if separator == '=' && pairs.iter().any(|pair| pair.key.contains('=')) => {
            return Err("must not have a name that contains =");
        }
        Content::Mapping(pairs) => {
            let join = |pair: Pair| scalar(pair.value).map(|value| format!("{}{separator}{value}", pair.key));
            pairs.into_iter().map(join).collect::<Result<_, _>>()?
        }
    };

    if argument.is_positional() {
        return Ok(values);
    }
    Ok(values.iter().map(|value| format!("--{key}={value}")).collect())
}

/// Rewrites a whole number from a tool that has only floats, such as `8080.0` or `1e3`. Leaves
/// `1.000` to be rejected, because it may mean a thousand.
fn normalize_number(text: String) -> String {
    let is_float = text.ends_with(".0") || text.contains(['e', 'E']);
    let number = text.parse::<f64>().ok().filter(|number| is_float && number.fract() == 0.0);
    number.map_or(text, |number| number.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Vec<Planned>, SyntaxError> {
        let mut list = List::default();
        list.add(Path::new("list"), text).map(|()| list.planned)
    }

    #[test]
    fn notations_of_different_tools_give_the_same_instance() {
        let last = |text: &str| parse(text).unwrap().pop().unwrap();
        let expected =
            last(r"{service: web, port: 80, version: '1.0', tags: ['a=b,c', '🚀', '\ud83d\ude80']}");
        assert!(expected.registration.labels.keys().eq([r"\ud83d\ude80", "a=b,c", "🚀"]));

        let tags = r#"["a=b,c", "\ud83d\uDE80", "\\ud83d\\ude80"]"#;
        for text in [
            r#"[{"port":80.0,"service":"web","tags":TAGS,"version":"1.0","weight":1e2,"zone":null}]"#,
            "- {service: db, port: 1, tags: &id001 TAGS}\n- {service: web, port: 80, version: 1.0, tags: *id001}",
            "services:\n- &db {service: db, port: 80, version: 1.0, tags: TAGS}\n- {<<: *db, service: web}",
            r#"{service: web, port: !!int "80", version: !!str 1.0, zone: !!null "null", tags: TAGS}"#,
        ] {
            assert!(last(&text.replace("TAGS", tags)).has_same_description(&expected), "{text}");
        }
        assert_eq!(last("{service: web, port: 80, tags: 'a, b'}").registration.labels.len(), 2);
    }

    #[test]
    fn many_instances_may_share_one_anchor() {
        let others: String = (2..=200).map(|port| format!("- {{<<: [*web], port: {port}}}\n")).collect();
        let planned = parse(&format!("- &web {{service: web, port: 1, tags: [a]}}\n{others}")).unwrap();
        assert_eq!(planned.len(), 200);
    }

    #[test]
    fn ambiguous_or_excessive_values_are_rejected() {
        let doublings: Vec<_> =
            (0..40).map(|level| format!("&a{} [*a{level}, *a{level}]", level + 1)).collect();
        for (pair, cause) in [
            ("weight: 1.000", "invalid value '1.000'"),
            ("labels: {a=b: c}", "contains ="),
            (r#"zone: "\ud83d""#, "high surrogate"),
            ("<<: 1", "merge value"),
            ("tags: &a [*a]", "Recursive reference"),
            (&format!("tags: [&a0 x, {}]", doublings.join(", ")), "too large"),
        ] {
            let error = parse(&format!("{{service: web, port: 80, {pair}}}")).err().unwrap();
            assert!(error.text.contains(cause), "{pair}: {}", error.text);
        }
    }
}
