//! Replaces the CA of a bundle in three steps. Everyone must trust the new CA before anyone presents
//! a certificate from it, and must have stopped presenting the old ones before that CA is retired.
//! An expired CA has no connections to preserve, so the first step then includes the second.

use std::path::Path;

use clap::ValueEnum;
use tenure_client::Options;

use super::ca::{self, Ca};
use super::files::{self, KeyFiles, PendingFiles, ROOT};
use super::host::Host;
use crate::connection::certificates::Certificates;
use crate::failure::Failure;
use crate::output::warn;

/// The CA that is trusted, but does not sign yet. No host or user name starts with a dot.
const NEXT_CA: &str = ".next-ca";

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Step {
    /// Add a new CA to ca.crt
    Trust,
    /// Issue all certificates again, from the new CA
    Issue,
    /// Remove the old CA from ca.crt
    Retire,
}

impl Step {
    /// Returns `ca.crt` and `ca.key` after this step, and the step that the rotation has then reached.
    /// Adds the files to `pending`. Repeating a step changes nothing.
    pub fn apply(
        self,
        out: &Path,
        current: KeyFiles,
        pending: &mut PendingFiles,
    ) -> Result<(KeyFiles, Step), Failure> {
        let next_stem = out.join(NEXT_CA);
        let next =
            KeyFiles::read_pending(&next_stem, "add the missing file, or remove the other one", pending)?;
        let ca = Ca::parse(out, &current)?;
        if let Some(next) = &next
            && Ca::parse(out, next)?.has_expired()
        {
            let stem = next_stem.display();
            return Err(Failure::failed(format!("{stem}.crt has expired; remove it and {stem}.key")));
        }

        let has_other_ca = ca.trusted.len() > ca.chain.len();
        let is_trusted = |next: &KeyFiles| {
            let certificates = files::parse_certificates(&next.certificate);
            certificates.is_ok_and(|certificates| certificates.iter().all(|one| ca.trusted.contains(one)))
        };
        let must_follow =
            |step: &str| Err(Failure::failed(format!("run `tenure secure --rotate-ca {step}` first")));

        let changed = match (self, next) {
            (Step::Trust, Some(next)) if is_trusted(&next) => current,
            (Step::Trust, None) if has_other_ca && !ca.has_expired() => return must_follow("retire"),
            (Step::Trust, next) => {
                let next = next.map_or_else(Ca::generate, Ok)?;
                pending.add_key_files(&next_stem, &next);
                let certificate = format!("{}\n{}", current.certificate.trim_end(), next.certificate);
                KeyFiles { certificate, key: current.key }
            }
            (Step::Issue, Some(next)) if is_trusted(&next) => {
                pending.remove_key_files(&next_stem);
                KeyFiles { certificate: current.certificate, key: next.key }
            }
            (Step::Issue, None) if has_other_ca => current,
            (Step::Issue, _) => return must_follow("trust"),
            (Step::Retire, Some(_)) => return must_follow("issue"),
            (Step::Retire, None) => {
                let certificate = ca.chain.iter().map(|certificate| ca::to_pem(certificate)).collect();
                KeyFiles { certificate, key: current.key }
            }
        };
        pending.add_key_files(&out.join("ca"), &changed);

        if self == Step::Trust && ca.has_expired() {
            warn(&format!(
                "the CA has expired, so this step includes `issue`; clients also need the new {}",
                out.join("ca.crt").display()
            ));
            return Step::Issue.apply(out, changed, pending);
        }
        Ok((changed, self))
    }

    /// Fails if a member has not installed the previous step, so that this one would cut it off. The
    /// administrator's files show that: they work now, but not as `pending` would leave them.
    pub async fn check_members(
        self,
        out: &Path,
        hosts: &[Host],
        pending: &PendingFiles,
    ) -> Result<(), Failure> {
        let previous = match self {
            Step::Trust => return Ok(()),
            Step::Issue => "trust",
            Step::Retire => "issue",
        };

        let staged = tempfile::tempdir().map_err(Failure::failed)?;
        let mut copies = PendingFiles::default();
        for name in ["ca.crt".to_owned(), format!("{ROOT}.crt"), format!("{ROOT}.key")] {
            copies.add_secret(staged.path().join(&name), &pending.read(&out.join(name))?.unwrap_or_default());
        }
        copies.write()?;

        for host in hosts {
            let name = &host.name;
            if admits(host, staged.path()).await {
                continue;
            }
            if admits(host, out).await {
                return Err(Failure::failed(format!(
                    "{name} lacks the step `{previous}`, so this one would cut it off; update that host first"
                )));
            }
            warn(&format!(
                "cannot reach {name}; make sure that it has the step `{previous}` before you continue"
            ));
        }
        Ok(())
    }

    /// Returns what the operator does after updating the hosts. `users` have a certificate.
    pub fn advice(self, out: &Path, users: &str) -> String {
        let out = out.display();
        match self {
            Step::Trust => format!(
                "Give {out}/ca.crt to all clients ({users}). Then run `tenure secure --rotate-ca issue`."
            ),
            Step::Issue => {
                "When all clients have their new files, run `tenure secure --rotate-ca retire`.".to_owned()
            }
            Step::Retire => format!(
                "Give {out}/ca.crt to all clients ({users}). Connections with old certificates stay open until \
                 their member restarts."
            ),
        }
    }
}

/// Returns whether a member responds to the administrator whose files are in `directory`.
async fn admits(host: &Host, directory: &Path) -> bool {
    let file = |name: &str| Some(directory.join(name));
    let certificates =
        Certificates::new(file("ca.crt"), file(&format!("{ROOT}.crt")), file(&format!("{ROOT}.key")));
    let Ok(client) = certificates.client(&host.client_url(&host.address), Options::default()) else {
        return false;
    };
    client.status().await.iter().all(|member| member.status.is_ok())
}
