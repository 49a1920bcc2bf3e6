//! The subcommand `secure`, which generates a CA, certificates and configuration files for a
//! cluster that uses mTLS and authentication from its first start.
//!
//! ```text
//! backups    keeps the settings of a bundle's backups
//! bundle     adds backups, monitoring and an install script
//! ca         loads or generates the CA, and signs
//! data_dir   chooses the data directory for new configuration files
//! earlier    recalls the options of a bundle from its files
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
mod lines;
mod prometheus;
mod renewal;
mod rotation;
mod verify;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use clap::Args;
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyUsagePurpose};

use crate::failure::Failure;
use crate::output::{print_line, warn};
use bundle::{BACKUP_USER, Bundle, BundleArgs};
use ca::Ca;
use files::{KeyFiles, PendingFiles};
use renewal::Renewed;
use rotation::Step;
use verify::Subject;

const EXAMPLES: &str = "\
Writes a CA, a directory for each host with its certificate and configuration file, and a client
certificate for the administrator, root. The common name of a client certificate is its user name.

Rerunning the command adds missing files, and renews the certificates that expire within 30 days or
the last tenth of their lifetime. To renew one earlier, remove it and its key, and repeat the command
that created it, with its --names or --users. Servers reload the files without a restart. To use your
own CA, first put its ca.crt and ca.key into the output directory. Nothing is written unless all new
and existing certificates verify against the CA.

With --bundle, each directory also has a script that sets up its host, with hourly backups. To add
or replace a host, rerun the command with all current members; it updates their lists. To rotate to
a CA of your own, put it into .next-ca.crt and .next-ca.key before --rotate-ca trust.

Examples:
  tenure secure --hosts 10.0.0.1,10.0.0.2,10.0.0.3 --bundle --backup-to s3:backups --rclone-config rclone.conf
  tenure secure --hosts 10.0.0.1,10.0.0.2,10.0.0.3
  tenure secure --hosts a=db1.example:2379,b=db2.example:2379,c=db3.example:2379 --users patroni,deploy
  tenure secure --users backup
  tenure secure                     # renew what is due
  tenure secure --rotate-ca trust";

const CLIENT_PORT: u16 = 2379;
/// Common name of the members' certificates. Members accept no other one from each other, because a
/// client's certificate comes from the same CA.
const MEMBER_COMMON_NAME: &str = "tenure-member";
const INSTALLED_IN_DEFAULT: &str = "/etc/tenure";
const DAYS_DEFAULT: u32 = 1825;
const ROOT: &str = "root";
const CONFIG_FILE: &str = "tenured.yml";
/// Names that are added to a member's certificate if the CA's name constraints permit, in the order
/// in which they are tried.
const LOOPBACK_NAMES: [&[&str]; 4] = [&["localhost", "127.0.0.1"], &["127.0.0.1"], &["localhost"], &[]];

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct Secure {
    /// Advertised host names or addresses of all members; the peer port is PORT plus 1
    #[arg(long, value_name = "[NAME=]HOST[:PORT],...", value_delimiter = ',', value_parser = parse_host)]
    hosts: Vec<Host>,
    /// Additional names for every member's certificate, such as that of a load balancer
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    names: Vec<String>,
    /// Users to create client certificates for, in addition to root
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', value_parser = parse_user_name)]
    users: Vec<String>,
    /// Output directory
    #[arg(long, value_name = "DIR", default_value = "tenure-secure")]
    out: PathBuf,
    /// Directory in which a member's files will be installed on its host [default: /etc/tenure]
    #[arg(long, value_name = "DIR")]
    installed_in: Option<PathBuf>,
    /// Data directory on each host [default: that of earlier runs in the output directory, or
    /// /var/lib/tenure/data]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Lifetime of the certificates, in days; renewals and a bundle keep the earlier one [default: 1825]
    #[arg(long, value_name = "DAYS", value_parser = clap::value_parser!(u32).range(1..=i64::from(ca::VALIDITY_DAYS)))]
    days: Option<u32>,
    /// The lifetime of a bundle's earlier certificates.
    #[arg(skip)]
    earlier_days: Option<u32>,
    #[command(flatten)]
    bundle: BundleArgs,
}

#[derive(Clone, Debug, PartialEq)]
struct Host {
    name: String,
    address: String,
    port: u16,
}

impl Host {
    fn client_url(&self, address: &str) -> String {
        format!("https://{}", with_port(address, self.port))
    }

    fn peer_url(&self, address: &str) -> String {
        format!("https://{}", with_port(address, self.port + 1))
    }

    fn metrics_address(&self, address: &str) -> String {
        with_port(address, self.port + 2)
    }

    /// Returns the address on which the member listens.
    fn wildcard(&self) -> &'static str {
        if self.address.contains(':') { "::" } else { "0.0.0.0" }
    }
}

fn with_port(address: &str, port: u16) -> String {
    let is_ipv6 = address.contains(':');
    if is_ipv6 { format!("[{address}]:{port}") } else { format!("{address}:{port}") }
}

/// Returns a JSON string, which is also a valid YAML scalar.
fn quote_yaml(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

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
        if !bundle::is_bundle(&self.out) {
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

    fn installed_in(&self) -> &Path {
        self.installed_in.as_deref().unwrap_or(Path::new(INSTALLED_IN_DEFAULT))
    }

    /// Returns the lifetime of new certificates.
    fn days(&self) -> u32 {
        self.days.or(self.earlier_days).unwrap_or(DAYS_DEFAULT)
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

        match (files::read(&path)?, bundle) {
            (None, None) => pending.add(path, generated),
            (None, Some(bundle)) => pending.add(path, &bundle.update_config(host, generated, true)),
            (Some(existing), None) if existing.contains(&peer_url) => {}
            (Some(existing), Some(bundle)) if existing.contains(&peer_url) => {
                pending.add(path, &bundle.update_config(host, &existing, false));
            }
            (Some(_), _) => {
                return Err(Failure::failed(format!(
                    "{} was generated for a peer URL other than {peer_url}; edit it, or remove it to regenerate it",
                    path.display()
                )));
            }
        }
        Ok(())
    }

    /// Returns the value of `initial-cluster` as a YAML scalar.
    fn initial_cluster(&self) -> String {
        let members = self.hosts.iter().map(|host| format!("{}={}", host.name, host.peer_url(&host.address)));
        quote_yaml(&members.collect::<Vec<_>>().join(","))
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
        let is_bundle = bundle::is_bundle(&self.out);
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

/// Returns the parameters of a certificate for the subject's hosts and the `loopback` names. Every
/// certificate can authenticate a client; that of a member, which has hosts, also a server.
fn certificate_parameters(subject: &Subject, loopback: &[&str]) -> Result<CertificateParams, Failure> {
    let mut names: BTreeSet<String> = subject.hosts.iter().cloned().collect();
    names.extend(loopback.iter().map(|name| (*name).to_owned()));

    let mut parameters = CertificateParams::new(Vec::from_iter(names)).map_err(ca::generation_failure)?;
    parameters.distinguished_name.push(DnType::CommonName, &subject.common_name);
    parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    if !subject.hosts.is_empty() {
        parameters.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    parameters.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
    Ok(parameters)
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

/// Splits `HOST[:PORT]` into the host, without brackets, and the port, by default [`CLIENT_PORT`].
fn parse_address(text: &str) -> Result<(String, u16), String> {
    // Try a bare IP address first, because the colons of IPv6 do not introduce a port.
    if let Ok(ip) = text.parse::<IpAddr>() {
        return Ok((ip.to_string(), CLIENT_PORT));
    }
    let Some((host, port)) = text.rsplit_once(':') else { return Ok((text.to_owned(), CLIENT_PORT)) };

    match port.parse::<u16>() {
        Ok(port) if (1..u16::MAX).contains(&port) => Ok((host.trim_matches(['[', ']']).to_owned(), port)),
        _ => Err("the port must be between 1 and 65534; the next port is used for peers".to_owned()),
    }
}

/// Parses `[NAME=]HOST[:PORT]`. The name defaults to the host.
fn parse_host(text: &str) -> Result<Host, String> {
    let (name, rest) = match text.split_once('=') {
        Some((name, rest)) => (Some(name), rest),
        None => (None, text),
    };
    let (address, port) = parse_address(rest)?;

    let is_name = |text: &str| {
        !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
    };
    if !is_name(&address) && address.parse::<IpAddr>().is_err() {
        return Err("expected NAME, ADDRESS or NAME=HOST:PORT".to_owned());
    }

    let name = name.unwrap_or(&address).to_owned();
    // The name is also used as a directory name.
    if name.starts_with('.')
        || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._:".contains(&byte))
    {
        return Err("a member's name may contain only letters, digits, `-`, `_` and `.`".to_owned());
    }
    Ok(Host { name, address, port })
}

/// Validates a user name, which also becomes the file name of the user's certificate.
fn parse_user_name(name: &str) -> Result<String, String> {
    match name {
        "" => Err("the name is empty".to_owned()),
        "ca" | MEMBER_COMMON_NAME => Err("this name is reserved for the cluster's certificates".to_owned()),
        name if name.contains('/') || name.starts_with('.') => {
            Err("the name must not contain / or start with a dot".to_owned())
        }
        name => Ok(name.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_parser_accepts_all_forms() {
        let new_host =
            |name: &str, address: &str, port| Host { name: name.into(), address: address.into(), port };
        for (text, expected) in [
            ("10.0.0.1", new_host("10.0.0.1", "10.0.0.1", 2379)),
            ("a=db1.example:4001", new_host("a", "db1.example", 4001)),
            ("b=[::1]:4001", new_host("b", "::1", 4001)),
            ("fd00::1", new_host("fd00::1", "fd00::1", 2379)),
        ] {
            assert_eq!(parse_host(text), Ok(expected));
        }

        for invalid in ["", "a=", "a b", "../x=h", "h:65535", "h:x", "https://h:1"] {
            assert!(parse_host(invalid).is_err(), "{invalid}");
        }
    }
}
