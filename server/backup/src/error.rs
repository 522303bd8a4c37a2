//! The error type of this crate.
//!
//! A backup is a set of objects in a bucket. For each group it has a *base*, which is a full copy, followed by objects with the
//! later changes. It also has the *records* of the directory, which is the cluster's metadata group.

use std::io::{self, ErrorKind};
use std::path::PathBuf;

use crate::plan::{Moment, Point};
use crate::time::Time;

/// A failure of a backup or a restore.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages name the fields")]
pub enum Error {
    #[error("the key file {}: {cause}", path.display())]
    KeyFile { path: PathBuf, cause: io::Error },
    #[error(
        "the bucket needs credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or let the cloud's metadata service \
         give them with --backup-instance-credentials"
    )]
    NoCredentials,
    #[error("the bucket: {0}")]
    Bucket(Box<object_store::Error>),
    #[error("the bucket's folder {}: {cause}", path.display())]
    Folder { path: PathBuf, cause: io::Error },
    /// The bucket's client was closed while a call was waiting.
    #[error("the bucket is closed")]
    Closed,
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
    #[error(
        "group {group} has replaced the tenant's data, and its base is missing. The replaced data ends at {last}, which \
         `multiraft group restore --revision` can bring back"
    )]
    Replaced { group: u32, last: Moment },
    #[error(
        "the newest records are lost, so the tenants, names and revocations are those of {time}"
    )]
    OldRecords { time: Time },
    #[error("the bucket is complete only until {complete}, which is older than --max-age")]
    Stale { complete: Time },
    #[error(
        "this machine's clock shows {now}, but the bucket has an upload from {stored}, so ages cannot be trusted"
    )]
    ClockBehind { now: Time, stored: Time },
    /// The requested timeline does not exist. A timeline is one history of a group; a quorum recovery or a rollback begins another.
    #[error("the group has no such timeline: see `multiraft backup list`")]
    NoTimeline,
    #[error("an old base of group {group} is missing, so {lost} cannot be restored")]
    NoOldBase { group: u32, lost: Moment },
    #[error("the base of group {group} is missing: `multiraft backup now` uploads one")]
    NoBase { group: u32 },
    /// An object is missing from a sequence of changes. Unlike `Gap`, this error means that the backup is damaged.
    #[error(
        "an object of group {group} is missing after {last}, which --revision can still restore"
    )]
    Hole { group: u32, last: Moment },
    /// The requested point lies between two restorable points, in a range that the backup does not cover.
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
    #[error("{0}")]
    Replica(Box<multiraft_kv::KvError>),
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
