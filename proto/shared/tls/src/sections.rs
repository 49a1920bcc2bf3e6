//! Separates the sections of PEM files that were joined, as by `cat old.crt new.crt`.

/// Returns a PEM text without byte-order marks, in which every section starts on a line of its own. The
/// parser would otherwise skip a section without an error.
pub fn separate_sections(pem: &[u8]) -> String {
    String::from_utf8_lossy(pem).replace('\u{feff}', "").replace("----------BEGIN", "-----\n-----BEGIN")
}
