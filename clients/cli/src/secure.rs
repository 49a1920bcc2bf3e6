//! The subcommand `secure`, which generates a CA, certificates and configuration files for a
//! cluster that uses mTLS and authentication from its first start.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{ErrorKind, Write};
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use clap::Args;
use rand::random;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use time::{Duration, OffsetDateTime};

use crate::failure::Failure;
use crate::output::print_line;

const EXAMPLES: &str = "\
Writes a CA, a directory for each host with its certificate and configuration file, and a client
certificate for the administrator, root. The common name of a client certificate is its user name.

Existing files are kept, so rerunning the command adds only missing ones. To renew a certificate,
first remove it and its key; servers reload the files without a restart. To use your own CA, first
put its ca.crt and ca.key into the output directory.

Examples:
  tenure secure --hosts 10.0.0.1,10.0.0.2,10.0.0.3
  tenure secure --hosts a=db1.example:2379,b=db2.example:2379,c=db3.example:2379 --users patroni,deploy
  tenure secure --users backup";

const CLIENT_PORT: u16 = 2379;
/// Common name of the members' certificates. Members accept no other one from each other, because a
/// client's certificate comes from the same CA.
const MEMBER_COMMON_NAME: &str = "tenure-member";
const ROOT: &str = "root";
/// Lifetime of the CA, in days. No certificate may outlive it.
const CA_VALIDITY_DAYS: u32 = 7300;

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
    /// Directory in which a member's files will be installed on its host
    #[arg(long, value_name = "DIR", default_value = "/etc/tenure")]
    installed_in: PathBuf,
    /// Data directory on each host
    #[arg(long, value_name = "DIR", default_value = "/var/lib/tenure")]
    data_dir: PathBuf,
    /// Lifetime of the certificates, in days
    #[arg(long, value_name = "DAYS", default_value_t = 1825, value_parser = clap::value_parser!(u32).range(1..=i64::from(CA_VALIDITY_DAYS)))]
    days: u32,
}

#[derive(Clone, Debug, PartialEq)]
struct Host {
    name: String,
    address: String,
    port: u16,
}

impl Host {
    fn client_url(&self, address: &str) -> String {
        https_url(address, self.port)
    }

    fn peer_url(&self, address: &str) -> String {
        https_url(address, self.port + 1)
    }
}

fn https_url(address: &str, port: u16) -> String {
    let is_ipv6 = address.contains(':');
    if is_ipv6 { format!("https://[{address}]:{port}") } else { format!("https://{address}:{port}") }
}

impl Secure {
    pub fn run(self) -> Result<(), Failure> {
        if self.hosts.is_empty() && self.users.is_empty() {
            return Err(Failure::failed("nothing to generate: pass --hosts or --users"));
        }
        for (position, host) in self.hosts.iter().enumerate() {
            if self.hosts[..position].iter().any(|other| other.name == host.name) {
                return Err(Failure::failed(format!(
                    "--hosts lists {} twice; use distinct names: a={0},b={0}",
                    host.name
                )));
            }
        }

        create_private_dir(&self.out)?;
        let ca = self.load_or_create_ca()?;
        // If an earlier run has set up any of the hosts, the new ones join that cluster.
        let joins_existing = self.hosts.iter().any(|host| self.out.join(&host.name).exists());
        for host in &self.hosts {
            self.write_member_files(host, &ca, joins_existing)?;
        }

        for name in [ROOT].into_iter().chain(self.users.iter().map(String::as_str)) {
            let parameters = CertificateParams::default();
            self.write_key_pair(
                &self.out.join(name),
                name,
                parameters,
                &[ExtendedKeyUsagePurpose::ClientAuth],
                &ca,
            )?;
        }

        self.print_instructions()
    }

    /// Loads the CA from the output directory, or creates it.
    fn load_or_create_ca(&self) -> Result<Issuer<'static, KeyPair>, Failure> {
        let certificate = self.out.join("ca.crt");
        let key = self.out.join("ca.key");
        if certificate.exists() || key.exists() {
            let invalid_file = |path: &Path, error: &dyn std::fmt::Display| {
                Failure::failed(format!("invalid CA file {}: {error}", path.display()))
            };
            let text = |path: &Path| fs::read_to_string(path).map_err(|error| invalid_file(path, &error));
            let key_pair = KeyPair::from_pem(&text(&key)?).map_err(|error| invalid_file(&key, &error))?;
            return Issuer::from_ca_cert_pem(&text(&certificate)?, key_pair)
                .map_err(|error| invalid_file(&certificate, &error));
        }

        let mut parameters = CertificateParams::default();
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let name = format!("Tenure authority {:08x}", random::<u32>());
        parameters.distinguished_name.push(DnType::CommonName, name);
        (parameters.not_before, parameters.not_after) = validity_period(CA_VALIDITY_DAYS);

        let key_pair = KeyPair::generate().map_err(generation_failure)?;
        let signed = parameters.self_signed(&key_pair).map_err(generation_failure)?;
        write_if_absent(&key, &key_pair.serialize_pem(), 0o600)?;
        write_if_absent(&certificate, &signed.pem(), 0o644)?;
        Ok(Issuer::new(parameters, key_pair))
    }

    /// Writes a member's key pair, a copy of the CA certificate and its configuration file.
    fn write_member_files(
        &self,
        host: &Host,
        ca: &Issuer<'_, KeyPair>,
        joins_existing: bool,
    ) -> Result<(), Failure> {
        let directory = self.out.join(&host.name);
        let is_new = create_private_dir(&directory)?;

        let mut names = vec![host.address.clone(), "localhost".to_owned(), "127.0.0.1".to_owned()];
        names.extend(self.names.iter().cloned());
        names.sort();
        names.dedup();
        let parameters = CertificateParams::new(names).map_err(generation_failure)?;
        let usages = [ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        self.write_key_pair(&directory.join("server"), MEMBER_COMMON_NAME, parameters, &usages, ca)?;

        let ca_certificate = fs::read_to_string(self.out.join("ca.crt")).map_err(Failure::failed)?;
        write_if_absent(&directory.join("ca.crt"), &ca_certificate, 0o644)?;
        write_if_absent(
            &directory.join("tenured.yml"),
            &self.render_config(host, is_new && joins_existing),
            0o644,
        )
    }

    /// Returns the contents of a member's `tenured.yml`.
    fn render_config(&self, host: &Host, joins_existing: bool) -> String {
        // A JSON string is also a valid YAML scalar.
        let quoted = |text: &str| serde_json::Value::from(text).to_string();
        let file = |name: &str| quoted(&self.installed_in.join(name).to_string_lossy());
        let members: Vec<String> =
            self.hosts.iter().map(|host| format!("{}={}", host.name, host.peer_url(&host.address))).collect();
        let wildcard = if host.address.contains(':') { "::" } else { "0.0.0.0" };

        let mut lines = vec![
            format!("name: {}", quoted(&host.name)),
            format!("data-dir: {}", quoted(&self.data_dir.to_string_lossy())),
            format!("listen-client-urls: {}", quoted(&host.client_url(wildcard))),
            format!("advertise-client-urls: {}", quoted(&host.client_url(&host.address))),
            format!("listen-peer-urls: {}", quoted(&host.peer_url(wildcard))),
            format!("initial-advertise-peer-urls: {}", quoted(&host.peer_url(&host.address))),
            format!("initial-cluster: {}", quoted(&members.join(","))),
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

    /// Writes `STEM.crt` and `STEM.key`, unless they exist.
    fn write_key_pair(
        &self,
        stem: &Path,
        name: &str,
        mut parameters: CertificateParams,
        usages: &[ExtendedKeyUsagePurpose],
        ca: &Issuer<'_, KeyPair>,
    ) -> Result<(), Failure> {
        // `with_extension` would truncate a name that contains a dot.
        let path_with = |kind: &str| PathBuf::from(format!("{}.{kind}", stem.display()));
        let certificate = path_with("crt");
        let key = path_with("key");
        match (certificate.exists(), key.exists()) {
            (true, true) => return Ok(()),
            (false, false) => {}
            _ => {
                let text = format!(
                    "only one of {0}.crt and {0}.key exists; remove it to regenerate both",
                    stem.display()
                );
                return Err(Failure::failed(text));
            }
        }

        parameters.distinguished_name.push(DnType::CommonName, name);
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        parameters.extended_key_usages = usages.to_vec();
        parameters.use_authority_key_identifier_extension = true;
        (parameters.not_before, parameters.not_after) = validity_period(self.days);

        let key_pair = KeyPair::generate().map_err(generation_failure)?;
        let signed = parameters.signed_by(&key_pair, ca).map_err(generation_failure)?;
        write_if_absent(&key, &key_pair.serialize_pem(), 0o600)?;
        write_if_absent(&certificate, &signed.pem(), 0o644)
    }

    fn print_instructions(&self) -> Result<(), Failure> {
        let out = self.out.display();
        for name in &self.users {
            print_line(&format!(
                "{out}/{name}.crt and .key authenticate clients as {name}; `tenure user add {name} \
                 --no-password` adds the user"
            ))?;
        }

        let Some(first) = self.hosts.first() else { return Ok(()) };
        let installed = self.installed_in.display();
        print_line("Copy each directory to its host and start the members:")?;
        for host in &self.hosts {
            print_line(&format!("  {out}/{}/ -> {}:{installed}/", host.name, host.address))?;
        }
        print_line(&format!("  tenured --config-file {installed}/tenured.yml\n"))?;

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

/// Parses `[NAME=]HOST[:PORT]`. The name defaults to the host.
fn parse_host(text: &str) -> Result<Host, String> {
    let (name, rest) = text.split_once('=').map_or((None, text), |(name, rest)| (Some(name), rest));
    // Try a bare IP address first, because the colons of IPv6 do not introduce a port.
    let (address, port) = match rest.parse::<IpAddr>() {
        Ok(address) => (address.to_string(), None),
        Err(_) => match rest.rsplit_once(':') {
            Some((address, port)) => (address.trim_matches(['[', ']']).to_owned(), Some(port)),
            None => (rest.to_owned(), None),
        },
    };

    let port = port.map_or(Ok(CLIENT_PORT), str::parse).ok().filter(|port| (1..u16::MAX).contains(port));
    let port = port.ok_or("the port must be between 1 and 65534; the next port is used for peers")?;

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

/// Returns a certificate's validity period. It starts a day ago to tolerate clock skew.
fn validity_period(days: u32) -> (OffsetDateTime, OffsetDateTime) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let now = i64::try_from(now).ok().and_then(|now| OffsetDateTime::from_unix_timestamp(now).ok());
    let now = now.unwrap_or(OffsetDateTime::UNIX_EPOCH);
    (now - Duration::days(1), now + Duration::days(i64::from(days)))
}

fn generation_failure(error: rcgen::Error) -> Failure {
    Failure::failed(format!("cannot generate a certificate: {error}"))
}

/// Creates a directory that only its owner may read. Returns false if it exists.
fn create_private_dir(path: &Path) -> Result<bool, Failure> {
    match DirBuilder::new().mode(0o700).create(path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::AlreadyExists && path.is_dir() => Ok(false),
        Err(error) => Err(Failure::failed(format!("cannot create {}: {error}", path.display()))),
    }
}

/// Creates a file with this content and mode. An existing file is left unchanged.
fn write_if_absent(path: &Path, text: &str, mode: u32) -> Result<(), Failure> {
    let failed = |error: std::io::Error| Failure::failed(format!("cannot write {}: {error}", path.display()));
    match OpenOptions::new().write(true).create_new(true).mode(mode).open(path) {
        Ok(mut file) => file.write_all(text.as_bytes()).map_err(failed),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(failed(error)),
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
