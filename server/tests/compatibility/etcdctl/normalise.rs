//! Makes the outputs of two servers comparable. Values that must differ (IDs, ports, sizes, times,
//! Raft indexes) are replaced by placeholders, and everything else stays as it was printed.
//!
//! IDs that are equal in one output must also be equal in the other. Each ID is therefore replaced
//! by its number in the order of appearance, whether it was printed in hex or decimal.

use std::collections::BTreeMap;

use tenure_harness::{Finished, Launch};

/// Placeholder for output lines or an exit that did not come in time.
pub const TIMED_OUT: &str = "<timed out>";

/// Fields of `-w json`, `-w fields` and the client's own log lines whose values may differ between
/// servers.
const MASKED_FIELDS: &[&str] = &[
    "raft_term",
    "RaftTerm",
    "raftTerm",
    "raftIndex",
    "RaftIndex",
    "raftAppliedIndex",
    "RaftAppliedIndex",
    "dbSize",
    "DBSize",
    "dbSizeInUse",
    "DBSizeInUse",
    "version",
    "Version",
    "hash",
    "Hash",
    "took",
    "Took",
    "ts",
    "target",
    "endpoint",
    "Endpoint",
];
/// Fields that depend on the time in the output of `lease timetolive`. In other outputs they
/// contain the granted TTL and are compared.
const REMAINING_FIELDS: &[&str] = &["ttl", "TTL"];
/// Masked field names that key-value pairs use as well, where they must be compared.
const AMBIGUOUS_FIELDS: &[&str] = &["\"Version\" : ", "\"version\":"];
const MASKED_COLUMNS: &[&str] =
    &["DB SIZE", "VERSION", "RAFT TERM", "RAFT INDEX", "RAFT APPLIED INDEX", "HASH", "TOOK"];

pub struct Normaliser {
    /// Addresses of this server and their placeholders. An address that contains another comes
    /// first.
    addresses: Vec<(String, &'static str)>,
    ids: BTreeMap<u64, usize>,
}

impl Normaliser {
    pub fn new(launch: &Launch) -> Normaliser {
        let addresses = vec![
            (launch.endpoint(), "<endpoint>"),
            (format!("127.0.0.1:{}", launch.client_port), "<address>"),
            (launch.peer_url(), "<peer>"),
        ];
        Normaliser { addresses, ids: BTreeMap::new() }
    }

    pub fn normalise(&mut self, finished: &Finished) -> String {
        let end =
            if finished.timed_out { TIMED_OUT.to_owned() } else { format!("exit code {}", finished.code()) };
        format!(
            "{end}\nstdout:\n{}stderr:\n{}",
            self.normalise_text(&finished.stdout),
            self.normalise_text(&finished.stderr)
        )
    }

    fn normalise_text(&mut self, text: &str) -> String {
        let mut text = text.to_owned();
        for (address, placeholder) in &self.addresses {
            text = text.replace(address, placeholder);
        }

        let has_remaining_ttl = text.contains("\"granted-ttl\"") || text.contains("\"GrantedTTL\"");
        let mut columns = Vec::new();
        let mut lines = String::new();
        for line in text.lines() {
            let line = if has_remaining_ttl { mask_fields(line, REMAINING_FIELDS) } else { line.to_owned() };
            lines.push_str(&self.normalise_line(&line, &mut columns));
            lines.push('\n');
        }
        lines
    }

    /// Normalises one line. `columns` are the headings of the table that the line may belong to.
    fn normalise_line(&mut self, line: &str, columns: &mut Vec<String>) -> String {
        if line.starts_with("+--") {
            return "+".to_owned();
        }
        if line.starts_with('|') {
            return self.number_ids(&table_row(line, columns));
        }

        columns.clear();
        let line = mask_fields(line, MASKED_FIELDS);
        let line = mask_after(&line, "took = ");
        let line = replace_between(&line, "remaining(", ")", |_| "#".to_owned());
        // etcd prints a lease's keys in the order of a hash map.
        let line = replace_between(&line, "attached keys([", "])", |keys| sorted(keys, " "));
        let line = replace_between(&line, "\"keys\":[", "]", |keys| sorted(keys, ","));
        self.number_ids(&status_line(&line))
    }

    fn number_ids(&mut self, line: &str) -> String {
        let mut result = String::new();
        for token in tokens(line) {
            match parse_id(token) {
                Some(id) => {
                    let next = self.ids.len() + 1;
                    let number = self.ids.entry(id).or_insert(next);
                    result.push_str(&format!("<id {number}>"));
                }
                None => result.push_str(token),
            }
        }
        result
    }
}

/// Returns the first ID in a text, in the form that etcdctl accepts.
pub fn first_id(text: &str) -> Option<String> {
    tokens(text).find_map(parse_id).map(|id| format!("{id:x}"))
}

/// Parses an ID. IDs are random 64-bit numbers: 12 to 16 digits in hex, 17 to 20 in decimal.
/// Nothing else that etcdctl prints looks like that.
fn parse_id(token: &str) -> Option<u64> {
    match token.len() {
        12..=16 if token.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f')) => {
            u64::from_str_radix(token, 16).ok()
        }
        17..=20 => token.parse().ok(),
        _ => None,
    }
}

/// Splits the text into words and the characters between them.
fn tokens(text: &str) -> impl Iterator<Item = &str> {
    let mut rest = text;
    std::iter::from_fn(move || {
        let first = rest.chars().next()?;
        let is_word = |character: char| character.is_alphanumeric() || character == '_';
        let end = rest.find(|character| is_word(character) != is_word(first)).unwrap_or(rest.len());
        let (token, after) = rest.split_at(end);
        rest = after;
        Some(token)
    })
}

/// Replaces the value after each masked field's name, both in JSON (`"name":value`) and in the
/// form `"Name" : value`.
fn mask_fields(line: &str, fields: &[&str]) -> String {
    let mut line = line.to_owned();
    for field in fields {
        for name in [format!("\"{field}\":"), format!("\"{field}\" : ")] {
            // A key's version is a number and must be compared, while a server's version is a
            // string.
            let only_text = AMBIGUOUS_FIELDS.contains(&name.as_str());
            let mut from = 0;
            while let Some(offset) = line[from..].find(&name) {
                let start = from + offset + name.len();
                let end = start + value_end(&line[start..]);
                if !only_text || line[start..].starts_with('"') {
                    line.replace_range(start..end, "#");
                }

                from = start + 1;
                if from >= line.len() {
                    break;
                }
            }
        }
    }
    line
}

fn value_end(text: &str) -> usize {
    match text.strip_prefix('"') {
        Some(rest) => rest.find('"').map_or(text.len(), |end| end + 2),
        None => text.find([',', '}', ']']).unwrap_or(text.len()),
    }
}

/// Replaces the rest of the line after `mark`, which is a duration.
fn mask_after(line: &str, mark: &str) -> String {
    line.split_once(mark).map_or_else(|| line.to_owned(), |(before, _)| format!("{before}{mark}#"))
}

/// Applies `change` to the text between two marks, if they are present.
fn replace_between(line: &str, open: &str, close: &str, change: impl Fn(&str) -> String) -> String {
    let Some((before, rest)) = line.split_once(open) else { return line.to_owned() };
    let Some((between, rest)) = rest.split_once(close) else { return line.to_owned() };
    format!("{before}{open}{}{close}{rest}", change(between))
}

fn sorted(list: &str, separator: &str) -> String {
    let mut items: Vec<&str> = list.split(separator).collect();
    items.sort_unstable();
    items.join(separator)
}

/// Masks server-specific values in the simple output of `endpoint status` and `endpoint hashkv`,
/// which has no field names.
fn status_line(line: &str) -> String {
    let mut cells: Vec<&str> = line.split(", ").collect();
    if !matches!(cells[0], "<endpoint>" | "<address>") {
        return line.to_owned();
    }

    let masked: &[usize] = if cells.len() == 2 { &[1] } else { &[2, 3, 6, 7, 8] };
    for &cell in masked {
        if let Some(cell) = cells.get_mut(cell) {
            *cell = "#";
        }
    }
    cells.join(", ")
}

fn table_row(line: &str, columns: &mut Vec<String>) -> String {
    let cells: Vec<&str> = line.trim_matches('|').split('|').map(str::trim).collect();
    if columns.is_empty() {
        *columns = cells.iter().map(|cell| (*cell).to_owned()).collect();
        return cells.join(" | ");
    }

    let is_masked =
        |column: usize| columns.get(column).is_some_and(|name| MASKED_COLUMNS.contains(&name.as_str()));
    let shown: Vec<&str> =
        cells.iter().enumerate().map(|(column, cell)| if is_masked(column) { "#" } else { *cell }).collect();
    shown.join(" | ")
}
