//! Chooses the data directory for new configuration files. Its default has changed between
//! releases, and a member whose configuration names another directory than before finds no data.

use std::collections::BTreeSet;
use std::path::Path;

use super::earlier;
use super::files::{self, PendingFiles, ROOT};
use crate::failure::Failure;

/// The data directory of the packages and the Helm chart.
const DEFAULT: &str = "/var/lib/tenure/data";
/// The default up to release 0.2.0.
const EARLIER_DEFAULT: &str = "/var/lib/tenure";
/// File in the output directory that keeps its default when all configuration files are removed.
/// Releases up to 0.2.0 did not write it. No host or user name starts with a dot.
const DEFAULT_FILE: &str = ".data-dir";

/// Returns `requested`, or else the directory on which the configuration files in `out` agree, or
/// else the default of `out`. The first run in `out` records that default.
pub fn choose(out: &Path, requested: Option<&Path>, pending: &mut PendingFiles) -> Result<String, Failure> {
    let chosen = requested.map(|dir| dir.to_string_lossy().into_owned()).or_else(|| configured(out));

    let default_file = out.join(DEFAULT_FILE);
    if let Some(recorded) = files::read(&default_file)? {
        return Ok(chosen.unwrap_or_else(|| recorded.trim_end().to_owned()));
    }

    // Every run leaves root's certificate. The CA proves nothing, because users may supply it.
    let had_earlier_run = out.join(format!("{ROOT}.crt")).exists();
    let default = if had_earlier_run { EARLIER_DEFAULT } else { DEFAULT };
    let chosen = chosen.unwrap_or_else(|| default.to_owned());
    pending.add(default_file, &format!("{chosen}\n"));
    Ok(chosen)
}

/// Returns the data directory of the hosts' configuration files, if they name exactly one.
fn configured(out: &Path) -> Option<String> {
    let hosts = files::host_directories(out);
    let mut dirs: BTreeSet<String> =
        hosts.iter().filter_map(|host| earlier::setting(host, &["data-dir"])).collect();
    if dirs.len() == 1 { dirs.pop_first() } else { None }
}
