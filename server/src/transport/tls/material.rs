//! The key pair, the CAs and the CRL of one side of a port. Each is reloaded on its own, so that a
//! broken key does not hold back a new CRL.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustls::pki_types::UnixTime;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tenure_tls::{Certificate, Revocations, TrustStore, Usage, Verifier};

use super::acceptor::allowed_names;
use super::reload::Reloadable;
use super::{Error, files};
use crate::config::{Identity, KeyPair, Tls, Trust};
use crate::metrics::Stopwatch;

/// Minimum interval between two checks of the files.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub struct Material {
    pair: KeyPair,
    key: Reloadable<CertifiedKey>,
    trust_source: Trust,
    trust: Option<Reloadable<TrustStore>>,
    revocations: Option<Reloadable<Revocations>>,
}

/// The earliest expiry of a port's certificates, in seconds since 1970.
#[derive(Clone, Copy, Debug)]
pub struct Expiry {
    /// The member's own certificate with its chain.
    pub certificate: Option<i64>,
    /// The CA file, if there is one.
    pub ca: Option<i64>,
}

impl Material {
    pub fn load(tls: &Tls, pair: &KeyPair, trust: &Trust) -> Result<Material, Error> {
        Ok(Material {
            pair: pair.clone(),
            key: load_key(pair)?,
            trust_source: trust.clone(),
            trust: load_trust(tls, trust)?,
            revocations: load_revocations(tls)?,
        })
    }

    pub fn resolver(&self) -> Arc<SingleCertAndKey> {
        Arc::new(SingleCertAndKey::from(CertifiedKey::clone(self.key.value())))
    }

    /// Returns the verifier for the other side, or `None` if that needs no trusted certificate.
    pub fn verifier(&self) -> Option<Verifier> {
        let trust = self.trust.as_ref()?.value().clone();
        let revocations = self.revocations.as_ref().map(|revocations| revocations.value().clone());
        Some(Verifier { revocations, ..Verifier::new(trust) })
    }

    /// Reloads the files that have changed, and returns whether there were any.
    fn refresh(&mut self) -> bool {
        let key = self.key.refresh();
        let trust = self.trust.as_mut().is_some_and(Reloadable::refresh);
        let revocations = self.revocations.as_mut().is_some_and(Reloadable::refresh);
        key || trust || revocations
    }

    fn chain(&self) -> Vec<Certificate<'_>> {
        self.key.value().cert.iter().filter_map(|der| Certificate::parse(der).ok()).collect()
    }

    /// Returns the certificates of the CA file. The system's CAs are not the operator's concern.
    fn cas(&self) -> Vec<Certificate<'_>> {
        match (&self.trust_source, &self.trust) {
            (Trust::CaFile(_), Some(trust)) => trust.value().current_certificates(),
            _ => Vec::new(),
        }
    }

    /// Describes the flaws that do not prevent loading. `peer_usage` is as in [`LiveConfig`].
    fn warnings(&self, peer_usage: Option<Usage>) -> Vec<String> {
        let warnings = self.date_warnings();
        if !warnings.is_empty() {
            return warnings;
        }

        // Verify the chain only if the dates are fine, to avoid reporting an expiry twice.
        peer_usage.and_then(|usage| self.peer_warning(usage)).into_iter().collect()
    }

    fn log_warnings(&self, peer_usage: Option<Usage>) {
        for warning in self.warnings(peer_usage) {
            tracing::warn!("{warning}");
        }
    }

    /// Describes the certificates that are not valid now.
    fn date_warnings(&self) -> Vec<String> {
        let mut files = vec![(&self.pair.certificate, self.chain())];
        if let Trust::CaFile(path) = &self.trust_source {
            files.push((path, self.cas()));
        }

        let mut warnings = Vec::new();
        for (path, certificates) in files {
            let problems =
                certificates.iter().filter_map(|certificate| certificate.date_problem(UnixTime::now()));
            warnings.extend(problems.map(|problem| format!("{}: {problem}; replace it", path.display())));
        }
        warnings
    }

    /// Describes why a member with the same CA file and CRL would refuse this certificate.
    fn peer_warning(&self, usage: Usage) -> Option<String> {
        let (leaf, intermediates) = self.key.value().cert.split_first()?;
        let error = self.verifier()?.verify_chain(leaf, intermediates, usage, UnixTime::now()).err()?;
        Some(format!(
            "{}: members with the same CA file will refuse this certificate: {}",
            self.pair.certificate.display(),
            tenure_tls::explain(&error)
        ))
    }
}

fn load_key(pair: &KeyPair) -> Result<Reloadable<CertifiedKey>, Error> {
    let pair = pair.clone();
    let paths = vec![pair.certificate.clone(), pair.key.clone()];
    Reloadable::new(paths, Box::new(move || files::read_key_pair(&pair)))
}

/// Loads the trusted CAs. Returns `None` if certificates are not verified.
fn load_trust(tls: &Tls, trust: &Trust) -> Result<Option<Reloadable<TrustStore>>, Error> {
    let prefix = tls.prefix;
    let no_system_cas = move || {
        Error::new(format!(
            "no system CA certificates found (/etc/ssl/certs is missing); set --{prefix}trusted-ca-file"
        ))
    };

    let store = match trust.clone() {
        Trust::Anyone => return Ok(None),
        Trust::System => {
            Reloadable::new(Vec::new(), Box::new(move || TrustStore::system().ok_or_else(no_system_cas)))
        }
        Trust::CaFile(path) => {
            Reloadable::new(vec![path.clone()], Box::new(move || files::read_ca_file(&path)))
        }
    };
    store.map(Some)
}

fn load_revocations(tls: &Tls) -> Result<Option<Reloadable<Revocations>>, Error> {
    let Some(path) = tls.crl_file.clone() else { return Ok(None) };
    Reloadable::new(vec![path.clone()], Box::new(move || files::read_crl_file(&path))).map(Some)
}

/// Reads all files of a port without creating any, and returns the warnings about them. Fails with
/// an error for each file that cannot be used.
pub fn inspect(tls: &Tls) -> Result<Vec<String>, Vec<Error>> {
    let server_pair = match &tls.identity {
        Identity::Files(pair) => Some(pair),
        Identity::SelfSigned { .. } => None,
    };
    let errors = load_errors(tls, server_pair);
    if !errors.is_empty() {
        return Err(errors);
    }

    // Only the flags of the peer port have a prefix, and only that port makes calls itself.
    let is_peer = !tls.prefix.is_empty();
    let client_pair = if is_peer { tls.client_key_pair.as_ref().or(server_pair) } else { None };

    let mut warnings = Vec::new();
    for (pair, usage) in [(server_pair, Usage::Server), (client_pair, Usage::Client)] {
        let Some(pair) = pair else { continue };
        let material = Material::load(tls, pair, &tls.trust).map_err(|error| vec![error])?;
        warnings.extend(material.warnings(is_peer.then_some(usage)));
    }

    // Both usages may share their files, and thus their warnings.
    warnings.sort();
    warnings.dedup();
    Ok(warnings)
}

/// Loads a port's keys, CAs, CRLs and allowed names, and returns an error for each that fails.
/// `server_pair` is `None` for a self-signed certificate.
fn load_errors(tls: &Tls, server_pair: Option<&KeyPair>) -> Vec<Error> {
    let pairs = server_pair.into_iter().chain(&tls.client_key_pair);
    let mut errors: Vec<Error> = pairs.filter_map(|pair| load_key(pair).err()).collect();
    errors.extend(load_trust(tls, &tls.trust).err());
    errors.extend(load_revocations(tls).err());
    errors.extend(allowed_names(tls).err());
    errors
}

type Build<C> = Box<dyn Fn(&Material) -> Result<C, Error> + Send + Sync>;

/// A rustls configuration that follows its files.
pub struct LiveConfig<C> {
    build: Build<C>,
    /// The usage for which other members verify the certificate, or `None` on the client port.
    peer_usage: Option<Usage>,
    state: Mutex<State<C>>,
}

struct State<C> {
    material: Material,
    config: Arc<C>,
    last_check: Stopwatch,
}

impl<C> LiveConfig<C> {
    /// Builds the first configuration, and logs the warnings about its certificates.
    pub fn new(
        material: Material,
        peer_usage: Option<Usage>,
        build: Build<C>,
    ) -> Result<LiveConfig<C>, Error> {
        material.log_warnings(peer_usage);
        let config = Arc::new(build(&material)?);
        let state = Mutex::new(State { material, config, last_check: Stopwatch::start() });
        Ok(LiveConfig { build, peer_usage, state })
    }

    /// Returns the configuration for a new connection.
    pub fn get(&self) -> Arc<C> {
        let mut state = self.state.lock();
        self.refresh(&mut state);
        state.config.clone()
    }

    /// Returns the verifier that a new connection would use.
    pub fn verifier(&self) -> Option<Verifier> {
        let mut state = self.state.lock();
        self.refresh(&mut state);
        state.material.verifier()
    }

    /// Returns the expiry of the certificates that a new connection would use.
    pub fn expiry(&self) -> Expiry {
        let mut state = self.state.lock();
        self.refresh(&mut state);

        let earliest =
            |certificates: Vec<Certificate<'_>>| certificates.iter().map(Certificate::expiry).min();
        Expiry { certificate: earliest(state.material.chain()), ca: earliest(state.material.cas()) }
    }

    /// Rebuilds the configuration if its files have changed. Checks once per [`CHECK_INTERVAL`].
    fn refresh(&self, state: &mut State<C>) {
        if state.last_check.elapsed() < CHECK_INTERVAL {
            return;
        }
        state.last_check = Stopwatch::start();
        let has_changed = state.material.refresh();
        if !has_changed {
            return;
        }

        state.material.log_warnings(self.peer_usage);
        match (self.build)(&state.material) {
            Ok(config) => state.config = Arc::new(config),
            Err(error) => tracing::warn!("{error}; keeping the previous certificates"),
        }
    }
}
