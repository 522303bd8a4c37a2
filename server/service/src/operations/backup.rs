//! Exports a group as an etcd snapshot file, and imports such a file as a new group.
//!
//! ```text
//! export: consistent view of the group ─▶ file parts (written on a blocking thread) ─▶ SHA-256 of the file
//! import: file parts ─▶ temporary file (its hash is verified) ─▶ first snapshot of the new group ─▶ running group
//! ```
//! A *transfer* is an export or an import. It holds only a few parts of the file in memory.
//! [`multiraft_kv::backup`] defines the file's contents. Error messages call the file a "copy".
//!
//! `back_up` is unrelated to transfers: it triggers the continuous backup, which uploads to an object storage bucket.

mod upload;

use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use multiraft_engine::raft::membership::Membership;
use multiraft_engine::state_machine::{GroupError, Withdrawal};
use multiraft_engine::types::{GroupId, Index};
use multiraft_kv::Credentials;
use multiraft_kv::backup::{self, BEGINNING, Bump};
use multiraft_proto::admin::import_request::Part;
use multiraft_proto::admin::{
    BackUpRequest, BackUpResponse, ImportOptions, ImportRequest, ImportResponse,
};
use multiraft_proto::etcdserverpb::{ResponseHeader, SnapshotResponse};
use multiraft_server_client::refusal::Advice;
use sha2::{Digest, Sha256};
use tokio::io::AsyncReadExt;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use self::upload::Upload;
use super::{Operations, POLL_INTERVAL};
use crate::admission::{MAX_BACKUPS, MAX_BACKUPS_PER_GROUP};
use crate::error::BackendError;
use crate::groups::{Backend, convert};
use crate::methods::ETCD_VERSION;

/// The size of one part of an export.
const PART_BYTES: usize = 256 << 10;
/// The maximum number of parts that are queued for one transfer.
const PARTS_QUEUED: usize = 8;
/// A transfer is aborted if its client sends or reads nothing for this time.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The minimum average rate of a transfer after the first [`STALL_TIMEOUT`], in bytes per second.
/// A client that moved one part a minute would otherwise hold its permit for days.
const MIN_RATE: u64 = 128 << 10;

type PartSender = mpsc::Sender<Result<SnapshotResponse, Status>>;

/// The two permits that a transfer holds: one counts towards the node's limit on transfers, and one towards its group's limit.
type TransferPermits = (OwnedSemaphorePermit, OwnedSemaphorePermit);

/// Whether a transfer that has moved `bytes` in the time `elapsed` is too slow.
fn is_too_slow(elapsed: Duration, bytes: u64) -> bool {
    elapsed > STALL_TIMEOUT + Duration::from_secs(bytes / MIN_RATE)
}

/// A group's backup, and the state of the replica that it comes from.
pub(crate) struct Export {
    pub parts: ReceiverStream<Result<SnapshotResponse, Status>>,
    /// Whether a quorum has confirmed that the backup has all acknowledged writes.
    pub is_confirmed: bool,
    /// Whether the replica has the CORRUPT alarm.
    pub is_corrupt: bool,
}

impl Operations {
    /// Makes the continuous backup upload these groups to its bucket now, without waiting for its next interval.
    pub async fn back_up(&self, request: BackUpRequest) -> Result<BackUpResponse, Status> {
        // This call fails unless the node is registered in a cluster's directory (the Raft group that lists all nodes and groups).
        self.agent.cluster()?;
        // The shipper is the uploader of the continuous backup.
        let Some(shipper) = &self.shipper else {
            return Err(Status::failed_precondition(
                "the node has no bucket: start it with --backup-url",
            ));
        };
        Ok(shipper.back_up(request).await)
    }

    /// Exports a group for the client with the credentials `from`.
    ///
    /// With `may_be_stale`, the export also works without a quorum, and on a corrupt replica. It may then lack acknowledged writes.
    pub async fn export(
        &self,
        group: GroupId,
        from: &Credentials,
        may_be_stale: bool,
    ) -> Result<Export, Status> {
        let (gate, status) = (&self.node.gate, self.group(group).await?);
        // A withdrawn replica has stopped, but has kept its state. It may hold the last copy of some writes, so it can still be
        // exported. The exception is `Uncounted`, which means that the replica's data directory was wiped or replaced.
        let withdrawal = status.failure.as_ref().and_then(GroupError::withdrawal);
        let is_withdrawn_with_data =
            withdrawal.is_some_and(|reason| reason != Withdrawal::Uncounted);
        let (index, is_confirmed) = if is_withdrawn_with_data {
            (status.commit, false)
        } else {
            // `export_barrier` gets a read index if the group has a leader, and otherwise falls back to the locally applied index.
            let point = gate.export_barrier(group).await?;
            (point.index, point.is_confirmed)
        };
        let is_corrupt = gate.is_corrupt(group).await;
        gate.check_export(group, from).await?;
        if !may_be_stale && (is_corrupt || !is_confirmed) {
            let flaw = if is_corrupt {
                "has the alarm CORRUPT, and its data may be wrong"
            } else {
                "has no leader, and may lack acknowledged writes"
            };
            return Err(Advice::InMessage.attach(Status::unavailable(format!(
                "this replica of group {group} {flaw}: ask another member, or accept that with `group export --allow-stale`"
            ))));
        }
        Ok(Export {
            parts: self.stream_snapshot(group, index)?,
            is_confirmed,
            is_corrupt,
        })
    }

    /// Streams a group as a snapshot file. The exported state includes at least the log entries up to `min_applied`.
    pub fn stream_snapshot(
        &self,
        group: GroupId,
        min_applied: Index,
    ) -> Result<ReceiverStream<Result<SnapshotResponse, Status>>, Status> {
        let permits = self.acquire_transfer_permits(group)?;
        let host = self.node.host.clone();
        let (sender, receiver) = mpsc::channel(PARTS_QUEUED);
        tokio::task::spawn_blocking(move || {
            let _permits = permits;
            // The closure converts an error for the client. If the data is damaged, it also reports that to the engine.
            let report_failure = |is_damage: bool, text: String| {
                if is_damage {
                    host.report_damage(group, text.clone());
                }
                Status::unavailable(text)
            };
            let is_client_connected = || !sender.is_closed();
            let backup = host
                .machine()
                .backup(group, min_applied, &is_client_connected);
            let exported = backup
                .map_err(|error| report_failure(error.is_damage(), error.to_string()))
                .and_then(|backup| {
                    let mut out = ExportWriter::new(&sender, &backup);
                    let written = backup.write_to(&mut out).and_then(|()| out.end());
                    written.map_err(|error| {
                        report_failure(error.kind() == ErrorKind::InvalidData, error.to_string())
                    })
                });
            if let Err(status) = exported {
                tracing::warn!(%group, %status, "a copy was cut off");
                sender.try_send(Err(status)).ok(); // a client that has stopped reading misses the error
            }
        });
        Ok(ReceiverStream::new(receiver))
    }

    /// Takes the two permits of a transfer. Fails if the group or the node has reached its limit on concurrent transfers.
    fn acquire_transfer_permits(&self, group: GroupId) -> Result<TransferPermits, Status> {
        let limit_error = |count, whose| {
            Status::resource_exhausted(format!(
                "{count} copies {whose} are on their way from or to this node: try again when one is done"
            ))
        };
        let limit = &self.node.gate.admission.backups;
        let group_permit = limit.group.try_take(group);
        let group_permit =
            group_permit.ok_or_else(|| limit_error(MAX_BACKUPS_PER_GROUP, "of the group"))?;
        let node_permit = limit.node.try_take(());
        let node_permit = node_permit.ok_or_else(|| limit_error(MAX_BACKUPS, "of groups"))?;
        Ok((node_permit, group_permit))
    }

    /// Takes the permit that keeps two imports of one group from running concurrently.
    fn acquire_import_permit(&self, group: GroupId) -> Result<OwnedSemaphorePermit, Status> {
        self.imports.try_take(group).ok_or_else(|| {
            Status::aborted(format!(
                "an import of group {group} has not ended yet: try again in a moment"
            ))
        })
    }

    /// Starts a group from an uploaded snapshot file.
    pub async fn import_snapshot(
        &self,
        mut requests: Streaming<ImportRequest>,
    ) -> Result<ImportResponse, Status> {
        let first = next_request(&mut requests).await?.unwrap_or_default();
        let options = first.options.unwrap_or_default();
        let Some(Part::Group(config)) = first.part else {
            return Err(Status::invalid_argument(
                "the first part of an import must be the group to start",
            ));
        };
        let (group, membership) = convert::group(Some(config))?;
        let feed = async move |sender| forward_parts(&mut requests, sender).await;
        self.import_from(group, membership, options, feed).await
    }

    /// Starts a group from a snapshot file on this machine.
    pub async fn import_file(
        &self,
        group: GroupId,
        membership: Membership,
        path: &Path,
    ) -> Result<(), Status> {
        let unreadable = |error| Status::invalid_argument(format!("{}: {error}", path.display()));
        let mut file = tokio::fs::File::open(path).await.map_err(unreadable)?;
        let feed = async |sender: mpsc::Sender<_>| loop {
            let mut part = Vec::with_capacity(PART_BYTES);
            match file.read_buf(&mut part).await {
                Ok(bytes) => {
                    // A read of 0 bytes is the end of the file, which is sent as `None`.
                    if sender.send((bytes > 0).then_some(part)).await.is_err() || bytes == 0 {
                        return;
                    }
                }
                Err(error) => {
                    return tracing::error!(path = %path.display(), %error, "the snapshot cannot be read");
                }
            }
        };
        let import = self.import_from(group, membership, ImportOptions::default(), feed);
        if import.await?.lacks_hash {
            tracing::warn!(path = %path.display(), "the snapshot has no hash, so damaged values in it are not detected");
        }
        Ok(())
    }

    /// Imports a group. `feed` sends the parts of the file, and then `None`.
    async fn import_from<F: Future<Output = ()>>(
        &self,
        group: GroupId,
        membership: Membership,
        options: ImportOptions,
        feed: impl FnOnce(mpsc::Sender<Option<Vec<u8>>>) -> F,
    ) -> Result<ImportResponse, Status> {
        // The cluster's records may already list this group as the replacement of another one.
        let replaces_group = self.agent.awaits_import(group);
        if !replaces_group {
            // The cluster's records must allow a new group with this id.
            self.agent.check_new(group)?;
        }
        tracing::info!(target: "audit", call = "Import", group = group.0);
        let replaced_users = if replaces_group && !options.restores_users {
            Box::pin(self.agent.replaced_users(group)).await?
        } else {
            None
        };
        let (sender, receiver) = mpsc::channel(PARTS_QUEUED);
        let (response_sender, response) = oneshot::channel();
        let name = Some(options.name).filter(|name| !name.is_empty());
        let backend = self.node.gate.backend();
        let upload = Upload {
            parts: receiver,
            // An empty reservation of disk space, which grows with the upload.
            claim: self.node.host.machine().account().claim_unchecked(0),
            dir: PathBuf::from(&self.node.about.data_dir),
            // A quota in the group's record takes precedence over the node's settings.
            quota: (backend.records().policy(group).quota_bytes)
                .unwrap_or_else(|| backend.quota_of(group, name)),
            may_exceed_quota: replaces_group,
            // The import can raise the group's revision, as etcd's `--bump-revision` does: first to `least`, and then by `amount`.
            bump: Bump {
                amount: options.bump_revision,
                least: options.least_revision,
            },
            replaced_users,
            response_sender: Some(response_sender),
            _permits: (
                self.acquire_transfer_permits(group)?,
                self.acquire_import_permit(group)?,
            ),
        };
        // `founding` adds the current version of the commands' encoding to the membership. `BEGINNING` is the `(index, term)` of the
        // group's first snapshot.
        let importing = self.node.host.import(
            group,
            convert::founding(membership),
            BEGINNING,
            Box::new(upload),
        );
        let (imported, ()) = tokio::join!(importing, feed(sender));
        imported.map_err(|error| convert::import_status(&error))?;
        let response = response.await.map_err(|_| {
            Status::internal(format!(
                "group {group} has begun, but not with the state that was sent: delete it"
            ))
        })?;
        self.await_started(group).await?;
        // The steward is the task that registers the new group in the cluster's metadata.
        self.agent.wake_steward();
        Ok(response)
    }

    /// Waits until an imported group has its state in the store, and this node leads it.
    /// There is no timeout, because the state may be large. The wait ends if the client leaves.
    async fn await_started(&self, group: GroupId) -> Result<(), Status> {
        loop {
            let status = self.group(group).await?;
            if status.applied > BEGINNING.0 && status.leader == Some(self.node.about.node) {
                return Ok(());
            }
            if let Some(failure) = status.failure {
                return Err(Status::unavailable(format!(
                    "group {group} does not begin: {failure}"
                )));
            }
            // A fenced node has a failed log or store, and serves nothing until it is restarted.
            if self.node.host.metrics().fenced.get() != 0 {
                return Err(BackendError::Fenced.into());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// A writer that sends an export to its client in parts. It blocks its thread.
struct ExportWriter<'a> {
    sender: &'a PartSender,
    part: Vec<u8>,
    /// The number of bytes that were not sent yet.
    remaining: u64,
    /// The number of bytes that were sent.
    sent: u64,
    started_at: Instant,
    revision: i64,
    hasher: Sha256,
}

impl<'a> ExportWriter<'a> {
    fn new(sender: &'a PartSender, backup: &backup::Backup) -> Self {
        Self {
            sender,
            part: Vec::with_capacity(PART_BYTES),
            remaining: backup.bytes(),
            sent: 0,
            started_at: Instant::now(),
            revision: backup.revision(),
            hasher: Sha256::new(),
        }
    }

    fn send_part(&mut self) -> io::Result<()> {
        let part = std::mem::replace(&mut self.part, Vec::with_capacity(PART_BYTES));
        self.hasher.update(&part);
        self.remaining -= part.len() as u64;
        self.sent += part.len() as u64;
        if is_too_slow(self.started_at.elapsed(), self.sent) {
            return Err(io::Error::other("the copy is taken too slowly"));
        }
        self.send(part)
    }

    /// Sends one part. It waits for a slow client, but for at most [`STALL_TIMEOUT`].
    fn send(&self, blob: Vec<u8>) -> io::Result<()> {
        let part = SnapshotResponse {
            header: Some(ResponseHeader {
                revision: self.revision,
                ..ResponseHeader::default()
            }),
            remaining_bytes: self.remaining,
            blob: blob.into(),
            version: ETCD_VERSION.to_owned(),
        };
        let sent = Handle::current().block_on(self.sender.send_timeout(Ok(part), STALL_TIMEOUT));
        sent.map_err(|_| io::Error::other("nobody takes the copy any more"))
    }

    /// Sends the last part, and then the hash.
    fn end(mut self) -> io::Result<()> {
        if !self.part.is_empty() {
            self.send_part()?;
        }
        let hash = self.hasher.finalize_reset().to_vec();
        self.send(hash)
    }
}

impl Write for ExportWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(PART_BYTES - self.part.len());
        self.part.extend_from_slice(&bytes[..taken]);
        if self.part.len() == PART_BYTES {
            self.send_part()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

async fn next_request(
    requests: &mut Streaming<ImportRequest>,
) -> Result<Option<ImportRequest>, Status> {
    let next = tokio::time::timeout(STALL_TIMEOUT, requests.next()).await;
    let next = next.map_err(|_| {
        Status::deadline_exceeded(format!("no part of the import came for {STALL_TIMEOUT:?}"))
    })?;
    next.transpose()
}

/// Forwards the uploaded parts to `sender`, followed by `None` if the upload is complete. A failure ends the function without that
/// `None`, which makes the import fail.
async fn forward_parts(
    requests: &mut Streaming<ImportRequest>,
    sender: mpsc::Sender<Option<Vec<u8>>>,
) {
    let (started_at, mut bytes) = (Instant::now(), 0);
    loop {
        let request = next_request(requests).await;
        let data = match request.map(|request| request?.part) {
            Ok(Some(Part::Data(data))) => Some(data),
            Ok(None) => None,
            Ok(Some(Part::Group(_))) => return,
            Err(error) => {
                tracing::warn!(%error, "an import was cut off");
                return;
            }
        };
        bytes += data.as_ref().map_or(0, |data| data.len() as u64);
        if is_too_slow(started_at.elapsed(), bytes) {
            tracing::warn!(bytes, "an import was cut off: it came too slowly");
            return;
        }
        let is_last = data.is_none();
        if sender.send(data).await.is_err() || is_last {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transfer_below_the_minimum_rate_is_too_slow_after_the_grace_period() {
        let second = Duration::from_secs(1);
        assert!(!is_too_slow(STALL_TIMEOUT, 0));
        assert!(is_too_slow(STALL_TIMEOUT + second, 0));
        assert!(!is_too_slow(STALL_TIMEOUT + 10 * second, 10 * MIN_RATE));
        // A client that reads only one part per `STALL_TIMEOUT` never stalls, but its average rate is too low.
        let time_for_ten_parts = STALL_TIMEOUT * 10;
        assert!(is_too_slow(time_for_ten_parts, 10 * PART_BYTES as u64));
    }
}
