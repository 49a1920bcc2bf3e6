//! Preprocessing of the command line and its definition: global flags may precede the subcommand,
//! and help texts are wrapped only once, at the terminal's width.

mod advice;
pub mod help;
#[cfg(test)]
mod reference;

use std::ffi::OsString;
use std::io::Write;

use clap::{ArgMatches, Args, Command};

use self::advice::with_tip;
use crate::connection::Endpoints;

/// Exit code for invalid arguments, as in clap.
const USAGE_EXIT_CODE: i32 = 2;

/// Global flags, for display in `tenure --help`. The subcommand parses them; see [`move_subcommand_first`].
#[derive(Args)]
#[command(next_help_heading = "Global options (before or after the subcommand)")]
pub struct GlobalArgs {
    #[command(flatten)]
    _endpoints: Endpoints,
    /// Output format, for subcommands that support several
    #[arg(short = 'o', long = "output", value_name = "FORMAT")]
    _output: Option<String>,
}

/// Parses the command line. Exits with a message if it is invalid.
pub fn parse(mut command: Command, args: Vec<OsString>) -> ArgMatches {
    // clap's `arg_required_else_help` would count `TENURE_ENDPOINTS` as an argument.
    if args.len() <= 1 {
        let _ = write!(std::io::stderr(), "{}", command.render_help());
        std::process::exit(USAGE_EXIT_CODE);
    }

    let args = move_subcommand_first(&command, args);
    command.try_get_matches_from(args).unwrap_or_else(|error| with_tip(error).exit())
}

/// Moves flags that precede the subcommand to the position after it: `--endpoints X get KEY`
/// becomes `get --endpoints X KEY`.
fn move_subcommand_first(command: &Command, mut args: Vec<OsString>) -> Vec<OsString> {
    let Some(start) = find_end_of_global_flags(&args) else { return args };

    // The subcommand's names may be nested, as in `member add`.
    let mut end = start;
    let mut subcommand = command;
    while let Some(nested) = args.get(end).and_then(|arg| subcommand.find_subcommand(arg)) {
        end += 1;
        subcommand = nested;
    }

    args[1..end].rotate_right(end - start);
    args
}

/// Returns the index of the first argument after the leading global flags. clap decides where they
/// end, because a flag that stayed before the subcommand would be accepted and then ignored.
fn find_end_of_global_flags(args: &[OsString]) -> Option<usize> {
    let flags = GlobalArgs::augment_args(Command::new("tenure"));
    // A flag may be repeated, or require another one that follows the subcommand.
    let parser = flags.allow_external_subcommands(true).args_override_self(true).ignore_errors(true);
    let matches = parser.try_get_matches_from(args).ok()?;

    let (_, rest) = matches.subcommand()?;
    let following = rest.get_raw("").map_or(0, Iterator::count);
    Some(args.len() - following - 1)
}

/// Joins the lines of each paragraph in the `after_help` texts, so that clap alone wraps them.
pub fn reflow_help(command: Command) -> Command {
    let text = command.get_after_help().map(|text| join_paragraphs(&text.to_string()));
    let command = match text {
        Some(text) => command.after_help(text),
        None => command,
    };
    command.mut_subcommands(reflow_help)
}

/// Precomputes the usage line of every subcommand. Otherwise, in the error for a missing argument,
/// clap would list flags that were set by environment variables as required.
pub fn pin_usage(mut command: Command, name: &str) -> Command {
    if !command.has_subcommands() {
        let usage = command.clone().bin_name(name).render_usage().to_string();
        return command.override_usage(usage.trim_start_matches("Usage: ").to_owned());
    }

    let subcommands: Vec<String> =
        command.get_subcommands().map(|subcommand| subcommand.get_name().to_owned()).collect();
    for subcommand in subcommands {
        let name = format!("{name} {subcommand}");
        command = command.mut_subcommand(subcommand, |subcommand| pin_usage(subcommand, &name));
    }
    command
}

/// Joins consecutive lines into paragraphs. Indented lines stay separate, because they are commands
/// or lists.
fn join_paragraphs(text: &str) -> String {
    let mut joined = String::with_capacity(text.len());
    let mut previous = "";

    for line in text.lines() {
        let is_prose = |line: &str| !line.is_empty() && !line.starts_with(' ');
        if !joined.is_empty() {
            joined.push(if is_prose(previous) && is_prose(line) { ' ' } else { '\n' });
        }
        joined.push_str(line);
        previous = line;
    }
    joined
}

/// Parses a lease ID in hexadecimal, as `tenure` and etcdctl print it.
pub fn parse_id(text: &str) -> Result<i64, String> {
    let id = u64::from_str_radix(text.trim_start_matches("0x"), 16);
    id.map(u64::cast_signed).map_err(|_| match text.parse::<i64>() {
        // etcdctl's JSON has IDs in decimal.
        Ok(id) => format!("expected a hexadecimal ID; if this ID is decimal, use {id:x}"),
        Err(_) => "expected a hexadecimal ID".into(),
    })
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    fn reorder(args: &str) -> String {
        let args = args.split(' ').map(OsString::from).collect();
        move_subcommand_first(&crate::Tenure::command(), args)
            .join(" ".as_ref())
            .into_string()
            .unwrap_or_default()
    }

    #[test]
    fn global_flags_may_precede_the_subcommand() {
        for (args, expected) in [
            ("tenure --endpoints a:1,b:1 get k", "tenure get --endpoints a:1,b:1 k"),
            ("tenure --endpoints=a:1 -o json lease show 1f", "tenure lease show --endpoints=a:1 -o json 1f"),
            ("tenure -ojson --dial-timeout 5 member list", "tenure member list -ojson --dial-timeout 5"),
            ("tenure --endpoints a:1 lock x -- get -o y", "tenure lock --endpoints a:1 x -- get -o y"),
            ("tenure --endpoints get --cert c ls --key k", "tenure ls --endpoints get --cert c --key k"),
            ("tenure --endpoints a:1 doctor", "tenure doctor --endpoints a:1"),
            ("tenure get k --endpoints a:1", "tenure get k --endpoints a:1"),
            ("tenure --endpoints a:1", "tenure --endpoints a:1"),
            ("tenure --endpoints a:1 nonsense", "tenure --endpoints a:1 nonsense"),
            ("tenure --endpoints", "tenure --endpoints"),
            ("tenure --help", "tenure --help"),
        ] {
            assert_eq!(reorder(args), expected);
        }
    }

    #[test]
    fn every_global_flag_reaches_the_subcommand() {
        for flag in crate::Tenure::command().get_arguments() {
            let value = if flag.get_action().takes_values() { " 1" } else { "" };
            for name in flag.get_long().into_iter().chain(flag.get_all_aliases().unwrap_or_default()) {
                let flags = format!("--endpoints a:1 --{name}{value}");
                assert_eq!(reorder(&format!("tenure {flags} get k")), format!("tenure get {flags} k"));
            }
        }
    }

    /// `requires` does not cover these: clap waives it if the required argument conflicts with one
    /// that is present.
    #[test]
    fn flag_without_effect_beside_another_is_a_conflict() {
        const OF_KEYS: &str = "--from=5 --prefix --hex";
        let cases = [
            ("watch --locks=a", OF_KEYS),
            ("watch --election=a", OF_KEYS),
            ("watch --service=a", OF_KEYS),
            ("lock a --shared -- true", "--time-zone=UTC --overdue-after=1h --retry --quiet"),
            (
                "register a --port=1 --host=b --remote",
                "--shutdown-delay=1s --kill-mode=mixed --stop-timeout=1s --timeout=1s --keep-background",
            ),
            ("register a --port=1", "--no-reload"),
            ("project a --none", "--dns-ttl=5s --dns-path=/b --endpoint=b"),
            ("policy service a --no-check", "--check-header=b:c --check-cacert=b --check-insecure"),
            ("render a=b --once", "--debounce=1s"),
            ("render a=b --dry-run", "--debounce=1s"),
            ("migrate --from-snapshot=a", "--from-user=b --from-cacert=b --from-cert=b --from-key=b"),
        ];

        let mut tenure = crate::Tenure::command();
        let mut error_of = |line: &str| {
            let result = tenure.try_get_matches_from_mut(format!("tenure {line}").split(' '));
            result.err().map(|error| error.kind())
        };
        for (line, flags) in cases {
            assert_eq!(error_of(line), None, "{line}");

            let (options, command) = line.split_at(line.find(" -- ").unwrap_or(line.len()));
            for flag in flags.split(' ') {
                let line = format!("{options} {flag}{command}");
                assert_eq!(error_of(&line), Some(clap::error::ErrorKind::ArgumentConflict), "{line}");
            }
        }
    }

    #[test]
    fn paragraph_lines_are_joined() {
        let text = "One\nsentence.\n\nExamples:\n  a\n  b";
        assert_eq!(join_paragraphs(text), "One sentence.\n\nExamples:\n  a\n  b");
    }
}
