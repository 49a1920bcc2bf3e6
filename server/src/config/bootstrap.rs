//! The first start of a member: the cluster that it founds or joins. Like etcd, the server
//! validates these flags only then; a member that has data ignores them.

use std::time::Duration;

use tenure_data::bootstrap::{Bootstrap, DEFAULT_PEER_URL, Names};
use tenure_data::recovery;
use tenure_data::urls::{Address, Url};

use super::{ClusterState, Config, Error};

/// The `--initial-*` flags as given, not yet validated together.
#[derive(Debug, Clone)]
pub(super) struct InitialFlags {
    pub advertise_peer_urls: Vec<Url>,
    /// `None` means a cluster of this member alone.
    pub cluster: Option<String>,
    pub state: ClusterState,
    pub token: String,
    pub peer_wait: Option<Duration>,
}

impl Config {
    /// Returns the peer URLs that this member advertises when it bootstraps or joins a cluster.
    pub fn initial_advertise_peer_urls(&self) -> &[Url] {
        &self.initial.advertise_peer_urls
    }

    /// Returns `--initial-advertise-peer-urls`, unless it has its default value.
    pub fn advertised_address(&self) -> Option<Address> {
        let urls = &self.initial.advertise_peer_urls;
        urls.iter().any(|url| url.as_str() != DEFAULT_PEER_URL).then(|| Address(urls.clone()))
    }

    pub fn initial_cluster_state(&self) -> ClusterState {
        self.initial.state
    }

    /// Returns the time in which former peers can call an empty member whose list names only itself.
    /// They retry within two election timeouts, and other hosts cannot reach the default peer URL.
    pub fn initial_peer_wait(&self) -> Duration {
        let default = self.advertised_address().map_or(Duration::ZERO, |_| 2 * self.raft.election_timeout);
        self.initial.peer_wait.unwrap_or(default)
    }

    pub fn initial_cluster_token(&self) -> &str {
        &self.initial.token
    }

    /// Returns the flags that concern a member with recovered data.
    pub fn recovery_flags(&self) -> recovery::Flags {
        let InitialFlags { cluster, token, .. } = &self.initial;
        let is_set = cluster.is_some() || self.advertised_address().is_some();
        let cluster = is_set.then(|| self.initial_members().map_err(|error| error.to_string()));
        recovery::Flags {
            cluster,
            token: token.clone(),
            force_new_cluster: self.force_new_cluster,
            wait: self.recovery.wait,
        }
    }

    /// Returns the cluster that a member with an empty data directory bootstraps or joins.
    ///
    /// # Errors
    /// The `--initial-*` flags contradict each other, or they list several members although
    /// `--force-new-cluster` is set. That flag requires existing data.
    pub fn bootstrap(&self) -> Result<Bootstrap, Error> {
        let bootstrap = self.initial_members()?;
        if self.force_new_cluster && bootstrap.members.len() > 1 {
            return Err(Error::check(format!(
                "--force-new-cluster requires existing data, but {} has none; set --data-dir to the \
                 directory of the surviving member",
                self.data_dir.display()
            )));
        }
        Ok(bootstrap)
    }

    /// Returns the cluster that the `--initial-*` flags describe, or an error if they contradict
    /// each other.
    pub fn initial_members(&self) -> Result<Bootstrap, Error> {
        self.check_initial_auth()?;

        let InitialFlags { advertise_peer_urls, cluster, state, token, .. } = &self.initial;
        let names = match state {
            ClusterState::New => Names::Required,
            ClusterState::Existing | ClusterState::Wait => Names::Optional,
        };

        let bootstrap = match cluster {
            None => Bootstrap::single_member(&self.name, advertise_peer_urls, token),
            Some(text) => Bootstrap::parse(text, names, &self.name, advertise_peer_urls, token),
        };
        bootstrap.map_err(Error::check)
    }
}
