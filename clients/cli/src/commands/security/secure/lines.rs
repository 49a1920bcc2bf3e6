//! Reads and replaces single settings in files whose other lines belong to the operator.

/// Replaces the line that starts with `key` and its indented continuations, or else appends one.
pub fn set_line(text: &str, key: &str, value: &str) -> String {
    let line = format!("{key}{value}");
    let mut lines: Vec<&str> = text.lines().collect();

    let start = lines.iter().position(|line| line.starts_with(key)).unwrap_or(lines.len());
    let continuations = lines.iter().skip(start + 1).take_while(|line| line.starts_with([' ', '-'])).count();
    let end = lines.len().min(start + 1 + continuations);
    lines.splice(start..end, [line.as_str()]);
    lines.join("\n") + "\n"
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
