//! Reads the comments of the `.proto` files, which the embedded descriptors do not have. Relies on
//! their layout of one declaration per line.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use super::services::POOL;
use super::sources::read;

/// Returns the lines of the comment above a service, method, message, field, enum or enum value.
/// The name of a value is that of its enum, a dot, and its own.
pub fn lines(full_name: &str) -> &'static [String] {
    static COMMENTS: LazyLock<BTreeMap<String, Vec<String>>> = LazyLock::new(|| {
        let files = POOL.files().filter(|file| !file.name().starts_with("google/"));
        files.flat_map(|file| parse(file.package_name(), &read(&format!("proto/{}", file.name())))).collect()
    });
    COMMENTS.get(full_name).unwrap_or_else(|| panic!("cannot find the declaration of {full_name}"))
}

/// Returns a comment with each paragraph on one line.
pub fn text(full_name: &str) -> String {
    let paragraphs = lines(full_name).split(String::is_empty);
    paragraphs.map(|lines| lines.join(" ")).collect::<Vec<_>>().join("\n\n")
}

/// Returns the full name and the comment of each declaration in a file.
fn parse(package: &str, text: &str) -> Vec<(String, Vec<String>)> {
    let mut declarations = Vec::new();
    let mut scopes = vec![package.to_owned()];
    let mut comment = Vec::new();

    for line in text.lines().map(str::trim) {
        if let Some(text) = line.strip_prefix("//") {
            comment.push(text.trim().to_owned());
            continue;
        }

        let scope = scopes.last().unwrap().clone();
        let full_name = declared_name(line).map(|name| format!("{scope}.{name}"));
        let comment = std::mem::take(&mut comment);
        declarations.extend(full_name.clone().map(|name| (name, comment)));

        // The fields of a oneof belong to its message.
        if line.ends_with('{') {
            scopes.push(full_name.unwrap_or(scope));
        } else if line.starts_with('}') {
            scopes.pop();
        }
    }
    declarations
}

fn declared_name(line: &str) -> Option<&str> {
    let mut words = line.split([' ', '(']);
    match words.next()? {
        "service" | "rpc" | "message" | "enum" => words.next(),
        "option" | "syntax" => None,
        _ => line.split_once(" = ")?.0.rsplit(' ').next(),
    }
}
