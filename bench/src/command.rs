//! Parses a server's command line as the user writes it: words, quotes, leading `NAME=value`
//! settings, and placeholders.
//!
//! | placeholder | replaced by |
//! |---|---|
//! | `{dir}` | an empty data directory |
//! | `{client}` | the client URL, such as `http://127.0.0.1:40001`; `https` if the command has `--cert-file` |
//! | `{peer}` | the peer URL |
//! | `{dns}` | a free address for `--listen-dns` |
//! | `{name}` | the member's name: `default` for a single member, otherwise `m0`, `m1`, ... |
//! | `{i}` | the member's number, from 0 |
//! | `{cluster}` | all members as `name=peer,name=peer` |
//!
//! No shell is involved. The started process is the server itself, so its process ID is known.

use std::path::Path;
use std::str::FromStr;

/// A command line with placeholders.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Template {
    text: String,
    env: Vec<(String, String)>,
    words: Vec<String>,
}

/// The values of one member's placeholders.
#[derive(Clone, Debug)]
pub(crate) struct MemberConfig {
    pub(crate) dir: String,
    pub(crate) client: String,
    pub(crate) peer: String,
    pub(crate) dns: String,
    pub(crate) name: String,
    pub(crate) number: usize,
    pub(crate) cluster: String,
}

/// A command ready to start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Command {
    pub(crate) env: Vec<(String, String)>,
    pub(crate) program: String,
    pub(crate) arguments: Vec<String>,
}

const PLACEHOLDERS: [&str; 7] = ["dir", "client", "peer", "dns", "name", "i", "cluster"];

const DEFAULT_FLAGS: [&str; 7] = [
    "--name={name}",
    "--data-dir={dir}",
    "--listen-client-urls={client}",
    "--advertise-client-urls={client}",
    "--listen-peer-urls={peer}",
    "--initial-advertise-peer-urls={peer}",
    "--initial-cluster={cluster}",
];

impl FromStr for Template {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut words = shell_words::split(text).map_err(|error| error.to_string())?;
        let env_count = words.iter().take_while(|word| parse_env_var(word).is_some()).count();
        let env = words.drain(..env_count).filter_map(|word| parse_env_var(&word)).collect();

        if words.is_empty() {
            return Err("the command line has no program".to_owned());
        }
        for name in words.iter().flat_map(|word| placeholders(word)) {
            if !PLACEHOLDERS.contains(&name) {
                return Err(format!(
                    "unknown placeholder {{{name}}}; expected one of {{{}}}",
                    PLACEHOLDERS.join("} {")
                ));
            }
        }
        Ok(Self { text: text.to_owned(), env, words })
    }
}

impl std::fmt::Display for Template {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

impl Template {
    /// Returns the program's name without its directory.
    pub(crate) fn program_name(&self) -> String {
        let program = Path::new(&self.words[0]);
        program.file_stem().unwrap_or(program.as_os_str()).to_string_lossy().into_owned()
    }

    /// Returns whether clients have to use TLS.
    pub(crate) fn is_tls(&self) -> bool {
        self.words.iter().any(|word| word == "--cert-file" || word.starts_with("--cert-file="))
    }

    /// Adds etcd's flags for the member's name, directory and URLs if there is no placeholder.
    pub(crate) fn with_default_flags(&self) -> Self {
        let mut template = self.clone();
        if !PLACEHOLDERS.iter().any(|name| self.text.contains(&format!("{{{name}}}"))) {
            template.words.extend(DEFAULT_FLAGS.map(str::to_owned));
        }
        template
    }

    /// Appends flags, which may contain placeholders.
    pub(crate) fn with_flags(mut self, flags: &[&str]) -> Self {
        self.words.extend(flags.iter().map(ToString::to_string));
        self
    }

    /// Returns the command for one member, with all placeholders replaced.
    pub(crate) fn fill(&self, member: &MemberConfig) -> Command {
        let mut words = self.words.iter().map(|word| member.fill(word));
        Command {
            env: self.env.iter().map(|(name, value)| (name.clone(), member.fill(value))).collect(),
            program: words.next().unwrap_or_default(),
            arguments: words.collect(),
        }
    }
}

impl MemberConfig {
    fn fill(&self, word: &str) -> String {
        word.replace("{dir}", &self.dir)
            .replace("{client}", &self.client)
            .replace("{peer}", &self.peer)
            .replace("{dns}", &self.dns)
            .replace("{name}", &self.name)
            .replace("{i}", &self.number.to_string())
            .replace("{cluster}", &self.cluster)
    }
}

/// Splits a `NAME=value` word. Returns `None` unless `NAME` is a valid variable name.
fn parse_env_var(word: &str) -> Option<(String, String)> {
    let (name, value) = word.split_once('=')?;
    let is_valid_name = !name.is_empty()
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
        && !name.starts_with(|c: char| c.is_ascii_digit());
    is_valid_name.then(|| (name.to_owned(), value.to_owned()))
}

/// Returns the names of all `{name}` placeholders in `word`. Ignores other braces, as in JSON.
fn placeholders(word: &str) -> Vec<&str> {
    let is_valid_name =
        |name: &&str| !name.is_empty() && name.chars().all(|c| c.is_ascii_lowercase() || c == '_');
    word.split('{')
        .skip(1)
        .filter_map(|rest| rest.split_once('}'))
        .map(|(name, _)| name)
        .filter(is_valid_name)
        .collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn member_config() -> MemberConfig {
        MemberConfig {
            dir: "/d/0".into(),
            client: "http://127.0.0.1:1".into(),
            peer: "http://127.0.0.1:2".into(),
            dns: "127.0.0.1:3".into(),
            name: "m0".into(),
            number: 0,
            cluster: "m0=http://127.0.0.1:2".into(),
        }
    }

    #[test]
    fn fill_substitutes_the_member_values() {
        let text = "GOMAXPROCS=1 /usr/bin/etcd --data-dir {dir}/x --listen-client-urls={client} --initial-cluster {cluster} m{i}";
        let template: Template = text.parse().unwrap();
        assert_eq!((template.program_name().as_str(), template.to_string().as_str()), ("etcd", text));

        let command = template.fill(&member_config());
        assert_eq!(command.env, [("GOMAXPROCS".to_owned(), "1".to_owned())]);
        assert_eq!(command.program, "/usr/bin/etcd");
        let expected = "--data-dir /d/0/x --listen-client-urls=http://127.0.0.1:1 --initial-cluster m0=http://127.0.0.1:2 m0";
        assert_eq!(command.arguments, expected.split(' ').collect::<Vec<_>>());
    }

    #[test]
    fn cert_file_flag_enables_tls() {
        for text in ["etcd --cert-file a.crt --key-file a.key", "etcd --cert-file=a.crt"] {
            assert!(text.parse::<Template>().unwrap().is_tls(), "{text}");
        }
        assert!(!"etcd --peer-cert-file a.crt".parse::<Template>().unwrap().is_tls());
    }

    #[test]
    fn unknown_placeholders_and_incomplete_commands_are_refused() {
        assert!("etcd {data}".parse::<Template>().is_err_and(|text| text.contains("{data}")));
        assert!("etcd --json '{\"a\": 1}'".parse::<Template>().is_ok());
        for text in ["", "  ", "A=1", "etcd 'a"] {
            assert!(text.parse::<Template>().is_err(), "{text}");
        }
    }
}
