//! Locates the real etcd binaries. Tests fail if they are missing, because a skipped comparison
//! must not look like a passed one.

use std::path::PathBuf;

/// One release of etcd, unpacked by `.ci/peers.sh`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Etcd {
    pub version: &'static str,
}

/// Oldest client release that is still in use.
pub const OLD: Etcd = Etcd { version: "3.4.23" };
/// Server release whose behaviour the tests compare with.
pub const NEW: Etcd = Etcd { version: "3.5.1" };
/// Release whose certificate checks the tests compare with, built by `.ci/fetch/etcd-newest.sh`.
pub const NEWEST: Etcd = Etcd { version: "3.7.4" };

impl Etcd {
    pub fn server(self) -> PathBuf {
        self.program("etcd")
    }

    pub fn etcdctl(self) -> PathBuf {
        self.program("etcdctl")
    }

    /// Returns the path of one of the release's binaries.
    pub fn program(self, name: &str) -> PathBuf {
        let path = cache_dir().join(format!("etcd-{}", self.version)).join(name);
        let script = if self == NEWEST { "fetch/etcd-newest" } else { "peers" };
        assert!(
            path.is_file(),
            "{} does not exist: run `.ci/{script}.sh` once (it fetches the etcd binaries that tests compare with), \
             or point TENURE_PEERS at the directory it filled",
            path.display()
        );
        path
    }
}

/// Returns the directory with `cfssl` and `cfssljson`.
pub fn cfssl_dir() -> PathBuf {
    let dir = cache_dir().join("cfssl");
    assert!(dir.is_dir(), "{} does not exist: run `.ci/peers.sh` once", dir.display());
    dir
}

fn cache_dir() -> PathBuf {
    match std::env::var_os("TENURE_PEERS") {
        Some(path) => path.into(),
        None => PathBuf::from(std::env::var_os("HOME").expect("HOME or TENURE_PEERS must be set"))
            .join(".cache/tenure-peers"),
    }
}
