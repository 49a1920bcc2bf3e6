//! The defaults of `tenured container`, which is the entry point of the image.
//!
//! They are not environment variables of the image, because those would conflict with a user's flags,
//! be ignored beside a configuration file, and also apply to the chart's pods.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::Path;

use tenure_data::data_dir::IDENTITY;

use super::sources::RawSetting;
use super::{Error, Files, volumes};

pub(super) const SUBCOMMAND: &str = "container";

/// A directory in the image's volume.
const DATA_DIR: &str = "/var/lib/tenure/data";

const CHOICES: &str = "a new server would give its whole network full access; set TENURE_ROOT_PASSWORD or \
    TENURE_ROOT_PASSWORD_FILE to enable authentication, --trusted-ca-file to require client certificates, \
    --listen-client-urls to choose the addresses, or ALLOW_NONE_AUTHENTICATION=yes to serve everybody";

/// Returns whether the variable of Bitnami's image asks for a server without authentication.
pub(super) fn allows_no_authentication(variables: &[(String, OsString)]) -> bool {
    variables.iter().any(|(variable, value)| {
        variable == "ALLOW_NONE_AUTHENTICATION"
            && ["yes", "true", "1"].iter().any(|yes| value.eq_ignore_ascii_case(yes))
    })
}

/// Adds the image's default for each setting that the user has not given. Fails if a new server would
/// be open to its network, unless the user `has_chosen` in the environment.
pub(super) fn add_defaults(
    settings: &mut BTreeMap<String, RawSetting>,
    has_chosen: bool,
    files: Files<'_>,
    warnings: &mut Vec<String>,
) -> Result<(), Error> {
    let given = |name: &str| Some(settings.get(name)?.value.as_str()).filter(|value| !value.is_empty());
    let is_on = |name: &str| given(name).is_some_and(|value| tenure_units::parse_boolean(value) == Ok(true));
    let listen_url = |prefix: &str, port: u16| {
        let has_tls = given(&format!("{prefix}cert-file")).is_some() || is_on(&format!("{prefix}auto-tls"));
        format!("{}://0.0.0.0:{port}", if has_tls { "https" } else { "http" })
    };

    let listen = given("listen-client-urls").map_or_else(|| listen_url("", 2379), str::to_owned);
    let advertise = listen.replace("//0.0.0.0:", "//localhost:").replace("//[::]:", "//localhost:");
    let mut defaults = vec![("listen-client-urls", listen), ("advertise-client-urls", advertise)];

    // The peer port is opened only for other members.
    if given("initial-advertise-peer-urls").is_some_and(|urls| !is_loopback(urls)) {
        defaults.push(("listen-peer-urls", listen_url("peer-", 2380)));
    }
    if given("auto-compaction-mode").is_none_or(|mode| mode == "periodic") {
        defaults.push(("auto-compaction-retention", "1h".to_owned()));
    }
    if given("data-dir").is_none() && !has_own_directory(given("name").unwrap_or("default")) {
        defaults.push(("data-dir", DATA_DIR.to_owned()));
    }

    let has_chosen =
        has_chosen || ["listen-client-urls", "trusted-ca-file"].iter().any(|name| given(name).is_some());
    let own_directory = format!("{}.etcd", given("name").unwrap_or("default"));
    let data_dir = defaults.iter().find(|(name, _)| *name == "data-dir").map(|(_, path)| path.as_str());
    let data_dir = Path::new(data_dir.or(given("data-dir")).unwrap_or(&own_directory));
    let has_data = data_dir.join(IDENTITY).exists();
    warnings.extend(unused_volumes(data_dir, settings, files).unwrap_or_default());

    defaults.retain(|(name, _)| given(name).is_none());
    for (name, value) in defaults {
        let setting = RawSetting { value, origin: "the image's default".to_owned(), location: None };
        settings.insert(name.to_owned(), setting);
    }
    if has_chosen || has_data { Ok(()) } else { Err(Error::check(CHOICES.to_owned())) }
}

/// Returns warnings about mounts. Arguments and variables also name files that are not settings, such
/// as the configuration file.
fn unused_volumes(
    data_dir: &Path,
    settings: &BTreeMap<String, RawSetting>,
    files: Files<'_>,
) -> io::Result<Vec<String>> {
    let given = std::env::args_os().chain(std::env::vars_os().map(|(_, value)| value));
    let mut values: Vec<String> = given.filter_map(|value| value.into_string().ok()).collect();
    values.extend(settings.values().map(|setting| setting.value.clone()));

    let mounts = files(Path::new("/proc/self/mounts"))?;
    Ok(volumes::warnings(&String::from_utf8_lossy(&mounts), &std::path::absolute(data_dir)?, &values))
}

fn is_loopback(urls: &str) -> bool {
    urls.split(',').all(|url| ["//localhost:", "//127.", "//[::1]:"].iter().any(|host| url.contains(host)))
}

/// Returns whether the user has provided for the usual data directory, `NAME.etcd`, by mounting it or
/// by changing the working directory. Any other directory would leave the data behind.
fn has_own_directory(name: &str) -> bool {
    let has_moved = std::env::current_dir().is_ok_and(|directory| directory != Path::new("/"));
    has_moved || Path::new(&format!("{name}.etcd")).exists()
}
