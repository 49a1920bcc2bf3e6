//! The layout of `tenure --help`. clap cannot group subcommands, so this module renders their list.

use clap::Command;

/// Each heading with its subcommands, in display order.
const GROUPS: &[(&str, &[&str])] = &[
    ("Locks and sessions", &["lock", "sem", "queue", "break", "kill"]),
    ("Elections", &["elect", "transfer"]),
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

    #[test]
    fn every_subcommand_and_argument_has_help() {
        assert_eq!(undocumented(&crate::command(), "tenure"), Vec::<String>::new());
    }
}
