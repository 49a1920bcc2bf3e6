//! The output of `tenured config check`: each setting as it would be used, with its source, in the
//! format of a configuration file, or else all errors. The checks themselves are in `check` and
//! `bootstrap`.

use std::collections::BTreeMap;

use super::sources::RawSetting;
use super::{Config, Error, flags};

/// The result of `tenured config check`.
#[derive(Debug)]
pub struct Report {
    /// Text for standard output: a configuration file with the settings that would be used. Empty
    /// if there are errors.
    pub settings: String,
    /// Lines for standard error: `warning: ...`, `error: ...`.
    pub diagnostics: Vec<String>,
    pub exit_code: u8,
    /// The configuration if its settings are valid, for checks of the files that it names.
    pub config: Option<Box<Config>>,
}

impl Report {
    /// Builds the report from a validation result. Also validates the `--initial-*` flags, which
    /// the server checks only on its first start.
    pub(super) fn new(
        provided: &BTreeMap<String, RawSetting>,
        result: Result<&Config, &[Error]>,
        warnings: &[String],
    ) -> Report {
        let mut diagnostics: Vec<String> =
            warnings.iter().map(|warning| format!("warning: {warning}")).collect();

        let (settings, exit_code) = match result {
            Ok(config) => match config.initial_members() {
                Ok(_) => (render_settings(config, provided), 0),
                Err(error) => {
                    diagnostics
                        .push(format!("error: the first start of this member would fail: {}", error.message));
                    (String::new(), error.exit_code())
                }
            },
            Err(errors) => {
                diagnostics.extend(errors.iter().map(|error| format!("error: {}", error.message)));
                (String::new(), errors.first().map_or(1, Error::exit_code))
            }
        };
        let config = result.ok().cloned().map(Box::new);
        Report { settings, diagnostics, exit_code, config }
    }

    /// Adds an error that would stop the start.
    pub fn add_error(&mut self, error: &dyn std::fmt::Display) {
        self.diagnostics.push(format!("error: {error}"));
        self.settings.clear();
        self.exit_code = self.exit_code.max(1);
    }
}

/// Renders all effective settings as YAML, each with its source in a comment.
fn render_settings(config: &Config, provided: &BTreeMap<String, RawSetting>) -> String {
    let mut text = String::new();
    for (flag, default) in flags::defaults().into_iter().filter(|(flag, _)| flag != "config-file") {
        let raw = provided.get(&flag);
        let value =
            effective_value(config, &flag).unwrap_or_else(|| raw.map_or(default, |raw| raw.value.clone()));
        let origin = match raw {
            Some(RawSetting { location: Some(location), .. }) => location,
            Some(RawSetting { origin, .. }) => origin,
            None => "default",
        };

        let setting = format!("{flag}: {}", quote_yaml(&value));
        text += &format!("{:<80} # {origin}\n", setting);
    }
    text
}

/// Returns the effective value of a flag whose value is normalized or derived from other flags.
/// Returns `None` for a flag that is used as given.
fn effective_value(config: &Config, flag: &str) -> Option<String> {
    fn list<T: ToString>(items: &[T]) -> String {
        items.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
    }

    Some(match flag {
        "data-dir" => config.data_dir.display().to_string(),
        "listen-client-urls" => list(&config.listen.client),
        "listen-peer-urls" => list(&config.listen.peer),
        "advertise-client-urls" => list(&config.advertise_client_urls),
        "initial-advertise-peer-urls" => list(config.initial_advertise_peer_urls()),
        "initial-cluster" => {
            let members = config.initial_members().ok()?.members;
            let format_member = |(name, urls): (&String, &Vec<_>)| {
                urls.iter().map(|url| format!("{name}={url}")).collect::<Vec<_>>().join(",")
            };
            members.iter().map(format_member).collect::<Vec<_>>().join(",")
        }
        "snapshot-count" => config.raft.snapshot_count.to_string(),
        "quota-backend-bytes" => match config.limits.quota_bytes {
            Some(bytes) => bytes.to_string(),
            None => "-1".to_owned(),
        },
        _ => return None,
    })
}

/// Quotes a text if YAML would otherwise not read it back unchanged. An empty text stays empty.
fn quote_yaml(text: &str) -> String {
    let has_safe_characters = text.chars().all(|c| c.is_ascii_alphanumeric() || "/.-_:,=+".contains(c));
    let has_safe_start = text.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '/');
    let is_null_or_key = ["null", "Null", "NULL"].contains(&text) || text.ends_with(':');
    let is_plain_scalar = has_safe_characters && has_safe_start && !is_null_or_key;
    let is_negative_number =
        text.strip_prefix('-').is_some_and(|digits| digits.bytes().all(|byte| byte.is_ascii_digit()));

    if text.is_empty() || is_negative_number || is_plain_scalar {
        text.to_owned()
    } else {
        // A JSON string is also a valid YAML scalar.
        serde_json::Value::from(text).to_string()
    }
}
