//! The errors of opening, inspecting and repairing a log or a snapshot directory.
//!
//! All Raft groups of a node share one log. Its directory holds *segment* files, and each write to a segment is a *batch*. The
//! directory's `IDENTITY` file records the node, the cluster, the format version, the log's random id (its *incarnation*),
//! and the secret that seeds its checksums.

use std::path::PathBuf;

use multiraft_engine::types::{GroupId, Index, NodeId};

use crate::options::MIN_SEGMENT_BYTES;
use crate::segment::SegmentId;

/// Why a log or a snapshot directory cannot be opened, inspected or repaired.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages name the fields")]
pub enum Error {
    /// Another process has the log open. Stop it, or use another directory.
    #[error("another process holds {}", path.display())]
    Locked { path: PathBuf },
    /// The directory of another node was mounted or copied here.
    #[error("{} belongs to node {found}, this is node {expected}: check --node and --data-dir", dir.display())]
    OtherNode {
        dir: PathBuf,
        found: NodeId,
        expected: NodeId,
    },
    /// The directory belongs to a node of another cluster.
    #[error("{} belongs to cluster {found}, this is cluster {expected}: check --cluster-id and --data-dir", dir.display())]
    OtherCluster {
        dir: PathBuf,
        found: u64,
        expected: u64,
    },
    /// A newer version of the program wrote the log. Start that version again, or export the data with it.
    #[error("{} has log format {found}, this program knows up to {known}", dir.display())]
    NewerFormat {
        dir: PathBuf,
        found: u32,
        known: u32,
    },
    /// The snapshots record another incarnation, so they belong to another log. That log is gone, so this node has lost its Raft
    /// votes. Restore that log, or delete the snapshot directory and let the node rejoin its groups.
    #[error(
        "the snapshots belong to a log with incarnation {found:016x}, this one has {expected:016x}"
    )]
    OtherIncarnation { found: u64, expected: u64 },
    /// A newer version of the program wrote the snapshot. Start that version again.
    #[error("snapshot {name} has format {found}, this program knows up to {known}")]
    NewerSnapshot {
        name: String,
        found: u32,
        known: u32,
    },
    /// The identity file is corrupt. Restore it.
    #[error("{} is damaged", path.display())]
    IdentityDamaged { path: PathBuf },
    /// The directory has segments but no identity file, without which their checksums cannot be verified. Restore the file.
    #[error("{} holds segments but no IDENTITY file", dir.display())]
    IdentityMissing { dir: PathBuf },
    /// The directory contains no log.
    #[error("{} is not a log directory: that of a node is `log` in its data directory", dir.display())]
    NotALog { dir: PathBuf },
    /// Bytes that are known to have been durable fail their checksum. Nothing was changed. [`repair`](crate::repair()) quarantines
    /// the affected groups: their replicas on this node stay out of elections, and get their data back from their peers.
    #[error(
        "segment {segment}: promised bytes at offset {offset} are damaged, groups hurt: {} \
         (see `multiraft log repair`)",
        format_groups(groups)
    )]
    Corrupt {
        segment: SegmentId,
        offset: u64,
        /// The affected groups, as far as the corrupt bytes identify them. The list may be empty.
        groups: Vec<GroupId>,
    },
    /// The file that records earlier repairs is corrupt. Restore it from a copy.
    #[error("the file REPAIR is damaged")]
    RepairFileDamaged,
    /// A repair request must name exactly the groups to quarantine. It omits these groups, which may have lost data too. Nothing was
    /// changed.
    #[error(
        "these groups may have lost something, and must be quarantined too: {}",
        format_groups(groups)
    )]
    NotNamed { groups: Vec<GroupId> },
    /// The repair request names these groups, but they have lost no data. Nothing was changed.
    #[error(
        "these groups have lost nothing, and must not be quarantined: {}",
        format_groups(groups)
    )]
    NotHurt { groups: Vec<GroupId> },
    /// The file of a segment that the log still needs is gone. Restore the file.
    #[error("segment {segment} is needed and missing")]
    MissingSegment { segment: SegmentId },
    /// A segment file's length has changed since its creation. Batches may have been lost without a trace. Restore the file.
    /// If that is impossible, the only safe course is to let the node rejoin its groups with an empty directory.
    #[error(
        "segment {segment}: the file has {bytes} bytes, and {} when it was made: restore it, or let the node \
         join its groups anew with an empty directory",
        expected.map_or_else(|| format!("at least {MIN_SEGMENT_BYTES}"), |bytes| bytes.to_string())
    )]
    WrongLength {
        segment: SegmentId,
        bytes: u64,
        /// The original length in bytes, or `None` if no batch header in the file records it.
        expected: Option<u64>,
    },
    /// All batches are valid, but a group's entries have a gap. The cause is a bug, or a mix of files from different times.
    #[error("group {group}: entry {index} is missing between stored entries")]
    Gap { group: GroupId, index: Index },
    /// An option is out of range, or conflicts with another one.
    #[error("option {option} is {value}, allowed is {allowed}")]
    Options {
        option: &'static str,
        value: u64,
        allowed: &'static str,
    },
    /// The directory cannot be created. Choose another path, or give this user write access.
    #[error("cannot create {}: {source}", dir.display())]
    CannotCreate {
        dir: PathBuf,
        source: std::io::Error,
    },
    /// An I/O operation failed.
    #[error("{what}: {source}")]
    Io {
        what: &'static str,
        source: std::io::Error,
    },
}

impl Error {
    /// Returns a closure for `map_err` that wraps an I/O error with the name of the failed operation.
    pub(crate) fn io(what: &'static str) -> impl FnOnce(std::io::Error) -> Self {
        move |source| Self::Io { what, source }
    }
}

fn format_groups(groups: &[GroupId]) -> String {
    if groups.is_empty() {
        return "unknown".to_owned();
    }
    let ids: Vec<_> = groups.iter().map(ToString::to_string).collect();
    ids.join(", ")
}
