//! A server's command line as the user writes it.
//!
//! No shell is involved. The started process is the server itself, so its process ID is known.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

#[derive(Clone, Debug)]
pub(crate) struct Command {
    pub(crate) program: String,
    pub(crate) arguments: Vec<String>,
}

impl FromStr for Command {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut words = shell_words::split(text).map_err(|error| error.to_string())?.into_iter();
        let program = words.next().ok_or("the command line has no program")?;
        Ok(Self { program, arguments: words.collect() })
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&shell_words::join([&self.program].into_iter().chain(&self.arguments)))
    }
}

impl Command {
    /// Returns the program's name without its directory.
    pub(crate) fn program_name(&self) -> String {
        let program = Path::new(&self.program);
        program.file_stem().unwrap_or(program.as_os_str()).to_string_lossy().into_owned()
    }

    /// Returns whether clients have to use TLS.
    pub(crate) fn is_tls(&self) -> bool {
        self.arguments.iter().any(|word| word == "--cert-file" || word.starts_with("--cert-file="))
    }

    pub(crate) fn with_arguments(&self, arguments: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let mut command = self.clone();
        command.arguments.extend(arguments.into_iter().map(Into::into));
        command
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn cert_file_flag_enables_tls() {
        for text in ["etcd --cert-file a.crt --key-file a.key", "etcd --cert-file=a.crt"] {
            assert!(text.parse::<Command>().unwrap().is_tls(), "{text}");
        }
        assert!(!"etcd --peer-cert-file a.crt".parse::<Command>().unwrap().is_tls());
    }

    #[test]
    fn incomplete_commands_are_refused() {
        for (text, reason) in [("  ", "has no program"), ("etcd 'a", "missing closing quote")] {
            assert!(text.parse::<Command>().unwrap_err().contains(reason), "{text}");
        }
    }
}
