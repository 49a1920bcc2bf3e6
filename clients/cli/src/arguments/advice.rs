//! Tips for likely mistakes in the arguments, mainly by users of other tools.

use std::net::IpAddr;

use clap::Error;
use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Subcommands that do not exist, with advice on what to use instead.
const SUBCOMMAND_TIPS: &[(&[&str], &str)] = &[
    (
        &["unlock", "release", "resign"],
        "`lock` and `elect` release the lock or leadership when their command exits; `tenure break` revokes \
         another client's lock",
    ),
    (
        &["leader", "lookup", "resolve"],
        "`tenure show NAME` shows the leader of an election, or the instances of a service",
    ),
    (&["depose"], "use `tenure break`, or `tenure transfer` for a planned switchover"),
    (
        &["locks", "jobs", "elections", "services", "hosts", "sessions"],
        "use `tenure ls`, as in `tenure ls services`",
    ),
    (&["status", "health"], "use `tenure endpoint status` or `tenure endpoint health`"),
    (&["backup", "save", "restore"], "see `tenure snapshot save` and `tenure snapshot restore`"),
    (&["kv"], "omit `kv`: the subcommands are `tenure get`, `tenure put` and `tenure del`"),
    (&["keep-alive", "keepalive"], "`tenure lease renew` renews a lease once"),
    (&["timetolive"], "use `tenure lease show`"),
    (&["version"], "use `tenure --version`; `tenure endpoint status` shows the versions of members"),
];

/// Subcommands that run a command, which follows `--`.
const RUNNERS: &[&str] = &["lock", "sem", "job serve", "elect", "register"];

/// Adds a tip to the error if it is one of the likely mistakes. The tip replaces clap's
/// suggestions.
pub fn with_tip(mut error: Error) -> Error {
    let text = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => text.clone(),
        Some(ContextValue::StyledStr(text)) => text.to_string(),
        _ => String::new(),
    };
    let argument = text(ContextKind::InvalidArg);
    let usage = text(ContextKind::Usage);

    let tip = match error.kind() {
        ErrorKind::InvalidSubcommand => {
            let subcommand = text(ContextKind::InvalidSubcommand);
            let known = SUBCOMMAND_TIPS.iter().find(|(names, _)| names.contains(&subcommand.as_str()));
            known.map(|(_, tip)| (*tip).to_owned())
        }
        ErrorKind::UnknownArgument if ["-w", "--write-out"].contains(&argument.as_str()) => {
            Some("select the output format with -o, such as -o json; the fields differ from etcdctl's".into())
        }
        ErrorKind::UnknownArgument if argument == "--endpoints" && usage.contains("snapshot restore") => {
            Some("a restore writes a new data directory and contacts no member; omit --endpoints".into())
        }
        ErrorKind::UnknownArgument if argument == "--ttl" && usage.contains("tenure put ") => Some(
            "a key expires with its lease: tenure put KEY VALUE --lease $(tenure lease grant 10s)".into(),
        ),
        ErrorKind::UnknownArgument if usage.contains("tenure register ") && is_address(&argument) => {
            Some("give the address in flags: tenure register SERVICE --host HOST --port PORT".into())
        }
        ErrorKind::MissingRequiredArgument if usage.contains("tenure break ") => {
            Some("`tenure show NAME` prints the token of the holder or leader".into())
        }
        ErrorKind::InvalidValue if is_unknown_kind_of_ls(&error) => {
            Some("to list keys, use `tenure get PREFIX --prefix`".into())
        }
        ErrorKind::UnknownArgument if !argument.starts_with('-') => {
            let runner = RUNNERS.iter().find(|subcommand| usage.contains(&format!("tenure {subcommand} ")));
            runner.map(|subcommand| {
                format!("put the command after --: tenure {subcommand} NAME -- COMMAND [ARGUMENT]...")
            })
        }
        _ => None,
    };

    if let Some(tip) = tip {
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![StyledStr::from(tip)]));
    }
    error
}

/// Returns whether an argument is an IP address, a port, or ends with `:PORT`.
fn is_address(argument: &str) -> bool {
    let port = argument.rsplit_once(':').map_or(argument, |(_, port)| port);
    let is_quoted_command = argument.contains(' ');
    !is_quoted_command && (port.parse::<u16>().is_ok() || argument.parse::<IpAddr>().is_ok())
}

/// Returns whether `ls` got a value that is more likely a key than a misspelt kind. The error does
/// not name its subcommand, so the valid values identify it.
fn is_unknown_kind_of_ls(error: &Error) -> bool {
    let Some(ContextValue::Strings(valid)) = error.get(ContextKind::ValidValue) else { return false };
    let is_path = error.get(ContextKind::InvalidValue).is_some_and(|value| value.to_string().contains('/'));
    let is_misspelt = !is_path && error.get(ContextKind::SuggestedValue).is_some();
    !is_misspelt && valid.iter().any(|kind| kind == "sessions")
}
