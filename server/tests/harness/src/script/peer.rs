//! Interface to a server that runs scripts: client requests, and control of the time where that is
//! possible.

use tenure_proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, CompactionRequest, CompactionResponse, DeleteRangeRequest,
    DeleteRangeResponse, LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveResponse, LeaseLeasesResponse,
    LeaseRevokeRequest, LeaseRevokeResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, TxnRequest, TxnResponse, WatchRequest, WatchResponse,
};

/// A response, or the text of etcd's error without the leading `etcdserver: `.
pub type PeerResult<T> = Result<T, String>;

pub trait Peer {
    fn range(&mut self, request: RangeRequest) -> PeerResult<RangeResponse>;
    fn put(&mut self, request: PutRequest) -> PeerResult<PutResponse>;
    fn delete_range(&mut self, request: DeleteRangeRequest) -> PeerResult<DeleteRangeResponse>;
    fn txn(&mut self, request: TxnRequest) -> PeerResult<TxnResponse>;
    fn compact(&mut self, request: CompactionRequest) -> PeerResult<CompactionResponse>;
    fn alarm(&mut self, request: AlarmRequest) -> PeerResult<AlarmResponse>;
    fn lease_grant(&mut self, request: LeaseGrantRequest) -> PeerResult<LeaseGrantResponse>;
    fn lease_revoke(&mut self, request: LeaseRevokeRequest) -> PeerResult<LeaseRevokeResponse>;
    fn keep_alive(&mut self, id: i64) -> PeerResult<LeaseKeepAliveResponse>;
    fn time_to_live(&mut self, request: LeaseTimeToLiveRequest) -> PeerResult<LeaseTimeToLiveResponse>;
    fn leases(&mut self) -> PeerResult<LeaseLeasesResponse>;

    /// Sends a request on the watch stream of this name, which is opened by its first request.
    fn send(&mut self, stream: &str, request: WatchRequest);

    /// Waits until the stream has delivered `count` responses, and returns all that have arrived by
    /// then.
    fn receive(&mut self, stream: &str, count: usize) -> Vec<WatchResponse>;

    fn advance(&mut self, ms: u64);
    /// Restarts the server from its stored state. Fails if the result differs from the state
    /// before.
    fn restart(&mut self) -> Result<(), String>;
    fn change_leader(&mut self);
    /// Triggers the periodic progress notifications to idle watchers.
    fn tick_progress(&mut self);
    /// Sweeps the whole store, this many keys at a time.
    fn sweep(&mut self, keys: usize);
}
