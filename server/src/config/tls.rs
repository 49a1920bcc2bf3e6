//! TLS settings of the client port and of the peer port. The files that they name are read when the
//! listeners start (`transport/tls`).

use std::net::IpAddr;
use std::path::PathBuf;

use tenure_data::urls::{Scheme, Url};

use super::flags::TlsFlags;
use super::{Error, ListenUrl};

/// TLS settings of one port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tls {
    /// Prefix of this port's flags, for messages: empty for clients, `peer-` for members.
    pub prefix: &'static str,
    pub identity: Identity,
    /// Pair that this member presents when it calls others, if it is not that of `identity`.
    pub client_key_pair: Option<KeyPair>,
    pub trust: Trust,
    /// Revoked certificates.
    pub crl_file: Option<PathBuf>,
    /// A caller's certificate must be valid for one of these names; empty allows all.
    pub allowed_hostnames: Vec<String>,
    /// A caller's certificate must have one of these common names; empty allows all.
    pub allowed_names: Vec<String>,
    /// Require that a caller's address is one of those in its certificate.
    pub checks_addresses: bool,
    /// The common name of a caller's certificate is its user.
    pub common_name_is_user: bool,
    pub protocol: Protocol,
}

/// PEM files of a certificate with its chain, and of its private key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyPair {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// The certificate of this member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Identity {
    Files(KeyPair),
    /// A self-signed one, which the server creates and keeps in its data directory.
    SelfSigned {
        years: u32,
    },
}

/// The certificates that callers must have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Trust {
    /// No certificate is required.
    Anyone,
    /// One signed by a CA in the system trust store. Only for the members that this one calls.
    System,
    /// One signed by a CA in this file.
    CaFile(PathBuf),
}

/// Versions and ciphers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Protocol {
    pub tls12: bool,
    pub tls13: bool,
    /// Names of the cipher suites to use with TLS 1.2; empty allows all.
    pub cipher_suites: Vec<&'static str>,
}

/// Suites that are available, under Go's names.
const SUITES: &[&str] = &[
    "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
];
/// Suites of TLS 1.3, which are always available and cannot be chosen.
const TLS13_SUITES: &[&str] =
    &["TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256"];
/// Parts of the names of suites that etcd has and that are no longer safe.
const INSECURE_SUITE_PATTERNS: &[&str] = &["_CBC_", "_RC4_", "TLS_RSA_WITH_"];

/// The URLs that decide whether TLS settings take effect.
pub(super) struct Urls<'a> {
    pub client: &'a [ListenUrl],
    pub metrics: &'a [ListenUrl],
    pub peer: &'a [ListenUrl],
    pub advertised_peer: &'a [Url],
}

/// Returns the TLS settings of the client port and of the peer port. Fails if a setting cannot
/// take effect, because the operator would rely on a protection that does not exist.
pub(super) fn parse_tls_flags(
    flags: &TlsFlags,
    urls: &Urls<'_>,
    warnings: &mut Vec<String>,
) -> Result<(Option<Tls>, Option<Tls>), Error> {
    let protocol = parse_protocol(flags, warnings)?;
    let clients = client_tls(flags, &protocol)?;
    let peers = peer_tls(flags, &protocol)?;

    require_certificate("client", urls.client, clients.as_ref())?;
    require_certificate("metrics", urls.metrics, clients.as_ref())?;
    require_certificate("peer", urls.peer, peers.as_ref())?;

    if let Some(tls) = &clients {
        let serves_metrics = urls.metrics.iter().any(|url| is_secure(url.url()));
        check_listeners("client", urls.client, tls, serves_metrics, warnings)?;
    }
    if let Some(tls) = &peers {
        // Behind a proxy that terminates TLS, a member needs its files only to call others.
        let checks_callers = flags.peer_client_cert_auth
            || !tls.allowed_names.is_empty()
            || !tls.allowed_hostnames.is_empty()
            || tls.crl_file.is_some();
        let only_calls = urls.advertised_peer.iter().any(is_secure) && !checks_callers;
        check_listeners("peer", urls.peer, tls, only_calls, warnings)?;
    }
    Ok((clients, peers))
}

/// Returns the TLS settings of the client port, or `None` if it has no certificate. Fails if a flag
/// is set that could not take effect.
fn client_tls(flags: &TlsFlags, protocol: &Protocol) -> Result<Option<Tls>, Error> {
    // Unlike the flags of the peer port, these have no common prefix.
    let prefix = "";
    let key_pair = parse_key_pair(prefix, &flags.cert_file, &flags.key_file)?;
    let identity = select_identity(key_pair, flags.auto_tls, flags.self_signed_cert_validity);
    let trust = select_trust(&flags.trusted_ca_file);
    let (allowed_names, allowed_hostnames) =
        parse_allowed_names("client", &flags.client_cert_allowed_cn, &flags.client_cert_allowed_hostname)?;

    let checks = [
        ("client-cert-auth", flags.client_cert_auth),
        ("trusted-ca-file", optional_path(&flags.trusted_ca_file).is_some()),
        ("client-crl-file", optional_path(&flags.client_crl_file).is_some()),
        ("client-cert-allowed-cn", !allowed_names.is_empty()),
        ("client-cert-allowed-hostname", !allowed_hostnames.is_empty()),
    ];
    refuse_unused_checks(prefix, identity.as_ref(), &trust, &checks)?;

    let Some(identity) = identity else { return Ok(None) };
    Ok(Some(Tls {
        prefix,
        identity,
        client_key_pair: None,
        trust,
        crl_file: optional_path(&flags.client_crl_file),
        allowed_hostnames,
        allowed_names,
        checks_addresses: false,
        common_name_is_user: flags.client_cert_auth,
        protocol: protocol.clone(),
    }))
}

/// Returns the TLS settings of the peer port, or `None` if it has no certificate. Fails if a flag
/// is set that could not take effect.
fn peer_tls(flags: &TlsFlags, protocol: &Protocol) -> Result<Option<Tls>, Error> {
    let client_key_pair =
        parse_key_pair("peer-client-", &flags.peer_client_cert_file, &flags.peer_client_key_file)?;
    let key_pair = parse_key_pair("peer-", &flags.peer_cert_file, &flags.peer_key_file)?;
    let identity = select_identity(key_pair, flags.peer_auto_tls, flags.self_signed_cert_validity);
    let trust = select_trust(&flags.peer_trusted_ca_file);
    let (allowed_names, allowed_hostnames) =
        parse_allowed_names("peer", &flags.peer_cert_allowed_cn, &flags.peer_cert_allowed_hostname)?;

    let checks = [
        ("peer-client-cert-auth", flags.peer_client_cert_auth),
        ("peer-trusted-ca-file", optional_path(&flags.peer_trusted_ca_file).is_some()),
        ("peer-crl-file", optional_path(&flags.peer_crl_file).is_some()),
        ("peer-cert-allowed-cn", !allowed_names.is_empty()),
        ("peer-cert-allowed-hostname", !allowed_hostnames.is_empty()),
    ];
    // Self-signed peer certificates have no CA to verify them against.
    let verifiable = identity.as_ref().filter(|identity| matches!(identity, Identity::Files(_)));
    refuse_unused_checks("peer-", verifiable, &trust, &checks)?;

    let Some(identity) = identity else {
        if client_key_pair.is_some() {
            let text = "--peer-client-cert-file has no effect without --peer-cert-file; set both, or neither";
            return Err(Error::check(text.to_owned()));
        }
        return Ok(None);
    };
    Ok(Some(Tls {
        prefix: "peer-",
        identity,
        client_key_pair,
        trust,
        crl_file: optional_path(&flags.peer_crl_file),
        allowed_hostnames,
        allowed_names,
        common_name_is_user: false,
        checks_addresses: !flags.peer_skip_client_san_verification,
        protocol: protocol.clone(),
    }))
}

/// Returns the allowed common names and host names of a port. At most one list has entries.
fn parse_allowed_names(
    port: &str,
    common_names: &str,
    hostnames: &str,
) -> Result<(Vec<String>, Vec<String>), Error> {
    if !common_names.is_empty() && !hostnames.is_empty() {
        return Err(Error::check(format!(
            "--{port}-cert-allowed-cn and --{port}-cert-allowed-hostname cannot both be given; choose one"
        )));
    }

    // A list such as "," comes from unset variables, and must not allow every name.
    let parse = |kind: &str, text: &str| match split_list(text) {
        names if names.is_empty() && !text.is_empty() => {
            Err(Error::check(format!("--{port}-cert-allowed-{kind} contains no name, got {text:?}")))
        }
        names => Ok(names),
    };
    Ok((parse("cn", common_names)?, parse("hostname", hostnames)?))
}

/// Refuses checks of callers that cannot take effect: a port without a certificate has no TLS, and
/// one without a CA requests no certificates.
fn refuse_unused_checks(
    prefix: &str,
    identity: Option<&Identity>,
    trust: &Trust,
    checks: &[(&str, bool)],
) -> Result<(), Error> {
    let missing = match (identity, trust) {
        (None, _) => "cert-file",
        (_, Trust::Anyone) => "trusted-ca-file",
        _ => return Ok(()),
    };

    let Some((flag, _)) = checks.iter().find(|(_, is_set)| *is_set) else { return Ok(()) };
    Err(Error::check(format!(
        "--{flag} has no effect without --{prefix}{missing}: client certificates are not verified; set \
         --{prefix}{missing}, or remove --{flag}"
    )))
}

fn is_secure(url: &Url) -> bool {
    matches!(url.scheme(), Scheme::Https | Scheme::Unixs)
}

/// Checks that `https` URLs have a certificate.
fn require_certificate(kind: &str, urls: &[ListenUrl], tls: Option<&Tls>) -> Result<(), Error> {
    let prefix = if kind == "peer" { "peer-" } else { "" };
    let Some(url) = urls.iter().map(ListenUrl::url).find(|url| is_secure(url)) else { return Ok(()) };
    if tls.is_some() {
        return Ok(());
    }

    Err(Error::check(format!(
        "TLS key/cert (--{prefix}cert-file, --{prefix}key-file) must be provided for {kind} url \
         {url} with HTTPS scheme"
    )))
}

/// Checks that the listeners at `urls` use `tls`, and warns if they verify callers only weakly.
///
/// A certificate that no listener uses is an error. It causes only a warning if it `has_other_use`
/// or would protect nothing. `kind` is `client` or `peer`, as in `--listen-client-urls`.
fn check_listeners(
    kind: &str,
    urls: &[ListenUrl],
    tls: &Tls,
    has_other_use: bool,
    warnings: &mut Vec<String>,
) -> Result<(), Error> {
    if urls.iter().map(ListenUrl::url).any(is_secure) {
        warn_weak_verification(kind, urls, tls, warnings);
        return Ok(());
    }

    let prefix = tls.prefix;
    let flag = if matches!(tls.identity, Identity::Files(_)) { "cert-file" } else { "auto-tls" };
    let url = urls.first().map(|listener| listener.url().to_string()).unwrap_or_default();
    let text = format!(
        "--{prefix}{flag} and related flags are not used: --listen-{kind}-urls has no https:// URL \
         (found {url})"
    );

    // On loopback, encryption without the verification of callers protects nothing.
    let is_harmless = tls.trust == Trust::Anyone && !urls.iter().map(ListenUrl::url).any(is_exposed_http);
    if !has_other_use && !is_harmless {
        let error = Error::check(format!("{text}; add one, or remove these flags"));
        return Err(error.depending_on(&[&format!("listen-{kind}-urls")]));
    }
    warnings.push(text);
    Ok(())
}

/// Returns true if `url` is plain HTTP on an address other than loopback.
fn is_exposed_http(url: &Url) -> bool {
    let is_loopback =
        url.host() == "localhost" || url.host().parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    url.scheme() == Scheme::Http && !is_loopback
}

/// Warns if callers can avoid the verification of their certificates.
fn warn_weak_verification(kind: &str, urls: &[ListenUrl], tls: &Tls, warnings: &mut Vec<String>) {
    if tls.trust != Trust::Anyone
        && let Some(url) = urls.iter().map(ListenUrl::url).find(|url| is_exposed_http(url))
    {
        warnings.push(format!(
            "--listen-{kind}-urls contains {url}, which accepts connections without a certificate"
        ));
    }
}

/// Selects the configured key pair, or else a self-signed certificate if `auto_tls` is set.
fn select_identity(key_pair: Option<KeyPair>, auto_tls: bool, years: u32) -> Option<Identity> {
    match key_pair {
        Some(key_pair) => Some(Identity::Files(key_pair)),
        None => auto_tls.then_some(Identity::SelfSigned { years }),
    }
}

/// Combines `--{prefix}cert-file` and `--{prefix}key-file`. Fails if only one of them is set.
fn parse_key_pair(
    prefix: &str,
    certificate: &Option<String>,
    key: &Option<String>,
) -> Result<Option<KeyPair>, Error> {
    match (optional_path(certificate), optional_path(key)) {
        (Some(certificate), Some(key)) => Ok(Some(KeyPair { certificate, key })),
        (None, None) => Ok(None),
        _ => Err(Error::check(format!("--{prefix}cert-file and --{prefix}key-file must both be given"))),
    }
}

/// Selects how client certificates are verified. As in etcd, a CA file makes them mandatory.
fn select_trust(ca_file: &Option<String>) -> Trust {
    optional_path(ca_file).map_or(Trust::Anyone, Trust::CaFile)
}

/// Returns the path in a flag. As in etcd, an empty value counts as unset.
fn optional_path(path: &Option<String>) -> Option<PathBuf> {
    path.as_deref().filter(|path| !path.is_empty()).map(PathBuf::from)
}

/// Returns the supported TLS 1.2 suites in `requested`. Skips TLS 1.3 suites, warns about insecure
/// suites, and fails for unknown ones.
fn select_tls12_suites(requested: &[String], warnings: &mut Vec<String>) -> Result<Vec<&'static str>, Error> {
    let mut cipher_suites = Vec::new();
    for name in requested {
        // Go also accepts the ChaCha20 suites without their hash suffix.
        let full_name =
            if name.ends_with("_CHACHA20_POLY1305") { format!("{name}_SHA256") } else { name.clone() };
        if let Some(known) = SUITES.iter().find(|known| **known == full_name) {
            cipher_suites.push(*known);
        } else if INSECURE_SUITE_PATTERNS.iter().any(|part| name.starts_with("TLS_") && name.contains(part)) {
            warnings.push(format!("--cipher-suites: ignoring the insecure suite {name}"));
        } else if !TLS13_SUITES.contains(&name.as_str()) {
            return Err(Error::check(format!(
                "unexpected TLS cipher suite {name:?}; supported suites: {}",
                SUITES.join(", ")
            )));
        }
    }
    Ok(cipher_suites)
}

/// Validates the TLS versions and cipher suites. Insecure suites are dropped with a warning.
fn parse_protocol(flags: &TlsFlags, warnings: &mut Vec<String>) -> Result<Protocol, Error> {
    const TLS_1_2: u8 = 12;
    const TLS_1_3: u8 = 13;

    let parse_version = |flag, text: &str, default| match text {
        "" => Ok(default),
        "TLS1.2" => Ok(TLS_1_2),
        "TLS1.3" => Ok(TLS_1_3),
        other => Err(Error::check(format!(
            "unexpected TLS version {other:?} for --{flag}; expected TLS1.2 or TLS1.3"
        ))),
    };
    let min_version = parse_version("tls-min-version", &flags.tls_min_version, TLS_1_2)?;
    let max_version = parse_version("tls-max-version", &flags.tls_max_version, TLS_1_3)?;
    if min_version > max_version {
        return Err(Error::check("--tls-min-version is greater than --tls-max-version".to_owned()));
    }

    let requested = split_list(&flags.cipher_suites);
    if min_version == TLS_1_3 && !requested.is_empty() {
        let text = "--cipher-suites cannot be set when only TLS1.3 is enabled; omit it";
        return Err(Error::check(text.to_owned()));
    }

    let cipher_suites = select_tls12_suites(&requested, warnings)?;

    // An empty result would allow all suites, so a list of only insecure ones is rejected.
    let only_tls13 = requested.iter().all(|name| TLS13_SUITES.contains(&name.as_str()));
    if cipher_suites.is_empty() && !only_tls13 {
        return Err(Error::check(format!(
            "--cipher-suites contains no secure suite; supported suites: {}",
            SUITES.join(", ")
        )));
    }

    // A list of only TLS 1.3 suites leaves none for TLS 1.2.
    let has_tls12_suites = requested.is_empty() || !only_tls13;
    if !has_tls12_suites && max_version == TLS_1_2 {
        let text = "--cipher-suites contains only TLS 1.3 suites, but --tls-max-version is TLS1.2";
        return Err(Error::check(text.to_owned()));
    }

    let tls12 = min_version == TLS_1_2 && has_tls12_suites;
    let tls13 = max_version == TLS_1_3;
    Ok(Protocol { tls12, tls13, cipher_suites })
}

fn split_list(text: &str) -> Vec<String> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned).collect()
}
