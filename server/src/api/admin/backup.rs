//! A group as a snapshot of an etcd, out of a node and into another cluster.
//!
//! ```text
//! export  the group at one moment ─ on a blocking thread ─▶ a file of etcd, part by part, then its SHA-256
//! import  parts ─▶ a file without a name ─ its hash is right ─▶ a snapshot of the new group ─▶ the group
//! ```
//! Neither side holds more than a few parts at once. What the file has in it is known to [`multiraft_kv::backup`].

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use multiraft_engine::snapshot::{SnapshotOut, SnapshotView};
use multiraft_engine::types::{GroupId, Index};
use multiraft_kv::backup::{self, BEGINNING, Restored};
use multiraft_kv::disk_space::free_bytes;
use multiraft_proto::admin::import_request::Part;
use multiraft_proto::admin::{Backup, ImportRequest, ImportResponse};
use multiraft_proto::etcdserverpb::{ResponseHeader, SnapshotResponse};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::{AdminService, LOOK_PERIOD};
use crate::convert;
use crate::etcd::{Backend, BackendError, ETCD_VERSION};

/// Data in a part.
const PART_BYTES: usize = 256 << 10;
/// Data that is taken in a part.
const MAX_PART_BYTES: usize = 1 << 20;
/// Parts on their way.
const PARTS_QUEUED: usize = 8;
/// A client that sends nothing, or takes nothing, for so long has gone.
const STALLED: Duration = Duration::from_secs(60);
/// Copies that are on their way at once, out and in. Each holds a thread that may block; reads of keys need such threads too.
pub(super) const MAX_COPIES: usize = 16;
/// Those of one group: whoever may read it alone leaves places to the others.
pub(super) const MAX_COPIES_OF_GROUP: usize = 2;
/// Bytes a second of a whole copy below which the other end counts as gone, after the first [`STALLED`]: with a part a
/// minute it would have its place for days.
const LEAST_RATE: u64 = 128 << 10;

const HASH_BYTES: usize = 32;
/// Databases have a multiple of this length: more of them tell that a hash follows.
const SECTOR_BYTES: u64 = 512;
/// How much comes between two looks at the room that is left.
const LOOK_BYTES: u64 = 64 << 20;

type Parts = mpsc::Sender<Result<SnapshotResponse, Status>>;

/// A copy's place among all, and among those of its group.
type Place = (OwnedSemaphorePermit, OwnedSemaphorePermit);

/// Whether a copy of which so much has come or gone takes too long.
fn is_too_slow(taken: Duration, bytes: u64) -> bool {
    taken > STALLED + Duration::from_secs(bytes / LEAST_RATE)
}

impl AdminService {
    /// A copy of a group that has applied at least this entry.
    pub(crate) fn copy_out(
        &self,
        group: GroupId,
        needed: Index,
    ) -> Result<ReceiverStream<Result<SnapshotResponse, Status>>, Status> {
        let place = self.place(group)?;
        let host = self.node.host.clone();
        let (sender, receiver) = mpsc::channel(PARTS_QUEUED);
        tokio::task::spawn_blocking(move || {
            let _place = place;
            let unreadable = |is_damage: bool, text: String| {
                if is_damage {
                    host.report_damage(group, text.clone());
                }
                Status::unavailable(text)
            };
            let is_wanted = || !sender.is_closed();
            let backup = host.machine().backup(group, needed, &is_wanted);
            let copied = backup
                .map_err(|error| unreadable(error.is_damage(), error.to_string()))
                .and_then(|backup| {
                    let mut out = Outgoing::new(&sender, &backup);
                    let written = backup.write_to(&mut out).and_then(|()| out.end());
                    written.map_err(|error| {
                        unreadable(error.kind() == ErrorKind::InvalidData, error.to_string())
                    })
                });
            if let Err(status) = copied {
                tracing::warn!(%group, %status, "a copy was cut off");
                sender.try_send(Err(status)).ok(); // a client that takes nothing is not told
            }
        });
        Ok(ReceiverStream::new(receiver))
    }

    fn place(&self, group: GroupId) -> Result<Place, Status> {
        let taken = |count, whose| {
            Status::resource_exhausted(format!(
                "{count} copies {whose} are on their way from or to this node: try again when one is done"
            ))
        };
        let of_group = self.copies_of.try_take(group);
        let of_group = of_group.ok_or_else(|| taken(MAX_COPIES_OF_GROUP, "of the group"))?;
        let place = Arc::clone(&self.copies).try_acquire_owned();
        let place = place.map_err(|_| taken(MAX_COPIES, "of groups"))?;
        Ok((place, of_group))
    }

    fn only_import(&self, group: GroupId) -> Result<OnlyImport, Status> {
        OnlyImport::begin(group, &self.imports).ok_or_else(|| {
            Status::aborted(format!(
                "an import of group {group} has not ended yet: try again in a moment"
            ))
        })
    }

    /// Starts a group from a copy.
    pub(super) async fn copy_in(
        &self,
        mut parts: Streaming<ImportRequest>,
    ) -> Result<ImportResponse, Status> {
        let Some(Part::Group(config)) = next(&mut parts).await? else {
            return Err(Status::invalid_argument(
                "the first part of an import must be the group to start",
            ));
        };
        let (group, membership) = convert::group(Some(config))?;
        tracing::info!(target: "audit", call = "Import", group = group.0);
        let (sender, receiver) = mpsc::channel(PARTS_QUEUED);
        let (done, backup) = oneshot::channel();
        let view = Upload {
            parts: receiver,
            dir: PathBuf::from(&self.node.about.data_dir),
            quota: self.node.gate.backend().group_quota(group),
            done: Some(done),
            _held: (self.place(group)?, self.only_import(group)?),
        };
        let importing = self
            .node
            .host
            .import(group, membership, BEGINNING, Box::new(view));
        let (imported, ()) = tokio::join!(importing, pump(&mut parts, sender));
        imported.map_err(|error| convert::import_status(&error))?;
        let backup = backup.await.map_err(|_| {
            Status::internal(format!(
                "group {group} has begun, but not with the state that was sent: delete it"
            ))
        })?;
        self.begun(group).await?;
        Ok(ImportResponse {
            backup: Some(backup),
        })
    }

    /// Waits until a group that was imported has its state in the store and leads itself, however large that state is. A
    /// client that leaves ends the call.
    async fn begun(&self, group: GroupId) -> Result<(), Status> {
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
            if self.node.host.metrics().fenced.get() != 0 {
                return Err(BackendError::Fenced.into());
            }
            tokio::time::sleep(LOOK_PERIOD).await;
        }
    }
}

/// The one import of a group that is under way here. Of two, one would begin with the other's state.
struct OnlyImport {
    group: GroupId,
    all: Arc<Mutex<BTreeSet<GroupId>>>,
}

impl OnlyImport {
    /// `None`: there is one among `all` already.
    fn begin(group: GroupId, all: &Arc<Mutex<BTreeSet<GroupId>>>) -> Option<Self> {
        let is_first = all.lock().insert(group);
        is_first.then(|| Self {
            group,
            all: Arc::clone(all),
        })
    }
}

impl Drop for OnlyImport {
    fn drop(&mut self) {
        self.all.lock().remove(&self.group);
    }
}

/// A copy on its way out. For threads that may block.
struct Outgoing<'a> {
    to: &'a Parts,
    part: Vec<u8>,
    /// Bytes that were not sent yet.
    remaining: u64,
    /// Bytes that were.
    sent: u64,
    began: Instant,
    revision: i64,
    hasher: Sha256,
}

impl<'a> Outgoing<'a> {
    fn new(to: &'a Parts, backup: &backup::Backup) -> Self {
        Self {
            to,
            part: Vec::with_capacity(PART_BYTES),
            remaining: backup.bytes(),
            sent: 0,
            began: Instant::now(),
            revision: backup.revision(),
            hasher: Sha256::new(),
        }
    }

    fn send_part(&mut self) -> io::Result<()> {
        let part = std::mem::replace(&mut self.part, Vec::with_capacity(PART_BYTES));
        self.hasher.update(&part);
        self.remaining -= part.len() as u64;
        self.sent += part.len() as u64;
        if is_too_slow(self.began.elapsed(), self.sent) {
            return Err(io::Error::other("the copy is taken too slowly"));
        }
        self.send(part)
    }

    /// Waits for a slow client, but not for one that takes nothing any more.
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
        let sent = Handle::current().block_on(self.to.send_timeout(Ok(part), STALLED));
        sent.map_err(|_| io::Error::other("nobody takes the copy any more"))
    }

    /// Sends what is left, and the hash.
    fn end(mut self) -> io::Result<()> {
        if !self.part.is_empty() {
            self.send_part()?;
        }
        let hash = self.hasher.finalize_reset().to_vec();
        self.send(hash)
    }
}

impl Write for Outgoing<'_> {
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

async fn next(parts: &mut Streaming<ImportRequest>) -> Result<Option<Part>, Status> {
    let next = tokio::time::timeout(STALLED, parts.next()).await;
    let next = next.map_err(|_| {
        Status::deadline_exceeded(format!("no part of the import came for {STALLED:?}"))
    })?;
    Ok(next.transpose()?.and_then(|request| request.part))
}

/// Hands data on, and `None` when there is no more, unless that was cut off.
async fn pump(parts: &mut Streaming<ImportRequest>, to: mpsc::Sender<Option<Vec<u8>>>) {
    let (began, mut bytes) = (Instant::now(), 0);
    loop {
        let data = match next(parts).await {
            Ok(Some(Part::Data(data))) => Some(data),
            Ok(None) => None,
            Ok(Some(Part::Group(_))) => return,
            Err(error) => {
                tracing::warn!(%error, "an import was cut off");
                return;
            }
        };
        bytes += data.as_ref().map_or(0, |data| data.len() as u64);
        if is_too_slow(began.elapsed(), bytes) {
            tracing::warn!(bytes, "an import was cut off: it came too slowly");
            return;
        }
        let is_last = data.is_none();
        if to.send(data).await.is_err() || is_last {
            return;
        }
    }
}

/// A copy on its way in, written as a snapshot of the new group.
struct Upload {
    parts: mpsc::Receiver<Option<Vec<u8>>>,
    /// Where there is room for it.
    dir: PathBuf,
    /// Bytes that a group may have; 0: any.
    quota: u64,
    /// Told once all came and was right. Closed when the client has left.
    done: Option<oneshot::Sender<Backup>>,
    /// Held until the group has begun, or nothing is left of it.
    _held: (Place, OnlyImport),
}

impl SnapshotView for Upload {
    fn write_to(&mut self, out: &mut dyn SnapshotOut) -> io::Result<()> {
        let mut incoming = Incoming {
            file: tempfile::tempfile_in(&self.dir)?,
            bytes: 0,
            held: Vec::new(),
            hasher: Sha256::new(),
        };
        let mut looked = 0;
        while let Some(data) = self
            .parts
            .blocking_recv()
            .ok_or_else(|| invalid("it did not come whole"))?
        {
            if data.len() > MAX_PART_BYTES {
                return Err(invalid("a part of more than 1 MiB"));
            }
            incoming.take(&data)?;
            if incoming.bytes >= looked + LOOK_BYTES {
                looked = incoming.bytes;
                self.check_room(looked)?;
            }
        }
        let (file, bytes, sha256) = incoming.end()?;
        let done = self.done.take().expect("a view is written once");
        let mut out = Awaited { out, by: &done };
        let restored = backup::restore((file, bytes), rand::random(), &mut out)?;
        self.check_quota(restored)?;
        let backup = Backup {
            bytes,
            sha256,
            revision: restored.revision,
        };
        done.send(backup).map_err(|_| unwanted())
    }
}

impl Upload {
    /// The state is written twice more: as a snapshot, and into the store. Other groups would stop on a full disk.
    fn check_room(&self, bytes: u64) -> io::Result<()> {
        if free_bytes(&self.dir)? < 2 * bytes {
            return Err(ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    /// A group at its quota takes hardly any put: it would stand still from its first moment on.
    fn check_quota(&self, restored: Restored) -> io::Result<()> {
        if self.quota == 0 || restored.bytes < self.quota {
            return Ok(());
        }
        let (bytes, quota) = (restored.bytes, self.quota);
        let text = format!(
            "the group would have {bytes} bytes, and {quota} is the most that a group may have here: start the nodes with \
             a higher `serve --group-quota`"
        );
        Err(io::Error::new(ErrorKind::FileTooLarge, text))
    }
}

/// A state on its way into a file, for as long as a client waits for it.
struct Awaited<'a> {
    out: &'a mut dyn SnapshotOut,
    by: &'a oneshot::Sender<Backup>,
}

impl Write for Awaited<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.by.is_closed() {
            return Err(unwanted());
        }
        self.out.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

impl SnapshotOut for Awaited<'_> {
    fn begin_file(&mut self, name: &str) -> io::Result<()> {
        self.out.begin_file(name)
    }
}

fn unwanted() -> io::Error {
    io::Error::other("the client has left")
}

/// A file whose last bytes are a hash, or are not: that shows at its end.
struct Incoming {
    file: File,
    /// Bytes in the file.
    bytes: u64,
    /// The last bytes that came.
    held: Vec<u8>,
    /// Of what is in the file.
    hasher: Sha256,
}

impl Incoming {
    fn take(&mut self, data: &[u8]) -> io::Result<()> {
        self.held.extend_from_slice(data);
        self.write(self.held.len().saturating_sub(HASH_BYTES))
    }

    /// The first of the bytes that are held belong to the file.
    fn write(&mut self, count: usize) -> io::Result<()> {
        let known = &self.held[..count];
        self.file.write_all(known)?;
        self.hasher.update(known);
        self.bytes += known.len() as u64;
        self.held.drain(..count);
        Ok(())
    }

    /// The file, its length and its hash.
    fn end(mut self) -> io::Result<(File, u64, Vec<u8>)> {
        let has_hash = self.bytes.is_multiple_of(SECTOR_BYTES) && self.held.len() == HASH_BYTES;
        if !has_hash {
            self.write(self.held.len())?;
        }
        let sha256 = self.hasher.finalize().to_vec();
        if has_hash && sha256 != self.held {
            return Err(invalid("its hash is not right"));
        }
        Ok((self.file, self.bytes, sha256))
    }
}

/// What is wrong with a copy.
#[derive(Debug, thiserror::Error)]
#[error("the snapshot is damaged or cut short: {0}")]
struct Invalid(&'static str);

fn invalid(what: &'static str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, Invalid(what))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_has_its_place_for_as_long_as_it_goes_on() {
        let second = Duration::from_secs(1);
        assert!(!is_too_slow(STALLED, 0));
        assert!(is_too_slow(STALLED + second, 0));
        assert!(!is_too_slow(STALLED + 10 * second, 10 * LEAST_RATE));
        // The largest group by default, from a client that takes a part whenever it must.
        let part_a_minute = STALLED * 10;
        assert!(is_too_slow(part_a_minute, 10 * PART_BYTES as u64));
    }

    #[test]
    fn a_group_is_imported_once_at_a_time() {
        let all = Arc::default();
        let first = OnlyImport::begin(GroupId(7), &all);
        assert!(first.is_some());
        for _ in 0..2 {
            assert!(OnlyImport::begin(GroupId(7), &all).is_none());
        }
        assert!(OnlyImport::begin(GroupId(8), &all).is_some());
        drop(first);
        assert!(OnlyImport::begin(GroupId(7), &all).is_some());
    }
}
