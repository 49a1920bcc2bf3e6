//! Reads and replaces single settings in files whose other lines belong to the operator.

use tenure_units::yaml::{self, Content, Pair};

/// Returns the top-level settings of a YAML file.
pub fn settings(text: &str) -> Result<Vec<Pair>, String> {
    let root = yaml::parse_document(text).map_err(|error| format!("line {}: {}", error.line, error.text))?;
    match root.map(|root| root.content) {
        None => Ok(Vec::new()),
        Some(Content::Mapping(pairs)) => Ok(pairs),
        Some(_) => Err("expected settings of the form `name: value`".to_owned()),
    }
}

/// Replaces the lines of a YAML setting, or else appends one. `value` must be a YAML scalar. Comments
/// that follow the setting stay.
pub fn set_setting(text: &str, key: &str, value: &str) -> Result<String, String> {
    let before = settings(text)?;
    let mut lines: Vec<&str> = text.lines().collect();
    let start = before.iter().find(|pair| pair.key == key).map_or(lines.len(), |pair| pair.line - 1);
    let next =
        before.iter().map(|pair| pair.line - 1).filter(|line| *line > start).min().unwrap_or(lines.len());
    let is_content = |line: &&str| !line.trim().is_empty() && !line.trim_start().starts_with('#');
    let end = start + lines[start..next].iter().rposition(is_content).map_or(0, |last| last + 1);

    let first = before.first().map_or("", |pair| lines[pair.line - 1]);
    let line = format!("{}{key}: {value}", &first[..first.len() - first.trim_start().len()]);
    lines.splice(start..end, [line.as_str()]);
    let edited = lines.join("\n") + "\n";

    // Lines do not correspond to settings in JSON, for example.
    let others = |pairs: Vec<Pair>| pairs.into_iter().map(|pair| pair.key).filter(|other| other != key);
    let is_intact = settings(&edited).is_ok_and(|after| others(after).eq(others(before)));
    if is_intact { Ok(edited) } else { Err(format!("cannot set {key}; write one `name: value` per line")) }
}

/// Returns the value of a variable in an environment file, in which the last assignment counts.
pub fn variable(text: &str, name: &str) -> Option<String> {
    let value = text.lines().rev().find_map(|line| assigned(line, name))?.trim_end();
    if let Some(literal) = value.strip_circumfix('\'', '\'') {
        return Some(literal.to_owned());
    }

    let mut unquoted = String::new();
    let mut characters = value.chars();
    while let Some(character) = characters.next() {
        match character {
            '"' => {}
            '\\' => unquoted.extend(characters.next()),
            _ => unquoted.push(character),
        }
    }
    Some(unquoted)
}

/// Returns an environment file in which the variable has this value. If it has, nothing changes.
pub fn set_variable(text: &str, name: &str, value: &str) -> String {
    if variable(text, name).as_deref() == Some(value) {
        return text.to_owned();
    }

    let line = format!("{name}={}", quote_variable(value));
    let mut lines: Vec<&str> = text.lines().collect();
    match lines.iter().rposition(|line| assigned(line, name).is_some()) {
        Some(position) => lines[position] = &line,
        None => lines.push(&line),
    }
    lines.join("\n") + "\n"
}

fn assigned<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    line.trim_start().strip_prefix(name)?.strip_prefix('=')
}

/// Quotes a value, if necessary, so that a shell and systemd's `EnvironmentFile` read it alike.
fn quote_variable(value: &str) -> String {
    if value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/:,._-".contains(&byte)) {
        return value.to_owned();
    }

    let escape = |text: String, special| text.replace(special, &format!("\\{special}"));
    format!("\"{}\"", ['\\', '"', '$', '`'].into_iter().fold(value.to_owned(), escape))
}

/// Returns a JSON string, which is also a valid YAML scalar.
pub fn quote_yaml(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn setting_is_found_as_the_server_reads_it() {
        for (text, expected) in [
            ("# a: 1\nb: 2\n", "# a: 1\nb: 2\na: x\n"),
            ("\"a\": 1\nb: 2\n", "a: x\nb: 2\n"),
            ("a : >-\n  one,\n\n  two\n\n  # about b\nb: 2\n", "a: x\n\n  # about b\nb: 2\n"),
            ("---\n  b: 2\n  a:\n  - 1\n", "---\n  b: 2\n  a: x\n"),
            ("", "a: x\n"),
        ] {
            assert_eq!(set_setting(text, "a", "x").as_deref(), Ok(expected), "{text}");
        }

        let error = set_setting("{\"a\": 1, \"b\": 2}", "a", "x").unwrap_err();
        assert!(error.starts_with("cannot set a"), "{error}");
    }
}
