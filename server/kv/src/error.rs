//! The errors of the key-value state machine, grouped by the party that must act: the client ([`Refusal`]), the node
//! ([`StoreError`]), or the caller of the state machine ([`KvError`]).
//!
//! The failures of the on-disk store fall into these classes:
//!
//! | Class | Meaning |
//! |---|---|
//! | Damage | Stored bytes were lost or changed. The replica's state must be rebuilt. |
//! | Device failure | The disk, or the network to it, has failed a read or a write. |
//! | Transient | A device failure, or a lack of file descriptors or memory. |
//! | Retryable | A transient error, a full disk, or a store that is being reopened. |

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use multiraft_engine::shortage::{has_code, is_shortage};
use multiraft_engine::state_machine::{GroupError, StateError};
use multiraft_engine::types::{GroupId, Index};
use rustix::io::Errno;

use super::auth::AuthRefusal;
use super::check::{MAX_DELETED_BYTES, MAX_DELETED_KEYS};

/// The reason why a request is rejected. Every replica rejects a given entry in the same way.
///
/// The texts are etcd's (`api/v3rpc/rpctypes/error.go`), because its clients recognise errors by their text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// A key is required.
    #[error("etcdserver: key is not provided")]
    EmptyKey,
    /// A put has both `ignore_value` and a value.
    #[error("etcdserver: value is provided")]
    ValueProvided,
    /// A put has both `ignore_lease` and a lease.
    #[error("etcdserver: lease is provided")]
    LeaseProvided,
    /// The sort order or sort target is unknown.
    #[error("etcdserver: invalid sort option")]
    InvalidSortOption,
    /// The request exceeds [`MAX_REQUEST_BYTES`], or would copy more than [`MAX_COPIED_BYTES`] of existing data.
    ///
    /// [`MAX_COPIED_BYTES`]: super::check::MAX_COPIED_BYTES
    /// [`MAX_REQUEST_BYTES`]: super::check::MAX_REQUEST_BYTES
    #[error("etcdserver: request is too large")]
    TooLarge,
    /// The transaction exceeds [`MAX_TXN_OPS`] or [`MAX_NESTED_TXN_OPS`], or its ranges cover too many keys.
    ///
    /// [`MAX_TXN_OPS`]: super::check::MAX_TXN_OPS
    /// [`MAX_NESTED_TXN_OPS`]: super::check::MAX_NESTED_TXN_OPS
    #[error("etcdserver: too many operations in txn request")]
    TooManyOps,
    /// The request would delete too many keys at once. The limits depend on the state machine's memory, which is half of the node's
    /// `--memory`:
    ///
    /// | Quantity | Limit |
    /// |---|---|
    /// | The number of keys | [`MAX_DELETED_KEYS`] for each 512 MiB of that memory, and at least `MAX_DELETED_KEYS` |
    /// | The total length of the keys | 512 bytes times the limit for their number |
    /// | The deletion's memory: 512 bytes for each key, plus three times its length | All of the state machine's memory |
    ///
    /// [`MAX_DELETED_KEYS`]: super::check::MAX_DELETED_KEYS
    #[error(
        "multiraft: at most {MAX_DELETED_KEYS} keys, of {MAX_DELETED_BYTES} bytes together, can be deleted at once, or as many for each GiB of the node's --memory, and only as many as fit into half of it: raise --memory, or delete the range in parts"
    )]
    TooManyKeys,
    /// The lease would have more than [`MAX_DELETED_KEYS`] keys. The limit exists because an expiry deletes all of them at once.
    ///
    /// [`MAX_DELETED_KEYS`]: super::check::MAX_DELETED_KEYS
    #[error(
        "multiraft: a lease can have at most {MAX_DELETED_KEYS} keys, of {MAX_DELETED_BYTES} bytes together: grant another one"
    )]
    LeaseFull,
    /// The permissions of all users would exceed [`MAX_GRANTED_BYTES`].
    ///
    /// [`MAX_GRANTED_BYTES`]: super::check::MAX_GRANTED_BYTES
    #[error(
        "multiraft: the users of this group would have too many permissions together: grant ranges of keys, or fewer roles"
    )]
    TooManyPermissions,
    /// A transaction would change a key twice.
    #[error("etcdserver: duplicate key given in txn request")]
    DuplicateKey,
    /// A put with `ignore_value` or `ignore_lease` names a key that does not exist.
    #[error("etcdserver: key not found")]
    KeyNotFound,
    /// There is no such lease.
    #[error("etcdserver: requested lease not found")]
    LeaseNotFound,
    /// A lease with this id already exists.
    #[error("etcdserver: lease already exists")]
    LeaseExists,
    /// The TTL exceeds [`MAX_LEASE_SECONDS`].
    ///
    /// [`MAX_LEASE_SECONDS`]: super::check::MAX_LEASE_SECONDS
    #[error("etcdserver: too large lease TTL")]
    LeaseTooLong,
    /// The requested revision has been compacted.
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted,
    /// The requested revision does not exist yet.
    #[error("etcdserver: mvcc: required revision is a future revision")]
    FutureRevision,
    /// The name is not a valid group name.
    #[error(
        "multiraft: a group's name has lowercase letters, digits and hyphens, 63 at most, begins with a letter, \
         does not end with a hyphen, and does not look like an id such as g7"
    )]
    BadName,
    /// The group's current name is not the one that the request expects.
    #[error("multiraft: the group has another name already")]
    Renamed,
    /// The caller lacks permission, or a change of users or roles is invalid.
    #[error(transparent)]
    Auth(#[from] AuthRefusal),
    /// This member has the CORRUPT alarm: its data differs from that of other members.
    #[error("etcdserver: corrupt cluster")]
    Corrupt,
    /// A client has raised the NOSPACE alarm.
    #[error("etcdserver: mvcc: database space exceeded")]
    NoSpace,
    /// The group already has the maximum number of client alarms.
    #[error("multiraft: the group has too many alarms: disarm some")]
    TooManyAlarms,
    /// The payload of a log entry is not a command. The entry has changed nothing.
    #[error("multiraft: the log entry is not a command of the key-value machine")]
    Undecodable,
}

/// A failure of the embedded store. The failed operation had no effect.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// A read or a write of the storage library (`lsm_tree`) has failed. The Raft log still has all applied entries.
    #[error("key-value store: {}", describe(.0))]
    Storage(#[source] lsm_tree::Error),
    /// A read or a write has failed in the files of one group.
    #[error("key-value store: {}: {}", path.display(), describe(source))]
    File {
        /// The file, or the group's directory if the file is unknown.
        path: PathBuf,
        /// The failure.
        source: lsm_tree::Error,
    },
    /// The disk is full. The store resumes by itself once there is free space.
    #[error("key-value store: the disk of this node is full; make room, or ask another node")]
    Full,
    /// The store's directory cannot be created or read. Check its permissions and the free space.
    #[error("key-value store: its directory: {0}")]
    Directory(#[from] std::io::Error),
    /// A row (one record of the store) does not decode, because the disk has lost or changed bytes. The replica's state is rebuilt
    /// from its own snapshot or a peer's.
    #[error("key-value store: group {group}: a damaged row in {keyspace}")]
    Damaged {
        /// The group that owns the row.
        group: GroupId,
        /// The kind of row, such as `revisions` or `settings`.
        keyspace: &'static str,
    },
    /// A group's rows do not match their digest (the checksum stored with them), because the disk has lost, changed or failed to
    /// delete some rows. The replica's state is rebuilt, as after [`Self::Damaged`].
    #[error("key-value store: group {group}: its rows do not match its digest")]
    Mismatch {
        /// The group that owns the rows.
        group: GroupId,
    },
}

impl StoreError {
    /// Whether the failed call is worth retrying: the disk is full, or the error [`is_transient`].
    ///
    /// The store recovers from these errors by itself, or soon reports a different error in their place.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Full) || is_transient(self)
    }

    /// Whether the device has failed a read or a write.
    pub(super) fn is_device_failure(&self) -> bool {
        matches!(self, Self::Storage(source) | Self::File { source, .. } if io_cause(source).is_some_and(is_device_failure))
    }

    /// Attaches a file or directory to a storage error that has no path yet.
    pub(super) fn at(self, path: &Path) -> Self {
        let Self::Storage(source) = self else {
            return self;
        };
        let path = path.to_owned();
        Self::File { path, source }
    }

    /// Whether the disk has lost or changed bytes. Such damage affects one group.
    pub(super) fn is_damage(&self) -> bool {
        match self {
            Self::Damaged { .. } | Self::Mismatch { .. } => true,
            Self::Directory(_) | Self::Full => false,
            Self::Storage(source) | Self::File { source, .. } => indicates_damage(source),
        }
    }
}

/// Whether a device, or the network to it, has failed. [`crate::store::Device`] decides when such failures count as lost data.
pub(crate) fn is_device_failure(error: &std::io::Error) -> bool {
    let codes = [Errno::IO, Errno::NOTCONN, Errno::STALE, Errno::TIMEDOUT];
    has_code(error, &codes.map(Errno::raw_os_error))
}

/// Whether a call has failed for lack of file descriptors, memory or a working device. A later attempt may succeed.
pub(crate) fn is_transient(error: &(dyn std::error::Error + 'static)) -> bool {
    let mut causes = std::iter::successors(Some(error), |error| error.source());
    is_shortage(error) || causes.any(|cause| cause.downcast_ref().is_some_and(is_device_failure))
}

/// Returns the operating system's error inside an error of the storage library.
pub(super) fn io_cause(error: &lsm_tree::Error) -> Option<&std::io::Error> {
    match error {
        lsm_tree::Error::Io(cause) => Some(cause),
        _ => None,
    }
}

fn describe(error: &lsm_tree::Error) -> String {
    io_cause(error).map_or_else(|| error.to_string(), ToString::to_string)
}

/// Whether an error of the storage library means that stored bytes were lost or changed.
fn indicates_damage(error: &lsm_tree::Error) -> bool {
    use lsm_tree::Error;
    if let Some(cause) = io_cause(error) {
        // A seek to a damaged offset gives EINVAL. File systems report their own corruption as EBADMSG or EUCLEAN.
        return matches!(
            Errno::from_io_error(cause),
            Some(Errno::INVAL | Errno::BADMSG | Errno::UCLEAN)
        ) || matches!(
            cause.kind(),
            ErrorKind::InvalidData | ErrorKind::NotFound | ErrorKind::UnexpectedEof
        );
    }
    matches!(
        error,
        Error::ChecksumMismatch { .. }
            | Error::Decompress(_)
            | Error::InvalidTag(_)
            | Error::InvalidTrailer
            | Error::InvalidHeader(_)
            | Error::InvalidVersion(_)
            | Error::Unrecoverable
            | Error::Utf8(_)
    )
}

/// The error of a call to the state machine.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages name the fields")]
pub enum KvError {
    /// The request was rejected.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The store has failed. Damage affects only its group; any other failure affects the node.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The caller has cancelled the read.
    #[error("the read was interrupted")]
    Interrupted,
    /// A newer version wrote the entry. Skipping it would make replicas differ, so the replica
    /// stops before it. Upgrade the node.
    #[error("group {group}: entry {index} is a command this version does not know")]
    UnknownCommand { group: GroupId, index: Index },
    /// The entry does not directly follow the group's applied index.
    #[error("group {group}: entry {index} does not follow the applied index {applied}")]
    Gap {
        group: GroupId,
        applied: Index,
        index: Index,
    },
    /// The local state has not reached the index that the read needs: the replica has left this node, or has applied nothing yet.
    /// Another node may have the data.
    #[error(
        "group {group}: the data on this node ends at entry {applied}, the read needs {needed}: the \
         group was just started or taken off this node; try again, or ask another node"
    )]
    Behind {
        group: GroupId,
        applied: Index,
        needed: Index,
    },
    /// The group's rows are being deleted. The group can be created again afterwards.
    #[error("group {0}: its data is being removed")]
    BeingRemoved(GroupId),
    /// The group's rows are being replaced from a snapshot, or the group is waiting for a snapshot. Read later, or on another node.
    #[error(
        "group {0}: its data is being restored from a snapshot; try again later, or ask another \
         node"
    )]
    BeingRestored(GroupId),
}

impl KvError {
    /// Whether the error means that a group's local rows are unusable.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Store(store) if store.is_damage())
    }
}

impl From<KvError> for StateError<KvError> {
    /// Classifies the error as a failure of one group or of the whole state machine.
    fn from(error: KvError) -> Self {
        match error {
            KvError::UnknownCommand { .. } => GroupError::NewerVersion(error.to_string()).into(),
            KvError::Store(store) if !store.is_damage() => Self::Machine(store.into()),
            KvError::Store(_)
            | KvError::Refused(_)
            | KvError::Gap { .. }
            | KvError::Interrupted
            | KvError::Behind { .. }
            | KvError::BeingRemoved(_)
            | KvError::BeingRestored(_) => GroupError::Damaged(error.to_string()).into(),
        }
    }
}
