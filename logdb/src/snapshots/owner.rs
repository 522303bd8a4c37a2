//! The file `OWNER`, which binds a snapshot directory to the incarnation (the random id) of one log.
//!
//! A snapshot holds committed state, but a node may use it only together with the log that holds its votes. Otherwise:
//!
//! 1. A node loses its log, and restarts with an empty one.
//! 2. It restores its old snapshots.
//! 3. It votes without remembering its earlier votes.
//!
//! The empty log has a new incarnation, so the check of `OWNER` refuses the old snapshot directory instead.
//!
//! ```text
//! OWNER = | u64 magic | u64 incarnation | u32 crc of all before it |
//! ```

use bytes::Buf;

use crate::disk::Disk;
use crate::error::Error;

use super::names::Name;

const OWNER: &str = "OWNER";
const OWNER_TMP: &str = "OWNER.tmp";
const MAGIC: u64 = u64::from_le_bytes(*b"MRSOWNER");
const OWNER_BYTES: usize = 20;

/// Checks that the directory, whose files are `names`, belongs to `incarnation`.
///
/// In two cases the directory is bound to `incarnation` instead, by writing `OWNER`:
/// - `OWNER` is missing.
/// - `OWNER` names another incarnation, but the directory holds no snapshot, apart from temporary files. This case is normal,
///   because a log that is still empty gets a new incarnation at each start.
pub(super) fn check(disk: &dyn Disk, names: &[String], incarnation: u64) -> Result<(), Error> {
    let exists = |wanted: &str| names.iter().any(|name| name == wanted);
    let write_owner = || {
        // A crash may have left `OWNER_TMP` behind, and `write` needs that name to be unused.
        let removed = if exists(OWNER_TMP) {
            disk.remove(OWNER_TMP)
        } else {
            Ok(())
        };
        let written = removed.and_then(|()| write(disk, incarnation));
        written.map_err(Error::io("writing OWNER"))
    };
    if !exists(OWNER) {
        return write_owner();
    }
    let damaged = || Error::IdentityDamaged { path: OWNER.into() };
    // The closure returns `None` for a file of the wrong length.
    let read = || {
        let file = disk.open(OWNER)?;
        let mut bytes = [0; OWNER_BYTES];
        let has_right_length = file.len()? == OWNER_BYTES as u64;
        if has_right_length {
            file.read_exact_at(&mut bytes, 0)?;
        }
        Ok(has_right_length.then_some(bytes))
    };
    let bytes = read().map_err(Error::io("reading OWNER"))?;
    let found = bytes.and_then(|bytes| decode(&bytes)).ok_or_else(damaged)?;
    if found == incarnation {
        return Ok(());
    }
    let mut snapshots = names.iter().filter_map(|name| Name::from_file_name(name));
    let has_no_finished_snapshot = snapshots.all(|name| matches!(name, Name::Temporary(..)));
    if has_no_finished_snapshot {
        return write_owner();
    }
    Err(Error::OtherIncarnation {
        found,
        expected: incarnation,
    })
}

fn encode(incarnation: u64) -> [u8; OWNER_BYTES] {
    let mut out = [0; OWNER_BYTES];
    out[..8].copy_from_slice(&MAGIC.to_le_bytes());
    out[8..16].copy_from_slice(&incarnation.to_le_bytes());
    let crc = crc32fast::hash(&out[..16]);
    out[16..].copy_from_slice(&crc.to_le_bytes());
    out
}

/// Returns the incarnation, or `None` if the magic number or the checksum is wrong.
fn decode(bytes: &[u8; OWNER_BYTES]) -> Option<u64> {
    let incarnation = (&bytes[8..]).get_u64_le();
    (encode(incarnation) == *bytes).then_some(incarnation)
}

fn write(disk: &dyn Disk, incarnation: u64) -> std::io::Result<()> {
    let file = disk.create_growing(OWNER_TMP)?;
    file.write_all_at(&encode(incarnation), 0)?;
    file.sync_data()?;
    disk.rename(OWNER_TMP, OWNER)?;
    disk.sync_dir()
}
