//! The layout of the help. clap cannot group subcommands, so this module renders their list.

use clap::builder::{Resettable, StyledStr};
use clap::{Arg, Args, Command};

use crate::connection::Endpoints;

/// Each heading with its subcommands, in display order.
const GROUPS: &[(&str, &[&str])] = &[
    ("Locks, jobs and sessions", &["lock", "sem", "job", "queue", "break", "kill"]),
    ("Elections", &["elect", "forward", "transfer"]),
    (
        "Service registry",
        &["register", "drain", "undrain", "maintenance", "deregister", "end-protection", "project"],
    ),
    ("Inspection and policies", &["ls", "show", "why", "history", "watch", "policy", "retire", "ui"]),
    ("Keys and leases", &["get", "put", "del", "undo", "txn", "lease", "render"]),
    ("Cluster", &["cluster", "init", "member", "endpoint", "move-leader", "alarm", "compact", "defrag"]),
    ("Diagnosis", &["doctor", "log"]),
    ("Backup and migration", &["snapshot", "migrate"]),
    ("Security", &["secure", "auth", "user", "role", "grant", "whoami"]),
    ("Other", &["completion", "help"]),
];

/// Options that few need, and that `-h` therefore leaves out.
const DETAILS: &[&str] = &[
    "check_cacert",
    "check_failures",
    "check_header",
    "check_insecure",
    "check_timeout",
    "hide_arguments",
    "keep_background",
    "no_reload",
    "overdue_after",
    "stop_timeout",
    "takeover",
    "weight",
    "zone",
];
/// Number of examples that `-h` shows.
const SHORT_EXAMPLES: usize = 3;

/// Description of the `help` subcommand, which clap adds only when it parses the arguments.
const HELP_ABOUT: &str = "Print this message or the help of a subcommand";

/// Replaces the flat list of subcommands in the top-level help by a grouped one.
pub fn group_subcommands(command: Command) -> Command {
    let header = command.get_styles().get_header();
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n\
         {header}Commands:{header:#}\n{}\n\
         {header}Options (before or after the subcommand):{header:#}\n{{options}}{{after-help}}",
        render_groups(&command)
    );
    command.help_template(template)
}

/// Gives the connection's options a heading, and reduces `-h` to the common options and the first examples.
pub fn shorten(mut command: Command) -> Command {
    let connection = Endpoints::augment_args(Command::default());
    let ids = || connection.get_arguments().map(Arg::get_id);
    if ids().all(|id| command.get_arguments().any(|argument| argument.get_id() == id)) {
        for id in ids() {
            command = command
                .mut_arg(id, |option| option.help_heading("Connection").hide_short_help(id != "endpoints"));
        }
    }
    command = command.mut_args(|option| {
        if DETAILS.contains(&option.get_id().as_str()) { option.hide_short_help(true) } else { option }
    });

    if let Some(text) = command.get_after_help().map(ToString::to_string) {
        let short = text.find("Examples:\n").map(|start| {
            let examples = &text[start..];
            let end = examples
                .match_indices("\n  tenure ")
                .nth(SHORT_EXAMPLES)
                .map_or(examples.len(), |(end, _)| end);
            StyledStr::from(examples[..end].to_owned())
        });
        command = command.after_help(Resettable::from(short)).after_long_help(text);
    }
    command.mut_subcommands(shorten)
}

/// Renders the subcommands under their group headings. Scripts parse this list, so it keeps clap's
/// layout: no blank lines, and every subcommand indented by two spaces.
fn render_groups(command: &Command) -> String {
    let header = command.get_styles().get_header();
    let literal = command.get_styles().get_literal();
    let width = command.get_subcommands().map(|subcommand| subcommand.get_name().len()).max().unwrap_or(0);

    let mut text = String::new();
    for (heading, names) in GROUPS {
        text += &format!(" {header}{heading}:{header:#}\n");
        for name in *names {
            let about = command.find_subcommand(name).and_then(Command::get_about);
            let about = about.map_or_else(|| HELP_ABOUT.to_owned(), ToString::to_string);
            text += &format!("  {literal}{name:width$}{literal:#}  {about}\n");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Collects the subcommands and arguments below `command` that have no help text.
    fn undocumented(command: &Command, path: &str) -> Vec<String> {
        let mut missing = Vec::new();
        if command.get_about().is_none() {
            missing.push(path.to_owned());
        }
        for argument in command.get_arguments().filter(|argument| argument.get_help().is_none()) {
            missing.push(format!("{path} <{}>", argument.get_id()));
        }

        for subcommand in command.get_subcommands() {
            missing.extend(undocumented(subcommand, &format!("{path} {}", subcommand.get_name())));
        }
        missing
    }

    #[test]
    fn every_subcommand_is_in_exactly_one_group() {
        let mut command = crate::command();
        command.build();

        let mut defined: Vec<&str> = command.get_subcommands().map(Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| *names).copied().collect();
        defined.sort_unstable();
        grouped.sort_unstable();

        assert_eq!(grouped, defined);
    }

    #[test]
    fn help_lists_all_groups_in_one_block() {
        let help = crate::command().render_help().to_string();
        let block = help.split("\n\n").find(|block| block.starts_with("Commands:\n")).expect(&help);

        for (heading, names) in GROUPS {
            assert!(block.contains(&format!("\n {heading}:\n  {} ", names[0])), "{block}");
            assert!(names.iter().all(|name| block.contains(&format!("\n  {name} "))), "{block}");
        }
        assert!(block.lines().all(|line| line.len() <= 80), "clap does not wrap this block:\n{block}");
        assert!(help.contains("-h, --help") && help.contains("--dial-timeout <SECONDS>"), "{help}");
    }

    fn with_descendants(command: &Command) -> Vec<Command> {
        command.get_subcommands().flat_map(with_descendants).chain([command.clone()]).collect()
    }

    #[test]
    fn short_help_leaves_details_to_the_long_one() {
        for mut command in with_descendants(&crate::command()) {
            if command.has_subcommands() {
                continue;
            }
            let short = command.render_help().to_string();
            let long = command.render_long_help().to_string();

            assert!(short.lines().count() <= 55 && !short.contains("Exit codes"), "{short}");
            assert!(!short.contains("--ordered-endpoints"), "{short}");
            let connection = long.split_once("\nConnection:\n").unwrap_or_default().1;
            assert_eq!(
                long.contains("--ordered-endpoints"),
                connection.contains("--ordered-endpoints"),
                "{long}"
            );
        }
    }

    /// clap would break a longer line without a backslash.
    #[test]
    fn examples_fit_into_80_columns() {
        for command in with_descendants(&crate::command()) {
            let text = command.get_after_long_help().or(command.get_after_help());
            let text = text.map(ToString::to_string).unwrap_or_default();
            for line in text.split_once("Examples:").unwrap_or_default().1.lines() {
                assert!(line.len() <= 80, "{line}");
            }
        }
    }

    #[test]
    fn every_subcommand_and_argument_has_help() {
        assert_eq!(undocumented(&crate::command(), "tenure"), Vec::<String>::new());
    }
}
