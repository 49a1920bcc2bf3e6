//! An operator who sets policies, and then breaks, deposes, transfers, kills and drains at random.

use std::collections::BTreeSet;
use std::time::Duration;

use tenure_client::Error;
use tenure_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use tenure_proto::etcdserverpb::DefragmentRequest;
use tenure_proto::tenure::v1::election_policy::{Preemption, Replicas};
use tenure_proto::tenure::v1::set_instance_request::Change;
use tenure_proto::tenure::v1::set_instance_response::Outcome;
use tenure_proto::tenure::v1::{
    BreakLockRequest, DeposeRequest, DeregisterRequest, Drain, ElectionPolicy, ElectionPolicyRequest,
    KillSessionRequest, ListSessionsRequest, ServicePolicy, SetHostDrainRequest, SetInstanceRequest,
    SetServicePolicyRequest, TransferRequest, drain,
};

use super::context::Context;
use super::elections::{ELECTIONS, Role};
use super::instances::{DISTINCT, POOL, SERVICES, instance_id};
use super::jobs::JOBS;
use super::locks::LOCKS;
use super::replicas_operator;

/// Time after which the operator gives up on an action, which may still take effect.
const PATIENCE: Duration = Duration::from_secs(2);

pub async fn run(context: Context) {
    while set_policies(&context).await.is_err() {
        context.pause(200).await;
    }
    context.record().has_policies = true;
    context.record().is_relisting = true;
    tokio::spawn(replicas_operator::change_lists(context.clone()));
    tokio::spawn(replicas_operator::accept_losses(context.clone()));

    while !context.is_calm() {
        if let Ok(result) = tokio::time::timeout(PATIENCE, intervene(&context)).await {
            context.expect("the operator's call", result);
        }
        context.pause(800).await;
    }

    settle_drains(&context).await;
    context.stop.notified().await;
}

async fn set_policies(context: &Context) -> Result<(), Error> {
    let admin = context.client.admin();
    for election in &ELECTIONS {
        let is_replicated = election.role == Role::Replicated;
        let preempts = context.one_in(3) && !is_replicated;
        let preemption = if preempts { Preemption::Graceful } else { Preemption::Never };
        let ids = election.candidates.clone().map(instance_id).collect();
        let policy = ElectionPolicy {
            settle_s: (election.role == Role::Ranked).into(),
            replicas: is_replicated.then_some(Replicas { ids }),
            lock_delay_s: context.below(2) as i64,
            preemption: preemption.into(),
            min_tenure_s: context.below(2) as i64,
            preemption_grace_s: 1,
            ..ElectionPolicy::default()
        };
        admin
            .election_policy(ElectionPolicyRequest { name: election.name.into(), set: Some(policy) })
            .await?;
    }

    for service in &SERVICES {
        let max_loss_percent = if context.one_in(2) { 40 } else { 0 };
        let policy = ServicePolicy {
            max_loss_percent,
            ttl_s: 2,
            deregister_after_s: 2,
            max_protect_s: 2,
            ..ServicePolicy::default()
        };
        let request =
            SetServicePolicyRequest { service: service.name.into(), policy: Some(policy), if_revision: 0 };
        admin.set_service_policy(request).await?;
    }
    Ok(())
}

async fn intervene(context: &Context) -> Result<(), Error> {
    let skip_delay = context.one_in(5);
    match context.below(15) {
        0..=3 => break_lock(context, skip_delay).await,
        4 | 5 => depose(context, skip_delay).await,
        6 | 7 | 13 | 14 => transfer(context).await,
        8 => kill_session(context, skip_delay).await,
        9..=11 => drain_instance(context).await,
        _ => {
            if let Some(channel) = context.channel().await {
                // This fails while the member stops or receives a snapshot.
                let _ = MaintenanceClient::new(channel).defragment(DefragmentRequest {}).await;
            }
            Ok(())
        }
    }
}

async fn break_lock(context: &Context, skip_delay: bool) -> Result<(), Error> {
    let names: Vec<&str> = LOCKS.into_iter().chain(JOBS.iter().map(|job| job.name)).collect();
    break_holder(context, names[context.below(names.len() as u64) as usize], skip_delay).await
}

pub async fn break_holder(context: &Context, name: &str, skip_delay: bool) -> Result<(), Error> {
    let holders = context.client.lock(name).inspect().await?.holders;
    let Some(token) = context.choose(&holders).map(|holder| holder.token) else { return Ok(()) };

    if skip_delay {
        context.record().unfenced_tokens.insert(token);
    }
    let request = BreakLockRequest { name: name.into(), token, skip_delay, ..BreakLockRequest::default() };
    context.client.admin().break_lock(request).await.map(drop)
}

async fn depose(context: &Context, skip_delay: bool) -> Result<(), Error> {
    let name = ELECTIONS[context.below(ELECTIONS.len() as u64) as usize].name;
    let Some(term) = context.client.election(name).leader().await?.term else { return Ok(()) };

    if skip_delay {
        context.record().unfenced_tokens.insert(term.token);
    }
    let request = DeposeRequest { name: name.into(), token: term.token, note: String::new(), skip_delay };
    context.client.admin().depose(request).await.map(drop)
}

/// Starts a switchover to a named candidate, to any, or away from a host. Does not wait for its outcome.
async fn transfer(context: &Context) -> Result<(), Error> {
    let name = ELECTIONS[context.below(4) as usize].name;
    let state = context.client.election(name).leader().await?;
    let Some(target) = context.choose(&state.candidates) else { return Ok(()) };

    // The invariant of moves takes the revision from the ID.
    let revision = state.header.unwrap_or_default().revision;
    let mut request = TransferRequest {
        name: name.into(),
        transfer_id: format!("transfer-{}-after-{revision}", context.journal.moment().seq),
        deadline_s: 1 + context.below(2) as i64,
        force: context.one_in(2),
        confirmed: !context.one_in(4),
        ..TransferRequest::default()
    };
    let leader = state.term.and_then(|term| term.leader);
    match (context.below(4), leader.and_then(|mut leader| leader.labels.remove("host"))) {
        (0, Some(host)) => {
            if context.one_in(2) {
                let (elections, undrain) = (true, context.one_in(3));
                let drain =
                    SetHostDrainRequest { host: host.clone(), elections, undrain, ..Default::default() };
                context.client.admin().set_host_drain(drain).await?;
            }
            request.leave_hosts.push(host);
        }
        (1, _) => {}
        _ => request.to_candidate_id.clone_from(&target.id),
    }
    context.client.admin().transfer(request).next().await.map(drop)
}

async fn kill_session(context: &Context, skip_delay: bool) -> Result<(), Error> {
    let admin = context.client.admin();
    let sessions = admin.list_sessions(ListSessionsRequest::default()).await?.sessions;
    let Some(session) = context.choose(&sessions).map(|session| session.id) else { return Ok(()) };

    if skip_delay {
        context.record().unfenced_sessions.insert(session);
    } else if context.one_in(2) {
        return context.client.leases().revoke(session).await;
    }
    admin
        .kill_session(KillSessionRequest { session, skip_delay, ..KillSessionRequest::default() })
        .await
        .map(drop)
}

async fn drain_instance(context: &Context) -> Result<(), Error> {
    let service = &SERVICES[context.below(2) as usize];
    let host = context.below(service.hosts.end as u64) as usize;
    let ends = [drain::End::StayOut, drain::End::Return, drain::End::Deregister];
    let drain = Drain {
        deadline_s: 1 + context.below(2) as i64,
        end: ends[context.below(3) as usize].into(),
        persistent: context.one_in(2),
        ..Drain::default()
    };

    let change = if context.one_in(3) { Change::Undrain(true) } else { Change::Drain(drain) };
    set_instance(context, service.name, host, change).await.map(drop)
}

/// Ends all drains, and sometimes starts one that stays.
async fn settle_drains(context: &Context) {
    let mut drained = BTreeSet::new();
    for service in SERVICES.iter().filter(|service| service.name != POOL) {
        for host in service.hosts.clone() {
            set_registered_instance(context, service.name, host, Change::Undrain(true)).await;
            if context.one_in(10) {
                let drain = Drain { persistent: true, ..Drain::default() };
                set_registered_instance(context, service.name, host, Change::Drain(drain)).await;
                drained.insert((service.name, host));
            }
        }
    }
    context.record().drained = Some(drained);
}

/// Removes the pool's former instances, and then asks a random instance to restart. A change of the
/// leader dates a failure late, so a young instance may have been replaced too early to count.
pub async fn restart_instance(context: Context) {
    let ids = context.record().pool_ids.clone();
    for (host, id) in ids {
        let is_former = context.record().instance_on(POOL, host) != id;
        let request = DeregisterRequest { service: POOL.into(), id, incarnation: 0, ..Default::default() };
        while is_former && context.client.admin().deregister(request.clone()).await.is_err() {
            context.pause(200).await;
        }
    }
    tokio::time::sleep(DISTINCT).await;

    let service = &SERVICES[context.below(SERVICES.len() as u64) as usize];
    let host = service.hosts.start + context.below(service.hosts.len() as u64) as usize;
    let mut record = context.record();
    record.is_pool_clean = true;
    record.restarting = Some((service.name, host));
}

async fn set_registered_instance(context: &Context, service: &str, host: usize, change: Change) {
    while !set_instance(context, service, host, change.clone()).await.unwrap_or(false) {
        context.pause(200).await;
    }
}

/// Changes an instance at its current revision, so that a late copy of the request has no effect.
/// Returns whether the instance is registered and was changed.
async fn set_instance(context: &Context, service: &str, host: usize, change: Change) -> Result<bool, Error> {
    let admin = context.client.admin();
    let id = instance_id(host);
    let request = SetInstanceRequest {
        service: service.into(),
        id,
        change: Some(change),
        if_revision: 1,
        ..Default::default()
    };
    let Some(current) = admin.set_instance(request.clone()).await?.instance else { return Ok(false) };

    let response =
        admin.set_instance(SetInstanceRequest { if_revision: current.mod_revision, ..request }).await?;
    Ok(response.outcome() == Outcome::Set && response.instance.is_some())
}
