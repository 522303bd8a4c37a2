//! The lock and the identity file of the log's directory.
//!
//! The lock admits one process at a time. The identity file binds the directory to one cluster id and one node id. It also holds
//! the *incarnation*, a random id that each new log gets. The incarnation lets peers detect that a node has lost its log. The file is
//! also the only place of the [secret](crate::seeds) that seeds the log's checksums.
//!
//! ```text
//! dir/LOCK                 held exclusively by the process that has the log open
//!     IDENTITY             JSON: format, cluster, node, incarnation, secret, checksum
//!     0000000000000007.seg a segment, which is one file of the log; the next segment is created in advance
//!     spare-0.seg          an unused file that will become a segment
//!     cut-1-….bin          the bytes that a recovery has cut from the end of the log
//! ```

use std::fs::{DirBuilder, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use multiraft_engine::types::NodeId;
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::format::FORMAT_VERSION;
use crate::migrate;
use crate::options::Identity;
use crate::seeds::Seeds;
use crate::segment::SegmentId;

const LOCK: &str = "LOCK";
const IDENTITY: &str = "IDENTITY";
const IDENTITY_TMP: &str = "IDENTITY.tmp";

/// The directory's lock, held until it is dropped. The kernel releases it when the process ends in any way.
#[derive(Debug)]
pub(crate) struct DirectoryLock {
    file: File,
}

impl Drop for DirectoryLock {
    /// Unlocks explicitly. Closing the file is not enough, because a forked child shares the descriptor until it calls `exec`.
    fn drop(&mut self) {
        self.file.unlock().ok(); // after a failure, the lock ends when the last copy of the descriptor is closed
    }
}

/// The contents of the identity file. It has the fields of [`Identity`] and of [`Seeds`].
#[derive(Serialize, Deserialize)]
pub(crate) struct IdentityFile {
    pub(crate) format: u32,
    pub(crate) cluster_id: u64,
    pub(crate) node: u32,
    pub(crate) incarnation: u64,
    pub(crate) secret: u64,
    pub(crate) secret_from: u64,
    /// The checksum of the other fields. It prevents this sequence:
    /// 1. A bit of the secret flips.
    /// 2. Every record in the log fails its checksum, because the secret is the seed.
    /// 3. The log seems empty although it holds votes.
    pub(crate) checksum: u32,
}

impl IdentityFile {
    fn new(identity: Identity, seeds: Seeds) -> Self {
        let mut file = Self {
            format: FORMAT_VERSION,
            cluster_id: identity.cluster_id,
            node: identity.node.get(),
            incarnation: seeds.incarnation,
            secret: seeds.secret,
            secret_from: seeds.secret_from.0,
            checksum: 0,
        };
        file.checksum = file.compute_checksum();
        file
    }

    /// Returns `None` if the file is damaged.
    fn decode(text: &[u8]) -> Option<Self> {
        let file: Self = serde_json::from_slice(text).ok()?;
        (file.checksum == file.compute_checksum()).then_some(file)
    }

    fn compute_checksum(&self) -> u32 {
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&self.format.to_le_bytes());
        hasher.update(&self.cluster_id.to_le_bytes());
        hasher.update(&self.node.to_le_bytes());
        hasher.update(&self.incarnation.to_le_bytes());
        hasher.update(&self.secret.to_le_bytes());
        hasher.update(&self.secret_from.to_le_bytes());
        hasher.finalize()
    }

    fn seeds(&self) -> Seeds {
        Seeds {
            incarnation: self.incarnation,
            secret: self.secret,
            secret_from: SegmentId(self.secret_from),
        }
    }
}

/// The identity file's version. It is parsed first, so that the other fields may differ in a newer format.
#[derive(Deserialize)]
struct FormatOnly {
    format: u32,
}

/// Whether an incarnation was generated at this start, or read from the identity file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IncarnationOrigin {
    Generated,
    Stored,
}

/// Creates the directory if necessary, locks it, and checks or creates the identity file. Returns the lock and the seeds.
/// If the log turns out to be empty, the caller must replace a stored incarnation with [`renew`].
pub(crate) fn open(
    dir: &Path,
    identity: Identity,
) -> Result<(DirectoryLock, Seeds, IncarnationOrigin), Error> {
    create_private_dir(dir)?;
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false);
    let path = dir.join(LOCK);
    let file = options.mode(0o600).open(&path);
    let lock = lock(
        file.map_err(Error::io("opening LOCK"))?,
        dir,
        File::try_lock,
    )?;
    let (seeds, origin) = match read_identity(dir)? {
        Some(found) => (
            check_identity(dir, &found, identity)?,
            IncarnationOrigin::Stored,
        ),
        None => (
            create_identity(dir, identity)?,
            IncarnationOrigin::Generated,
        ),
    };
    Ok((lock, seeds, origin))
}

/// Locks a stopped node's directory without changing it. Returns the lock, the identity and the seeds.
pub(crate) fn open_existing(dir: &Path) -> Result<(DirectoryLock, Identity, Seeds), Error> {
    let not_a_log = || Error::NotALog { dir: dir.into() };
    // NFS gives an exclusive lock only on a file that is open for writing. A tool that may only read gets a shared lock, which also keeps
    // a node out.
    let path = dir.join(LOCK);
    let lock = if let Ok(file) = OpenOptions::new().read(true).write(true).open(&path) {
        lock(file, dir, File::try_lock)?
    } else {
        let file = File::open(&path).map_err(|_| not_a_log())?;
        lock(file, dir, File::try_lock_shared)?
    };
    let found = read_identity(dir)?.ok_or_else(not_a_log)?;
    Ok((lock, identity_of(&found, dir)?, found.seeds()))
}

/// Durably creates a directory with mode 0700. If the directory exists, its group and world permissions are removed, because a copy
/// or a restore often adds them.
///
/// A directory that belongs to another user, or has the sticky bit like `/tmp`, keeps its mode. A warning is logged instead.
///
/// # Errors
/// [`Error::CannotCreate`].
pub fn create_private_dir(dir: &Path) -> Result<(), Error> {
    let found = create_dir(dir).and_then(|()| dir.metadata());
    let found = found.map_err(|source| Error::CannotCreate {
        dir: dir.to_owned(),
        source,
    })?;
    let mode = found.permissions().mode();
    let private = mode & !0o077;
    let is_shared = mode & libc::S_ISVTX != 0; // the sticky bit
    if mode != private
        && (is_shared || std::fs::set_permissions(dir, Permissions::from_mode(private)).is_err())
    {
        tracing::warn!(dir = %dir.display(), "other users have access to the directory: use one with mode 0700");
    }
    Ok(())
}

/// Durably creates a directory and its missing parents, with mode 0700.
pub(crate) fn create_dir(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    let parent = match dir.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    create_dir(parent)?;
    match DirBuilder::new().mode(0o700).create(dir) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    // Without a sync of the parent, a power failure could lose the whole directory, with writes that the log has acknowledged.
    File::open(parent)?.sync_all()
}

fn lock(
    file: File,
    dir: &Path,
    try_lock: fn(&File) -> Result<(), TryLockError>,
) -> Result<DirectoryLock, Error> {
    match try_lock(&file) {
        Ok(()) => Ok(DirectoryLock { file }),
        Err(TryLockError::WouldBlock) => {
            let path = dir.join(LOCK);
            Err(Error::Locked { path })
        }
        Err(TryLockError::Error(source)) => Err(Error::io("locking LOCK")(source)),
    }
}

/// Returns the identity of the log in `dir`, or `None` if the directory has no log yet.
pub fn stored_identity(dir: &Path) -> Result<Option<Identity>, Error> {
    let found = read_identity(dir)?;
    found.map(|found| identity_of(&found, dir)).transpose()
}

fn read_identity(dir: &Path) -> Result<Option<IdentityFile>, Error> {
    let path = dir.join(IDENTITY);
    let text = match std::fs::read(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(Error::io("reading IDENTITY")(error)),
    };
    let damaged = |_| Error::IdentityDamaged { path: path.clone() };
    let format: FormatOnly = serde_json::from_slice(&text).map_err(damaged)?;
    if format.format > FORMAT_VERSION {
        return Err(Error::NewerFormat {
            dir: dir.into(),
            found: format.format,
            known: FORMAT_VERSION,
        });
    }
    let file = if format.format < FORMAT_VERSION {
        migrate::decode_identity(&text)
    } else {
        IdentityFile::decode(&text)
    };
    file.map(Some).ok_or(Error::IdentityDamaged { path })
}

fn identity_of(found: &IdentityFile, dir: &Path) -> Result<Identity, Error> {
    let path = dir.join(IDENTITY);
    Ok(Identity {
        cluster_id: found.cluster_id,
        node: NodeId::new(found.node).ok_or(Error::IdentityDamaged { path })?,
    })
}

/// Checks that the directory belongs to the expected cluster and node. Returns its seeds.
fn check_identity(dir: &Path, found: &IdentityFile, expected: Identity) -> Result<Seeds, Error> {
    let node = identity_of(found, dir)?.node;
    if found.cluster_id != expected.cluster_id {
        return Err(Error::OtherCluster {
            dir: dir.into(),
            found: found.cluster_id,
            expected: expected.cluster_id,
        });
    }
    if node != expected.node {
        return Err(Error::OtherNode {
            dir: dir.into(),
            found: node,
            expected: expected.node,
        });
    }
    Ok(found.seeds())
}

/// Creates the identity file, and returns the new seeds. Fails if segments exist, which means that an identity file was lost.
fn create_identity(dir: &Path, identity: Identity) -> Result<Seeds, Error> {
    let names = std::fs::read_dir(dir).map_err(Error::io("listing the log directory"))?;
    for name in names {
        let name = name
            .map_err(Error::io("listing the log directory"))?
            .file_name();
        if Path::new(&name).extension().is_some_and(|e| e == "seg") {
            return Err(Error::IdentityMissing { dir: dir.into() });
        }
    }
    renew(dir, identity)
}

/// Generates and stores a new incarnation and a new secret.
///
/// An empty log needs a new incarnation, because the node may have lost data that it acknowledged under the old one. Otherwise:
/// 1. An operator deletes the segments, and leaves `IDENTITY`.
/// 2. The node starts with an empty log, under the incarnation that its peers know.
/// 3. It votes a second time in a term, and the peers count that vote.
pub(crate) fn renew(dir: &Path, identity: Identity) -> Result<Seeds, Error> {
    let seeds = Seeds::random();
    store_identity(dir, identity, seeds)?;
    Ok(seeds)
}

/// Marks a log of a lower format as one of [`FORMAT_VERSION`], and gives it a secret for the segments from `first_unused` on. Returns
/// the log's seeds. The caller holds the lock, and has written nothing yet.
///
/// A program that knows only the lower format then refuses the log. It would otherwise take the new encodings for damage.
pub(crate) fn raise_format(dir: &Path, first_unused: SegmentId) -> Result<Seeds, Error> {
    let found = read_identity(dir)?.ok_or_else(|| Error::IdentityMissing { dir: dir.into() })?;
    if found.format == FORMAT_VERSION {
        return Ok(found.seeds());
    }
    let seeds = Seeds {
        incarnation: found.incarnation,
        secret_from: first_unused,
        ..Seeds::random()
    };
    store_identity(dir, identity_of(&found, dir)?, seeds)?;
    Ok(seeds)
}

fn store_identity(dir: &Path, identity: Identity, seeds: Seeds) -> Result<(), Error> {
    let file = IdentityFile::new(identity, seeds);
    let text = serde_json::to_vec_pretty(&file).expect("numbers have a text form");
    write_identity(dir, &text).map_err(Error::io("writing IDENTITY"))
}

/// Replaces the identity file atomically and durably.
fn write_identity(dir: &Path, text: &[u8]) -> io::Result<()> {
    let tmp = dir.join(IDENTITY_TMP);
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    let mut file = options.open(&tmp)?;
    file.write_all(text)?;
    file.sync_all()?;
    std::fs::rename(&tmp, dir.join(IDENTITY))?;
    File::open(dir)?.sync_all()
}
