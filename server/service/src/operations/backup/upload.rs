//! An uploaded backup: spooled to a file, verified, and written as the new group's snapshot.

use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Seek, Write};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use multiraft_engine::snapshot::{SnapshotOut, SnapshotView};
use multiraft_engine::space::{Claim, Priority};
use multiraft_kv::backup::{self, Bump, Imported, Restored, legacy};
use multiraft_proto::admin::{Backup, ImportResponse};
use sha2::{Digest, Sha256};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

use super::BackupPermit;

/// Data that is taken in a part.
const MAX_PART_BYTES: usize = 1 << 20;
/// The spooled file is synced in steps of this size, although it need not survive a crash. Otherwise: 1. gigabytes of dirty
/// pages pile up; 2. the kernel writes them at once; 3. the log's syncs wait behind them, and all groups of the node stall.
const SYNC_BYTES: u64 = 16 << 20;
const HASH_BYTES: usize = 32;
/// Databases have a multiple of this length: more of them tell that a hash follows.
const SECTOR_BYTES: u64 = 512;
/// The most oversized keys that a response lists.
const MAX_LISTED_KEYS: usize = 10;

/// A copy on its way in, written as a snapshot of the new group.
pub(super) struct Upload {
    pub parts: mpsc::Receiver<Option<Vec<u8>>>,
    /// Where there is room for it.
    pub dir: PathBuf,
    /// The space of the spooled file, and afterwards that of the group's state. The snapshot has a claim of its own.
    pub claim: Claim,
    /// Bytes that a group may have; 0: any.
    pub quota: u64,
    /// A tenant comes back, so its data must not be refused.
    pub may_be_full: bool,
    /// Added to the revision.
    pub bump: Bump,
    /// Told once all came and was right. Closed when the client has left.
    pub done: Option<oneshot::Sender<ImportResponse>>,
    /// Held until the group has begun, or nothing is left of it.
    pub _held: (BackupPermit, OwnedSemaphorePermit),
}

/// What the data of the requests is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Framing {
    /// Pieces of a file.
    File,
    /// The parts of a legacy backup, from a client of the first release.
    LegacyParts,
}

impl SnapshotView for Upload {
    fn write_to(&mut self, out: &mut dyn SnapshotOut) -> io::Result<()> {
        let (incoming, framing) = self.receive()?;
        let done = self.done.take().expect("a view is written once");
        let (imported, backup) = incoming.import(self.bump, &mut Awaited { out, by: &done })?;
        let is_full = self.check_quota(imported.restored)?;
        self.claim
            .extend(Priority::Accepted, imported.restored.bytes)?;
        let listed = imported.oversized.iter().take(MAX_LISTED_KEYS);
        let response = ImportResponse {
            sha256: backup.sha256.clone(),
            backup: (framing == Framing::File).then_some(backup),
            index: imported.index.0,
            oversized_count: imported.oversized.len() as u64,
            oversized_keys: listed.map(|key| key.to_vec()).collect(),
            is_full,
        };
        done.send(response).map_err(|_| unwanted())
    }
}

impl Upload {
    /// Spools the whole upload.
    fn receive(&mut self) -> io::Result<(Incoming, Framing)> {
        let mut incoming = Incoming::new(tempfile::tempfile_in(&self.dir)?);
        let mut next = self.next_part()?;
        let framing = if next.as_deref().is_some_and(legacy::is_header) {
            incoming.take(&legacy::MAGIC)?;
            Framing::LegacyParts
        } else {
            Framing::File
        };
        while let Some(data) = next {
            match framing {
                Framing::File if data.len() > MAX_PART_BYTES => {
                    return Err(invalid("a part of more than 1 MiB"));
                }
                Framing::File => {}
                // The reader refuses a part that is too long.
                Framing::LegacyParts => {
                    let length = u32::try_from(data.len()).unwrap_or(u32::MAX);
                    incoming.take(&length.to_le_bytes())?;
                }
            }
            self.claim.extend(Priority::Puts, data.len() as u64)?;
            incoming.take(&data)?;
            self.claim.on_written(data.len() as u64);
            next = self.next_part()?;
        }
        Ok((incoming, framing))
    }

    fn next_part(&mut self) -> io::Result<Option<Vec<u8>>> {
        let part = self.parts.blocking_recv();
        part.ok_or_else(|| invalid("it did not come whole"))
    }

    /// A group at its quota takes hardly any put: it would stand still from its first moment on. Returns whether it is.
    fn check_quota(&self, restored: Restored) -> io::Result<bool> {
        let is_full = self.quota != 0 && restored.bytes >= self.quota;
        if !is_full || self.may_be_full {
            return Ok(is_full);
        }
        let (bytes, quota) = (restored.bytes, self.quota);
        let text = format!(
            "the group would have {bytes} bytes, and {quota} is the most that a group may have here: start the nodes with \
             a higher `serve --group-quota`, or `--group-quota-of` for this group"
        );
        Err(io::Error::new(ErrorKind::FileTooLarge, text))
    }
}

/// A state on its way into a file, for as long as a client waits for it.
struct Awaited<'a> {
    out: &'a mut dyn SnapshotOut,
    by: &'a oneshot::Sender<ImportResponse>,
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
    synced_bytes: u64,
    /// The last bytes that came.
    held: Vec<u8>,
    /// Of what is in the file.
    hasher: Sha256,
}

impl Incoming {
    fn new(file: File) -> Self {
        Self {
            file,
            bytes: 0,
            synced_bytes: 0,
            held: Vec::new(),
            hasher: Sha256::new(),
        }
    }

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
        if self.bytes - self.synced_bytes >= SYNC_BYTES {
            self.file.sync_data()?;
            self.synced_bytes = self.bytes;
        }
        Ok(())
    }

    /// Writes the new group's snapshot from the file, in either format.
    fn import(mut self, bump: Bump, out: &mut dyn SnapshotOut) -> io::Result<(Imported, Backup)> {
        let mut magic = [0; legacy::MAGIC.len()];
        let is_legacy = self.file.read_exact_at(&mut magic, 0).is_ok() && magic == legacy::MAGIC;
        let (imported, bytes, sha256) = if is_legacy {
            self.write(self.held.len())?;
            self.file.rewind()?;
            let (imported, checksum) = legacy::import_bumped(BufReader::new(self.file), bump, out)?;
            (imported, checksum.bytes, checksum.sha256)
        } else {
            let (file, bytes, sha256) = self.end()?;
            if backup::is_placeholder(&file)? {
                return Err(io::Error::new(ErrorKind::InvalidData, backup::PLACEHOLDER));
            }
            let imported = backup::import_bumped((file, bytes), rand::random(), bump, out)?;
            (imported, bytes, sha256)
        };
        let backup = Backup {
            bytes,
            sha256,
            revision: imported.restored.revision,
        };
        Ok((imported, backup))
    }

    /// An etcd snapshot: the file, its length and its hash.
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
fn invalid(what: &str) -> io::Error {
    let text = format!("the snapshot is damaged or cut short: {what}");
    io::Error::new(ErrorKind::InvalidData, text)
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    #[test]
    fn the_spooled_file_is_synced_as_it_grows() {
        // The device takes each write and refuses each sync, so the first error marks the first sync.
        let mut incoming = Incoming::new(File::create("/dev/null").expect("it exists"));
        let part = vec![0; MAX_PART_BYTES];
        let error = (0..32).find_map(|_| incoming.take(&part).err());
        assert_eq!(error.map(|it| it.kind()), Some(ErrorKind::InvalidInput));
        assert!(incoming.bytes >= SYNC_BYTES);
    }
}
