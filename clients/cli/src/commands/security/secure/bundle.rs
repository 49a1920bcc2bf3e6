//! The files that `tenure secure --bundle` adds, with which one script sets up a host.
//!
//! Operators may edit `tenured.yml` and `backup.env`, so later runs replace only the lines that
//! follow from the arguments.

use std::path::{self, Path, PathBuf};

use clap::Args;

use super::files::{self, KeyFiles, PendingFiles};
use super::rotation::Step;
use super::{Host, ROOT, Secure, earlier, quote_yaml};
use crate::failure::Failure;
use crate::output::{print_line, warn};

/// The user that saves backups. `install --init` creates it.
pub const BACKUP_USER: &str = "backup";
/// Marks an output directory as a bundle, and holds the destination of its backups.
const MARKER_FILE: &str = ".bundle";
const RCLONE_FILE: &str = "rclone.conf";

#[derive(Args)]
pub struct BundleArgs {
    /// Also set up backups and metrics (on PORT plus 2), and write an install script for each host.
    /// Later runs in the output directory keep the hosts and all options
    #[arg(long, requires = "hosts")]
    bundle: bool,
    /// Destination to which each host copies its backups with rclone: REMOTE:PATH, or the absolute
    /// path of a mounted volume
    #[arg(long, value_name = "REMOTE", requires = "bundle", value_parser = parse_destination)]
    backup_to: Option<String>,
    /// Configuration file of rclone that defines the remote; each host gets a copy
    #[arg(long, value_name = "FILE", requires = "bundle")]
    rclone_config: Option<PathBuf>,
    /// Let a bundle's alerts name their services, hosts, elections, locks and jobs. Anyone who reaches
    /// the metrics port can then read those names
    #[arg(long)]
    metrics_protected_names: bool,
    /// Take one step of replacing a bundle's CA; update all hosts and clients after each
    #[arg(long, value_enum, value_name = "STEP")]
    pub rotate_ca: Option<Step>,
}

pub fn is_bundle(out: &Path) -> bool {
    out.join(MARKER_FILE).exists()
}

pub struct Bundle<'a> {
    flags: &'a Secure,
    /// No earlier run has made the output directory a bundle.
    is_new: bool,
    /// Empty if backups stay on the hosts.
    backup_to: String,
    rclone_config: Option<String>,
    has_protected_names: bool,
}

impl Bundle<'_> {
    /// Returns the bundle's settings, or `None` if this run has no bundle to write.
    pub fn load(flags: &Secure) -> Result<Option<Bundle<'_>>, Failure> {
        let args = &flags.bundle;
        let recorded = files::read(&flags.out.join(MARKER_FILE))?;
        let is_new = recorded.is_none();
        let has_bundle = !flags.hosts.is_empty() && (!is_new || args.bundle);
        if (args.rotate_ca.is_some() && (is_new || !has_bundle))
            || (args.metrics_protected_names && !has_bundle)
        {
            return Err(Failure::failed(format!(
                "this option needs a bundle with all its hosts, but {} has none; check --out and --hosts",
                flags.out.display()
            )));
        }
        if !has_bundle {
            return Ok(None);
        }

        // A restore with an incomplete list would leave members out.
        for directory in earlier::host_directories(&flags.out) {
            if !flags.hosts.iter().any(|host| directory.ends_with(&host.name)) {
                return Err(Failure::failed(format!(
                    "--hosts must list all members, but lacks {}; if it has left the cluster, remove {}",
                    directory.file_name().unwrap_or_default().display(),
                    directory.display()
                )));
            }
        }

        let rclone_config = files::read(args.rclone_config.as_ref().unwrap_or(&flags.out.join(RCLONE_FILE)))?;
        if let (Some(path), None) = (&args.rclone_config, &rclone_config) {
            return Err(Failure::failed(format!("--rclone-config {} does not exist", path.display())));
        }
        let backup_to = args.backup_to.clone().or(recorded).unwrap_or_default();
        let has_protected_names = args.metrics_protected_names || earlier::has_protected_names(&flags.out);
        Ok(Some(Bundle { flags, is_new, backup_to, rclone_config, has_protected_names }))
    }

    /// Returns a host's `tenured.yml` with the current members. One that is new to the bundle also
    /// gets a metrics URL, and never founds a cluster.
    pub fn update_config(&self, host: &Host, config: &str, is_generated: bool) -> String {
        let mut config = set_line(config, "initial-cluster:", &format!(" {}", self.flags.initial_cluster()));
        if is_generated || self.is_new {
            config = set_line(&config, "initial-cluster-state:", " wait");
        }
        if !config.contains("listen-metrics-urls:") {
            let url = format!("http://{}", host.metrics_address(host.wildcard()));
            config += &format!("listen-metrics-urls: {}\n", quote_yaml(&url));
        }
        if self.flags.bundle.metrics_protected_names || (is_generated && self.has_protected_names) {
            config = set_line(&config, "metrics-protected-names:", " true");
        }
        config
    }

    /// Adds the files of all hosts and of the administrator. `backup` belongs to [`BACKUP_USER`].
    pub fn prepare(&self, backup: &KeyFiles, pending: &mut PendingFiles) -> Result<(), Failure> {
        let Secure { out, hosts, .. } = self.flags;
        let installed_in = self.flags.installed_in();
        let directories: Vec<PathBuf> = hosts.iter().map(|host| out.join(&host.name)).collect();

        for directory in &directories {
            let path = directory.join("backup.env");
            let mut text = files::read(&path)?.unwrap_or_else(|| "KEEP=48\n".to_owned());
            let ca_file = quote_variable(&installed_in.join("ca.crt").to_string_lossy());
            if text.lines().filter_map(|line| line.strip_prefix("TENURE_CACERT=")).any(|file| file != ca_file)
            {
                return Err(Failure::failed(format!(
                    "{} names another CA file than {ca_file}; pass the --installed-in of the earlier runs",
                    path.display()
                )));
            }

            let mut variables = self.client_variables(installed_in, BACKUP_USER);
            variables.push(("BACKUP_TO", self.backup_to.clone()));
            variables.push(("RCLONE_CONFIG", installed_in.join(RCLONE_FILE).display().to_string()));
            for (name, value) in variables {
                text = set_line(&text, &format!("{name}="), &quote_variable(&value));
            }

            // A destination can contain credentials.
            pending.add_secret(path, &text);
            pending.add_key_files(&directory.join(BACKUP_USER), backup);
            pending.add_script(directory.join("install"), include_str!("install.sh"));
        }
        if let Some(config) = &self.rclone_config {
            for directory in directories.iter().chain([out]) {
                pending.add_secret(directory.join(RCLONE_FILE), config);
            }
        }

        let variables = self.client_variables(&path::absolute(out).map_err(Failure::failed)?, ROOT);
        let exports =
            variables.iter().map(|(name, value)| format!("export {name}={}\n", quote_variable(value)));
        pending.add(out.join("admin.env"), &exports.collect::<String>());

        let targets: Vec<_> =
            hosts.iter().map(|host| quote_yaml(&host.metrics_address(&host.address))).collect();
        let prometheus = include_str!("prometheus.yml").replace("TARGETS", &targets.join(", "));
        pending.add(out.join("prometheus.yml"), &prometheus);
        earlier::record_names(out, &self.flags.names, pending);
        pending.add_secret(out.join(MARKER_FILE), &self.backup_to);
        Ok(())
    }

    /// Returns the environment in which `tenure` acts as `user`, whose files are in `directory`.
    fn client_variables(&self, directory: &Path, user: &str) -> Vec<(&'static str, String)> {
        let endpoints: Vec<_> = self.flags.hosts.iter().map(|host| host.client_url(&host.address)).collect();
        let file = |name: &str| directory.join(name).display().to_string();
        vec![
            ("TENURE_ENDPOINTS", endpoints.join(",")),
            ("TENURE_CACERT", file("ca.crt")),
            ("TENURE_CERT", file(&format!("{user}.crt"))),
            ("TENURE_KEY", file(&format!("{user}.key"))),
        ]
    }

    /// Prints the next steps. `added` are the hosts that had no directory before this run, and
    /// `changed` includes the others whose directory has changed.
    pub fn print_instructions(&self, added: &[&Host], changed: &[&Host]) -> Result<(), Failure> {
        if self.backup_to.is_empty() {
            warn(
                "backups stay on the members' hosts, and are lost with them; --backup-to copies them elsewhere",
            );
        } else if self.rclone_config.is_none() && !self.backup_to.starts_with(['/', ':']) {
            let path = self.flags.installed_in().join(RCLONE_FILE);
            warn(&format!("without --rclone-config, {} must define the remote on each host", path.display()));
        }

        if self.is_new && !self.has_protected_names {
            warn(
                "alerts will not name their services, so a second failure raises no new one; if others may read \
                 those names at the metrics port, add --metrics-protected-names",
            );
        }

        let out = self.flags.out.display();
        let founds = self.is_new && added.len() == self.flags.hosts.len();
        print_line(&format!("To act as the administrator:\n  . {out}/admin.env\n"))?;
        if self.is_new && !founds {
            print_line(&format!(
                "If the cluster runs already, add the user for backups:\n  \
                 tenure user add {BACKUP_USER} --no-password --role root\n"
            ))?;
        }

        print_line(if changed.is_empty() {
            "No host's directory has changed."
        } else {
            "Copy each directory to its host, which needs the package. Then, one host at a time:"
        })?;
        let others = changed.iter().copied().filter(|host| !added.contains(host));
        for (position, host) in added.iter().copied().chain(others).enumerate() {
            let Host { name, address, .. } = host;
            if !founds && position < added.len() {
                let url = host.peer_url(address);
                print_line(&format!(
                    "  here: tenure member add {name} --peer-urls {url}    # or: member replace"
                ))?;
            }
            let flag = if founds && position == 0 { " --init" } else { "" };
            print_line(&format!("  on {address}: sudo {name}/install{flag}"))?;
        }

        print_line(&format!("\nCheck the cluster with `tenure doctor`. {out}/prometheus.yml monitors it."))?;
        print_line(&format!("Keep {out} for later changes, and keep it secret: it gives full access."))
    }
}

/// Replaces the line that starts with `key` and its indented continuations, or else appends one.
fn set_line(text: &str, key: &str, value: &str) -> String {
    let line = format!("{key}{value}");
    let mut lines: Vec<&str> = text.lines().collect();

    let start = lines.iter().position(|line| line.starts_with(key)).unwrap_or(lines.len());
    let continuations = lines.iter().skip(start + 1).take_while(|line| line.starts_with([' ', '-'])).count();
    let end = lines.len().min(start + 1 + continuations);
    lines.splice(start..end, [line.as_str()]);
    lines.join("\n") + "\n"
}

/// Quotes a value, if necessary, so that a shell and systemd's `EnvironmentFile` read it alike.
fn quote_variable(value: &str) -> String {
    if value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/:,._-".contains(&byte)) {
        return value.to_owned();
    }

    let escape = |text: String, special| text.replace(special, &format!("\\{special}"));
    format!("\"{}\"", ['\\', '"', '$', '`'].into_iter().fold(value.to_owned(), escape))
}

fn parse_destination(text: &str) -> Result<String, String> {
    let is_destination = text.starts_with('/') || (text.contains(':') && !text.starts_with('-'));
    if !is_destination || text.contains(char::is_control) {
        return Err("expected REMOTE:PATH or an absolute path".to_owned());
    }
    Ok(text.to_owned())
}
