//! Receives an uploaded backup: spools it to a temporary file, verifies it, and writes it as the new group's snapshot.
//!
//! The backup is an etcd snapshot file, or an `MRBACKUP` file (see [`migrate`]). An etcd snapshot file may end with
//! the SHA-256 of its other bytes.
//!
//! `Operations::import_from` passes an `Upload` to the Raft engine. The engine calls `Upload::write_to`, which performs these steps.

use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Seek, Write};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use multiraft_engine::snapshot::{SnapshotOut, SnapshotView};
use multiraft_engine::space::{Claim, Priority};
use multiraft_kv::backup::{self, Bump, Imported, Restored, Users, migrate};
use multiraft_proto::admin::{Backup, ImportResponse};
use multiraft_proto::etcdserverpb::AuthStatusResponse;
use sha2::{Digest, Sha256};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

use super::TransferPermits;
use crate::groups::snapshot_file::{self, HASH_BYTES, damaged};

/// The size limit for one part of an upload. Each request of the client carries one part.
const MAX_PART_BYTES: usize = 1 << 20;
/// The spooled file is synced in steps of this size, although it need not survive a crash. Without these syncs, the kernel would
/// flush gigabytes of dirty pages at once. The Raft log's syncs would wait behind them, and all groups of the node would stall.
const SYNC_BYTES: u64 = 16 << 20;
/// The maximum number of oversized keys (whose values are too large for a put) that the response to an import lists.
const MAX_LISTED_KEYS: usize = 10;

/// An incoming backup, which the engine writes as the snapshot of the new group.
pub(super) struct Upload {
    /// The parts of the backup. `None` marks its end. If the channel closes before that, the upload is incomplete.
    pub parts: mpsc::Receiver<Option<Vec<u8>>>,
    /// The directory for the spooled file.
    pub dir: PathBuf,
    /// The disk space reserved for the spooled file, and afterwards for the group's state. The snapshot has its own reservation.
    pub claim: Claim,
    /// The group's quota, in bytes. 0 means no limit.
    pub quota: u64,
    /// Whether the data may exceed the quota. It is set when the backup replaces an existing group, which must not be refused.
    pub may_exceed_quota: bool,
    /// The amount by which the group's revision is raised, as with etcd's `--bump-revision`.
    pub bump: Bump,
    /// The users of the group that the backup replaces, which the new group keeps.
    pub replaced_users: Option<Users>,
    /// The channel for the response, which is sent once the upload is verified. The channel closes if the client disconnects.
    pub response_sender: Option<oneshot::Sender<ImportResponse>>,
    /// The import's permits from the concurrency limits. They are held until the group has started, or the failed import is cleaned up.
    pub _permits: (TransferPermits, OwnedSemaphorePermit),
}

impl SnapshotView for Upload {
    fn write_to(&mut self, out: &mut dyn SnapshotOut) -> io::Result<()> {
        let spool = self.receive()?;
        let response_sender = self.response_sender.take().expect("a view is written once");
        let lacks_hash = spool.lacks_hash()?;
        let (imported, backup) = spool.import(
            self.bump,
            self.replaced_users.as_ref(),
            &mut Cancellable {
                out,
                response_sender: &response_sender,
            },
        )?;
        let reaches_quota = self.check_quota(imported.restored)?;
        // The upload is accepted, so the space for the group's state is reserved with the highest priority.
        self.claim
            .extend(Priority::Accepted, imported.restored.bytes)?;
        let listed = imported.oversized.iter().take(MAX_LISTED_KEYS);
        let response = ImportResponse {
            backup: Some(backup),
            index: imported.index.0,
            oversized_count: imported.oversized.len() as u64,
            oversized_keys: listed.map(|key| key.to_vec()).collect(),
            is_full: reaches_quota,
            lacks_hash,
            replaced_users: self.replaced_users.as_ref().map(auth_status),
            keeps_users: imported.keeps_users,
        };
        response_sender.send(response).map_err(|_| client_left())
    }
}

impl Upload {
    /// Writes the whole upload to a temporary file.
    fn receive(&mut self) -> io::Result<SpoolFile> {
        let mut spool = SpoolFile::new(tempfile::tempfile_in(&self.dir)?);
        while let Some(data) = self.next_part()? {
            if data.len() > MAX_PART_BYTES {
                return Err(damaged("a part of more than 1 MiB"));
            }
            // On a nearly full disk, the upload is refused at the same point as clients' puts.
            self.claim.extend(Priority::Puts, data.len() as u64)?;
            spool.append(&data)?;
            self.claim.on_written(data.len() as u64);
        }
        Ok(spool)
    }

    fn next_part(&mut self) -> io::Result<Option<Vec<u8>>> {
        let part = self.parts.blocking_recv();
        part.ok_or_else(|| damaged("it did not come whole"))
    }

    /// Returns whether the data reaches the quota. That is an error unless `may_exceed_quota` is set, because the new group would refuse
    /// almost every put.
    fn check_quota(&self, restored: Restored) -> io::Result<bool> {
        let reaches_quota = self.quota != 0 && restored.bytes >= self.quota;
        if !reaches_quota || self.may_exceed_quota {
            return Ok(reaches_quota);
        }
        let (bytes, quota) = (restored.bytes, self.quota);
        let text = format!(
            "the group would have {bytes} bytes, and {quota} is the most that a group may have here: start the nodes with \
             a higher `serve --group-quota`, or `--group-quota-of` for this group"
        );
        Err(io::Error::new(ErrorKind::FileTooLarge, text))
    }
}

/// A snapshot writer that fails as soon as the importing client has left.
struct Cancellable<'a> {
    out: &'a mut dyn SnapshotOut,
    response_sender: &'a oneshot::Sender<ImportResponse>,
}

impl Write for Cancellable<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.response_sender.is_closed() {
            return Err(client_left());
        }
        self.out.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

impl SnapshotOut for Cancellable<'_> {
    fn begin_file(&mut self, name: &str) -> io::Result<()> {
        self.out.begin_file(name)
    }
}

fn auth_status(users: &Users) -> AuthStatusResponse {
    let (enabled, auth_revision) = users.status();
    AuthStatusResponse {
        header: None,
        enabled,
        auth_revision,
    }
}

fn client_left() -> io::Error {
    io::Error::other("the client has left")
}

/// The spooled file. Its last bytes are held back, because only the end of the upload shows whether they are a hash.
struct SpoolFile {
    file: File,
    /// The number of bytes in the file.
    bytes: u64,
    synced_bytes: u64,
    /// The last bytes that were received, which are not in the file yet.
    tail: Vec<u8>,
    /// The hash of the bytes in the file.
    hasher: Sha256,
}

impl SpoolFile {
    fn new(file: File) -> Self {
        Self {
            file,
            bytes: 0,
            synced_bytes: 0,
            tail: Vec::new(),
            hasher: Sha256::new(),
        }
    }

    /// Appends data. The last [`HASH_BYTES`] stay in `tail`.
    fn append(&mut self, data: &[u8]) -> io::Result<()> {
        self.tail.extend_from_slice(data);
        self.flush_tail(self.tail.len().saturating_sub(HASH_BYTES))
    }

    /// Moves the first `count` bytes of `tail` into the file.
    fn flush_tail(&mut self, count: usize) -> io::Result<()> {
        let flushed = &self.tail[..count];
        self.file.write_all(flushed)?;
        self.hasher.update(flushed);
        self.bytes += flushed.len() as u64;
        self.tail.drain(..count);
        if self.bytes - self.synced_bytes >= SYNC_BYTES {
            self.file.sync_data()?;
            self.synced_bytes = self.bytes;
        }
        Ok(())
    }

    fn is_mrbackup(&self) -> bool {
        let mut magic = [0; migrate::MAGIC.len()];
        self.file.read_exact_at(&mut magic, 0).is_ok() && magic == migrate::MAGIC
    }

    /// Returns whether the whole upload is a bare database. Fails for a length that no etcd snapshot has.
    fn lacks_hash(&self) -> io::Result<bool> {
        Ok(!self.is_mrbackup() && !snapshot_file::has_hash(self.bytes + self.tail.len() as u64)?)
    }

    /// Writes the new group's snapshot from the file, which is an etcd snapshot or an `MRBACKUP` file.
    ///
    /// Returns a summary of the imported state, and the file's size, hash and revision.
    fn import(
        mut self,
        bump: Bump,
        kept: Option<&Users>,
        out: &mut dyn SnapshotOut,
    ) -> io::Result<(Imported, Backup)> {
        let (imported, bytes, sha256) = if self.is_mrbackup() {
            self.flush_tail(self.tail.len())?;
            self.file.rewind()?;
            let (imported, checksum) = migrate::import(BufReader::new(self.file), bump, kept, out)?;
            (imported, checksum.bytes, checksum.sha256)
        } else {
            let (file, bytes, sha256) = self.finish_etcd_snapshot()?;
            // `multiraft etcd` keeps a placeholder file at the path of etcd's database. That file contains no data.
            if backup::is_placeholder(&file)? {
                return Err(io::Error::new(ErrorKind::InvalidData, backup::PLACEHOLDER));
            }
            // The new group signs its users' auth tokens with this key.
            let token_key = rand::random();
            let imported = backup::import((file, bytes), token_key, bump, kept, out)?;
            (imported, bytes, sha256)
        };
        let backup = Backup {
            bytes,
            sha256,
            revision: imported.restored.revision,
        };
        Ok((imported, backup))
    }

    /// Completes an etcd snapshot, and verifies its hash if it has one. Returns the file, its length and its hash.
    fn finish_etcd_snapshot(mut self) -> io::Result<(File, u64, Vec<u8>)> {
        let has_hash = !self.lacks_hash()?;
        if !has_hash {
            self.flush_tail(self.tail.len())?;
        }
        let sha256 = self.hasher.finalize().to_vec();
        if has_hash && sha256 != self.tail {
            return Err(damaged("its hash is not right"));
        }
        Ok((self.file, self.bytes, sha256))
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    #[test]
    fn the_spooled_file_is_synced_as_it_grows() {
        // The device takes each write and refuses each sync, so the first error marks the first sync.
        let mut incoming = SpoolFile::new(File::create("/dev/null").expect("it exists"));
        let part = vec![0; MAX_PART_BYTES];
        let error = (0..32).find_map(|_| incoming.append(&part).err());
        assert_eq!(error.map(|it| it.kind()), Some(ErrorKind::InvalidInput));
        assert!(incoming.bytes >= SYNC_BYTES);
    }
}
