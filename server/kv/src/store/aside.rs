//! Damaged files of an earlier release are kept for the operator: they may hold the last copy of a group.
//!
//! The engine finds at its start that state is missing, and refills it from snapshots, the log or peers.

use std::path::{Path, PathBuf};
use std::{fs, io};

use super::sync_dir;
use crate::error::StoreError;

/// Moves a store aside that cannot be opened.
pub(super) fn move_aside(dir: &Path, error: &StoreError) -> io::Result<()> {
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

/// A name beside the store's directory.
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
