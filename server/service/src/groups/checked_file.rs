//! Reads and writes small checksummed files in the data directory, such as the node's copy of the cluster's records.
//!
//! Each file holds one protobuf message, followed by its CRC-32.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use prost::Message;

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
    let mut file = File::create(&temporary_path)?;
    file.write_all(&bytes)?;
    file.sync_all()?;
    std::fs::rename(temporary_path, path)?;
    path.parent()
        .map_or(Ok(()), |dir| File::open(dir)?.sync_all())
}
