//! The cluster that a member without data founds or joins, as its flags describe it.

use std::collections::{BTreeMap, BTreeSet};

use crate::data_dir::{Identity, Origin};
use crate::ids::{ClusterId, MemberId};
use crate::urls::{self, Address, Url};

/// Default of `--initial-advertise-peer-urls`.
pub const DEFAULT_PEER_URL: &str = "http://localhost:2380";

/// The cluster to found or join. Its members include this one, with the peer URLs that it
/// advertises.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bootstrap {
    /// This member's name.
    pub name: String,
    pub token: String,
    /// Peer URLs by member name, without duplicates. Members that were added but have not started
    /// have no known name; their URLs are listed under the empty name.
    pub members: BTreeMap<String, Vec<Url>>,
}

/// Rule for the member names in `--initial-cluster`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Names {
    /// Every member has a name, because the cluster is being founded.
    Required,
    /// Names may be empty, because `member add` prints members that have not started like that.
    Optional,
}

impl Bootstrap {
    /// Returns a cluster of one member.
    pub fn single_member(name: &str, peer_urls: &[Url], token: &str) -> Result<Bootstrap, String> {
        Bootstrap::from_members(
            BTreeMap::from([(name.to_owned(), peer_urls.to_owned())]),
            name,
            peer_urls,
            token,
        )
    }

    /// Reads `--initial-cluster` for the member `name`, which advertises `peer_urls`.
    ///
    /// # Errors
    /// The text cannot be parsed, or it contradicts the other flags.
    pub fn parse(
        initial_cluster: &str,
        names: Names,
        name: &str,
        peer_urls: &[Url],
        token: &str,
    ) -> Result<Bootstrap, String> {
        Bootstrap::from_members(parse_members(initial_cluster, names)?, name, peer_urls, token)
    }

    /// Builds the cluster after checking that URLs are unique and that this member is listed.
    fn from_members(
        members: BTreeMap<String, Vec<Url>>,
        name: &str,
        peer_urls: &[Url],
        token: &str,
    ) -> Result<Bootstrap, String> {
        check_unique_urls(&members)?;
        let Some(listed) = members.get(name) else {
            let names = members.keys().map(String::as_str).collect::<Vec<_>>().join(", ");
            return Err(format!(
                "couldn't find local name {name:?} in the initial cluster configuration, which lists {names}; \
                 make --name match an entry of --initial-cluster"
            ));
        };
        check_same_addresses(name, listed, peer_urls)?;

        Ok(Bootstrap { name: name.to_owned(), token: token.to_owned(), members })
    }

    /// Returns this member's peer URLs.
    pub fn address(&self) -> Address {
        Address(self.members[&self.name].clone())
    }

    /// Returns the peer URLs of all members.
    pub fn addresses(&self) -> Vec<Address> {
        self.members.values().cloned().map(Address).collect()
    }

    /// Computes the IDs of the initial members. Valid only when bootstrapping a new cluster,
    /// because an existing cluster assigns IDs to joining members.
    pub fn member_ids(&self) -> BTreeMap<&str, MemberId> {
        let id = |urls: &Vec<Url>| MemberId::at_bootstrap(urls, &self.token);
        self.members.iter().map(|(name, urls)| (name.as_str(), id(urls))).collect()
    }

    /// Returns this member's identity as an initial member of the new `cluster`.
    pub fn founder_identity(&self, cluster: ClusterId) -> Identity {
        let ids = self.member_ids();
        let to_strings = |urls: &Vec<Url>| urls.iter().map(Url::to_string).collect();
        let first_members =
            self.members.iter().map(|(name, urls)| (ids[name.as_str()].0, to_strings(urls))).collect();

        Identity {
            cluster,
            member: *ids.get(self.name.as_str()).expect("`members` includes this member"),
            token: self.token.clone(),
            origin: Origin::Founded,
            first_members,
        }
    }
}

/// Parses comma-separated `name=url` entries. A name may be repeated with further URLs.
fn parse_members(text: &str, names: Names) -> Result<BTreeMap<String, Vec<Url>>, String> {
    let invalid = |reason: String| format!("error setting up initial cluster from {text:?}: {reason}");

    let mut members: BTreeMap<String, Vec<Url>> = BTreeMap::new();
    for entry in text.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
        let is_valid_name = |name: &str| !name.trim().is_empty() || names == Names::Optional;
        let pair = entry.split_once('=').filter(|(name, _)| is_valid_name(name));
        let (name, url) = pair.ok_or_else(|| {
            invalid(format!(
                "expected name=url, got {entry:?}; use --initial-cluster a=http://10.0.0.1:2380,b=..."
            ))
        })?;
        let urls = urls::parse_peer_urls(url).map_err(invalid)?;
        members.entry(name.trim().to_owned()).or_default().extend(urls);
    }

    if members.is_empty() {
        return Err(invalid("no members are listed".to_owned()));
    }
    for urls in members.values_mut() {
        urls.sort();
    }
    Ok(members)
}

fn check_unique_urls(members: &BTreeMap<String, Vec<Url>>) -> Result<(), String> {
    let mut seen = BTreeSet::new();
    for url in members.values().flatten() {
        let is_new = seen.insert(url);
        if !is_new {
            return Err(format!(
                "initial cluster has duplicate url {url}; each member needs a unique peer URL"
            ));
        }
    }
    Ok(())
}

/// Checks that `--initial-cluster` and `--initial-advertise-peer-urls` list the same URLs for this
/// member. Otherwise peers would dial the wrong address or compute a different member ID.
fn check_same_addresses(name: &str, listed: &[Url], advertised: &[Url]) -> Result<(), String> {
    let has_address = |urls: &[Url], url: &Url| urls.iter().any(|other| other.same_address(url));
    let mismatch = |url: &Url, missing_from: &str, urls: &[Url]| {
        let urls = urls.iter().map(Url::as_str).collect::<Vec<_>>().join(",");
        Err(format!("{name}={url} is missing from {missing_from}={urls}; both flags must list the same URLs"))
    };

    if let Some(url) = listed.iter().find(|url| !has_address(advertised, url)) {
        return mismatch(url, "--initial-advertise-peer-urls", advertised);
    }
    if let Some(url) = advertised.iter().find(|url| !has_address(listed, url)) {
        return mismatch(url, "--initial-cluster", listed);
    }
    Ok(())
}
