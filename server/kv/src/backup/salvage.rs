//! Writes a backup of a damaged store that omits the unreadable values. An operator runs it from the command line on a stopped node,
//! as the last resort for a group whose replicas are all damaged.
//!
//! Each put or deletion of a key is a *change*. The store keeps a long value in a row of its own. The rest of that change, with its
//! key and checksum, is in a *head* row. The key of a damaged value can therefore still be read.

use std::io::{self, ErrorKind, Write};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use multiraft_engine::types::GroupId;
use multiraft_proto::mvccpb::KeyValue;

use super::Backup;
use crate::change::Change;
use crate::error::StoreError;
use crate::group::Group;
use crate::rows::head::Head;
use crate::rows::{Revision, RowKind};
use crate::snapshot::GroupView;
use crate::store::{Store, View, damaged_row};

const CACHE_BYTES: u64 = 8 << 20;

/// The result of a salvage.
#[derive(Debug)]
#[non_exhaustive]
pub struct Salvaged {
    /// The newest revision that the store has.
    pub revision: i64,
    /// The key and the revision of each unreadable value.
    pub lost: Vec<(Bytes, i64)>,
}

/// Reads a group from the stopped store in `dir`, and writes it as an etcd database, without the trailing SHA-256.
///
/// A put with an unreadable value becomes a deletion. Leaving it out would bring the key's older value back.
///
/// # Errors
/// The store is in use, does not have the group, or has damage outside of long values.
pub fn salvage(dir: &Path, id: GroupId, out: &mut dyn Write) -> io::Result<Salvaged> {
    let store = Store::open_existing(dir, CACHE_BYTES).map_err(io::Error::other)?;
    let view = store.view(id).map_err(io::Error::other)?;
    let group = Group::open(id, &view, &Arc::default()).map_err(io::Error::other)?;
    let missing = || {
        io::Error::new(
            ErrorKind::NotFound,
            format!("the store has no state of group {id}"),
        )
    };
    let group = group.ok_or_else(missing)?;
    let unreadable = find_unreadable(id, &view).map_err(io::Error::other)?;
    let (mut view, mut lost) = (GroupView::new(view, &group), Vec::new());
    for (deletion, checksum) in unreadable {
        lost.push((deletion.kv.key.clone(), deletion.revision.main));
        view.substitute(deletion, checksum);
    }
    // The callback never cancels the backup.
    let backup = Backup::new(view, &|| true)?;
    backup.write_to(out)?;
    let revision = backup.revision();
    Ok(Salvaged { revision, lost })
}

/// Returns a deletion to replace each unreadable change. Each comes with the checksum of the replaced change, which is needed to
/// correct the group's total checksum.
fn find_unreadable(id: GroupId, view: &View) -> Result<Vec<(Arc<Change>, u32)>, StoreError> {
    let damaged = || damaged_row(id, RowKind::Revision);
    let mut found = Vec::new();
    for row in view.heads(Revision::default()) {
        let (revision, row) = row?;
        let head = match view.read_whole_change(revision, row.clone()) {
            Ok(_) => continue,
            Err(error) if error.is_damage() => Head::decode(&row).ok_or(error)?,
            Err(error) => return Err(error),
        };
        let deletion = KeyValue {
            key: head.kv.key,
            mod_revision: revision.main,
            ..KeyValue::default()
        };
        let deletion = Change::new(revision, head.previous, &deletion);
        found.push((deletion, head.checksum.ok_or_else(damaged)?));
    }
    Ok(found)
}
