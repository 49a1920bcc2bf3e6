//! The subcommand `ui`, which opens the web console.

use std::io::IsTerminal;
use std::process::{Command, Stdio};

use clap::Args;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::connection::Endpoints;
use crate::failure::Failure;
use crate::output::print_line;

const EXAMPLES: &str = "\
Every member serves the console. Without a desktop session, the URL is only printed. To reach a
server that listens only on 127.0.0.1, run `ssh -L 2379:127.0.0.1:2379 SERVER` first.

Examples:
  tenure ui
  tenure ui jobs/nightly
  tenure ui --print --endpoints 10.0.0.1:2379";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Ui {
    /// The lock, election or service to open [default: the overview]
    name: Option<String>,
    /// Print the URL without opening a browser
    #[arg(long)]
    print: bool,
    #[command(flatten)]
    endpoints: Endpoints,
}

impl Ui {
    pub async fn run(self) -> Result<(), Failure> {
        let address = console_url(&self.endpoints.url().await?, self.name.as_deref());
        print_line(&address)?;
        if !self.print && std::io::stdout().is_terminal() {
            open_in_browser(&address);
        }
        Ok(())
    }
}

fn console_url(member: &str, name: Option<&str>) -> String {
    let page = name.map(|name| format!("#/find/{}", utf8_percent_encode(name, NON_ALPHANUMERIC)));
    format!("{}/ui/{}", member.trim_end_matches('/'), page.unwrap_or_default())
}

/// Opens an address in the browser if this process runs on a desktop. The address has been printed,
/// so a failure needs no report.
fn open_in_browser(address: &str) {
    let has_desktop = ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|name| std::env::var_os(name).is_some());
    let program = if has_desktop {
        "xdg-open"
    } else if cfg!(target_os = "macos") {
        "open"
    } else {
        return;
    };

    let _ = Command::new(program)
        .arg(address)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn console_url_encodes_the_name() {
        assert_eq!(console_url("http://127.0.0.1:2379", None), "http://127.0.0.1:2379/ui/");
        assert_eq!(console_url("https://a:1/", Some("jobs/a b")), "https://a:1/ui/#/find/jobs%2Fa%20b");
    }
}
