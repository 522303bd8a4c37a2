//! Reads and writes small checksummed files in the data directory, such as the node's copy of the cluster's records.
//!
//! Each file holds one protobuf message, followed by its CRC-32.

use std::fs::{File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

use prost::Message;

/// Only the node's user may read the files. The data directory may be open to others, if it existed before the node.
const MODE: u32 = 0o600;

/// Reads the file's message. Fails if the checksum does not match.
pub(crate) fn read<M: Message + Default>(path: &Path) -> io::Result<M> {
    let bytes = std::fs::read(path)?;
    let (message, _) = (bytes.split_last_chunk())
        .filter(|(message, crc)| crc32fast::hash(message).to_le_bytes() == **crc)
        .ok_or_else(|| io::Error::other("the checksum does not match"))?;
    Ok(M::decode(message)?)
}

/// Replaces the file atomically and durably.
pub(crate) fn write(path: &Path, message: &impl Message) -> io::Result<()> {
    let mut bytes = message.encode_to_vec();
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    let temporary_path = path.with_extension("new");
    let mut options = File::options();
    options.write(true).create(true).truncate(true).mode(MODE);
    let mut file = options.open(&temporary_path)?;
    // A file that an interrupted write has left keeps its mode when it is opened.
    file.set_permissions(Permissions::from_mode(MODE))?;
    file.write_all(&bytes)?;
    file.sync_all()?;
    std::fs::rename(temporary_path, path)?;
    path.parent()
        .map_or(Ok(()), |dir| File::open(dir)?.sync_all())
}
