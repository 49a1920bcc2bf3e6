//! Collects the settings from their sources. If a configuration file is named, it is the only
//! source. Otherwise the command line takes precedence over `TENURE_*`, and that over `ETCD_*`. The
//! result has one text for each setting, with the name under which it was given, so that later
//! errors can use that name. Files are read through a function that the caller passes in.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::Path;

use super::foreign::{self, Handling};
use super::go_syntax::{self, Kind, Pair, SyntaxError};
use super::{Error, Files, RootPassword, container, environment, file, flags, normalize, root_password};

const TENURE_PREFIX: &str = "TENURE_";
const ETCD_PREFIX: &str = "ETCD_";

/// The flag that names the configuration file. It cannot be set in the file, and is not ignored
/// beside one.
const CONFIG_FILE: &str = "config-file";
/// The other flags that apply beside a configuration file, because they are set only for a while, or
/// by the image. Ignoring the limit would also let the feature level rise, which cannot be undone.
const FLAGS_BESIDE_FILE: [&str; 3] = ["recover-root", "max-feature-level", "health-socket"];

/// Flags that request a text instead of starting the server, wherever they stand on the command
/// line.
const INFO_FLAGS: [&str; 4] = ["help", "h", "version", "manual"];

/// A setting as it was given.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RawSetting {
    pub value: String,
    /// Name under which it was given: `--name`, `TENURE_NAME`, `ETCD_NAME`, or `name` in a file.
    pub origin: String,
    /// File and line, if it comes from a file.
    pub location: Option<String>,
}

impl RawSetting {
    /// Prefixes a message with the file and line, as compilers do.
    pub fn with_location(&self, text: String) -> String {
        match &self.location {
            Some(location) => format!("{location}: {text}"),
            None => text,
        }
    }

    pub fn invalid_value_error(&self, reason: &str) -> Error {
        Error::usage(
            self.with_location(format!("invalid value {:?} for {}: {reason}", self.value, self.origin)),
        )
    }
}

/// All settings that were given, with warnings and errors for the operator.
#[derive(Debug, Default)]
pub(super) struct Sources {
    /// Settings by flag name without dashes.
    pub settings: BTreeMap<String, RawSetting>,
    pub root_password: Option<RootPassword>,
    pub warnings: Vec<String>,
    pub errors: Vec<Error>,
}

/// Action that a command line requests.
#[derive(Debug)]
pub(super) enum Action {
    Help,
    Version,
    Manual,
    Run(Sources),
    Check(Sources),
}

/// Determines the requested action, and collects the settings if the action needs them. Fails only
/// for a malformed command line; other errors are returned in [`Sources::errors`].
///
/// `arguments` does not include the program's name. Only the variables in `environment` with the
/// prefixes `TENURE_` and `ETCD_` are read.
pub(super) fn gather(
    arguments: impl IntoIterator<Item = OsString>,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    files: Files<'_>,
) -> Result<Action, Error> {
    let known = known_flags();
    let mut arguments = utf8_arguments(arguments)?;
    let is_container = arguments.first().is_some_and(|first| first == container::SUBCOMMAND);
    arguments.drain(..usize::from(is_container));
    let check = Check::parse(&arguments)?;
    // The flags follow the subcommand `config check [FILE]`, if there is one.
    let flags_start = check.as_ref().map_or(0, |check| check.argument_count);
    let flags = &arguments[flags_start..];
    let pairs = go_syntax::split(flags, |name| known.get(name).copied()).map_err(convert_syntax_error)?;

    let is_set =
        |names: &[&str]| pairs.iter().any(|(name, value)| names.contains(&name.as_str()) && value == "true");
    if is_set(&["help", "h"]) {
        return Ok(Action::Help);
    }
    if is_set(&["version"]) {
        return Ok(Action::Version);
    }
    if is_set(&["manual"]) {
        return Ok(Action::Manual);
    }

    let mut variables = sorted_variables(environment);
    let mut sources = Sources::default();
    environment::remove_client_variables(&mut variables, &mut sources.warnings);
    let is_open_by_choice = container::allows_no_authentication(&variables);
    match root_password::take(&mut variables, is_open_by_choice, files) {
        Ok(password) => sources.root_password = password,
        Err(error) => sources.errors.push(error),
    }

    let file_to_check = check.as_ref().and_then(|check| check.file.clone());
    match file_to_check.or_else(|| config_file_path(&pairs, &variables)) {
        Some(path) => {
            let ignored = overridden_by_file(&known, &pairs, &variables);
            sources.read_file(&known, &path, files);
            sources.report_overridden(&path, &ignored);

            let applies = |name: &str| FLAGS_BESIDE_FILE.contains(&name);
            sources.add_flags(pairs.into_iter().filter(|(name, _)| applies(name)));
            variables.retain(|(variable, _)| setting_name(variable).is_some_and(|name| applies(&name)));
            sources.add_environment(&known, variables);
        }
        None => {
            sources.add_flags(pairs);
            sources.add_environment(&known, variables);
        }
    }

    sources.settings.remove(CONFIG_FILE);
    sources.normalize_values(&known);
    sources.handle_foreign_flags();
    if is_container {
        let has_chosen = is_open_by_choice || sources.root_password.is_some();
        let added = container::add_defaults(&mut sources.settings, has_chosen, files, &mut sources.warnings);
        sources.errors.extend(added.err());
    }
    Ok(if check.is_some() { Action::Check(sources) } else { Action::Run(sources) })
}

/// Returns whether `--log-format=json` is set by a flag or an environment variable. Scans the raw
/// input, so that parse errors can be reported as JSON too.
pub(super) fn requests_json(arguments: &[OsString], environment: &[(OsString, OsString)]) -> bool {
    let strip_dashes = |text: &OsString| text.to_str().map(|text| text.trim_start_matches('-').to_owned());
    let is_inline_flag = |argument: &OsString| strip_dashes(argument).as_deref() == Some("log-format=json");
    let is_flag_and_value =
        |pair: &[OsString]| strip_dashes(&pair[0]).as_deref() == Some("log-format") && pair[1] == "json";
    let has_json_flag = arguments.iter().any(is_inline_flag) || arguments.windows(2).any(is_flag_and_value);

    let is_json_variable = |(name, value): &(OsString, OsString)| {
        (name == "TENURE_LOG_FORMAT" || name == "ETCD_LOG_FORMAT") && value == "json"
    };
    has_json_flag || environment.iter().any(is_json_variable)
}

/// The subcommand `tenured config check [FILE]`.
struct Check {
    /// Number of arguments that belong to the subcommand.
    argument_count: usize,
    file: Option<String>,
}

impl Check {
    /// Parses a leading `config check [FILE]`. Returns `None` if there is no subcommand.
    fn parse(arguments: &[String]) -> Result<Option<Check>, Error> {
        match arguments.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
            ["config", "check", file, ..] if !file.starts_with('-') => {
                Ok(Some(Check { argument_count: 3, file: Some((*file).to_owned()) }))
            }
            ["config", "check", ..] => Ok(Some(Check { argument_count: 2, file: None })),
            ["config", ..] => Err(Error::usage("usage: tenured config check [FILE] [flags]".to_owned())),
            _ => Ok(None),
        }
    }
}

impl Sources {
    /// Warns about the settings that the file at `path` overrides, and refuses those that ask for a
    /// protection which the file does not give.
    fn report_overridden(&mut self, path: &str, overridden: &[(String, RawSetting)]) {
        if overridden.is_empty() {
            return;
        }
        let origins: Vec<&str> = overridden.iter().map(|(_, setting)| setting.origin.as_str()).collect();
        self.warnings.push(format!(
            "as in etcd, settings are read only from the configuration file {path}; not used: {}",
            origins.join(", ")
        ));

        let protections = flags::protections();
        let defaults: BTreeMap<String, String> = flags::defaults().into_iter().collect();
        let is_same = |one: &str, other: &str| {
            let [one, other] = [one, other].map(normalize::unquote);
            let boolean = tenure_units::parse_boolean(one);
            one == other || (boolean.is_ok() && boolean == tenure_units::parse_boolean(other))
        };

        for (name, RawSetting { value, origin, .. }) in
            overridden.iter().filter(|(name, _)| protections.contains(name))
        {
            let effective = self.settings.get(name).map(|setting| &setting.value).or(defaults.get(name));
            if !value.is_empty() && !effective.is_some_and(|effective| is_same(value, effective)) {
                self.errors.push(Error::check(format!(
                    "{origin} would have no effect beside the configuration file {path}; set it in that file, or \
                     remove it"
                )));
            }
        }
    }

    /// Adds the settings from the configuration file at `path`. Adds an error to `self.errors` if the
    /// file is unreadable, and one for each invalid entry.
    fn read_file(&mut self, known: &BTreeMap<String, Kind>, path: &str, files: Files<'_>) {
        let text = match read_text(path, files) {
            Ok(text) => text,
            Err(reason) => {
                let message =
                    format!("cannot read the configuration file {path}: {reason}; check --config-file");
                self.errors.push(Error::check(message));
                return;
            }
        };

        let mut settable = known.clone();
        settable.retain(|name, _| name != CONFIG_FILE && !INFO_FLAGS.contains(&name.as_str()));
        let (entries, errors) = file::read(&text, &settable);
        if entries.is_empty() && errors.is_empty() {
            self.warnings.push(format!(
                "the configuration file {path} sets nothing, so all defaults apply; check that it is the \
                 right file and is complete"
            ));
        }
        for file::ConfigError { line, text } in errors {
            self.errors.push(Error::usage(format!("{path}:{line}: {text}")));
        }

        for file::Entry { flag, key, value, line } in entries {
            // As in etcd, an empty value keeps the default.
            if !value.is_empty() {
                let location = Some(format!("{path}:{line}"));
                self.settings.insert(flag, RawSetting { value, origin: key, location });
            }
        }
        self.default_advertise_client_urls(path);
    }

    /// Advertises the default URL, with a warning, if a file sets only `listen-client-urls`. As in
    /// etcd, the missing `advertise-client-urls` is an error only on the command line.
    fn default_advertise_client_urls(&mut self, path: &str) {
        if self.settings.contains_key("listen-client-urls")
            && !self.settings.contains_key("advertise-client-urls")
        {
            const DEFAULT: &str = "http://localhost:2379";
            self.warnings.push(format!(
                "{path} sets listen-client-urls without advertise-client-urls; advertising {DEFAULT}"
            ));
            let origin = "advertise-client-urls".to_owned();
            self.settings
                .insert(origin.clone(), RawSetting { value: DEFAULT.to_owned(), origin, location: None });
        }
    }

    /// Adds settings from the command line. If a flag is repeated, the last value counts, as in Go.
    fn add_flags(&mut self, pairs: impl IntoIterator<Item = Pair>) {
        for (name, value) in pairs {
            let origin = format!("--{name}");
            self.settings.insert(name, RawSetting { value, origin, location: None });
        }
    }

    /// Adds the settings from `TENURE_*` and `ETCD_*` variables, and warns about unknown ones.
    fn add_environment(&mut self, known: &BTreeMap<String, Kind>, variables: Vec<(String, OsString)>) {
        let mut unknown = Vec::new();
        for (variable, value) in variables {
            let Some(name) = setting_name(&variable) else { continue };
            if !known.contains_key(&name) || INFO_FLAGS.contains(&name.as_str()) {
                unknown.push(variable);
                continue;
            }
            match value.into_string() {
                // Like etcd, an empty variable counts as not set.
                Ok(value) if value.is_empty() => {}
                Ok(value) => self.add_variable(name, variable, value),
                Err(_) => self.errors.push(Error::usage(format!("the value of {variable} is not UTF-8"))),
            }
        }

        if !unknown.is_empty() {
            self.warnings.push(format!("ignoring unknown environment variables: {}", unknown.join(", ")));
        }
    }

    /// Adds a setting from the environment, unless a source with higher precedence has set it.
    fn add_variable(&mut self, name: String, variable: String, value: String) {
        match self.settings.get(&name) {
            None => {
                self.settings.insert(name, RawSetting { value, origin: variable, location: None });
            }
            // As in etcd, a flag together with its `ETCD_*` variable is an error.
            Some(flag) if flag.origin.starts_with('-') && variable.starts_with(ETCD_PREFIX) => {
                self.errors.push(Error::check(format!(
                    "conflicting environment variable {variable} is shadowed by the flag {}; remove \
                     one of the two",
                    flag.origin
                )));
            }
            Some(overriding) => {
                self.warnings.push(format!("{variable} is not used: {} takes precedence", overriding.origin));
            }
        }
    }

    /// Strips surrounding quotes and whitespace from all values, and reports invalid values.
    fn normalize_values(&mut self, known: &BTreeMap<String, Kind>) {
        let Sources { settings, warnings, errors, .. } = self;
        // A value of only quotes or whitespace counts as not set. An empty value is kept.
        settings.retain(|_, setting| {
            let is_only_padding = !setting.value.is_empty() && normalize::unquote(&setting.value).is_empty();
            !is_only_padding
        });

        for (flag, setting) in settings {
            // Flags that only etcd implements are unquoted, but not validated.
            let is_foreign = known.contains_key(flag) && foreign::names().any(|(name, _)| name == flag);
            if is_foreign {
                setting.value = normalize::unquote(&setting.value).to_owned();
                continue;
            }

            let kind = known.get(flag).copied().unwrap_or(Kind::Value);
            if let Err(error) = normalize::normalize_value(flag, kind, setting, warnings) {
                errors.push(error);
            }
        }
    }

    /// Handles the flags that only etcd implements. Each one is ignored with a warning, rejected
    /// with an error, or renamed to its current name.
    fn handle_foreign_flags(&mut self) {
        let foreign: Vec<&str> =
            foreign::names().map(|(name, _)| name).filter(|name| self.settings.contains_key(*name)).collect();
        for name in foreign {
            let Some(setting) = self.settings.remove(name) else { continue };
            let RawSetting { value, origin, .. } = &setting;
            match foreign::handling(name, value) {
                None => {}
                Some(Handling::Ignored(note)) => {
                    self.warnings
                        .push(setting.with_location(format!("{origin} is accepted but not used: {note}")));
                }
                Some(Handling::Refused(reason)) => {
                    let text = setting.with_location(format!("cannot honour {origin}={value:?}: {reason}"));
                    self.errors.push(Error::check(text));
                }
                Some(Handling::Renamed(new)) => self.insert_renamed(new, setting),
                Some(Handling::FeatureGates) => match foreign::check_feature_gates(value) {
                    Ok(notes) => self.warnings.extend(notes),
                    Err(reason) => self.errors.push(setting.invalid_value_error(&reason)),
                },
            }
        }
    }

    /// Stores a setting that was given under an old name as `new`, unless `new` is set as well.
    fn insert_renamed(&mut self, new: &str, setting: RawSetting) {
        if let Some(newer) = self.settings.get(new) {
            let text = format!("{} is not used: {} takes precedence", setting.origin, newer.origin);
            self.warnings.push(setting.with_location(text));
        } else {
            // Only a setting from a file has a location, and keys in files have no dashes.
            let dashes = if setting.location.is_some() { "" } else { "--" };
            self.warnings
                .push(setting.with_location(format!("{} is the old name of {dashes}{new}", setting.origin)));
            self.settings.insert(new.to_owned(), setting);
        }
    }
}

/// Returns the path of the configuration file. The command line overrides the environment.
fn config_file_path(pairs: &[Pair], variables: &[(String, OsString)]) -> Option<String> {
    let flag = pairs.iter().rev().find(|(name, _)| name == CONFIG_FILE).map(|(_, value)| value.clone());
    let from_variable = |(variable, value): &(String, OsString)| {
        (setting_name(variable)? == CONFIG_FILE).then(|| value.to_string_lossy().into_owned())
    };

    let non_empty = |path: String| Some(normalize::unquote(&path).to_owned()).filter(|path| !path.is_empty());
    flag.and_then(non_empty).or_else(|| variables.iter().filter_map(from_variable).find_map(non_empty))
}

/// Returns the settings that are ignored because a configuration file is used, with their names.
fn overridden_by_file(
    known: &BTreeMap<String, Kind>,
    pairs: &[Pair],
    variables: &[(String, OsString)],
) -> Vec<(String, RawSetting)> {
    // If a flag is repeated, the last value counts.
    let mut seen = BTreeSet::new();
    let mut flags: Vec<_> = pairs.iter().rev().filter(|(name, _)| seen.insert(name)).collect();
    flags.reverse();

    let flags = flags.into_iter().map(|(name, value)| (name.clone(), value.clone(), format!("--{name}")));
    let variables =
        variables.iter().filter(|(_, value)| !value.is_empty()).filter_map(|(variable, value)| {
            Some((setting_name(variable)?, value.to_string_lossy().into_owned(), variable.clone()))
        });

    let is_overridden = |name: &str| {
        known.contains_key(name)
            && name != CONFIG_FILE
            && !FLAGS_BESIDE_FILE.contains(&name)
            && !INFO_FLAGS.contains(&name)
    };
    let overridden = flags.chain(variables).filter(|(name, ..)| is_overridden(name));
    overridden.map(|(name, value, origin)| (name, RawSetting { value, origin, location: None })).collect()
}

fn read_text(path: &str, files: Files<'_>) -> Result<String, String> {
    let bytes = files(Path::new(path)).map_err(|error| error.to_string())?;
    if bytes.len() > file::BYTES_MAX {
        return Err(format!(
            "the file has {} bytes, which exceeds the limit of {}",
            bytes.len(),
            file::BYTES_MAX
        ));
    }
    tenure_units::encoding::decode_text(bytes)
}

fn known_flags() -> BTreeMap<String, Kind> {
    let native = flags::names().into_iter();
    let foreign = foreign::names().map(|(name, kind)| (name.to_owned(), kind));
    let informational = INFO_FLAGS.map(|name| (name.to_owned(), Kind::Boolean));
    native.chain(foreign).chain(informational).collect()
}

fn utf8_arguments(arguments: impl IntoIterator<Item = OsString>) -> Result<Vec<String>, Error> {
    let utf8 = |argument: OsString| {
        argument.into_string().map_err(|raw| Error::usage(format!("the argument {raw:?} is not UTF-8")))
    };
    arguments.into_iter().map(utf8).collect()
}

/// Sorts the environment variables in order of precedence: `TENURE_*` first, then by name.
fn sorted_variables(environment: impl IntoIterator<Item = (OsString, OsString)>) -> Vec<(String, OsString)> {
    let named = |(name, value): (OsString, OsString)| Some((name.into_string().ok()?, value));
    let mut variables: Vec<_> = environment.into_iter().filter_map(named).collect();
    variables.sort_by_key(|(name, _)| (!name.starts_with(TENURE_PREFIX), name.clone()));
    variables
}

/// Returns the setting that a variable names, for example `data-dir` for `ETCD_DATA_DIR`.
fn setting_name(variable: &str) -> Option<String> {
    let rest = variable.strip_prefix(TENURE_PREFIX).or_else(|| variable.strip_prefix(ETCD_PREFIX))?;
    let is_upper_snake_case = !rest.bytes().any(|byte| byte.is_ascii_lowercase() || byte == b'-');
    Some(if is_upper_snake_case { rest.to_ascii_lowercase().replace('_', "-") } else { rest.to_owned() })
}

fn convert_syntax_error(error: SyntaxError) -> Error {
    Error::usage(match error {
        SyntaxError::UnknownFlag(name) => match flags::suggest_flag(&name) {
            Some(similar) => format!("flag provided but not defined: --{name}; did you mean {similar}?"),
            None => format!("flag provided but not defined: --{name}"),
        },
        SyntaxError::MissingValue(name) => format!("flag needs an argument: --{name}"),
        SyntaxError::BadSyntax(argument) => format!("bad flag syntax: {argument:?}"),
        SyntaxError::UnexpectedArgument(word, Some(boolean)) => {
            format!("{word:?} is not a valid flag; to set a boolean, use --{boolean}={word}")
        }
        // The image passes its command to the server.
        SyntaxError::UnexpectedArgument(word, None) => match word.rsplit('/').next() {
            Some("etcd" | "tenured") => {
                format!(
                    "remove {word:?} from the command: the server is already being started, and takes only flags"
                )
            }
            Some("tenure" | "etcdctl" | "lock" | "elect" | "register") => format!(
                "{word:?} belongs to a client, but this is the server; use 'docker exec CONTAINER tenure ...' or \
                 'docker run --entrypoint tenure IMAGE ...'"
            ),
            _ => format!("{word:?} is not a valid flag; the subcommands are 'config check' and 'container'"),
        },
    })
}
