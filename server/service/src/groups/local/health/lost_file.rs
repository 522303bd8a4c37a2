//! Stores the groups whose replicas this node has lost, so that a restart does not make the node ready before their refill.
//!
//! The cluster's records cannot show that: a group removes the lost voter before it adds a new one. An outdated file is harmless,
//! because the health rules forget each group that has all its voters.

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

pub(super) struct LostFile {
    path: PathBuf,
    /// The groups of the last write.
    groups: BTreeSet<GroupId>,
    /// The last write, which may hang with the disk.
    write: Option<JoinHandle<()>>,
}

impl LostFile {
    /// Reads the file, and also returns its groups. A missing or unreadable file has none.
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
