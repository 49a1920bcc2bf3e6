//! Tips for likely mistakes in the arguments, mainly by users of other tools.

use clap::Error;
use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Verbs that do not exist, with advice on what to use instead.
const VERBS: &[(&[&str], &str)] = &[
    (
        &["unlock", "release", "resign"],
        "what `lock` and `elect` hold is given back when their command ends; `tenure break` ends somebody else's lock",
    ),
    (&["status", "health"], "`tenure endpoint status` and `tenure endpoint health` say how members are"),
    (&["backup", "save", "restore"], "see `tenure snapshot save` and `tenure snapshot restore`"),
    (&["user", "role", "auth"], "there are no users and roles yet"),
    (&["version"], "write `tenure --version`; `tenure endpoint status` shows the versions of members"),
];

/// Verbs that run a command, which follows `--`.
const RUNNERS: &[&str] = &["lock", "sem", "elect", "register"];

/// Adds a tip to the error if it is one of the likely mistakes.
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
            let verb = text(ContextKind::InvalidSubcommand);
            let known = VERBS.iter().find(|(verbs, _)| verbs.contains(&verb.as_str()));
            known.map(|(_, tip)| (*tip).to_owned())
        }
        ErrorKind::UnknownArgument if ["-w", "--write-out"].contains(&argument.as_str()) => Some(
            "the form of output is chosen with -o, such as -o json; its fields are not those of etcdctl"
                .into(),
        ),
        ErrorKind::UnknownArgument if !argument.starts_with('-') => {
            let runner = RUNNERS.iter().find(|verb| usage.contains(&format!("tenure {verb} ")));
            runner.map(|verb| format!("the command stands behind --: tenure {verb} NAME -- {argument}"))
        }
        _ => None,
    };
    if let Some(tip) = tip {
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![StyledStr::from(tip)]));
    }
    error
}
