//! Ids of members, which are computed as in etcd, and of clusters, which are random.

use std::fmt;

use sha1::{Digest, Sha1};

/// Id of a member. Printed in hexadecimal, as etcd's tools do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberId(pub u64);

impl MemberId {
    /// Returns the id of an initial member. All members compute the same ids from
    /// `--initial-cluster` and `--initial-cluster-token`. The order of `peer_urls` does not matter.
    pub fn at_bootstrap<U: AsRef<str>>(peer_urls: &[U], token: &str) -> MemberId {
        MemberId(hash_of_urls(peer_urls, token))
    }

    /// Returns the id of a member added to a running cluster. The hash includes the time, so that a
    /// member that is removed and added again with the same URLs gets a new id.
    pub fn at_addition<U: AsRef<str>>(peer_urls: &[U], unix_seconds: i64) -> MemberId {
        MemberId(hash_of_urls(peer_urls, &unix_seconds.to_string()))
    }
}

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

/// Id of a cluster. It is drawn at random when the cluster is founded, and kept when the members
/// change. 0 means no cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(pub u64);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

/// Hashes the URLs in sorted order, followed by `suffix`.
fn hash_of_urls<U: AsRef<str>>(peer_urls: &[U], suffix: &str) -> u64 {
    let mut sorted: Vec<&str> = peer_urls.iter().map(AsRef::as_ref).collect();
    sorted.sort_unstable();

    let mut hash = Sha1::new();
    for url in sorted {
        hash.update(url.as_bytes());
    }
    hash.update(suffix.as_bytes());
    truncate_digest(&hash.finalize())
}

pub(crate) fn truncate_digest(digest: &[u8]) -> u64 {
    let bytes: [u8; 8] = digest[..8].try_into().expect("a SHA-1 digest has 20 bytes");
    u64::from_be_bytes(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Values read from a running etcd 3.5.1.
    #[test]
    fn bootstrap_ids_match_etcd() {
        let cases: [(&[&str], &str, u64); 3] = [
            (&["http://localhost:2380"], "etcd-cluster", 0x8e9e05c52164694d),
            (&["http://127.0.0.1:32380"], "etcd-cluster", 443629905751424238),
            (&["http://127.0.0.1:22381", "http://127.0.0.1:22380"], "tok", 0x5adf384a15faa86d),
        ];

        for (urls, token, member) in cases {
            assert_eq!(MemberId::at_bootstrap(urls, token), MemberId(member), "{urls:?} {token}");
        }
    }

    /// The expected id is the response of etcd 3.5.1 to `member add` at this Unix time.
    #[test]
    fn added_member_id_matches_etcd() {
        let id = MemberId::at_addition(&["http://127.0.0.1:32381", "http://127.0.0.1:32371"], 1795249514);
        assert_eq!(id.to_string(), "a7b2c057bbb970d0");
    }
}
