//! Tips for likely mistakes in the arguments, mainly by users of other tools.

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
const RUNNERS: &[&str] = &["lock", "sem", "elect", "register"];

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
