//! etcd's Maintenance service.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt};
use prost::Message;
use tenure_data::ids::MemberId;
use tenure_disk::store::{ReclaimError, Snapshot};
use tenure_grpc::etcdserverpb::maintenance_server::Maintenance;
use tenure_proto::EtcdError;
use tenure_proto::etcdserverpb::alarm_request::AlarmAction;
use tenure_proto::etcdserverpb::*;
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{Applied, BackupHead, Command, Freshness};
use tenure_state::level::LATEST;
use tenure_state::{Fatal, Response as Outcome, Revision};
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status};

use crate::api::header::Headers;
use crate::api::pipeline::authentication;
use crate::api::status;
use crate::config::ETCD_COMPATIBILITY_VERSION;
use crate::metrics::Backups;
use crate::node::{
    Authorizer, DatabaseSize, Error, Levels, Members, Quota, ReadIndex, Reclaimer, Sweeper, View, Writer,
    hash,
};
use crate::process::readiness::Readiness;
use crate::raft::Consensus;
use crate::retry::ErrorKind;
use crate::runtime::clock::Clock;
use crate::runtime::simulation;

/// Maximum number of snapshot chunks that are buffered for a slow receiver.
const SNAPSHOT_CHUNKS_MAX: usize = 8;
/// Time after which a snapshot whose client reads nothing is aborted, to release its permit.
const SNAPSHOT_STALL_MAX: Duration = Duration::from_mins(2);
/// The metadata by which a backup counts only once it is stored.
const BACKUP_STAGE: &str = "tenure-backup";

pub struct MaintenanceService {
    pub headers: Headers,
    pub view: Arc<View>,
    pub consensus: Consensus,
    pub writer: Writer,
    pub authorizer: Authorizer,
    pub quota: Quota,
    pub clock: Arc<dyn Clock>,
    pub members: Members,
    pub levels: Levels,
    pub readiness: Readiness,
    pub sweeper: Sweeper,
    pub reclaimer: Reclaimer,
    pub backups: Backups,
    pub read_index: ReadIndex,
    pub election_timeout: Duration,
    /// Limits concurrent reads of the whole store; further ones wait.
    pub full_scans: Arc<Semaphore>,
}

#[tonic::async_trait]
impl Maintenance for MaintenanceService {
    async fn alarm(&self, request: Request<AlarmRequest>) -> Result<Response<AlarmResponse>, Status> {
        let author = authentication::author(&request)?;
        let request = request.into_inner();

        // Any user may list alarms, from local state. Changes go through the log.
        if request.action() == AlarmAction::Get {
            let machine = self.view.machine();
            let access = machine.access(Some(&author));
            access.and_then(|access| access.require_user()).map_err(status::denied)?;

            let alarms = machine.alarms().list(request.member_id, request.alarm());
            return Ok(Response::new(AlarmResponse {
                header: Some(self.headers.at(machine.revision())),
                alarms,
            }));
        }

        let operation = Some(Operation::Alarm(request));
        let command = Command { author: Some(author), operation, ..Command::default() };
        self.authorizer.check_proposal(&command).await.map_err(status::from_error)?;
        let written = self.writer.write(command).await.map_err(status::from_error)?;

        let header = Some(self.headers.at(written.revision));
        match written.response {
            Outcome::Alarm(alarms) => Ok(Response::new(AlarmResponse { header, alarms })),
            other => Err(ErrorKind::Interrupted
                .status(Code::Internal, format!("tenure: unexpected response type: {other:?}"))),
        }
    }

    async fn status(&self, _request: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let progress = self.consensus.progress();
        let priority = self.consensus.priority();
        let leadership = self.headers.leadership();
        let machine = self.view.machine();
        let size = DatabaseSize::of(&machine);

        // Member 0 and type `None` are wildcards.
        let alarms = machine.alarms().list(0, AlarmType::None);
        let mut errors: Vec<String> = alarms.iter().map(format_alarm).collect();
        if leadership.lost {
            errors.push(EtcdError::NoLeader.into());
        }
        errors.extend(self.readiness.message());

        let local_member = machine.members().get(self.headers.member_id());
        let is_learner = local_member.is_some_and(|member| member.is_learner);
        let mut response = Response::new(StatusResponse {
            header: Some(self.headers.at(machine.revision())),
            version: ETCD_COMPATIBILITY_VERSION.into(),
            db_size: saturating_i64(size.total),
            db_size_in_use: saturating_i64(size.total),
            db_size_quota: self.quota.bytes_max().map_or(0, saturating_i64),
            // In etcd's API, 0 means that there is no leader.
            leader: leadership.leader.filter(|_| !leadership.lost).unwrap_or(0),
            raft_index: progress.committed,
            raft_term: leadership.term,
            raft_applied_index: progress.applied,
            errors,
            is_learner,
            storage_version: "3.6.0".into(),
            downgrade_info: Some(DowngradeInfo::default()),
        });

        // Tenure's own fields are sent as metadata, so that the message stays identical to etcd's.
        let metadata = response.metadata_mut();
        metadata.insert("tenure-version", MetadataValue::from_static(env!("CARGO_PKG_VERSION")));
        metadata.insert("tenure-feature-level", machine.level().into());
        metadata.insert("tenure-feature-level-limit", self.levels.limit().into());
        metadata.insert("tenure-feature-level-supported", LATEST.into());
        metadata.insert("tenure-leader-priority", priority.into());
        Ok(response)
    }

    /// Reclaims the disk space of compacted records, and returns when their files are deleted.
    /// Other requests are not interrupted.
    async fn defragment(
        &self,
        _request: Request<DefragmentRequest>,
    ) -> Result<Response<DefragmentResponse>, Status> {
        self.reclaimer.defragment().await.map_err(|error| {
            let (kind, code) = match error {
                ReclaimError::NoSpace { .. } => (ErrorKind::Refused, Code::FailedPrecondition),
                ReclaimError::Interrupted => (ErrorKind::NotServed, Code::Unavailable),
                ReclaimError::Failed(_) => (ErrorKind::Interrupted, Code::Internal),
            };
            kind.status(code, format!("tenure: {error}"))
        })?;
        Ok(Response::new(DefragmentResponse { header: None }))
    }

    async fn hash(&self, _request: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        let _permit = self.full_scans.acquire().await;
        // Revision 0 selects the current revision.
        let hash = hash::history(self.view.clone(), Revision(0)).await.map_err(status::from_error)?;
        Ok(Response::new(HashResponse { header: Some(self.headers.at(hash.current)), hash: hash.hash }))
    }

    async fn hash_kv(&self, request: Request<HashKvRequest>) -> Result<Response<HashKvResponse>, Status> {
        // Revision 0 selects the current revision, and so does a negative one.
        let revision = Revision(request.into_inner().revision.max(0));
        let _permit = self.full_scans.acquire().await;

        // Reuse the hash of a recent compaction at this revision, if there is one.
        let hash = match self.sweeper.hash(revision).await.map_err(status::from_error)? {
            Some(hash) => hash,
            None => hash::history(self.view.clone(), revision).await.map_err(status::from_error)?,
        };

        Ok(Response::new(HashKvResponse {
            header: Some(self.headers.at(hash.current)),
            hash: hash.hash,
            // etcd reports -1 for a store that was never compacted.
            compact_revision: if hash.compacted.0 == 0 { -1 } else { hash.compacted.0 },
            hash_revision: hash.at.0,
        }))
    }

    type SnapshotStream = Pin<Box<dyn Stream<Item = Result<SnapshotResponse, Status>> + Send>>;

    /// Streams a backup of this member's store. Waits while too many full scans are running.
    ///
    /// The backup's head and the metadata `tenure-freshness` say whether a quorum confirmed that it
    /// is current. An unconfirmed backup is still sent, as in etcd, because it may be the only one.
    ///
    /// A backup that is requested with `tenure-backup: pending` counts only once a second request,
    /// with `tenure-backup: stored`, has said so. That one gets no data.
    async fn snapshot(
        &self,
        request: Request<SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let stage = request.metadata().get(BACKUP_STAGE);
        if stage.is_some_and(|stage| stage == "stored") {
            self.backups.last_sent.set(self.clock.unix_seconds() as f64);
            return Ok(Response::new(futures::stream::empty().boxed()));
        }
        let is_pending = stage.is_some_and(|stage| stage == "pending");

        let confirmation = tokio::time::timeout(2 * self.election_timeout, self.read_index.confirm()).await;
        let is_confirmed = matches!(confirmation, Ok(Ok(())));
        if !is_confirmed {
            tracing::warn!(
                "sending a backup that may lack acknowledged writes, because this member cannot reach a \
                 quorum or lags behind it; save one from another member"
            );
        }

        let permit = self.full_scans.clone().acquire_owned().await;

        // Wait for pending writes to the store, so that the snapshot includes them.
        let store = self.view.store().clone();
        store.drained().await.map_err(|fatal| status::from_error(fatal.into()))?;
        let snapshot = simulation::blocking(move || store.snapshot()).await.map_err(|_| status::stopped())?;
        let snapshot = snapshot.map_err(|fatal| status::from_error(fatal.into()))?;
        let total_bytes = self.view.machine().index().record_bytes();
        let freshness = if is_confirmed { Freshness::Confirmed } else { Freshness::Unconfirmed };
        let head = self.encode_backup_head(&snapshot, freshness).map_err(status::from_error)?;

        let chunks = encode_in_background(snapshot, head, permit)?;

        // `total_bytes` counts only records, so the remaining size is an estimate.
        let mut sent_bytes = 0u64;
        let stream = until_stalled(chunks).map(move |chunk| {
            chunk.map(|blob: bytes::Bytes| {
                sent_bytes += blob.len() as u64;
                let version = ETCD_COMPATIBILITY_VERSION.into();
                SnapshotResponse {
                    header: None,
                    remaining_bytes: total_bytes.saturating_sub(sent_bytes),
                    blob,
                    version,
                }
            })
        });

        // The metric of the last backup advances only if it is confirmed and the client has read it.
        let clock = self.clock.clone();
        let last_sent = self.backups.last_sent.clone();
        let record_backup = move || {
            if is_confirmed && !is_pending {
                last_sent.set(clock.unix_seconds() as f64);
            }
        };

        let mut response = Response::new(on_success(stream, record_backup).boxed());
        let freshness = if is_confirmed { "confirmed" } else { "unconfirmed" };
        response.metadata_mut().insert("tenure-freshness", MetadataValue::from_static(freshness));
        if is_pending {
            response.metadata_mut().insert(BACKUP_STAGE, MetadataValue::from_static("pending"));
        }
        Ok(response)
    }

    async fn move_leader(
        &self,
        request: Request<MoveLeaderRequest>,
    ) -> Result<Response<MoveLeaderResponse>, Status> {
        let target = request.into_inner().target_id;
        self.members.transfer_leadership(target).await.map_err(status::from_error)?;

        let mut response = Response::new(MoveLeaderResponse { header: None });
        if let Some(preferred) = self.members.preferred_over(target) {
            tracing::warn!(
                to = %MemberId(target), preferred = %MemberId(preferred),
                "the requested leadership transfer will be reversed, because another voter has a higher \
                 --leader-priority"
            );
            response.metadata_mut().insert("tenure-preferred-leader", preferred.into());
        }
        Ok(response)
    }

    async fn downgrade(
        &self,
        _request: Request<DowngradeRequest>,
    ) -> Result<Response<DowngradeResponse>, Status> {
        let text = "tenure: downgrade is not supported; to return to an earlier version, upgrade with \
                    --max-feature-level or restore a backup";
        Err(ErrorKind::Refused.status(Code::Unimplemented, text))
    }
}

impl MaintenanceService {
    /// Encodes the header of a backup file: the source cluster and member, the applied index, the
    /// current time, the server version and the freshness.
    fn encode_backup_head(&self, snapshot: &Snapshot, freshness: Freshness) -> Result<Vec<u8>, Error> {
        let decoded = snapshot.applied().map(|bytes| Applied::decode(bytes.clone())).transpose();
        let applied =
            decoded.map_err(|error| Fatal(format!("cannot decode the store's applied index: {error}")))?;

        let member = self.headers.member_id();
        let machine = self.view.machine();
        let head = BackupHead {
            applied,
            cluster: self.headers.cluster_id(),
            member,
            member_name: machine.members().get(member).map(|member| member.name.clone()).unwrap_or_default(),
            taken_unix_seconds: self.clock.unix_seconds(),
            version: env!("CARGO_PKG_VERSION").into(),
            freshness: freshness.into(),
            replaced: self.members.replaced_clusters(),
        };
        Ok(head.encode_to_vec())
    }
}

/// Starts a thread that encodes `snapshot` as a backup with the header `head`, and returns the
/// receiver of its chunks. The thread holds `permit` until it has finished or the receiver is gone.
fn encode_in_background(
    snapshot: Snapshot,
    head: Vec<u8>,
    permit: impl Send + 'static,
) -> Result<mpsc::Receiver<Result<bytes::Bytes, Status>>, Status> {
    let (sender, receiver) = mpsc::channel(SNAPSHOT_CHUNKS_MAX);
    let write = move || {
        let _permit = permit;
        let send = |chunk| sender.blocking_send(Ok(chunk)).is_ok();
        if let Err(fatal) = tenure_disk::backup::write(&snapshot, &head, send) {
            // An error means that the receiver is gone.
            let _ = sender.blocking_send(Err(status::from_error(fatal.into())));
        }
    };

    tenure_disk::background::start("snapshot-save", write).map_err(|error| {
        ErrorKind::NotServed.status(
            Code::Unavailable,
            format!("tenure: cannot start the backup thread: {error}; raise the process's task limit"),
        )
    })?;
    Ok(receiver)
}

/// Forwards snapshot chunks to the client. If the client reads nothing for [`SNAPSHOT_STALL_MAX`],
/// closes `chunks` to stop the producer, and ends the stream with an error.
fn until_stalled<T: Send + 'static>(
    mut chunks: mpsc::Receiver<Result<T, Status>>,
) -> ReceiverStream<Result<T, Status>> {
    let (sender, receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        while let Some(chunk) = chunks.recv().await {
            let sent = sender.send_timeout(chunk, SNAPSHOT_STALL_MAX).await;
            if sent.is_err() {
                drop(chunks);
                let text = format!("tenure: the snapshot was not read for {SNAPSHOT_STALL_MAX:?}; retry");
                // An error means that the client is gone.
                let _ = sender.send(Err(ErrorKind::Shed.status(Code::Aborted, text))).await;
                return;
            }
        }
    });

    ReceiverStream::new(receiver)
}

/// Forwards `chunks`, and calls `completed` once all of them were read and none was an error.
fn on_success<T>(
    mut chunks: impl Stream<Item = Result<T, Status>> + Unpin,
    completed: impl FnOnce(),
) -> impl Stream<Item = Result<T, Status>> {
    let mut completed = Some(completed);

    futures::stream::poll_fn(move |context| {
        let chunk = std::task::ready!(chunks.poll_next_unpin(context));
        match &chunk {
            Some(Ok(_)) => {}
            Some(Err(_)) => completed = None,
            None => {
                if let Some(completed) = completed.take() {
                    completed();
                }
            }
        }
        std::task::Poll::Ready(chunk)
    })
}

/// Formats an alarm as etcd does in `StatusResponse.errors`, including the trailing space.
fn format_alarm(alarm: &AlarmMember) -> String {
    format!("memberID:{} alarm:{} ", alarm.member_id, alarm.alarm().as_str_name())
}

fn saturating_i64(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn unread_snapshot_fails_and_releases_its_writer() {
        let (writer, chunks) = mpsc::channel(1);
        let stream = until_stalled(chunks);
        while writer.send(Ok(())).await.is_ok() {}

        let received: Vec<_> = stream.map(|chunk| chunk.map_err(|status| status.code())).collect().await;
        assert_eq!(received, [Ok(()), Err(Code::Aborted)]);
    }
}
