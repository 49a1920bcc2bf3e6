//! Counts the log entries that concurrent callers of one name cause. They must grow with the number
//! of callers, not with its square.

use futures::future::join_all;
use tenure_grpc::etcdserverpb::lease_client::LeaseClient;
use tenure_grpc::tenure_v1::elections_client::ElectionsClient;
use tenure_grpc::tenure_v1::locks_client::LocksClient;
use tenure_grpc::tenure_v1::registry_client::RegistryClient;
use tenure_grpc::tenure_v1::sessions_client::SessionsClient;
use tenure_harness::Cluster;
use tenure_proto::etcdserverpb::LeaseGrantRequest;
use tenure_proto::tenure::v1::acquire_lock_response::Outcome;
use tenure_proto::tenure::v1::release_lock_response::Outcome as Released;
use tenure_proto::tenure::v1::*;
use tonic::transport::Channel;

const NAME: &str = "crowded";
const CALLERS: i64 = 90;

/// The sessions 1 to [`CALLERS`], spread over the members of a cluster.
struct Crowd {
    cluster: Cluster,
    channels: Vec<Channel>,
}

fn spec(mode: LockMode, capacity: u32) -> LockSpec {
    LockSpec { name: NAME.into(), mode: mode.into(), permits: capacity.min(1), capacity }
}

fn acquire_request(session_id: i64, spec: &LockSpec) -> AcquireLockRequest {
    AcquireLockRequest { locks: vec![spec.clone()], session_id, owner_id: "o".into(), ..Default::default() }
}

impl Crowd {
    async fn start(members: usize) -> Crowd {
        let cluster = Cluster::start(members);
        let connect = |endpoint| Channel::from_shared(endpoint).unwrap().connect_lazy();
        let crowd = Crowd { channels: cluster.endpoints().into_iter().map(connect).collect(), cluster };

        let grant = async |id| {
            let request = LeaseGrantRequest { id, ttl: 600 };
            LeaseClient::new(crowd.channel(id)).lease_grant(request).await.unwrap();
        };
        crowd.entries_per_caller(grant).await;
        crowd
    }

    fn channel(&self, session: i64) -> Channel {
        self.channels[session as usize % self.channels.len()].clone()
    }

    async fn last_index(&self) -> u64 {
        self.cluster.status(self.cluster.leader().await).await.unwrap().raft_index
    }

    /// Runs `call` for all sessions at once.
    async fn entries_per_caller(&self, call: impl AsyncFn(i64)) -> f64 {
        let before = self.last_index().await;
        join_all((1..=CALLERS).map(|session| call(session))).await;
        (self.last_index().await - before) as f64 / CALLERS as f64
    }

    async fn acquire(&self, session: i64, spec: &LockSpec) -> i64 {
        let mut client = LocksClient::new(self.channel(session));
        let response = client.acquire(acquire_request(session, spec)).await.unwrap().into_inner();
        assert_eq!(response.outcome(), Outcome::Granted);
        response.grants[0].token
    }

    async fn release(&self, session_id: i64, token: i64) {
        let request = ReleaseLockRequest {
            name: NAME.into(),
            token,
            session_id,
            owner_id: "o".into(),
            acquisition_id: 0,
        };
        let response = LocksClient::new(self.channel(session_id)).release(request).await.unwrap();
        assert_eq!(response.get_ref().outcome(), Released::Released);
    }

    async fn close(&self, session: i64) {
        SessionsClient::new(self.channel(session)).close(CloseSessionRequest { session }).await.unwrap();
    }
}

#[tokio::test]
async fn holders_of_one_lock_take_at_most_four_entries_each() {
    let specs = [
        spec(LockMode::Shared, 0),
        spec(LockMode::Permits, 1_000),
        spec(LockMode::Permits, 10),
        spec(LockMode::Exclusive, 0),
    ];
    for members in [1, 3] {
        let crowd = Crowd::start(members).await;
        for spec in &specs {
            let hold = async |session| crowd.release(session, crowd.acquire(session, spec).await).await;
            let entries = crowd.entries_per_caller(hold).await;
            assert!(entries <= 4.0, "{entries} entries on {members} members for {spec:?}");

            let inspect = InspectLockRequest { name: NAME.into(), limit: 1 };
            let lock = LocksClient::new(crowd.channel(1)).inspect(inspect).await.unwrap().into_inner().lock;
            assert_eq!(lock.map(|lock| (lock.holder_count, lock.permits_used)), Some((0, 0)));
        }
    }
}

#[tokio::test]
async fn readers_admitted_from_the_queue_take_at_most_four_entries_each() {
    let crowd = Crowd::start(1).await;
    let shared = spec(LockMode::Shared, 0);
    let writer =
        AcquireLockRequest { owner_id: "writer".into(), ..acquire_request(1, &spec(LockMode::Exclusive, 0)) };
    let mut client = LocksClient::new(crowd.channel(1));
    let token = client.acquire(writer).await.unwrap().get_ref().grants[0].token;

    let enqueue = async |session| {
        let request =
            AcquireLockRequest { wait_ms: Some(1), keep_place: true, ..acquire_request(session, &shared) };
        assert_eq!(client.clone().acquire(request).await.unwrap().get_ref().outcome(), Outcome::Queued);
    };
    let mut entries = crowd.entries_per_caller(enqueue).await;

    let hold = async |session| {
        if session == CALLERS {
            let request = ReleaseLockRequest { name: NAME.into(), token, ..Default::default() };
            client.clone().release(request).await.unwrap();
        }
        crowd.release(session, crowd.acquire(session, &shared).await).await;
    };
    entries += crowd.entries_per_caller(hold).await;
    assert!(entries <= 4.0, "{entries}");
}

#[tokio::test]
async fn readers_that_close_their_sessions_together_take_few_entries() {
    let crowd = Crowd::start(1).await;
    let shared = spec(LockMode::Shared, 0);
    crowd.entries_per_caller(async |session| assert!(crowd.acquire(session, &shared).await > 0)).await;

    // The lease and the key of the session's end, its revocation, and the removal of the holder.
    let entries = crowd.entries_per_caller(async |session| crowd.close(session).await).await;
    assert!(entries <= 4.0, "{entries}");
}

#[tokio::test]
async fn candidates_of_one_election_take_few_entries() {
    let crowd = Crowd::start(1).await;
    let stand = async |session_id: i64| {
        let candidate_id = session_id.to_string();
        let request = CampaignRequest { name: NAME.into(), session_id, candidate_id, ..Default::default() };
        ElectionsClient::new(crowd.channel(session_id)).stand(request).await.unwrap();
    };

    let standing = crowd.entries_per_caller(stand).await;
    let closing = crowd.entries_per_caller(async |session| crowd.close(session).await).await;
    assert!(standing <= 4.0 && closing <= 4.0, "{standing} to stand, {closing} to close");
}

#[tokio::test]
async fn instances_of_one_service_take_few_entries() {
    let crowd = Crowd::start(1).await;
    let register = async |number: i64| {
        let registration = Registration {
            service: NAME.into(),
            id: number.to_string(),
            endpoints: vec![Endpoint { host: "127.0.0.1".into(), port: 80, ..Default::default() }],
            ttl_s: 600,
            incarnation: 1,
            ..Default::default()
        };
        let request = RegisterRequest { registration: Some(registration), ..Default::default() };
        RegistryClient::new(crowd.channel(number)).register(request).await.unwrap();
    };
    let deregister = async |number: i64| {
        let request = DeregisterRequest {
            service: NAME.into(),
            id: number.to_string(),
            incarnation: 1,
            ..Default::default()
        };
        RegistryClient::new(crowd.channel(number)).deregister(request).await.unwrap();
    };

    let joining = crowd.entries_per_caller(register).await;
    let leaving = crowd.entries_per_caller(deregister).await;
    assert!(joining <= 4.0 && leaving <= 4.0, "{joining} to register, {leaving} to deregister");
}
