//! Finds flags that have no effect beside another argument. They cause a warning instead of an
//! error, because earlier releases accept them: clap waives `requires` if the required argument
//! conflicts with one that is present.

use clap::ArgMatches;
use clap::parser::ValueSource;

/// Each row has a subcommand, the ids of some arguments, and the flags that any of these disables.
const RULES: &[(&str, &[&str], &[&str])] = &[
    ("watch", &["locks", "election", "service"], &["from", "prefix", "hex"]),
    ("lock", &["shared"], &["time_zone", "overdue_after", "retry", "quiet"]),
    ("register", &["remote"], &["shutdown_delay", "kill_mode", "stop_timeout", "timeout", "keep_background"]),
    ("register", &["port"], &["no_reload"]),
    ("project", &["none"], &["dns_ttl", "dns_path", "endpoint"]),
    ("policy service", &["no_check"], &["check_header", "check_cacert", "check_insecure"]),
    ("render", &["once", "dry_run"], &["debounce"]),
    ("migrate", &["from_snapshot"], &["from_user", "from_cacert", "from_cert", "from_key"]),
];

/// Returns a warning for each flag on the command line that has no effect.
pub fn warnings(matches: &ArgMatches) -> Vec<String> {
    let mut warnings = Vec::new();
    for (path, causes, flags) in RULES {
        let Some(matches) = path.split(' ').try_fold(matches, ArgMatches::subcommand_matches) else {
            continue;
        };
        let is_given = |id: &&&str| matches.value_source(id) == Some(ValueSource::CommandLine);
        let Some(cause) = causes.iter().find(is_given) else { continue };

        let describe = |flag| format!("--{flag} has no effect with --{cause}").replace('_', "-");
        warnings.extend(flags.iter().filter(is_given).map(describe));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use clap::{Command, CommandFactory};

    use super::*;

    #[test]
    fn rules_name_existing_flags() {
        let tenure = crate::Tenure::command();
        for (path, causes, flags) in RULES {
            let command = path.split(' ').try_fold(&tenure, Command::find_subcommand).expect(path);
            for id in causes.iter().chain(*flags) {
                let argument = command.get_arguments().find(|argument| argument.get_id() == id).expect(id);
                assert_eq!(argument.get_long(), Some(id.replace('_', "-").as_str()));
            }
        }
    }

    #[test]
    fn only_a_flag_without_effect_causes_a_warning() {
        let of = |line: &str| warnings(&crate::Tenure::command().get_matches_from(line.split(' ')));
        assert_eq!(of("tenure watch --service web --from 5"), ["--from has no effect with --service"]);
        assert!(of("tenure watch --service web").is_empty());
        assert!(of("tenure watch web --from 5").is_empty());
    }
}
