//! Certificate verification that agrees with etcd's, for the server and the Rust client. rustls and
//! webpki follow the rules of the public web; this crate adds what private CAs need. It parses bytes
//! and opens no files, except for the system's CAs. `server/tests/api/certificates.rs` compares the
//! result with etcd.
//!
//! | file          | content                                                              |
//! |---------------|----------------------------------------------------------------------|
//! | `certificate` | the rules for one certificate: dates, usage, names, right to sign    |
//! | `trust`       | trusted certificates, and the verification of a chain against them   |
//! | `constraints` | the name constraints of CAs                                          |
//! | `revocation`  | certificate revocation lists (CRLs)                                  |
//! | `signatures`  | signatures of handshakes and certificates                            |
//! | `keys`        | a certificate chain with its private key                             |
//! | `verifier`    | the implementation of rustls's traits                                |
//! | `errors`      | explanations of failed handshakes                                    |
//! | `sections`    | PEM files that were joined                                           |
//! | `der`         | DER values and the string types in names                             |

mod certificate;
mod constraints;
mod der;
mod errors;
mod keys;
mod revocation;
mod sections;
mod signatures;
mod trust;
mod verifier;

pub use certificate::{Certificate, Usage, parse_pem_chain};
pub use errors::{explain, explain_io};
pub use keys::{crypto_provider, parse_key_pair};
pub use revocation::Revocations;
pub use sections::separate_sections;
pub use trust::TrustStore;
pub use verifier::{AllowedNames, AnyServer, Verifier};
