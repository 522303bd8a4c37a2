//! Stores in a file which groups have lost their replica on this node. The node is not ready until those groups have replaced the lost
//! voters, and the file preserves that condition across a restart.
//!
//! The cluster's metadata cannot show the loss, because a group removes the lost voter before it adds a new one. An outdated file is
//! harmless, because the health state machine ignores each listed group that has all its voters.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use multiraft_engine::types::GroupId;
use prost::Message;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::groups::checked_file;

/// The file's name in the data directory.
const FILE: &str = "lost-replicas";

#[derive(Message)]
struct Contents {
    #[prost(uint32, repeated, tag = "1")]
    groups: Vec<u32>,
}

/// The file that lists the groups with lost replicas. It is written in the background.
pub(super) struct LostFile {
    path: PathBuf,
    /// The groups of the last write.
    groups: BTreeSet<GroupId>,
    /// The task of the last write. It keeps running for as long as the disk hangs.
    write: Option<JoinHandle<()>>,
}

impl LostFile {
    /// Opens the file, and returns it with the groups that it lists. A missing or unreadable file lists none.
    pub fn open(data_dir: &Path) -> (Self, Vec<GroupId>) {
        let path = data_dir.join(FILE);
        let contents: Contents = checked_file::read(&path).unwrap_or_else(|error| {
            if error.kind() != ErrorKind::NotFound {
                tracing::warn!(path = %path.display(), %error, "the list of lost replicas is unreadable");
            }
            Contents::default()
        });
        let groups: Vec<_> = contents.groups.into_iter().map(GroupId).collect();
        let file = Self {
            path,
            groups: groups.iter().copied().collect(),
            write: None,
        };
        (file, groups)
    }

    /// Starts a write if the groups have changed. While an earlier write is running, the change waits for a later call.
    pub fn update(&mut self, groups: &BTreeSet<GroupId>) {
        let is_idle = self.write.as_ref().is_none_or(JoinHandle::is_finished);
        if *groups == self.groups || !is_idle {
            return;
        }
        self.groups.clone_from(groups);
        let path = self.path.clone();
        let contents = Contents {
            groups: groups.iter().map(|group| group.0).collect(),
        };
        self.write = Some(spawn_blocking(move || {
            if let Err(error) = checked_file::write(&path, &contents) {
                tracing::warn!(path = %path.display(), %error, "the list of lost replicas is not saved");
            }
        }));
    }
}
