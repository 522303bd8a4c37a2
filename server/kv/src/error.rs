//! What can go wrong, by who has to act: the client ([`Refusal`]), the node ([`StoreError`]), or
//! whoever drives the machine ([`KvError`]).

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use multiraft_engine::shortage::{has_code, is_shortage};
use multiraft_engine::state_machine::{GroupError, StateError};
use multiraft_engine::types::{GroupId, Index};
use rustix::io::Errno;

use super::auth::AuthRefusal;
use super::check::{MAX_DELETED_BYTES, MAX_DELETED_KEYS};

/// A request that the machine refuses, the same way on each replica.
///
/// The texts are etcd's (`api/v3rpc/rpctypes/error.go`): its clients recognise errors by them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// A key is required.
    #[error("etcdserver: key is not provided")]
    EmptyKey,
    /// `ignore_value` together with a value.
    #[error("etcdserver: value is provided")]
    ValueProvided,
    /// `ignore_lease` together with a lease.
    #[error("etcdserver: lease is provided")]
    LeaseProvided,
    /// A sort order or target that is none.
    #[error("etcdserver: invalid sort option")]
    InvalidSortOption,
    /// More than [`MAX_REQUEST_BYTES`].
    ///
    /// [`MAX_REQUEST_BYTES`]: super::check::MAX_REQUEST_BYTES
    #[error("etcdserver: request is too large")]
    TooLarge,
    /// More than [`MAX_TXN_OPS`], or with all that is nested more than [`MAX_NESTED_TXN_OPS`]; or its ranges look at too
    /// many keys.
    ///
    /// [`MAX_TXN_OPS`]: super::check::MAX_TXN_OPS
    /// [`MAX_NESTED_TXN_OPS`]: super::check::MAX_NESTED_TXN_OPS
    #[error("etcdserver: too many operations in txn request")]
    TooManyOps,
    /// A deletion of more than [`MAX_DELETED_KEYS`], and of more than the memory allows.
    ///
    /// [`MAX_DELETED_KEYS`]: super::check::MAX_DELETED_KEYS
    #[error(
        "multiraft: at most {MAX_DELETED_KEYS} keys, of {MAX_DELETED_BYTES} bytes together, can be deleted at once, or as many for each GiB of the node's --memory, and only as many as fit into half of it: raise --memory, or delete the range in parts"
    )]
    TooManyKeys,
    /// The end of the lease would delete more than [`MAX_DELETED_KEYS`].
    ///
    /// [`MAX_DELETED_KEYS`]: super::check::MAX_DELETED_KEYS
    #[error(
        "multiraft: a lease can have at most {MAX_DELETED_KEYS} keys, of {MAX_DELETED_BYTES} bytes together: grant another one"
    )]
    LeaseFull,
    /// More than [`MAX_GRANTED_BYTES`].
    ///
    /// [`MAX_GRANTED_BYTES`]: super::check::MAX_GRANTED_BYTES
    #[error(
        "multiraft: the users of this group would have too many permissions together: grant ranges of keys, or fewer roles"
    )]
    TooManyPermissions,
    /// A transaction would change a key twice.
    #[error("etcdserver: duplicate key given in txn request")]
    DuplicateKey,
    /// `ignore_value` or `ignore_lease` for a key that is not there.
    #[error("etcdserver: key not found")]
    KeyNotFound,
    /// There is no such lease.
    #[error("etcdserver: requested lease not found")]
    LeaseNotFound,
    /// The id of a new lease is taken.
    #[error("etcdserver: lease already exists")]
    LeaseExists,
    /// More than [`MAX_LEASE_SECONDS`].
    ///
    /// [`MAX_LEASE_SECONDS`]: super::check::MAX_LEASE_SECONDS
    #[error("etcdserver: too large lease TTL")]
    LeaseTooLong,
    /// A read at a revision whose history is gone.
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted,
    /// A read at a revision that is not there yet.
    #[error("etcdserver: mvcc: required revision is a future revision")]
    FutureRevision,
    /// A name that no group can have.
    #[error(
        "multiraft: a group's name has lowercase letters, digits and hyphens, 63 at most, begins with a letter, \
         does not end with a hyphen, and does not look like an id such as g7"
    )]
    BadName,
    /// The group's name is not the one that was to be replaced.
    #[error("multiraft: the group has another name already")]
    Renamed,
    /// Who asks may not do this, or root asks for rules that cannot be.
    #[error(transparent)]
    Auth(#[from] AuthRefusal),
    /// This member's data is not that of the others, or nobody knows whose is right.
    #[error("etcdserver: corrupt cluster")]
    Corrupt,
    /// A client has raised the alarm NOSPACE.
    #[error("etcdserver: mvcc: database space exceeded")]
    NoSpace,
    /// Clients have raised as many alarms as a group keeps.
    #[error("multiraft: the group has too many alarms: disarm some")]
    TooManyAlarms,
    /// The payload of a log entry is no command; the entry changed nothing.
    #[error("multiraft: the log entry is not a command of the key-value machine")]
    Undecodable,
}

/// The embedded store failed. Nothing of what met it took effect.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// Reading or writing failed. The log has all that was applied.
    #[error("key-value store: {}", describe(.0))]
    Storage(#[source] fjall::Error),
    /// As [`Self::Storage`], in the files of one group.
    #[error("key-value store: {}: {}", path.display(), describe(source))]
    File {
        /// The file, or the group's directory if the file is unknown.
        path: PathBuf,
        /// The failure.
        source: fjall::Error,
    },
    /// The disk was full: the store goes on by itself when there is room.
    #[error("key-value store: the disk of this node is full; make room, or ask another node")]
    Full,
    /// The database of an earlier release has stopped after a failed write.
    #[error(
        "key-value store: it is opened anew after a write that failed; try again later, or ask another node"
    )]
    Stopped,
    /// Not returned any more: damage concerns one group.
    #[error("key-value store: it was damaged and is now in {}; restart this node", .0.display())]
    Ruined(PathBuf),
    /// Its directory cannot be made or looked into: free space, or look at the permissions.
    #[error("key-value store: its directory: {0}")]
    Directory(#[from] std::io::Error),
    /// A row does not decode: the disk lost or changed bytes. The replica is filled again, from its own
    /// snapshot or by its peers.
    #[error("key-value store: group {group}: a damaged row in {keyspace}")]
    Damaged {
        /// Whose row.
        group: GroupId,
        /// Where, such as `revisions` or `settings`.
        keyspace: &'static str,
    },
    /// A group's rows are not those that were written: the disk has lost, kept or changed some. The replica is
    /// refilled as after [`Self::Damaged`].
    #[error("key-value store: group {group}: its rows do not match its digest")]
    Mismatch {
        /// Whose rows.
        group: GroupId,
    },
}

impl StoreError {
    /// Whether the store goes on by itself, or tells another error soon.
    pub fn passes(&self) -> bool {
        matches!(self, Self::Full | Self::Stopped) || is_transient(self)
    }

    /// Whether the device has failed a read or a write.
    pub(super) fn is_outage(&self) -> bool {
        matches!(self, Self::Storage(source) | Self::File { source, .. } if io_cause(source).is_some_and(is_outage))
    }

    /// Names the file or directory of a failure, unless it has one.
    pub(super) fn at(self, path: &Path) -> Self {
        let Self::Storage(source) = self else {
            return self;
        };
        let path = path.to_owned();
        Self::File { path, source }
    }

    /// Whether the disk has lost or changed bytes: of one group, or of a store that is to be migrated.
    pub(super) fn is_damage(&self) -> bool {
        match self {
            Self::Damaged { .. } | Self::Mismatch { .. } => true,
            Self::Directory(_) | Self::Full | Self::Stopped | Self::Ruined(_) => false,
            Self::Storage(source) | Self::File { source, .. } => is_damage(source),
        }
    }
}

/// Whether a device, or the network to it, has failed. [`crate::store::Device`] decides when that is damage.
pub(crate) fn is_outage(error: &std::io::Error) -> bool {
    let codes = [Errno::IO, Errno::NOTCONN, Errno::STALE, Errno::TIMEDOUT];
    has_code(error, &codes.map(Errno::raw_os_error))
}

/// Whether a call has lacked descriptors, memory or its device, and is to be repeated.
pub(crate) fn is_transient(error: &(dyn std::error::Error + 'static)) -> bool {
    let mut causes = std::iter::successors(Some(error), |error| error.source());
    is_shortage(error) || causes.any(|cause| cause.downcast_ref().is_some_and(is_outage))
}

/// The operating system's error inside one of the library.
pub(super) fn io_cause(error: &fjall::Error) -> Option<&std::io::Error> {
    match error {
        fjall::Error::Io(cause) | fjall::Error::Storage(fjall::LsmError::Io(cause)) => Some(cause),
        _ => None,
    }
}

fn describe(error: &fjall::Error) -> String {
    io_cause(error).map_or_else(|| error.to_string(), ToString::to_string)
}

fn is_damage(error: &fjall::Error) -> bool {
    use fjall::{Error, LsmError};
    if let Some(cause) = io_cause(error) {
        // A seek to a damaged offset gives EINVAL. File systems report their own corruption with the last two.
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
        Error::Decompress(_)
            | Error::InvalidTag(_)
            | Error::InvalidTrailer
            | Error::InvalidVersion(None)
            | Error::JournalRecovery(_)
            | Error::Unrecoverable
            | Error::Storage(
                LsmError::ChecksumMismatch { .. }
                    | LsmError::Decompress(_)
                    | LsmError::InvalidTag(_)
                    | LsmError::InvalidTrailer
                    | LsmError::InvalidHeader(_)
                    | LsmError::InvalidVersion(_)
                    | LsmError::Unrecoverable
                    | LsmError::Utf8(_)
            )
    )
}

/// Why a call of the machine failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages name the fields")]
pub enum KvError {
    /// The client's mistake.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The store's trouble: that of the group if a row is damaged, else that of the node.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The caller has ended the read.
    #[error("the read was interrupted")]
    Interrupted,
    /// A newer version wrote the entry. Skipping it would make replicas differ, so the replica
    /// stops before it. Upgrade the node.
    #[error("group {group}: entry {index} is a command this version does not know")]
    UnknownCommand { group: GroupId, index: Index },
    /// Entries are missing between the group's state and this one.
    #[error("group {group}: entry {index} does not follow the applied index {applied}")]
    Gap {
        group: GroupId,
        applied: Index,
        index: Index,
    },
    /// The rows here are not those of the replica for which the read was allowed: it has left this
    /// node, or has applied nothing yet. What is missing here may be there elsewhere.
    #[error(
        "group {group}: the data on this node ends at entry {applied}, the read needs {needed}: the \
         group was just started or taken off this node; try again, or ask another node"
    )]
    Behind {
        group: GroupId,
        applied: Index,
        needed: Index,
    },
    /// The group's rows are being deleted; it can be started anew afterwards.
    #[error("group {0}: its data is being removed")]
    BeingRemoved(GroupId),
    /// The group's rows are being replaced by a snapshot's, or are gone until one is taken over:
    /// read later, or on another node.
    #[error(
        "group {0}: its data is being restored from a snapshot; try again later, or ask another \
         node"
    )]
    BeingRestored(GroupId),
}

impl KvError {
    /// Whether a group's rows here cannot be used.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Store(store) if store.is_damage())
    }
}

impl From<KvError> for StateError<KvError> {
    /// Whose trouble it is.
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
