//! `SnapshotDir`, the directory with the snapshot files of all groups of a node. It implements the engine's `SnapshotStore`.
//!
//! A file is *listed* once it is complete and durable: it enters an in-memory table, and readers see only the files in that table.
//! A local snapshot is written from a *view*, which is a group's state at one index.
//!
//! The diagram shows the four main operations, for a snapshot of group 7 at index 90. The last number makes a temporary name unique.
//!
//! ```text
//! save     view ─▶ chunks ─▶ 7-90-3.snap.tmp ─▶ sync ─▶ rename ─▶ sync the directory ─▶ listed
//! receive  peer ─▶ bytes  ─▶ 7-90-4.snap.tmp ─▶ sync ─▶ read back and check ─▶ rename ─▶ sync the directory ─▶ listed
//! load     listed ─▶ chunk by chunk, each checked ─▶ state machine
//! open     listed ─▶ the file's raw bytes         ─▶ peer
//! ```
//!
//! Read the modules in this order: `format` (the bytes), `names`, `files` (the list of files, and all renames and deletions),
//! `write`, `read`, `receive`, `claims` (disk space), `owner` (the directory's identity), `inspect`.
//!
//! Invariants:
//! - A file is listed only when its bytes, its length and its name are durable. A crash at any moment leaves it either complete
//!   or unlisted, and leaves older snapshots unchanged.
//! - [`SnapshotStore::load`] returns only verified bytes. A corrupt file is *set aside* (renamed), counted and logged, and the
//!   next older snapshot becomes the newest again.
//! - A failed sync is never retried. The file is deleted instead.
//! - Any complete file is a valid snapshot, because the committed state up to an index never changes. A file is therefore safe to
//!   use even if a crash has interrupted its listing or deletion.
//!
//! The directory belongs to one log, and has no lock of its own. A process must hold that log's lock before it opens the directory.

mod claims;
mod files;
mod format;
mod inspect;
mod names;
mod owner;
mod read;
mod receive;
#[cfg(test)]
mod tests;
mod write;

use std::io;
use std::path::Path;
use std::sync::Arc;

use multiraft_engine::raft::effects::Snapshot;
use multiraft_engine::snapshot::{
    IncomingSnapshot, SnapshotError, SnapshotFile, SnapshotIn, SnapshotStore, SnapshotView,
};
use multiraft_engine::space::{Account, RESERVE_BYTES};
use multiraft_engine::types::{GroupId, Index};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

pub use format::SNAPSHOT_FORMAT_VERSION;
pub use inspect::{SnapshotReport, inspect_snapshots};

use crate::directory::create_private_dir;
use crate::disk::{Access, Disk, FsDisk};
use crate::error::Error;
use claims::SpaceClaims;
use files::Files;
use format::{FormatError, Header};
use names::Name;
use read::{Opened, Outgoing, ReadError, Reader};
use receive::Incoming;
use write::Writer;

/// The free bytes that must remain after a snapshot is received from a peer. A local snapshot needs no such reserve, because it
/// allows the log to shrink.
///
/// The value equals the default of [`Options::min_free_bytes`](crate::Options::min_free_bytes), the free space below which the
/// log refuses proposals.
pub const SNAPSHOT_RESERVE_BYTES: u64 = RESERVE_BYTES;
/// The content size in bytes of the chunks that this version writes. Readers accept up to 1 MiB.
const CHUNK_BYTES: usize = 256 << 10;
/// Bytes written between two syncs of a growing file.
const SYNC_BYTES: u64 = 16 << 20;

/// The size limits of a snapshot directory. Tests choose smaller ones than the defaults.
#[expect(clippy::struct_field_names, reason = "units are last in names")]
#[derive(Debug, Clone, Copy)]
struct Limits {
    /// The free bytes that a received file must leave.
    reserve_bytes: u64,
    /// The content size of a written chunk.
    chunk_bytes: usize,
    /// The bytes written between two syncs.
    sync_bytes: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            reserve_bytes: SNAPSHOT_RESERVE_BYTES,
            chunk_bytes: CHUNK_BYTES,
            sync_bytes: SYNC_BYTES,
        }
    }
}

/// The counters of a snapshot directory. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct SnapshotMetrics {
    /// Snapshots that this node has created.
    pub saved: Counter,
    /// Snapshots from peers that became durable.
    pub received: Counter,
    /// Snapshots from peers that were rejected, because they were corrupt or differed from what the sender had announced.
    pub refused: Counter,
    /// Files that were found to be damaged and set aside.
    pub damaged: Counter,
}

impl SnapshotMetrics {
    /// Registers the metrics, with the prefix `snapshots_`.
    pub fn register(&self, registry: &mut Registry) {
        let snapshots = registry.sub_registry_with_prefix("snapshots");
        snapshots.register("saved", "Snapshots made here", self.saved.clone());
        snapshots.register("received", "Snapshots from peers", self.received.clone());
        let refused = self.refused.clone();
        snapshots.register(
            "refused",
            "Snapshots from peers that differed from their offer",
            refused,
        );
        snapshots.register(
            "damaged",
            "Damaged snapshot files that were set aside",
            self.damaged.clone(),
        );
    }
}

/// A [`SnapshotStore`] that keeps the snapshots of all groups of a node as files in one directory.
pub struct SnapshotDir {
    files: Arc<Files>,
}

impl SnapshotDir {
    /// Opens the snapshot directory `dir`, and creates it if it is missing. `incarnation` is the random id of the log that the
    /// snapshots belong to. Open the log first, because its lock also protects this directory.
    ///
    /// # Errors
    /// As [`SnapshotDir::open`], and [`Error::CannotCreate`].
    pub fn open_dir(dir: &Path, incarnation: u64) -> Result<Arc<Self>, Error> {
        create_private_dir(dir)?;
        Self::open(Arc::new(FsDisk::new(dir, Access::ReadWrite)), incarnation)
    }

    /// Like [`SnapshotDir::open_dir`], for an existing directory that `disk` gives access to. Deletes unfinished files, and sets
    /// corrupt ones aside. Files whose names are not those of snapshots are ignored.
    ///
    /// # Errors
    /// [`Error::OtherIncarnation`] if the snapshots belong to another log, and [`Error::NewerSnapshot`] if a newer program wrote
    /// one. Also [`Error::IdentityDamaged`] and [`Error::Io`].
    pub fn open(disk: Arc<dyn Disk>, incarnation: u64) -> Result<Arc<Self>, Error> {
        Self::open_with(disk, incarnation, Limits::default())
    }

    fn open_with(
        disk: Arc<dyn Disk>,
        incarnation: u64,
        limits: Limits,
    ) -> Result<Arc<Self>, Error> {
        // The directory tracks the free disk space on its own. Only `open_beside_store` shares that task with the state machine.
        let claims = SpaceClaims::without_store(Arc::clone(&disk), limits.reserve_bytes);
        Self::open_with_claims(claims, disk, incarnation, limits)
    }

    /// Opens a directory that shares its volume with the state machine's own data files, which this method's name calls the *store*.
    /// `account` tracks the free space for both, and `state_bytes` returns the size of a group's state.
    pub fn open_beside_store(
        dir: &Path,
        incarnation: u64,
        account: Arc<Account>,
        state_bytes: impl Fn(GroupId) -> u64 + Send + Sync + 'static,
    ) -> Result<Arc<Self>, Error> {
        let claims = SpaceClaims::with_store(account, Box::new(state_bytes));
        let disk = Arc::new(FsDisk::new(dir, Access::ReadWrite));
        Self::open_with_claims(claims, disk, incarnation, Limits::default())
    }

    /// Opens the directory, and makes its valid files visible to readers. `claims` reserves the disk space for new files.
    fn open_with_claims(
        claims: SpaceClaims,
        disk: Arc<dyn Disk>,
        incarnation: u64,
        limits: Limits,
    ) -> Result<Arc<Self>, Error> {
        let names = disk.list().map_err(Error::io("listing snapshots"))?;
        owner::check(&*disk, &names, incarnation)?; // refuses the snapshots of another log
        // The sync makes the file names of an earlier process durable before this one relies on them.
        disk.sync_dir()
            .map_err(Error::io("syncing the directory of snapshots"))?;
        let files = Files::new(disk, limits, claims);
        let names = names.iter().filter_map(|name| Name::from_file_name(name));
        let mut names: Vec<_> = names.collect();
        // A group keeps one corrupt file for diagnosis: the last one that this loop meets. The sort puts the files that an earlier
        // process has set aside (`Damaged`) before the `Complete` ones. A `Complete` file that proves corrupt is therefore the one kept.
        names.sort_unstable();
        for name in names {
            match name {
                Name::Temporary(..) => (files.disk.remove(&name.file_name()))
                    .map_err(Error::io("removing an unfinished snapshot"))?,
                Name::Damaged(group, index) => files.replace_damaged(group, index),
                Name::Complete(group, index) => list_or_set_aside(&files, group, index)?,
            }
        }
        let files = Arc::new(files);
        Ok(Arc::new(Self { files }))
    }

    /// Returns the directory's [`Disk::sync_counter`].
    pub fn sync_counter(&self) -> Counter {
        self.files.disk.sync_counter()
    }

    /// Returns the directory's metrics.
    pub fn metrics(&self) -> SnapshotMetrics {
        self.files.metrics.clone()
    }
}

/// Checks the header of a file that was found at startup. Lists the file if the header is valid, and else sets it aside.
fn list_or_set_aside(files: &Files, group: GroupId, index: Index) -> Result<(), Error> {
    let name = Name::Complete(group, index).file_name();
    let opened = files.disk.open(&name).map_err(ReadError::from);
    let header = opened.and_then(|file| Ok(Opened::read(file)?.header));
    // The match returns, unless the file is corrupt.
    let damage = match header {
        Ok(header) if (header.group, header.snapshot.index) == (group, index) => {
            files.add_listed(header, None); // `None`: no disk space is reserved for an existing file
            return Ok(());
        }
        Ok(_) => "it says that it is another snapshot",
        Err(ReadError::Format(FormatError::Damaged(damage))) => damage,
        Err(ReadError::Format(FormatError::Newer(found))) => {
            let known = SNAPSHOT_FORMAT_VERSION;
            return Err(Error::NewerSnapshot { name, found, known });
        }
        // A directory or a dangling link is not a snapshot.
        Err(ReadError::Io(error)) if is_directory_or_missing(error.kind()) => return Ok(()),
        Err(ReadError::Io(error)) => return Err(Error::io("reading a snapshot")(error)),
    };
    files.set_aside_found(group, index, damage);
    Ok(())
}

fn is_directory_or_missing(kind: io::ErrorKind) -> bool {
    matches!(kind, io::ErrorKind::IsADirectory | io::ErrorKind::NotFound)
}

/// Converts an I/O error, and distinguishes a full disk from a failing one. `bytes` is the space that the file is known to need.
fn to_snapshot_error(error: io::Error, bytes: u64) -> SnapshotError {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            SnapshotError::NoRoom { bytes }
        }
        _ => SnapshotError::Io(error),
    }
}

impl SnapshotStore for SnapshotDir {
    fn account(&self) -> Option<Arc<Account>> {
        self.files.claims.shared_account()
    }

    fn of(&self, group: GroupId) -> Vec<Snapshot> {
        self.files.of(group)
    }

    fn remove(&self, group: GroupId, index: Index) -> Result<(), SnapshotError> {
        self.files.remove_one(group, index)
    }

    fn newest(&self) -> Vec<(GroupId, Snapshot)> {
        self.files.newest()
    }

    fn save(
        &self,
        group: GroupId,
        snapshot: &Snapshot,
        view: &mut dyn SnapshotView,
    ) -> Result<(), SnapshotError> {
        assert!(Index::ZERO < snapshot.index, "a snapshot covers an entry");
        let header = Header {
            group,
            snapshot: snapshot.clone(),
        };
        if self.files.has_intact_copy(&header)? {
            return Ok(());
        }
        let announced_bytes = None; // only a peer's file has a length in advance
        let temporary = self.files.begin(&header, announced_bytes)?;
        let writer = Writer::begin(temporary, &header);
        let mut writer = writer.map_err(|error| to_snapshot_error(error, 0))?;
        let written = view.write_to(&mut writer);
        let bytes_so_far = writer.bytes();
        let temporary = written.and_then(|()| writer.finish());
        let temporary = temporary.map_err(|error| to_snapshot_error(error, bytes_so_far))?;
        self.files.publish(temporary, header)?; // renames and lists the file
        self.files.metrics.saved.inc();
        Ok(())
    }

    fn verify(&self, group: GroupId, index: Index) -> Result<(), SnapshotError> {
        // `origin` identifies the listed file, and sets it aside if a read finds corruption.
        let (opened, origin) = self.files.open(group, index)?;
        opened.verify().map_err(|error| origin.on_read_error(error))
    }

    fn load(&self, group: GroupId, index: Index) -> Result<Box<dyn SnapshotIn>, SnapshotError> {
        let (opened, origin) = self.files.open(group, index)?;
        Ok(Box::new(Reader::new(opened.chunks, origin)))
    }

    fn remove_others(
        &self,
        group: GroupId,
        keep: Option<Index>,
    ) -> Result<Vec<Index>, SnapshotError> {
        self.files.remove_others(group, keep)
    }

    fn open(&self, group: GroupId, index: Index) -> Result<Box<dyn SnapshotFile>, SnapshotError> {
        let (opened, origin) = self.files.open(group, index)?;
        Ok(Box::new(Outgoing {
            file: opened.file,
            bytes: opened.bytes,
            checksum: opened.checksum,
            claim: origin.claim,
        }))
    }

    fn receive(
        &self,
        group: GroupId,
        snapshot: &Snapshot,
        bytes: u64,
        checksum: u32,
    ) -> Result<Box<dyn IncomingSnapshot>, SnapshotError> {
        let announced = Header {
            group,
            snapshot: snapshot.clone(),
        };
        let temporary = self.files.begin(&announced, Some(bytes))?;
        Ok(Box::new(Incoming::new(
            temporary, announced, bytes, checksum,
        )))
    }
}
