//! The labels by which this process describes itself to other clients, and the display of other
//! clients' labels.

use std::collections::BTreeMap;
use std::ffi::OsString;

use clap::{ArgAction, Args};

use crate::child::runnable;

/// Maximum length of a label in bytes, as the server enforces it.
const LABEL_BYTES_MAX: usize = 256;

#[derive(Args)]
pub struct LabelOptions {
    /// Show other clients only the program of CMD; --hide-arguments=false also publishes its arguments
    #[arg(long, value_name = "BOOL", default_value_t = true, action = ArgAction::Set, hide_possible_values = true)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    hide_arguments: bool,
}

impl LabelOptions {
    /// Returns the labels of a holder, waiter or candidate: host, process ID and command.
    pub fn labels(&self, command: &[OsString]) -> BTreeMap<String, String> {
        let shown = match command {
            _ if !self.hide_arguments => command,
            [program, ..] if runnable::check(program).is_ok() => &command[..1],
            // Hide a first word that is not a program: it may be a command line, or assign a password.
            _ => &[],
        };
        let words: Vec<_> = shown.iter().map(|word| word.to_string_lossy()).collect();

        BTreeMap::from([
            ("host".to_owned(), hostname()),
            ("pid".to_owned(), std::process::id().to_string()),
            ("command".to_owned(), truncate_label(&words.join(" "))),
        ])
    }
}

pub fn parse_label(text: &str) -> Result<(String, String), String> {
    let pair = text.split_once('=').filter(|(key, _)| !key.is_empty());
    pair.map(|(key, value)| (key.to_owned(), value.to_owned()))
        .ok_or_else(|| "expected KEY=VALUE, such as zone=eu-1".to_owned())
}

pub fn hostname() -> String {
    truncate_label(&rustix::system::uname().nodename().to_string_lossy())
}

/// Returns `user@host`, which identifies the operator in requests such as `tenure break`.
pub fn operator() -> String {
    let user = std::env::var("USER").unwrap_or_else(|_| "somebody".into());
    truncate_label(&format!("{user}@{}", hostname()))
}

/// Returns a client's display name: `host:pid`, `host/id` or `id`, depending on its labels.
pub fn display_name(labels: &BTreeMap<String, String>, id: &str) -> String {
    match (labels.get("host"), labels.get("pid")) {
        (Some(host), Some(pid)) => format!("{host}:{pid}"),
        (Some(host), None) => format!("{host}/{id}"),
        (None, _) => id.to_owned(),
    }
}

pub fn truncate_label(text: &str) -> String {
    text[..text.floor_char_boundary(LABEL_BYTES_MAX)].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_word_is_published_only_if_it_is_a_program() {
        for (word, label) in [("sh", "sh"), ("PASSWORD=made-up", ""), ("sh -pmade-up", "")] {
            let labels = LabelOptions { hide_arguments: true }.labels(&[word.into(), "-c".into()]);
            assert_eq!(labels["command"], label);
        }
    }
}
