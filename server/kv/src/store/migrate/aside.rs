//! Moves a store aside: renames its directory if an earlier release wrote it and it is too damaged to migrate. `Store::open` then
//! creates an empty store. The old files are kept, because they may hold the last copy of a group.
//!
//! The Raft engine then finds at startup that the groups' state is missing, and rebuilds it from snapshots, the log or peers.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::error::StoreError;
use crate::store::sync_dir;

/// Renames the directory of a store that cannot be opened.
pub(in crate::store) fn move_aside(dir: &Path, error: &StoreError) -> io::Result<()> {
    let to = unused_name(dir)?;
    fs::rename(dir, &to)?;
    dir.parent().map_or(Ok(()), sync_dir)?;
    tracing::error!(
        %error,
        moved_to = %to.display(),
        "the key-value store is damaged and was moved aside: this node fills a new one from its \
         snapshots, its log and its peers; delete the old one when all groups are back"
    );
    Ok(())
}

/// Returns an unused path next to the store's directory.
pub(super) fn unused_name(dir: &Path) -> io::Result<PathBuf> {
    let mut number = 1;
    loop {
        let to = dir.with_extension(format!("damaged-{number}"));
        if !to.try_exists()? {
            return Ok(to);
        }
        number += 1;
    }
}
