//! Calls for operators and for programs that speak the protocol themselves: listings, current
//! states, policies and forced changes. They use the protocol's own messages.

use tenure_grpc::tenure_v1::elections_client::ElectionsClient;
use tenure_grpc::tenure_v1::history_client::HistoryClient;
use tenure_grpc::tenure_v1::jobs_client::JobsClient;
use tenure_grpc::tenure_v1::locks_client::LocksClient;
use tenure_grpc::tenure_v1::problems_client::ProblemsClient;
use tenure_grpc::tenure_v1::registry_client::RegistryClient;
use tenure_grpc::tenure_v1::revisions_client::RevisionsClient;
use tenure_grpc::tenure_v1::sessions_client::SessionsClient;
use tenure_proto::tenure::v1::*;

use super::stubs::{elections, locks, registry};
use crate::connection::client::{Client, Retry};
use crate::connection::error::Error;
use crate::connection::feed::Feed;

/// Access to the calls for operators. They are repeated until a member responds or the timeout
/// passes, unless a late copy could undo a later change. Such a call fails with [`Error::Unknown`] if
/// its response is lost.
#[derive(Clone)]
pub struct Admin {
    client: Client,
}

macro_rules! calls {
    ($($(#[$doc:meta])* $name:ident($service:ident . $method:ident: $request:ty) -> $response:ty $(, repeatable if $is_repeatable:expr)?;)*) => {
        impl Admin {
            $(
                $(#[$doc])*
                pub async fn $name(&self, request: $request) -> Result<$response, Error> {
                    let send = |channel, request| async move {
                        $service::new(channel).max_decoding_message_size(usize::MAX).$method(request).await
                    };
                    let conditions: &[fn(&$request) -> bool] = &[$($is_repeatable)?];
                    let is_repeatable = conditions.iter().all(|condition| condition(&request));
                    let retry = if is_repeatable { Retry::Idempotent } else { Retry::IfNotExecuted };
                    self.client.call(retry, request, send).await
                }
            )*
        }
    };
}

calls! {
    /// Lists the locks that are held or waited for, in pages.
    list_locks(LocksClient.list: ListLocksRequest) -> ListLocksResponse;
    inspect_lock(LocksClient.inspect: InspectLockRequest) -> InspectLockResponse;
    /// Ends the grant with this token, regardless of its holder.
    break_lock(LocksClient.r#break: BreakLockRequest) -> BreakLockResponse;
    /// Asks a holder to release its lock.
    request_release(LocksClient.request_release: RequestLockReleaseRequest) -> RequestLockReleaseResponse;
    /// Reads or replaces a lock's policy.
    lock_policy(LocksClient.policy: LockPolicyRequest) -> LockPolicyResponse,
        repeatable if |request| request.set.is_none();
    /// Returns whether a token belongs to a current holder.
    check_lock_token(LocksClient.check_token: CheckLockTokenRequest) -> CheckLockTokenResponse;
    /// Returns a job's latest run and its schedule.
    inspect_job(JobsClient.inspect: InspectJobRequest) -> InspectJobResponse;
    /// Returns whether the slot of a trigger is due.
    check_job(JobsClient.check: CheckJobRequest) -> CheckJobResponse;
    /// Lists the schedules of jobs, in pages.
    list_job_schedules(JobsClient.list_schedules: ListJobSchedulesRequest) -> ListJobSchedulesResponse;
    /// Requests a manual run. The condition takes its version from [`Admin::inspect_job`].
    trigger_job(JobsClient.trigger: TriggerJobRequest) -> ControlJobResponse;
    /// Pauses or resumes a job, under the same condition as [`Admin::trigger_job`].
    pause_job(JobsClient.pause: PauseJobRequest) -> ControlJobResponse;
    list_elections(ElectionsClient.list: ListElectionsRequest) -> ListElectionsResponse;
    election(ElectionsClient.leader: ElectionLeaderRequest) -> ElectionLeaderResponse;
    election_history(ElectionsClient.history: ElectionHistoryRequest) -> ElectionHistoryResponse;
    /// Lists past and current grants, terms, runs and states of instances.
    history(HistoryClient.list: ListHistoryRequest) -> ListHistoryResponse;
    /// Ends the term with this token on behalf of its leader, which must have stopped its work.
    resign(ElectionsClient.resign: ElectionResignRequest) -> ElectionResignResponse;
    /// Ends the term with this token, regardless of its leader.
    depose(ElectionsClient.depose: DeposeRequest) -> DeposeResponse;
    /// Deletes an election with its policy and history, unless it is in use.
    delete_election(ElectionsClient.delete: DeleteElectionRequest) -> DeleteElectionResponse,
        repeatable if |_| false;
    /// Reads or replaces an election's policy.
    election_policy(ElectionsClient.policy: ElectionPolicyRequest) -> ElectionPolicyResponse,
        repeatable if |request| request.set.is_none();
    /// Enters an election as a candidate, or returns the state of the existing candidacy. Most
    /// applications should use [`Candidate::run`](crate::Candidate::run) instead.
    stand(ElectionsClient.stand: CampaignRequest) -> StandResponse;
    /// Updates a registered candidate without changing its position in the queue.
    update_candidate(ElectionsClient.update_candidate: UpdateCandidateRequest) -> UpdateCandidateResponse;
    list_services(RegistryClient.list_services: ListServicesRequest) -> ListServicesResponse;
    lookup(RegistryClient.lookup: LookupRequest) -> LookupResponse;
    set_service_policy(RegistryClient.set_service_policy: SetServicePolicyRequest) -> SetServicePolicyResponse,
        repeatable if |request| request.if_revision != 0;
    /// Returns the results of the latest health checks of remote instances.
    inspect_checks(RegistryClient.inspect_checks: InspectChecksRequest) -> InspectChecksResponse;
    /// Confirms that the instances kept by mass-loss protection are lost.
    end_protection(RegistryClient.end_protection: EndProtectionRequest) -> EndProtectionResponse,
        repeatable if |_| false;
    /// Registers a remote instance, which the members check. [`Registry::instance`](crate::Registry::instance)
    /// registers the calling process and sends its heartbeats.
    register(RegistryClient.register: RegisterRequest) -> RegisterResponse;
    set_instance(RegistryClient.set_instance: SetInstanceRequest) -> SetInstanceResponse,
        repeatable if |request| request.if_revision != 0;
    /// Stores or deletes the kept drain of a host, which applies to instances that register there.
    set_host_drain(RegistryClient.set_host_drain: SetHostDrainRequest) -> SetHostDrainResponse,
        repeatable if |_| false;
    /// Lists the kept drains of hosts.
    list_host_drains(RegistryClient.list_host_drains: ListHostDrainsRequest) -> ListHostDrainsResponse;
    deregister(RegistryClient.deregister: DeregisterRequest) -> DeregisterResponse,
        repeatable if |request| request.incarnation != 0;
    /// Lists what needs attention, as one member sees it.
    list_problems(ProblemsClient.list: ListProblemsRequest) -> ListProblemsResponse;
    /// Deletes what remains of a service, host or job, unless it is in use.
    retire(ProblemsClient.retire: RetireRequest) -> RetireResponse,
        repeatable if |_| false;
    list_sessions(SessionsClient.list: ListSessionsRequest) -> ListSessionsResponse;
    session(SessionsClient.get: GetSessionRequest) -> GetSessionResponse;
    kill_session(SessionsClient.kill: KillSessionRequest) -> KillSessionResponse;
    /// Skips revisions, so that fencing tokens exceed those of another cluster.
    raise_revision(RevisionsClient.raise: RaiseRevisionRequest) -> RaiseRevisionResponse;
}

impl Admin {
    pub(crate) fn new(client: Client) -> Admin {
        Admin { client }
    }

    /// Watches locks: reports their current state, then each change.
    pub fn watch_locks(
        &self,
        request: WatchLocksRequest,
    ) -> ResponseStream<WatchLocksRequest, WatchLocksResponse> {
        let feed = Feed::new(self.client.clone(), request, |channel, request| {
            Box::pin(async move { locks(channel).watch(request).await })
        });
        ResponseStream(feed.across_clusters(|_| {}))
    }

    /// Streams the lowest valid fencing token of a lock whenever that token increases. Lower
    /// tokens have ended, but a higher one may have too, so this does not fence writes.
    pub fn lock_token_floor(
        &self,
        request: LockTokenFloorRequest,
    ) -> ResponseStream<LockTokenFloorRequest, LockTokenFloorResponse> {
        let feed = Feed::new(self.client.clone(), request, |channel, request| {
            Box::pin(async move { locks(channel).token_floor(request).await })
        });
        ResponseStream(feed.across_clusters(|_| {}))
    }

    /// Watches the instances of services: reports their current state, then each change.
    pub fn watch_instances(
        &self,
        request: WatchInstancesRequest,
    ) -> ResponseStream<WatchInstancesRequest, WatchInstancesResponse> {
        let feed = Feed::new(self.client.clone(), request, |channel, request| {
            Box::pin(async move { registry(channel).watch(request).await })
        });
        ResponseStream(feed.across_clusters(|request| request.after_revision = 0))
    }

    /// Starts a planned switchover and reports its events. The last event has the outcome.
    pub fn transfer(&self, request: TransferRequest) -> ResponseStream<TransferRequest, TransferEvent> {
        ResponseStream(Feed::new(self.client.clone(), request, |channel, request| {
            Box::pin(async move { elections(channel).transfer(request).await })
        }))
    }
}

/// A stream of responses. After a reconnect the request is sent again, so the responses start again
/// from the beginning.
pub struct ResponseStream<Q, T>(Feed<Q, T>);

impl<Q: Clone, T> ResponseStream<Q, T> {
    /// Returns the next response. While no member can be reached, keeps trying without a time
    /// limit.
    pub async fn next(&mut self) -> Result<T, Error> {
        self.0.next().await
    }

    /// Returns how often the stream was opened. When this increases, discard the state built from
    /// earlier responses.
    pub fn openings(&self) -> u64 {
        self.0.open_count
    }
}
