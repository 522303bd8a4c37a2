//! The error type of this crate.
//!
//! A backup is a set of objects in a bucket. For each group it has a *base*, which is a full copy, followed by objects with the
//! later changes. It also has the *records* of the directory, which is the cluster's metadata group.
//!
//! Two types name positions in a group's history:
//! - A `Point` is what the operator has requested: the newest state, a revision or a time.
//! - A `Moment` is a position that the backup knows: a revision together with its time.

use std::io::{self, ErrorKind};
use std::path::PathBuf;

use crate::plan::{Moment, Point};
use crate::time::Time;

/// A failure of a backup or a restore.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages name the fields")]
pub enum Error {
    /// The file with the encryption keys cannot be read, parsed or extended.
    #[error("the key file {}: {cause}", path.display())]
    KeyFile { path: PathBuf, cause: io::Error },
    /// An S3 bucket has no configured credentials, and the use of the cloud's metadata service is not allowed.
    #[error(
        "the bucket needs credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or let the cloud's metadata service \
         give them with --backup-instance-credentials"
    )]
    NoCredentials,
    /// The object store's client has failed.
    #[error("the bucket: {0}")]
    Bucket(Box<object_store::Error>),
    /// A local path of a `file://` bucket is missing, or cannot be created or deleted.
    #[error("the bucket's folder {}: {cause}", path.display())]
    Folder { path: PathBuf, cause: io::Error },
    /// The bucket's client was closed while a call was waiting.
    #[error("the bucket is closed")]
    Closed,
    /// The bucket has no records of the cluster with this directory id.
    #[error(
        "the bucket has no records of directory {directory}: all nodes and commands need the same --backup-url. \
         `multiraft backup export ID` needs no records, and the folder `groups` has the ids"
    )]
    NoRecords { directory: u64 },
    #[error("the object {object} is missing")]
    Missing { object: String },
    #[error(
        "the object {object} is damaged: {cause} (see docs/operations/continuous-backup.md#gaps-and-damage)"
    )]
    Damaged { object: String, cause: io::Error },
    #[error("the object {object} is encrypted with key {key:016x}, which the key file lacks")]
    UnknownKey { object: String, key: u64 },
    #[error("the object {object} is damaged, or needs a newer program: its format is {version}")]
    Format { object: String, version: u32 },
    /// The requested point is in a group that has uploaded nothing yet. That group has replaced an earlier group of the same *tenant*
    /// (one key-value store, as its clients see it). `last` is the end of the earlier group's backup.
    #[error(
        "group {group} has replaced the tenant's data, and its base is missing. The replaced data ends at {last}, which \
         `multiraft group restore --revision` can bring back"
    )]
    Replaced { group: u32, last: Moment },
    /// The directory's newest records are missing or unreadable. The newest readable ones were written at `time`.
    #[error(
        "the newest records are lost, so the tenants, names and revocations are those of {time}"
    )]
    OldRecords { time: Time },
    /// A verification has found the backup too old: it is known to have all changes only up to the time `complete`.
    #[error("the bucket is complete only until {complete}, which is older than --max-age")]
    Stale { complete: Time },
    /// This machine's clock is behind the bucket's, so the age of a backup cannot be computed.
    #[error(
        "this machine's clock shows {now}, but the bucket has an upload from {stored}, so ages cannot be trusted"
    )]
    ClockBehind { now: Time, stored: Time },
    /// The requested timeline does not exist. A timeline is one history of a group; a quorum recovery or a rollback begins another.
    #[error("the group has no such timeline: see `multiraft backup list`")]
    NoTimeline,
    /// The oldest objects of a timeline lack the base that they continue. `lost` is the end of those objects.
    #[error("an old base of group {group} is missing, so {lost} cannot be restored")]
    NoOldBase { group: u32, lost: Moment },
    /// The group's newest timeline has no base, or the group has no objects at all.
    #[error("the base of group {group} is missing: `multiraft backup now` uploads one")]
    NoBase { group: u32 },
    /// An object with changes is lost, so the backup is damaged. `last` is the last restorable position before the loss.
    #[error(
        "an object of group {group} is missing after {last}, which --revision can still restore"
    )]
    Hole { group: u32, last: Moment },
    /// The requested point lies in a range that cannot be restored, between the restorable positions `before` and `after`.
    ///
    /// Unlike a `Hole`, a gap need not be damage: the group may have compacted those revisions before their upload.
    #[error("{point} is in a gap of the backup: its neighbours are {before} and {after}")]
    Gap {
        point: Point,
        before: Moment,
        after: Moment,
    },
    #[error("{point} is before the oldest point of the backup, {oldest}")]
    TooOld { point: Point, oldest: Moment },
    #[error("{point} is after the newest point of the backup, {newest}")]
    TooNew { point: Point, newest: Moment },
    /// The backup is ahead of this replica, so the replica cannot continue it.
    #[error("the bucket has entry {index} of group {group}, and this replica does not")]
    Ahead { group: u32, index: u64 },
    /// A later recovery of the directory has excluded this node, so the node's copy of the records is outdated.
    #[error(
        "the bucket has the records of a recovery that has retired this node. If all volumes were set back to a time before that \
         recovery, `multiraft backup now --base` continues the backup"
    )]
    Retired,
    /// The local replica's state cannot be captured for an upload, or for a comparison with the backup.
    #[error("{0}")]
    Replica(Box<multiraft_kv::KvError>),
    /// The temporary file in which a restore assembles the state cannot be created or written.
    #[error("a scratch file in {} (see TMPDIR): {}", std::env::temp_dir().display(), .0)]
    Scratch(io::Error),
    /// Reading the data for an upload has failed.
    #[error("{0}")]
    Source(io::Error),
}

impl From<object_store::Error> for Error {
    fn from(error: object_store::Error) -> Self {
        Self::Bucket(Box::new(error))
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        Self::other(error)
    }
}

impl Error {
    /// Classifies an I/O error that occurred while `object` was read. A wrapped error of the bucket is returned unchanged. Invalid or
    /// truncated data counts as damage. Any other error is attributed to the temporary (scratch) file that a restore writes.
    pub(crate) fn reading(object: &str, error: io::Error) -> Self {
        error
            .downcast()
            .unwrap_or_else(|cause: io::Error| match cause.kind() {
                ErrorKind::InvalidData | ErrorKind::InvalidInput | ErrorKind::UnexpectedEof => {
                    Self::Damaged {
                        object: object.to_owned(),
                        cause,
                    }
                }
                _ => Self::Scratch(cause),
            })
    }

    /// Returns the name of the unreadable object, if this error is about one.
    pub(crate) fn object(&self) -> Option<&String> {
        match self {
            Self::Missing { object }
            | Self::Damaged { object, .. }
            | Self::UnknownKey { object, .. }
            | Self::Format { object, .. } => Some(object),
            _ => None,
        }
    }

    /// Whether an object is permanently unreadable, so that a retry would fail too.
    pub fn is_unreadable(&self) -> bool {
        self.object().is_some()
    }

    /// Whether a read of the directory's records has failed permanently.
    pub(crate) fn lacks_records(&self) -> bool {
        self.is_unreadable() || matches!(self, Self::NoRecords { .. })
    }
}

pub(crate) fn invalid(what: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, what)
}
