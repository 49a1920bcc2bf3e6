//! Prints results as text for people or as JSON for programs. Text from other clients is escaped
//! before it reaches the terminal.

pub mod elections;
pub mod events;
pub mod hosts;
pub mod instances;
pub mod jobs;
pub mod locks;
pub mod problems;
pub mod progress;
pub mod schedules;
pub mod table;

use std::fmt::LowerHex;
use std::io::{ErrorKind, Write};
use std::os::fd::AsFd;

use clap::{Args, ValueEnum};
use serde_json::{Map, Value};
use tabwriter::TabWriter;
use tokio::io::Interest;
use tokio::net::unix::pipe::Sender;
use tokio::sync::Notify;

use crate::failure::Failure;

/// Values of `--output`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    Table,
    Json,
}

/// The flag `--output`.
#[derive(Args, Clone, Copy)]
pub struct Output {
    /// Output format
    #[arg(id = "output", short, long, value_name = "OUTPUT", value_enum, default_value_t = Format::Table)]
    pub format: Format,
}

/// One property of a result.
pub struct Field {
    /// Name in JSON.
    pub key: &'static str,
    /// Name in text output.
    pub label: &'static str,
    pub value: Value,
    /// Text after the value, omitted from JSON.
    pub note: String,
}

impl Field {
    pub fn new(key: &'static str, label: &'static str, value: impl Into<Value>) -> Field {
        Field { key, label, value: value.into(), note: String::new() }
    }

    pub fn note(mut self, note: impl Into<String>) -> Field {
        self.note = note.into();
        self
    }
}

/// Prints the properties of one result, as lines or as one JSON object.
pub fn print(format: Format, fields: Vec<Field>) -> Result<(), Failure> {
    match format {
        Format::Json => {
            let object: Map<String, Value> =
                fields.into_iter().map(|field| (field.key.to_owned(), field.value)).collect();
            print_json(&Value::Object(object))
        }
        Format::Table => {
            let width = fields.iter().map(|field| field.label.len()).max().unwrap_or(0);
            let lines: Vec<String> = fields.into_iter().map(|field| format_field(field, width)).collect();
            print_line(&lines.join("\n"))
        }
    }
}

/// Formats a field as one line, with its label padded to `width`.
fn format_field(field: Field, width: usize) -> String {
    let value = match field.value {
        Value::String(text) => escape(&text),
        other => other.to_string(),
    };
    format!("{:width$}  {value} {}", field.label, escape(&field.note)).trim_end().to_owned()
}

/// Prints `header` and `rows` as a table, or prints `json`, depending on `format`.
pub fn print_all(
    format: Format,
    header: &[&str],
    rows: Vec<Vec<String>>,
    json: Value,
) -> Result<(), Failure> {
    match format {
        Format::Json => print_json(&json),
        Format::Table => print_line(&format_table(header, rows)),
    }
}

/// Size of a cell, in bytes, beyond which it is printed whole but widens no column.
const ALIGNED_BYTES_MAX: usize = 1_024;

/// Returns a table, whose `header` may be empty. Each column is as wide as its widest cell, and two
/// spaces separate columns.
pub fn format_table(header: &[&str], rows: Vec<Vec<String>>) -> String {
    let titles = (!header.is_empty()).then(|| header.iter().map(|title| (*title).to_owned()).collect());
    let mut text = String::new();
    for row in titles.into_iter().chain(rows) {
        let cells: Vec<String> = row.iter().map(|cell| escape(cell)).collect();
        let is_aligned = cells.iter().rev().skip(1).all(|cell| cell.len() <= ALIGNED_BYTES_MAX);
        text += &(cells.join(if is_aligned { "\t" } else { "  " }) + "\n");
    }

    let mut table = Vec::new();
    let mut writer = TabWriter::new(&mut table).minwidth(0);
    writer.write_all(text.as_bytes()).and_then(|()| writer.flush()).expect("a vector accepts all writes");
    String::from_utf8_lossy(&table).lines().map(str::trim_end).collect::<Vec<_>>().join("\n")
}

/// Returns a row without column alignment, for output to a pipe.
fn format_row(cells: &[String]) -> String {
    cells.iter().map(|cell| escape(cell)).collect::<Vec<_>>().join("  ")
}

/// Converts bytes to text that is safe for a terminal. UTF-8 without control characters is returned
/// unchanged; anything else is escaped as in a shell's `$'...'`.
pub fn escape_bytes(bytes: &[u8]) -> String {
    let Ok(text) = std::str::from_utf8(bytes) else { return bytes.escape_ascii().to_string() };
    if !text.chars().any(is_terminal_control) {
        return text.to_owned();
    }

    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        // Printable non-ASCII characters are kept, although `escape_ascii` would escape them.
        if character.is_ascii() || is_terminal_control(character) {
            let mut bytes = [0; 4];
            escaped.extend(character.encode_utf8(&mut bytes).as_bytes().escape_ascii().map(char::from));
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Escapes text that another client may have chosen (names, commands, reasons), so that it stays on
/// one line and cannot control the terminal.
pub fn escape(input: &str) -> String {
    escape_bytes(input.as_bytes())
}

/// Returns whether a terminal interprets this character instead of showing it: control characters,
/// line separators, and characters that change the text direction.
fn is_terminal_control(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Returns bytes as JSON: a string if they are UTF-8, otherwise an object with their hexadecimal
/// form.
pub fn bytes_json(bytes: &[u8]) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.into(),
        Err(_) => serde_json::json!({ "hex": hex::encode(bytes) }),
    }
}

/// Encodes an ID as a hexadecimal JSON string, because many JSON parsers round large numbers.
pub fn hex(id: impl LowerHex) -> Value {
    format!("{id:x}").into()
}

/// Encodes a lease ID. ID 0 (no lease) is encoded as the number 0.
pub fn lease_json(id: i64) -> Value {
    if id == 0 { 0.into() } else { hex(id) }
}

/// Writes a line to standard output. A reader that has closed the pipe, such as `| head`, is not an
/// error.
pub fn print_line(text: &str) -> Result<(), Failure> {
    write(format!("{text}\n").as_bytes())
}

/// Writes JSON to standard output, on one line.
pub fn print_json(json: &Value) -> Result<(), Failure> {
    print_line(&json_line(json))
}

/// Serializes JSON on one line, escaping terminal control characters.
pub fn json_line(json: &Value) -> String {
    let text = json.to_string();
    if !text.chars().any(is_terminal_control) {
        return text;
    }

    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if is_terminal_control(character) {
            escaped.push_str(&format!("\\u{:04x}", u32::from(character)));
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Writes bytes to standard output unchanged. A reader that has closed the pipe is not an error.
pub fn write(bytes: &[u8]) -> Result<(), Failure> {
    let mut out = std::io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => {
            STDOUT_CLOSED.notify_one();
            Ok(())
        }
        Err(error) => Err(Failure::failed(format!("cannot write to standard output: {error}"))),
        Ok(()) => Ok(()),
    }
}

/// Notified when a write finds that the reader of standard output is gone.
static STDOUT_CLOSED: Notify = Notify::const_new();

/// Returns once the reader of standard output is gone, as after `| head -n 1`. A pipe reports that
/// immediately; other types, such as sockets, only at the next write.
pub async fn stdout_closed() {
    let pipe = std::io::stdout().as_fd().try_clone_to_owned().and_then(Sender::from_owned_fd_unchecked);
    let closed = async {
        if let Ok(pipe) = &pipe {
            while let Ok(ready) = pipe.ready(Interest::ERROR).await {
                if ready.is_error() {
                    return;
                }
            }
        }
        // Standard output cannot be polled, for example because it is a regular file.
        std::future::pending().await
    };

    tokio::select! {
        () = closed => {}
        () = STDOUT_CLOSED.notified() => {}
    }
}

/// Formats a number of bytes, such as 1536 as `1.5 KiB`.
pub fn format_bytes(count: u64) -> String {
    indicatif::BinaryBytes(count).to_string()
}

/// Writes a line to standard error.
pub fn warn(text: &str) {
    // If standard error cannot be written, the exit code alone reports the problem.
    let _ = writeln!(std::io::stderr(), "{}", format_warning(text));
}

/// Prefixes a message with the binary's name, unless the server has already done so.
fn format_warning(text: &str) -> String {
    format!("tenure: {}", escape(text.trim_start_matches("tenure: ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        for (input, shown) in [
            ("K\u{e4}se 'x' \\", "K\u{e4}se 'x' \\"),
            ("K\u{e4}se\n", "K\u{e4}se\\n"),
            ("\u{1b}]0;x\u{7}", "\\x1b]0;x\\x07"),
            ("\u{9b}31m", "\\xc2\\x9b31m"),
            ("a\u{202e}b", "a\\xe2\\x80\\xaeb"),
        ] {
            assert_eq!(escape(input), shown);
            assert_eq!(escape(shown), shown, "escaping must be idempotent");
        }

        assert_eq!(escape_bytes(b"a\xff"), "a\\xff");
        assert_eq!(format_table(&["A"], vec![vec!["x\ny".into(), "z".into()]]), "A\nx\\ny  z");
    }

    #[test]
    fn table_prints_very_long_cells_whole() {
        let value = "v".repeat(70_000);
        assert_eq!(
            format_table(&["K", "V"], vec![vec!["k".into(), value.clone()]]),
            format!("K  V\nk  {value}")
        );
    }

    #[test]
    fn very_long_cell_widens_no_column() {
        let key = "k".repeat(2_000);
        let rows = vec![vec!["a".into(), "x".into()], vec![key.clone(), "y".into()]];
        assert_eq!(format_table(&["KEY", "V"], rows), format!("KEY  V\na    x\n{key}  y"));
    }

    #[test]
    fn table_aligns_wide_characters() {
        let rows = vec![vec!["\u{6771}\u{4eac}".into(), "x".into()], vec!["a".into(), "y".into()]];
        assert_eq!(format_table(&[], rows), "\u{6771}\u{4eac}  x\na     y");
    }

    #[test]
    fn warning_has_exactly_one_prefix() {
        assert_eq!(format_warning("invalid name"), "tenure: invalid name");
        assert_eq!(format_warning("tenure: invalid name"), "tenure: invalid name");
    }
}
