//! The other members: their addresses, the connections to them, and the listener for their calls.
//! Every call between members carries metadata that identifies its cluster, its caller and its
//! target, so that a call meant for another member is refused. This module is independent of the
//! services that use the connections.

mod dialer;
mod foreign;
pub mod incarnations;
mod port;
mod secret;
mod silence;
mod standing;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tenure_data::ids::{ClusterId, MemberId};
use tenure_data::recovery::replaces;
use tenure_data::urls::{Address, Url};
use tenure_proto::EtcdError;
use tenure_proto::internal::Timeline;
use tokio::sync::{Notify, watch};
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::transport::net::Net;
use crate::transport::traffic::Traffic;
use dialer::Dialer;
pub use foreign::ForeignCalls;
use incarnations::{Incarnations, Stage};
pub use port::Port;
pub use secret::CANDIDATES_MAX as SECRETS_MAX;
use secret::Secret;
pub use silence::Accepted;
use standing::ConnectionState;

/// The caller's election timeout in milliseconds.
const TIMEOUT: &str = "tenure-timeout";
const CLUSTER: &str = "tenure-cluster";
const FROM: &str = "tenure-from";
const TO: &str = "tenure-to";
/// Metadata of the refusal sent to a caller that was removed from the cluster. Its value is the
/// caller's id.
const REMOVED: &str = "tenure-removed";
/// Metadata beside [`REMOVED`] if a recovery has replaced the caller's whole cluster. Its value is
/// the id of the member that responds.
const SUCCESSOR: &str = "tenure-successor";

/// Flow-control window of the connection for entries, and of its stream, in bytes. It bounds the
/// memory that the leader holds for a follower that has stopped reading.
const ENTRIES_WINDOW: u32 = 8 << 20;
/// Flow-control window of all other connections, in bytes.
const WINDOW: u32 = 1 << 20;

/// Purpose of a connection. Each purpose has its own connection, so that a long snapshot or a
/// blocked stream of entries does not delay heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    /// The stream of entries.
    Entries,
    /// Heartbeats and elections.
    Control,
    Snapshot,
    /// Small requests that must not wait: renewals, read indexes and queries between members.
    Forwarding,
    /// Forwarded proposals, and calls with large responses.
    Bulk,
}

impl Purpose {
    const ALL: [Purpose; 5] =
        [Purpose::Control, Purpose::Entries, Purpose::Forwarding, Purpose::Bulk, Purpose::Snapshot];

    /// Returns the number of election timeouts after which a caller gives up a silent connection.
    fn silent_timeouts_max(self) -> u32 {
        1 + self.ping_timeouts()
    }

    /// Returns the number of election timeouts that a ping may take. On a slow link, it waits behind
    /// the data in flight, and a timeout restarts the transfer.
    fn ping_timeouts(self) -> u32 {
        match self {
            Purpose::Snapshot => 15,
            // More would delay writes after a partition, while TCP backs off.
            Purpose::Entries => 3,
            Purpose::Control | Purpose::Forwarding | Purpose::Bulk => 1,
        }
    }
}

/// The known members and the connections to them. Clones share their state.
#[derive(Clone, Debug)]
pub struct Peers {
    table: Arc<PeerTable>,
}

#[derive(Debug)]
struct PeerTable {
    cluster: ClusterId,
    local_id: MemberId,
    net: Arc<dyn Net>,
    /// Time after which a silent peer is pinged. Also the timeout of a call.
    timeout: Duration,
    entries: Mutex<BTreeMap<u64, Entry>>,
    /// Notified when a connection to a member may have to be opened.
    missing: Arc<Notify>,
    /// Traffic exchanged with each member, former ones included.
    traffic: Mutex<BTreeMap<u64, Arc<Traffic>>>,
    /// Former members. Their calls are refused, and the refusal says why.
    removed: Mutex<BTreeSet<u64>>,
    /// This member itself was removed.
    self_removed: watch::Sender<bool>,
    /// A member of the recovered cluster that has replaced this one.
    successor: OnceLock<MemberId>,
    /// Set if a seed has founded the cluster.
    timeline: OnceLock<Timeline>,
    /// Distinguishes this process from one with a copy of its data directory.
    process_id: OnceLock<u64>,
    incarnations: Incarnations,
    foreign_calls: ForeignCalls,
    secret: Secret,
}

#[derive(Debug, Default)]
struct Entry {
    peer_urls: Vec<String>,
    connections: BTreeMap<Purpose, (Channel, Arc<ConnectionState>)>,
    connection_error: Option<String>,
    /// Notified when the URLs change.
    moved: watch::Sender<()>,
}

impl Peers {
    /// Creates a table without members. `timeout` is one election timeout.
    pub fn new(cluster: ClusterId, local_id: MemberId, net: Arc<dyn Net>, timeout: Duration) -> Peers {
        Peers {
            table: Arc::new(PeerTable {
                cluster,
                local_id,
                net,
                timeout,
                entries: Mutex::default(),
                missing: Arc::default(),
                traffic: Mutex::default(),
                removed: Mutex::default(),
                self_removed: watch::Sender::new(false),
                successor: OnceLock::new(),
                timeline: OnceLock::new(),
                process_id: OnceLock::new(),
                incarnations: Incarnations::new(local_id),
                foreign_calls: ForeignCalls::default(),
                secret: Secret::default(),
            }),
        }
    }

    pub fn cluster(&self) -> ClusterId {
        self.table.cluster
    }

    pub fn incarnations(&self) -> &Incarnations {
        &self.table.incarnations
    }

    pub fn foreign_calls(&self) -> &ForeignCalls {
        &self.table.foreign_calls
    }

    pub fn secret(&self) -> &Secret {
        &self.table.secret
    }

    pub fn timeline(&self) -> Option<&Timeline> {
        self.table.timeline.get()
    }

    pub fn set_timeline(&self, timeline: Timeline) {
        self.table.timeline.get_or_init(|| timeline);
    }

    pub fn process_id(&self) -> u64 {
        self.table.process_id.get().copied().unwrap_or_default()
    }

    pub fn set_process_id(&self, id: u64) {
        self.table.process_id.get_or_init(|| id);
    }

    pub fn local_id(&self) -> MemberId {
        self.table.local_id
    }

    /// Returns the time that a peer may stay silent or take to respond: one election timeout.
    pub fn response_timeout(&self) -> Duration {
        self.table.timeout
    }

    /// Sets a member's peer URLs. If they changed, drops the cached connections to the member.
    pub fn set_addresses(&self, member: u64, peer_urls: &[String]) {
        let mut entries = self.table.entries.lock();
        let entry = entries.entry(member).or_default();
        if entry.peer_urls != peer_urls {
            entry.peer_urls = peer_urls.to_vec();
            entry.connections.clear();
            entry.moved.send_replace(());
            self.table.missing.notify_one();
        }
    }

    /// Waits until a member's peer URLs change. Open streams keep their connection to the former ones.
    pub async fn moved(&self, member: u64) {
        let moved = self.table.entries.lock().get(&member).map(|entry| entry.moved.subscribe());
        if let Some(mut moved) = moved
            && moved.changed().await.is_ok()
        {
            return;
        }
        std::future::pending().await
    }

    /// Returns the address at which this member calls `member`.
    pub fn address(&self, member: u64) -> Address {
        Address::parse(self.table.entries.lock().get(&member).map_or(&[][..], |entry| &entry.peer_urls))
    }

    /// Creates a lazy channel to peer URLs that belong to no member yet.
    pub fn channel_to(&self, peer_urls: &[String]) -> Channel {
        connect_to_urls(self.table.net.clone(), peer_urls, self.table.timeout)
    }

    /// Returns a member's peer URLs for a log message.
    pub fn urls(&self, member: u64) -> String {
        self.table.entries.lock().get(&member).map(|entry| entry.peer_urls.join(",")).unwrap_or_default()
    }

    /// Returns the traffic exchanged with each member, over connections made by either side.
    pub fn traffic(&self) -> Vec<(u64, Arc<Traffic>)> {
        self.table.traffic.lock().iter().map(|(member, traffic)| (*member, traffic.clone())).collect()
    }

    /// Returns the traffic counters of a member. They are created at first use and outlive its removal.
    pub fn traffic_with(&self, member: u64) -> Arc<Traffic> {
        self.table.traffic.lock().entry(member).or_default().clone()
    }

    /// Attributes the traffic of a request's connection to the calling member. Ignores misdirected
    /// requests and unknown callers, so that an arbitrary id in a header cannot create counters.
    fn assign_connection(&self, call: Request<()>) -> Result<Request<()>, Status> {
        if let Some(accepted) = call.extensions().get::<Accepted>()
            && let Ok(caller) = self.caller_or_removed(call.metadata())
            && self.table.entries.lock().contains_key(&caller.0)
        {
            accepted.traffic.assign_to(&self.traffic_with(caller.0));
            accepted.allow_timeout(parse_id(call.metadata(), TIMEOUT).unwrap_or(0));
        }
        Ok(call)
    }

    /// Removes the members for which `keep` returns false. Calls in flight are not interrupted.
    pub fn retain(&self, keep: impl Fn(u64) -> bool) {
        self.table.entries.lock().retain(|member, _| keep(*member));
    }

    /// Sets the ids of the removed members, whose calls are refused. Also marks the local member as
    /// removed if its id is included.
    pub fn set_removed(&self, removed: impl Iterator<Item = u64>) {
        let removed: BTreeSet<u64> = removed.collect();
        if removed.contains(&self.table.local_id.0) {
            self.mark_removed();
        }
        *self.table.removed.lock() = removed;
    }

    /// Marks the local member as removed if a peer's error status reports its removal.
    pub fn detect_removal(&self, refusal: &Status) {
        if parse_id(refusal.metadata(), REMOVED) != Some(self.table.local_id.0) {
            return;
        }
        match parse_id(refusal.metadata(), SUCCESSOR) {
            Some(successor) => self.mark_replaced(MemberId(successor)),
            None => self.mark_removed(),
        }
    }

    /// Records that the cluster of `successor` has replaced this member's.
    pub fn mark_replaced(&self, successor: MemberId) {
        self.table.successor.get_or_init(|| successor);
        self.mark_removed();
    }

    pub fn successor(&self) -> Option<MemberId> {
        self.table.successor.get().copied()
    }

    /// Records that this member was removed from the cluster.
    pub fn mark_removed(&self) {
        // Notifies the receivers only the first time.
        self.table.self_removed.send_if_modified(|removed| !std::mem::replace(removed, true));
    }

    /// Returns a receiver that tells whether this member was removed.
    pub fn removal(&self) -> watch::Receiver<bool> {
        self.table.self_removed.subscribe()
    }

    /// Returns the connection to a member, which a call opens unless `standing.rs` already has. Returns
    /// `None` if the member's address is not known.
    pub fn channel(&self, member: u64, purpose: Purpose) -> Option<Channel> {
        self.connection(member, purpose).map(|(channel, _)| channel)
    }

    fn connection(&self, member: u64, purpose: Purpose) -> Option<(Channel, Arc<ConnectionState>)> {
        let mut entries = self.table.entries.lock();
        let Entry { peer_urls, connections, .. } = entries.get_mut(&member)?;

        let create = || {
            let PeerTable { net, timeout, missing, .. } = &*self.table;
            let state = Arc::new(ConnectionState::new(missing.clone()));
            let urls = Arc::new(peer_urls.clone());
            let member = Some((self.traffic_with(member), state.clone()));
            (Dialer { net: net.clone(), urls, timeout: *timeout, member }.into_channel(purpose), state)
        };
        Some(connections.entry(purpose).or_insert_with(create).clone())
    }

    /// Returns true if all of a member's peer URLs refuse connections, which means that the
    /// member's process is down or a firewall rejects the connections.
    pub async fn refuses_connections(&self, member: u64) -> bool {
        let urls = self.table.entries.lock().get(&member).map(|entry| entry.peer_urls.clone());
        let urls: Vec<Url> = urls.iter().flatten().filter_map(|url| Url::parse_peer(url).ok()).collect();

        for url in &urls {
            // Longer than the callers' own limit, which tells them that the host is silent.
            let connected = self.table.net.dial(url.clone(), 2 * self.table.timeout).await;
            let is_refused = connected.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused);
            if !is_refused {
                return false;
            }
        }
        !urls.is_empty()
    }

    /// Wraps `message` in a request whose metadata identifies the cluster, the caller and `target`.
    pub fn request_to<T>(&self, target: u64, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let metadata = request.metadata_mut();
        metadata.insert(CLUSTER, encode_id(self.table.cluster.0));
        metadata.insert(FROM, encode_id(self.table.local_id.0));
        metadata.insert(TO, encode_id(target));
        metadata.insert(TIMEOUT, encode_id(self.table.timeout.as_millis() as u64));

        let header =
            MetadataValue::try_from(self.table.incarnations.header()).expect("the header is visible ASCII");
        metadata.insert(incarnations::HEADER, header);
        self.table.secret.add_to(metadata);
        request
    }

    /// Returns the id of the calling member. Fails if the call is for another cluster or member, if
    /// the caller was removed, or if [`Incarnations::check_call`] refuses the call. That check also
    /// merges the incarnations that the caller sent.
    pub fn caller(&self, metadata: &MetadataMap) -> Result<MemberId, Status> {
        let caller = self.present_caller(metadata)?;
        let header = metadata.get(incarnations::HEADER).map(MetadataValue::as_bytes);
        self.table
            .incarnations
            .check_call(caller, header)
            .map_err(|refusal| Status::unavailable(format!("tenure: {refusal}")))?;
        Ok(caller)
    }

    /// Does [`Peers::caller`] without the incarnations, which a caller must not change before it is admitted.
    fn present_caller(&self, metadata: &MetadataMap) -> Result<MemberId, Status> {
        let caller = self.caller_or_removed(metadata)?;
        if self.table.removed.lock().contains(&caller.0) { Err(removal_notice(caller)) } else { Ok(caller) }
    }

    /// Returns the caller even if it was removed, because a leader that has removed itself makes
    /// one last call, to transfer its leadership. Fails if the call is for another cluster or
    /// member.
    pub fn caller_or_removed(&self, metadata: &MetadataMap) -> Result<MemberId, Status> {
        let field = |name| {
            parse_id(metadata, name).ok_or_else(|| {
                Status::new(
                    Code::InvalidArgument,
                    format!("tenure: missing `{name}` metadata: this is the peer port; clients must use --listen-client-urls"),
                )
            })
        };

        let cluster = ClusterId(field(CLUSTER)?);
        let caller = MemberId(field(FROM)?);
        let target = MemberId(field(TO)?);

        if cluster != self.table.cluster {
            self.table.foreign_calls.record(cluster, caller);
            if target == self.table.local_id && self.is_sole_founder() {
                // Refuse to serve: the caller's cluster grew from this member, which has since lost its data.
                self.table.incarnations.set_stage(Stage::Refused);
            }
            if !self
                .timeline()
                .is_some_and(|timeline| replaces(timeline, self.table.local_id, cluster, target, None))
            {
                return Err(cluster_mismatch());
            }

            // Members that return after a recovery would otherwise form a second cluster.
            let mut refusal = removal_notice(caller);
            refusal.metadata_mut().insert(SUCCESSOR, encode_id(self.table.local_id.0));
            return Err(refusal);
        }

        if target != self.table.local_id {
            let text = format!(
                "tenure: the request for member {target} reached member {}; check the peer URLs",
                self.table.local_id
            );
            return Err(Status::new(Code::FailedPrecondition, text));
        }

        Ok(caller)
    }

    /// Returns whether this is the only member of a cluster that no seed has founded.
    fn is_sole_founder(&self) -> bool {
        self.timeline().is_none() && self.table.entries.lock().keys().eq([&self.table.local_id.0])
    }
}

fn cluster_mismatch() -> Status {
    Status::new(Code::FailedPrecondition, EtcdError::ClusterIdMismatch)
}

/// Returns the refusal that makes `caller` stop.
fn removal_notice(caller: MemberId) -> Status {
    let text = format!("tenure: member {caller} was removed from the cluster");
    let mut refusal = Status::new(Code::PermissionDenied, text);
    refusal.metadata_mut().insert(REMOVED, encode_id(caller.0));
    refusal
}

fn parse_id(metadata: &MetadataMap, name: &str) -> Option<u64> {
    u64::from_str_radix(metadata.get(name)?.to_str().ok()?, 16).ok()
}

fn encode_id(id: u64) -> MetadataValue<Ascii> {
    MetadataValue::try_from(format!("{id:x}")).expect("hexadecimal digits are visible ASCII")
}

/// Creates a lazy channel to `peer_urls`, for use before the cluster's members are known.
pub fn connect_to_urls(net: Arc<dyn Net>, peer_urls: &[String], timeout: Duration) -> Channel {
    Dialer { net, urls: Arc::new(peer_urls.to_vec()), timeout, member: None }.into_channel(Purpose::Control)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::net::Tcp;

    fn peers(cluster: u64, local_id: u64) -> Peers {
        Peers::new(ClusterId(cluster), MemberId(local_id), Arc::new(Tcp::default()), Duration::from_secs(1))
    }

    #[test]
    fn call_is_accepted_only_by_its_target_member() {
        let call = peers(0xc, 1).request_to(2, ());
        assert_eq!(peers(0xc, 2).caller(call.metadata()).ok(), Some(MemberId(1)));

        let error = peers(0xd, 2).caller(call.metadata()).expect_err("the cluster ID differs");
        assert_eq!(error.message(), "etcdserver: cluster ID mismatch");
        let code = |metadata: &MetadataMap| peers(0xc, 3).caller(metadata).map_err(|error| error.code());
        assert_eq!(code(call.metadata()), Err(Code::FailedPrecondition));
        assert_eq!(code(&MetadataMap::new()), Err(Code::InvalidArgument));
    }

    #[test]
    fn removed_member_detects_removal_from_the_refusal() {
        let local = peers(0xc, 1);
        let removed = peers(0xc, 2);
        let other = peers(0xc, 3);

        local.set_removed([2].into_iter());
        let refusal = local.caller(removed.request_to(1, ()).metadata()).expect_err("the caller was removed");

        other.detect_removal(&refusal);
        other.detect_removal(&Status::permission_denied("unrelated error"));
        assert!(!*other.removal().borrow());
        assert!(local.caller_or_removed(removed.request_to(1, ()).metadata()).is_ok());

        removed.detect_removal(&refusal);
        assert!(*removed.removal().borrow());
        assert!(local.caller(other.request_to(1, ()).metadata()).is_ok());

        local.set_removed([1, 2].into_iter());
        assert!(*local.removal().borrow());
    }

    #[test]
    fn forced_member_stops_only_the_cluster_that_it_replaced() {
        let forced = peers(0xf, 1);
        forced.set_timeline(Timeline { predecessors: vec![0xc], ..Timeline::default() });

        for (cluster, target, successor) in [(0xc, 1, Some(MemberId(1))), (0xd, 1, None), (0xc, 4, None)] {
            let caller = peers(cluster, 2);
            let refusal =
                forced.caller(caller.request_to(target, ()).metadata()).expect_err("the cluster differs");
            caller.detect_removal(&refusal);
            assert_eq!((*caller.removal().borrow(), caller.successor()), (successor.is_some(), successor));
        }
    }

    #[test]
    fn only_known_members_can_be_called() {
        let peers = peers(0xc, 1);
        assert!(peers.channel(2, Purpose::Control).is_none());

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let _guard = runtime.expect("a runtime starts").enter();
        peers.set_addresses(2, &["http://127.0.0.1:1".to_owned()]);
        assert!(peers.channel(2, Purpose::Control).is_some());

        peers.retain(|member| member != 2);
        assert!(peers.channel(2, Purpose::Control).is_none());
    }
}
