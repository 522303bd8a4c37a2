//! Opening the database so that damage in its own files is an error.
//!
//! The database writes a checksum of each manifest, and never reads it. A damaged manifest makes it delete tables or
//! whole keyspaces as unreferenced, or ask for more memory than there is. A damaged journal can make it panic.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use fjall::Database;
use xxhash_rust::xxh3::xxh3_128;

use crate::contain::contain;
use crate::error::StoreError;

/// No store gets so many batches. A batch's number has no checksum, and the database panics at twice this number.
const DAMAGED_SEQNO: u64 = 1 << 62;

/// Checks the manifests in `dir`, then calls `open`. A panic of `open` counts as damage.
pub(super) fn open_verified(
    dir: &Path,
    open: impl FnOnce() -> fjall::Result<Database>,
) -> Result<Database, StoreError> {
    for keyspace in fs::read_dir(dir.join("keyspaces")).into_iter().flatten() {
        check_manifest(&keyspace?.path()).map_err(fjall::Error::Io)?;
    }
    let opened = contain(open).map_err(|panic| io::Error::new(ErrorKind::InvalidData, panic));
    let database = opened.map_err(fjall::Error::Io)??;
    if database.seqno() >= DAMAGED_SEQNO {
        let what = "a batch in the journal has an impossible number";
        return Err(fjall::Error::Io(io::Error::new(ErrorKind::InvalidData, what)).into());
    }
    Ok(database)
}

/// The file `current` has the manifest's number u64, its XXH3 u128, and a zero byte. Any other layout is left to the
/// database.
fn check_manifest(keyspace: &Path) -> io::Result<()> {
    let current = fs::read(keyspace.join("current")).unwrap_or_default();
    let fields = current.split_first_chunk().and_then(|(number, rest)| {
        let (checksum, kind) = rest.split_first_chunk()?;
        (kind == [0]).then(|| (u64::from_le_bytes(*number), u128::from_le_bytes(*checksum)))
    });
    let Some((number, checksum)) = fields else {
        return Ok(());
    };
    let manifest = keyspace.join(format!("v{number}"));
    if xxh3_128(&fs::read(&manifest)?) != checksum {
        let what = format!("{} does not match its checksum", manifest.display());
        return Err(io::Error::new(ErrorKind::InvalidData, what));
    }
    Ok(())
}
