//! The files that `tenure secure --bundle` adds, with which one script sets up a host.
//!
//! Operators edit these files, so later runs replace only the lines that follow from the arguments.

use std::path::{self, Path};

use super::files::{self, KeyFiles, PendingFiles, ROOT, is_bundle};
use super::flags::Secure;
use super::host::Host;
use super::lines::{quote_yaml, set_setting, set_variable, settings, variable};
use super::{backups, earlier, prometheus};
use crate::failure::Failure;
use crate::output::{print_line, warn};

/// The user that saves backups. `install --init` creates it.
pub const BACKUP_USER: &str = "backup";

pub struct Bundle<'a> {
    flags: &'a Secure,
    /// No earlier run has made the output directory a bundle.
    is_new: bool,
    has_same_members: bool,
    has_protected_names: bool,
}

impl Bundle<'_> {
    /// Returns the bundle's settings, or `None` if this run has no bundle to write.
    pub fn load(flags: &Secure) -> Result<Option<Bundle<'_>>, Failure> {
        let args = &flags.bundle;
        let is_new = !is_bundle(&flags.out);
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
        for directory in files::host_directories(&flags.out) {
            if !flags.hosts.iter().any(|host| directory.ends_with(&host.name)) {
                return Err(Failure::failed(format!(
                    "--hosts must list all members, but lacks {}; if it has left the cluster, remove {}",
                    directory.file_name().unwrap_or_default().display(),
                    directory.display()
                )));
            }
        }

        let has_same_members = earlier::hosts(&flags.out).as_ref() == Some(&flags.hosts);
        let has_protected_names = args.metrics_protected_names || earlier::has_protected_names(&flags.out);
        Ok(Some(Bundle { flags, is_new, has_same_members, has_protected_names }))
    }

    /// Returns a host's `tenured.yml` with the current members. One that is new to the bundle also
    /// gets a metrics URL, and never founds a cluster.
    pub fn update_config(&self, host: &Host, config: &str, is_generated: bool) -> Result<String, String> {
        let mut config = set_setting(config, "initial-cluster", &self.flags.initial_cluster())?;
        if is_generated || self.is_new {
            config = set_setting(&config, "initial-cluster-state", "wait")?;
            if settings(&config)?.iter().all(|pair| pair.key != "listen-metrics-urls") {
                let url = format!("http://{}", host.metrics_address(host.wildcard()));
                config = set_setting(&config, "listen-metrics-urls", &quote_yaml(&url))?;
            }
        }
        if self.flags.bundle.metrics_protected_names || (is_generated && self.has_protected_names) {
            config = set_setting(&config, "metrics-protected-names", "true")?;
        }
        Ok(config)
    }

    /// Adds the files of all hosts and of the administrator. `backup` belongs to [`BACKUP_USER`].
    pub fn prepare(&self, backup: &KeyFiles, pending: &mut PendingFiles) -> Result<(), Failure> {
        let Secure { out, hosts, .. } = self.flags;
        let installed_in = self.flags.installed_in();
        backups::prepare(self.flags, pending)?;

        for directory in hosts.iter().map(|host| out.join(&host.name)) {
            let path = directory.join(backups::ENVIRONMENT_FILE);
            let text = pending.read(&path)?.unwrap_or_default();
            let ca_file = installed_in.join("ca.crt").display().to_string();
            if variable(&text, "TENURE_CACERT").is_some_and(|file| file != ca_file) {
                return Err(Failure::failed(format!(
                    "{} names another CA file than {ca_file}; pass the --installed-in of the earlier runs",
                    path.display()
                )));
            }

            let text = self.set_client_variables(&path, text, "", installed_in, BACKUP_USER);
            pending.add_secret(path, &text);
            pending.add_key_files(&directory.join(BACKUP_USER), backup);
            pending.add_script(directory.join("install"), include_str!("install.sh"));
        }

        let path = out.join("admin.env");
        let text = files::read(&path)?.unwrap_or_default();
        let directory = path::absolute(out).map_err(Failure::failed)?;
        let text = self.set_client_variables(&path, text, "export ", &directory, ROOT);
        pending.edit(path, &text)?;

        earlier::record_names(out, &self.flags.names, pending);
        prometheus::prepare(out, hosts, self.has_same_members, pending)
    }

    /// Returns the `text` of the file at `path` with the variables by which `tenure` acts as `user`,
    /// whose files are in `directory`. Warns of each change that new members do not explain.
    fn set_client_variables(
        &self,
        path: &Path,
        mut text: String,
        prefix: &str,
        directory: &Path,
        user: &str,
    ) -> String {
        let endpoints: Vec<_> = self.flags.hosts.iter().map(|host| host.client_url(&host.address)).collect();
        let file = |name: &str| directory.join(name).display().to_string();

        for (name, value) in [
            ("TENURE_ENDPOINTS", endpoints.join(",")),
            ("TENURE_CACERT", file("ca.crt")),
            ("TENURE_CERT", file(&format!("{user}.crt"))),
            ("TENURE_KEY", file(&format!("{user}.key"))),
        ] {
            let key = format!("{prefix}{name}");
            let is_expected = name == "TENURE_ENDPOINTS" && !self.has_same_members;
            if !is_expected && variable(&text, &key).is_some_and(|former| former != value) {
                warn(&format!("{name} in {} follows from the bundle, and becomes {value}", path.display()));
            }
            text = set_variable(&text, &key, &value);
        }
        text
    }

    /// Prints the next steps. `added` are the hosts that had no directory before this run, and
    /// `changed` includes the others whose directory has changed.
    pub fn print_instructions(&self, added: &[&Host], changed: &[&Host]) -> Result<(), Failure> {
        backups::warn_if_incomplete(&self.flags.out, self.flags.installed_in())?;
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
                 tenure user add {BACKUP_USER} --no-password --role tenure:backup\n"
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
