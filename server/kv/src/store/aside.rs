//! A store that its disk has damaged as a whole: it is moved aside, and an empty one takes its place.
//!
//! That loses nothing: the engine finds at its start that the groups' state is missing, and fills it from
//! peers, or from the node's snapshots and log: those are made of groups of which nobody else has the data. While the node runs, the engine relies on what it has applied, so a
//! running node fails instead, and heals when it is restarted. The damaged files are kept for the operator, since
//! they may have the last copy of a group whose snapshots are damaged too.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use crate::error::StoreError;

/// Moves a store aside that could not be opened because of damage. Any other error is returned.
pub(crate) fn give_up_if_damaged(dir: &Path, error: StoreError) -> Result<(), StoreError> {
    if matches!(error, StoreError::Storage(fjall::Error::InvalidVersion(_))) && has_version(dir) {
        let advice =
            format!("{error}: another version of multiraft has written the store: start that one");
        return Err(io::Error::other(advice).into());
    }
    if !error.is_damage() {
        return Err(error);
    }
    let to = move_aside(dir)?;
    tracing::error!(
        %error,
        moved_to = %to.display(),
        "the key-value store is damaged and was moved aside: this node fills a new one from its \
         snapshots, its log and its peers; delete the old one when all groups are back"
    );
    Ok(())
}

/// The database does not tell a version that it does not know from a damaged mark.
fn has_version(dir: &Path) -> bool {
    fs::read(dir.join("version"))
        .is_ok_and(|mark| matches!(mark[..], [b'F', b'J', b'L', 1..=u8::MAX]))
}

/// Renames the store's directory, and tells its new name.
pub(super) fn move_aside(dir: &Path) -> io::Result<PathBuf> {
    let mut numbers = 1_u32..;
    let to = loop {
        let number = numbers.next().expect("fewer directories than numbers");
        let to = dir.with_extension(format!("damaged-{number}"));
        if !to.try_exists()? {
            break to;
        }
    };
    fs::rename(dir, &to)?;
    if let Some(parent) = dir.parent() {
        File::open(parent)?.sync_all()?;
    }
    Ok(to)
}
