//! Reads the files in the output directory of `tenure secure`, and collects new ones, so that
//! nothing is written before everything has been verified.

use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tenure_tls::separate_sections;

use crate::failure::Failure;

pub const ROOT: &str = "root";
pub const CONFIG_FILE: &str = "tenured.yml";
/// Marks an output directory as a bundle. Keeps one host's destination of backups, for when all hosts
/// are replaced at once.
pub const MARKER_FILE: &str = ".bundle";

/// The PEM contents of `STEM.crt` and `STEM.key`.
pub struct KeyFiles {
    pub certificate: String,
    pub key: String,
}

impl KeyFiles {
    /// Reads both files. Returns `None` if neither exists; if only one does, fails with `advice`.
    pub fn read(stem: &Path, advice: &str) -> Result<Option<KeyFiles>, Failure> {
        KeyFiles::read_pending(stem, advice, &PendingFiles::default())
    }

    /// Like [`KeyFiles::read`], as `pending` would leave them.
    pub fn read_pending(
        stem: &Path,
        advice: &str,
        pending: &PendingFiles,
    ) -> Result<Option<KeyFiles>, Failure> {
        let certificate = pending.read(&stem.with_added_extension("crt"))?;
        let key = pending.read(&stem.with_added_extension("key"))?;

        match (certificate, key) {
            (Some(certificate), Some(key)) => Ok(Some(KeyFiles { certificate, key })),
            (None, None) => Ok(None),
            _ => Err(Failure::failed(format!(
                "only one of {0}.crt and {0}.key exists; {advice}",
                stem.display()
            ))),
        }
    }
}

/// Returns a file's text without a byte order mark, or `None` if the file does not exist.
pub fn read(path: &Path) -> Result<Option<String>, Failure> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').to_owned())),
        // A dangling symbolic link is an error, so that it is not replaced by a new file.
        Err(error) if error.kind() == ErrorKind::NotFound && !path.is_symlink() => Ok(None),
        Err(error) => Err(Failure::failed(format!("cannot read {}: {error}", path.display()))),
    }
}

/// Parses all certificates of a PEM text. Fails if there is none.
pub fn parse_certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    match CertificateDer::pem_slice_iter(separate_sections(pem.as_bytes()).as_bytes())
        .collect::<Result<Vec<_>, _>>()
    {
        Ok(certificates) if certificates.is_empty() => {
            Err("it has no PEM certificate; `openssl x509` converts other formats".to_owned())
        }
        result => result.map_err(|error| format!("invalid PEM: {error}")),
    }
}

/// Parses a PEM private key in the format PKCS#8, PKCS#1 or SEC1.
pub fn parse_key(pem: &str) -> Result<rcgen::KeyPair, String> {
    if pem.contains("BEGIN ENCRYPTED PRIVATE KEY") || pem.contains("Proc-Type: 4,ENCRYPTED") {
        return Err("the key is encrypted; decrypt it with `openssl pkey`".to_owned());
    }
    let key = PrivateKeyDer::from_pem_slice(separate_sections(pem.as_bytes()).as_bytes())
        .map_err(|_| "it has no PEM private key; `openssl pkey` converts other formats")?;
    rcgen::KeyPair::try_from(&key).map_err(|_| {
        "unsupported key; use RSA with 2048 to 8192 bits, P-256, P-384, P-521 or Ed25519".to_owned()
    })
}

/// Changes that are yet to be made.
#[derive(Default)]
pub struct PendingFiles {
    /// Each file with its content and mode.
    written: Vec<(PathBuf, String, u32)>,
    /// Removed last, so that an interrupted run can be repeated.
    removed: Vec<PathBuf>,
}

impl PendingFiles {
    /// Returns the text that a file will have.
    pub fn read(&self, path: &Path) -> Result<Option<String>, Failure> {
        match self.written.iter().rfind(|(written, ..)| written == path) {
            Some((_, text, _)) => Ok(Some(text.clone())),
            None => read(path),
        }
    }

    /// Returns whether a file in `directory` will differ from what it is now.
    pub fn changes(&self, directory: &Path) -> bool {
        let mut files = self.written.iter().filter(|(path, ..)| path.parent() == Some(directory));
        files.any(|(path, text, _)| read(path).ok().flatten().as_ref() != Some(text))
    }

    pub fn remove_key_files(&mut self, stem: &Path) {
        self.removed.extend([stem.with_added_extension("key"), stem.with_added_extension("crt")]);
    }

    /// Removes a file if it exists.
    pub fn remove(&mut self, path: PathBuf) {
        self.removed.extend(path.exists().then_some(path));
    }

    /// Like [`PendingFiles::add`], but keeps the mode of an existing file, and follows a symbolic link.
    pub fn edit(&mut self, path: PathBuf, text: &str) -> Result<(), Failure> {
        match read(&path)? {
            None => self.add(path, text),
            Some(former) if former == text => {}
            Some(_) => {
                let target = fs::canonicalize(path).map_err(Failure::failed)?;
                let mode = fs::metadata(&target).map_err(Failure::failed)?.permissions().mode();
                self.written.push((target, text.to_owned(), mode & 0o777));
            }
        }
        Ok(())
    }

    pub fn add(&mut self, path: PathBuf, text: &str) {
        self.written.push((path, text.to_owned(), 0o644));
    }

    pub fn add_secret(&mut self, path: PathBuf, text: &str) {
        self.written.retain(|(written, ..)| *written != path);
        self.written.push((path, text.to_owned(), 0o600));
    }

    pub fn add_script(&mut self, path: PathBuf, text: &str) {
        self.written.push((path, text.to_owned(), 0o755));
    }

    pub fn add_key_files(&mut self, stem: &Path, contents: &KeyFiles) {
        self.add_secret(stem.with_added_extension("key"), &contents.key);
        self.add(stem.with_added_extension("crt"), &contents.certificate);
    }

    /// Writes all files, in directories that only their owner may read.
    pub fn write(self) -> Result<(), Failure> {
        for (path, text, mode) in self.written {
            let written = write_atomically(&path, &text, mode);
            written.map_err(|error| Failure::failed(format!("cannot write {}: {error}", path.display())))?;
        }
        for path in self.removed {
            let removed = fs::remove_file(&path);
            removed.map_err(|error| Failure::failed(format!("cannot remove {}: {error}", path.display())))?;
        }
        Ok(())
    }
}

/// Writes under a temporary name first, so that a full disk leaves no truncated file.
fn write_atomically(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    let directory = path.parent().unwrap_or(Path::new("."));
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;

    let mut file =
        tempfile::Builder::new().permissions(Permissions::from_mode(mode)).tempfile_in(directory)?;
    file.write_all(text.as_bytes())?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    Ok(())
}

/// Returns the hosts' directories in `out`, sorted by name.
pub fn host_directories(out: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(out).into_iter().flatten().flatten();
    let mut directories: Vec<PathBuf> =
        entries.map(|entry| entry.path()).filter(|path| path.join(CONFIG_FILE).exists()).collect();
    directories.sort();
    directories
}

pub fn is_bundle(out: &Path) -> bool {
    out.join(MARKER_FILE).exists()
}
