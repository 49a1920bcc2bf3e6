//! Raises the cluster's feature level once every member knows the next one. The state crate's
//! `level` module describes what each level changes and how to depend on it.

use std::sync::Arc;
use std::time::Duration;

use tenure_data::ids::MemberId;
use tenure_grpc::internal::feature_level_client::FeatureLevelClient;
use tenure_grpc::internal::feature_level_server::{FeatureLevel, FeatureLevelServer};
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{KnownLevelRequest, KnownLevelResponse, LevelRaise};
use tenure_state::level::LATEST;
use tokio::sync::watch;
use tonic::{Code, Request, Response, Status};

use super::leases::command;
use super::writer::Writer;
use crate::peers::{Lane, Peers};
use crate::raft::{Leadership, View};

/// Pause between two rounds of requests. It doubles from the first value up to the last, or to the
/// second while a member does not answer, because it may just be starting.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const STARTING_PAUSE: Duration = Duration::from_secs(1);
const LAST_PAUSE: Duration = Duration::from_secs(10);

/// Task that raises the level while this member leads.
pub struct Raiser {
    pub view: Arc<View>,
    pub writer: Writer,
    pub peers: Peers,
    pub leadership: watch::Receiver<Leadership>,
}

impl Raiser {
    /// Runs on every member and works on the leader, until the level is the highest that this version knows.
    pub async fn run(mut self) {
        while self.leadership.wait_for(|now| now.here).await.is_ok() {
            let (mut pause, mut waits_for) = (FIRST_PAUSE, None);
            while self.leadership.borrow().here {
                if self.view.machine().level() >= LATEST {
                    return;
                }
                match self.known_by_all().await {
                    Ok((level, members)) => self.raise(level, members).await,
                    Err(member) if member != waits_for => {
                        if let Some(member) = member {
                            tracing::info!(
                                member = %MemberId(member),
                                "a member runs an earlier version; new behaviour waits until all members are upgraded"
                            );
                        }
                        waits_for = member;
                    }
                    Err(_) => {}
                }
                tokio::time::sleep(pause).await;
                pause = (2 * pause).min(if waits_for.is_some() { LAST_PAUSE } else { STARTING_PAUSE });
            }
        }
    }

    /// Returns the highest level that every member knows, and the members. Fails if a member does
    /// not answer. The error names the member if its version is too old to answer.
    async fn known_by_all(&self) -> Result<(u32, Vec<u64>), Option<u64>> {
        let members: Vec<u64> = self.view.machine().members().iter().map(|member| member.id).collect();
        let mut level = LATEST;
        for member in &members {
            if *member != self.peers.own().0 {
                level = level.min(known_by(&self.peers, *member).await?);
            }
        }
        Ok((level, members))
    }

    async fn raise(&self, level: u32, members: Vec<u64>) {
        if level <= self.view.machine().level() {
            return;
        }
        match self.writer.write_own(command(Operation::LevelRaise(LevelRaise { level, members }))).await {
            // The members have changed since they were asked.
            Ok(_) if self.view.machine().level() < level => {}
            Ok(_) => tracing::info!(
                level = self.view.machine().level(),
                "feature level of the cluster; members of earlier versions can no longer join it"
            ),
            Err(error) => tracing::debug!(?error, "the feature level is not raised yet"),
        }
    }
}

/// Returns the highest level that another member knows. The error names the member if its version
/// is too old to answer.
pub async fn known_by(peers: &Peers, member: u64) -> Result<u32, Option<u64>> {
    let mut client = FeatureLevelClient::new(peers.channel(member, Lane::Forwarding).ok_or(None)?);
    let asked = client.known_level(peers.address(member, KnownLevelRequest {}));
    match tokio::time::timeout(peers.answer_timeout(), asked).await {
        Ok(Ok(answer)) => Ok(answer.into_inner().level),
        Ok(Err(status)) if status.code() == Code::Unimplemented => Err(Some(member)),
        Ok(Err(_)) | Err(_) => Err(None),
    }
}

/// gRPC service that reports the highest level known to this member.
pub struct Service {
    peers: Peers,
}

impl Service {
    pub fn new(peers: Peers) -> FeatureLevelServer<Service> {
        FeatureLevelServer::new(Service { peers })
    }
}

#[tonic::async_trait]
impl FeatureLevel for Service {
    async fn known_level(
        &self,
        request: Request<KnownLevelRequest>,
    ) -> Result<Response<KnownLevelResponse>, Status> {
        self.peers.caller(request.metadata())?;
        Ok(Response::new(KnownLevelResponse { level: LATEST }))
    }
}
