//! The subcommand `secure`, which generates a CA, certificates and configuration files for a
//! cluster that uses mTLS and authentication from its first start.
//!
//! ```text
//! backups    keeps the settings of a bundle's backups
//! bundle     adds backups, monitoring and an install script
//! ca         loads or generates the CA, and signs
//! data_dir   chooses the data directory for new configuration files
//! earlier    recalls the options of a bundle from its files
//! flags      the options
//! host       a member's name and addresses
//! lines      replaces single settings in a file
//! prometheus keeps the targets of a bundle's Prometheus current
//! renewal    issues existing certificates again
//! rotation   replaces the CA of a bundle
//! verify     checks a certificate as a TLS handshake would
//! files      reads existing files, and writes the new ones once all checks have passed
//! ```

mod backups;
mod bundle;
mod ca;
mod data_dir;
mod earlier;
mod files;
mod flags;
mod host;
mod lines;
mod prometheus;
mod renewal;
mod rotation;
mod verify;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use crate::failure::Failure;
use crate::output::{print_line, warn};
use bundle::{BACKUP_USER, Bundle};
use ca::{Ca, certificate_parameters};
use files::{CONFIG_FILE, KeyFiles, PendingFiles, ROOT};
use flags::MEMBER_COMMON_NAME;
pub use flags::Secure;
use host::Host;
use lines::quote_yaml;
use renewal::Renewed;
use rotation::Step;
use verify::Subject;

/// Names that are added to a member's certificate if the CA's name constraints permit, in the order
/// in which they are tried.
const LOOPBACK_NAMES: [&[&str]; 4] = [&["localhost", "127.0.0.1"], &["127.0.0.1"], &["localhost"], &[]];

impl Secure {
    /// Generates the missing CA, certificates and configuration files, renews what is due, and prints
    /// how to install them. Writes nothing until all new and existing files have been verified.
    pub async fn run(mut self) -> Result<(), Failure> {
        let is_for_users = self.hosts.is_empty() && !self.users.is_empty();
        earlier::check_syntax(&self.out)?;
        self.recall_options()?;
        let bundle = Bundle::load(&self)?;
        self.check_arguments(if bundle.is_some() { 2 } else { 1 })?;
        let mut pending = PendingFiles::default();

        let (ca_files, step) = self.prepare_ca(&mut pending)?;
        let ca = Ca::parse(&self.out, &ca_files)?;
        ca.check_expiry(&self.out)?;
        let renewed = renewal::renew(&self.out, &ca, self.days, step == Some(Step::Issue), &mut pending)?;
        let data_dir = data_dir::choose(&self.out, self.data_dir.as_deref(), &mut pending)?;

        // If an earlier run has set up any of the hosts, the new ones join that cluster.
        let added: Vec<&Host> =
            self.hosts.iter().filter(|host| !self.out.join(&host.name).exists()).collect();
        let joins_existing = added.len() < self.hosts.len();
        for host in &self.hosts {
            let directory = self.out.join(&host.name);
            let hosts = [&host.address].into_iter().chain(&self.names).cloned().collect();
            let subject = Subject { common_name: MEMBER_COMMON_NAME.to_owned(), hosts };

            self.prepare_key_files(&directory.join("server"), &subject, &ca, &mut pending)?;
            if step == Some(Step::Retire) {
                pending.add(directory.join("ca.crt"), &ca_files.certificate);
            } else {
                prepare_trust_file(&directory.join("ca.crt"), &ca, &ca_files.certificate, &mut pending)?;
            }
            let generated = self.render_config(host, &data_dir, joins_existing && added.contains(&host));
            self.prepare_config(host, &generated, bundle.as_ref(), &mut pending)?;
        }

        let mut users: BTreeSet<&str> = self.users.iter().map(String::as_str).chain([ROOT]).collect();
        users.extend(bundle.as_ref().map(|_| BACKUP_USER));
        for name in users {
            let subject = Subject { common_name: name.to_owned(), hosts: Vec::new() };
            let key_files = self.prepare_key_files(&self.out.join(name), &subject, &ca, &mut pending)?;
            if let (Some(bundle), BACKUP_USER) = (&bundle, name) {
                bundle.prepare(&key_files, &mut pending)?;
            }
        }

        if let Some(step) = self.bundle.rotate_ca {
            step.check_members(&self.out, &self.hosts, &pending).await?;
        }
        let changed: Vec<&Host> =
            self.hosts.iter().filter(|host| pending.changes(&self.out.join(&host.name))).collect();
        pending.write()?;

        let (_, requested_end) = ca::validity_period(self.days());
        if ca.not_after.date() < requested_end.date() {
            warn(&format!(
                "the CA expires on {}; the certificates that it signs expire no later than that",
                ca.not_after.date()
            ));
        }
        self.print_users(&renewed)?;
        match &bundle {
            Some(_) if is_for_users && changed.is_empty() => {}
            Some(bundle) => bundle.print_instructions(&added, &changed)?,
            None => self.print_instructions()?,
        }

        let Some(step) = step else { return Ok(()) };
        let users = renewal::stems(&self.out).into_iter().filter_map(|(_, user)| user);
        let users: Vec<String> = users.filter(|user| user != BACKUP_USER).collect();
        print_line(&format!("\n{}", step.advice(&self.out, &users.join(", "))))
    }

    /// Returns the CA's files, after generating them or taking a step of their rotation, and the step
    /// that was reached.
    fn prepare_ca(&self, pending: &mut PendingFiles) -> Result<(KeyFiles, Option<Step>), Failure> {
        let stem = self.out.join("ca");
        let advice = "add the missing file, or remove the existing one to generate a new CA";
        match (KeyFiles::read(&stem, advice)?, self.bundle.rotate_ca) {
            (Some(existing), Some(step)) => {
                step.apply(&self.out, existing, pending).map(|(files, step)| (files, Some(step)))
            }
            (Some(existing), None) => Ok((existing, None)),
            (None, _) => {
                let generated = Ca::generate()?;
                pending.add_key_files(&stem, &generated);
                Ok((generated, None))
            }
        }
    }

    /// Takes the options that were not given from the files of a bundle.
    fn recall_options(&mut self) -> Result<(), Failure> {
        if !files::is_bundle(&self.out) {
            return Ok(());
        }

        if self.hosts.is_empty() {
            self.hosts = earlier::hosts(&self.out).unwrap_or_default();
        }
        if self.hosts.is_empty() && self.users.is_empty() {
            return Err(Failure::failed("the bundle's hosts have changed; pass all members in --hosts"));
        }

        self.installed_in = self.installed_in.take().or_else(|| earlier::installed_in(&self.out));
        let (names, days) = earlier::names_and_days(&self.out).unzip();
        self.earlier_days = days;
        let mut names = names.unwrap_or_else(|| earlier::recorded_names(&self.out));
        if self.names.is_empty() {
            self.names = names;
            return Ok(());
        }

        names.retain(|name| !self.names.contains(name));
        if !names.is_empty() {
            let names = names.join(", ");
            warn(&format!("--names replaces the earlier list, so new certificates will lack {names}"));
        }
        Ok(())
    }

    /// Rejects arguments from which no working cluster can result. Each member also uses the
    /// `extra_ports` after its own.
    fn check_arguments(&self, extra_ports: u16) -> Result<(), Failure> {
        if self.hosts.is_empty() && self.users.is_empty() && !self.out.join("ca.key").exists() {
            return Err(Failure::failed("nothing to generate: pass --hosts or --users"));
        }
        for name in self.hosts.iter().map(|host| &host.address).chain(&self.names) {
            verify::server_name(name).map_err(Failure::failed)?;
        }

        for (position, host) in self.hosts.iter().enumerate() {
            let Host { name, address, port } = host;
            let earlier = &self.hosts[..position];
            let shares_port =
                |other: &&Host| other.address == *address && other.port.abs_diff(*port) <= extra_ports;

            let problem = if earlier.iter().any(|other| other.name == *name) {
                format!("lists {name} twice; use distinct names and ports: a={address}:2379,b={address}:2389")
            } else if let Some(other) = earlier.iter().find(shares_port) {
                format!(
                    "gives {} and {name} the same port; each member uses PORT to PORT plus {extra_ports}",
                    other.name
                )
            } else if port.checked_add(extra_ports).is_none() {
                format!("gives {name} the port {port}; the maximum is {}", u16::MAX - extra_ports)
            } else if address.parse::<IpAddr>().is_ok_and(|address| address.is_unspecified()) {
                format!("lists {address}; use the address at which others reach the member")
            } else {
                continue;
            };
            return Err(Failure::failed(format!("--hosts {problem}")));
        }
        Ok(())
    }

    /// Verifies `STEM.crt` and `STEM.key` if they exist, and otherwise generates them.
    fn prepare_key_files(
        &self,
        stem: &Path,
        subject: &Subject,
        ca: &Ca,
        pending: &mut PendingFiles,
    ) -> Result<KeyFiles, Failure> {
        let Some(existing) = KeyFiles::read_pending(stem, "remove it to regenerate both", pending)? else {
            let issued = self.issue(subject, ca)?;
            pending.add_key_files(stem, &issued);
            return Ok(issued);
        };

        verify::check(&existing, subject, &ca.trusted).map_err(|problem| {
            let stem = stem.display();
            Failure::failed(format!(
                "cannot use {stem}.crt: {problem}; remove it and {stem}.key to regenerate both"
            ))
        })?;
        Ok(existing)
    }

    /// Generates a key and a certificate, and verifies them against each CA of the chain.
    fn issue(&self, subject: &Subject, ca: &Ca) -> Result<KeyFiles, Failure> {
        let is_member = !subject.hosts.is_empty();
        let mut last_problem = String::new();

        // The CA's name constraints may forbid loopback names, so try each set of them in turn.
        let loopback_sets: &[&[&str]] = if is_member { &LOOPBACK_NAMES } else { &[&[]] };
        for loopback in loopback_sets {
            let issued = ca.issue(certificate_parameters(subject, loopback)?, self.days())?;
            match ca.chain.chunks(1).try_for_each(|anchor| verify::check(&issued, subject, anchor)) {
                Ok(()) => return Ok(issued),
                Err(problem) => last_problem = problem,
            }
        }

        let names = if is_member { subject.hosts.join(", ") } else { subject.common_name.clone() };
        Err(Failure::failed(format!(
            "cannot issue a valid certificate for {names}: {last_problem}; use other names or another CA"
        )))
    }

    /// Adds a member's `generated` configuration file, unless one exists, which only a bundle updates.
    /// Fails if the existing file lacks the member's peer URL.
    fn prepare_config(
        &self,
        host: &Host,
        generated: &str,
        bundle: Option<&Bundle<'_>>,
        pending: &mut PendingFiles,
    ) -> Result<(), Failure> {
        let path = self.out.join(&host.name).join(CONFIG_FILE);
        let peer_url = host.peer_url(&host.address);
        let file = path.display().to_string();
        let unusable = |error: String| Failure::failed(format!("{file}: {error}"));

        match (files::read(&path)?, bundle) {
            (None, None) => pending.add(path, generated),
            (None, Some(bundle)) => {
                pending.add(path, &bundle.update_config(host, generated, true).map_err(unusable)?)
            }
            (Some(existing), None) if existing.contains(&peer_url) => {}
            (Some(existing), Some(bundle)) if existing.contains(&peer_url) => {
                pending.add(path, &bundle.update_config(host, &existing, false).map_err(unusable)?);
            }
            (Some(_), _) => {
                return Err(Failure::failed(format!(
                    "{file} was generated for a peer URL other than {peer_url}; edit it, or remove it to regenerate it"
                )));
            }
        }
        Ok(())
    }

    /// Returns the contents of a member's `tenured.yml`.
    fn render_config(&self, host: &Host, data_dir: &str, joins_existing: bool) -> String {
        let file = |name: &str| quote_yaml(&self.installed_in().join(name).to_string_lossy());
        let wildcard = host.wildcard();

        let mut lines = vec![
            format!("name: {}", quote_yaml(&host.name)),
            format!("data-dir: {}", quote_yaml(data_dir)),
            format!("listen-client-urls: {}", quote_yaml(&host.client_url(wildcard))),
            format!("advertise-client-urls: {}", quote_yaml(&host.client_url(&host.address))),
            format!("listen-peer-urls: {}", quote_yaml(&host.peer_url(wildcard))),
            format!("initial-advertise-peer-urls: {}", quote_yaml(&host.peer_url(&host.address))),
            format!("initial-cluster: {}", self.initial_cluster()),
            format!("initial-cluster-state: {}", if joins_existing { "existing" } else { "new" }),
            "initial-auth: root-certificate".to_owned(),
            // Otherwise the history would grow until the quota is used up.
            "auto-compaction-mode: periodic".to_owned(),
            "auto-compaction-retention: 1h".to_owned(),
        ];

        for section in ["client", "peer"] {
            lines.push(format!("{section}-transport-security:"));
            lines.push(format!("  cert-file: {}", file("server.crt")));
            lines.push(format!("  key-file: {}", file("server.key")));
            lines.push(format!("  trusted-ca-file: {}", file("ca.crt")));
            lines.push("  client-cert-auth: true".to_owned());
        }
        // This line belongs to the last section, which is for peers.
        lines.push(format!("  allowed-cn: {MEMBER_COMMON_NAME}"));
        lines.join("\n") + "\n"
    }

    /// Says where each renewed certificate must go, and how to add the named users.
    fn print_users(&self, renewed: &[Renewed]) -> Result<(), Failure> {
        let is_bundle = files::is_bundle(&self.out);
        for Renewed { stem, user, former_end } in renewed {
            let place = match user.as_deref() {
                None | Some(BACKUP_USER) if is_bundle => "`install` puts them in place".to_owned(),
                None => "copy them to that member's host".to_owned(),
                Some(user) => format!("give them to every client that acts as {user}"),
            };
            let stem = stem.display();
            print_line(&format!(
                "renewed {stem}.crt and .key (former expiry {}); {place}",
                former_end.date()
            ))?;
        }
        if renewed.is_empty() && self.hosts.is_empty() && self.users.is_empty() {
            print_line("no certificate is due for renewal")?;
        }

        let out = self.out.display();
        for name in &self.users {
            print_line(&format!(
                "{out}/{name}.crt and .key authenticate clients as {name}; `tenure user add {name} \
                 --no-password` adds the user"
            ))?;
        }
        Ok(())
    }

    fn print_instructions(&self) -> Result<(), Failure> {
        let out = self.out.display();
        let Some(first) = self.hosts.first() else { return Ok(()) };
        let installed = self.installed_in().display();
        print_line("Copy each directory to its host and start the members:")?;
        for host in &self.hosts {
            print_line(&format!("  {out}/{}/ -> {}:{installed}/", host.name, host.address))?;
        }
        print_line(&format!("  tenured --config-file {installed}/{CONFIG_FILE}\n"))?;
        print_line(
            "A member that has data stays in its cluster, with authentication as it was. For a new\n\
             cluster, first move aside the data of any earlier server, such as the package's.\n",
        )?;

        print_line("Then, as the administrator:")?;
        print_line(&format!(
            "  export TENURE_ENDPOINTS={} TENURE_CACERT={out}/ca.crt",
            first.client_url(&first.address)
        ))?;
        print_line(&format!(
            "  export TENURE_CERT={out}/{ROOT}.crt TENURE_KEY={out}/{ROOT}.key\n  tenure whoami\n"
        ))?;
        print_line(&format!("Keep {out}/ca.key secret: it can sign a certificate for any user."))
    }
}

/// Makes a member's `ca.crt` trust the signing CA. A CA that the member trusts is never removed,
/// because running members and clients may depend on it.
fn prepare_trust_file(path: &Path, ca: &Ca, ca_pem: &str, pending: &mut PendingFiles) -> Result<(), Failure> {
    let unusable = |problem: &str| {
        Failure::failed(format!(
            "cannot use {}: {problem}; remove it and rerun the command to replace it with a copy of ca.crt",
            path.display()
        ))
    };
    let existing = files::read(path)?.map(|pem| files::parse_certificates(&pem)).transpose();
    let existing = existing.map_err(|problem| unusable(&problem))?.unwrap_or_default();
    let is_subset = existing.iter().all(|certificate| ca.trusted.contains(certificate));
    let trusts_chain = existing.iter().any(|certificate| ca.chain.contains(certificate));

    // Write the file only if that adds CAs and removes none. Otherwise keep it, provided that it
    // trusts a CA of the signing chain.
    if is_subset {
        if existing.len() < ca.trusted.len() {
            pending.add(path.to_owned(), ca_pem);
        }
    } else if trusts_chain {
        warn(&format!(
            "{} trusts a CA that is not in ca.crt; remove it and rerun the command to replace it with a \
             copy of ca.crt",
            path.display()
        ));
    } else {
        return Err(unusable("it belongs to another CA"));
    }
    Ok(())
}
