//! Reads a log of format 1, which the releases up to 0.5.0 have written.
//!
//! Format 1 has the layout of format 2, with these differences:
//!
//! - The identity file has no secret, and may lack its checksum. The incarnation seeds the checksums of the segments.
//! - A reused segment file keeps its earlier contents behind the last batch.
//! - No item concerns the node, or says that something may be forgotten.
//!
//! The first start or repair writes an identity file of format 2, whose secret applies from a later segment on. The segments before that
//! one are *inherited*. They keep their seed until they are freed.

use serde::Deserialize;

use crate::directory::IdentityFile;
use crate::seeds::Seeds;
use crate::segment::SegmentId;

/// The identity file of format 1.
#[derive(Deserialize)]
struct FirstIdentityFile {
    format: u32,
    cluster_id: u64,
    node: u32,
    incarnation: u64,
    checksum: Option<u32>,
}

/// Decodes an identity file of format 1, all of whose segments are inherited. Returns `None` if the file is damaged.
pub(crate) fn decode_identity(text: &[u8]) -> Option<IdentityFile> {
    let file: FirstIdentityFile = serde_json::from_slice(text).ok()?;
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&file.format.to_le_bytes());
    hasher.update(&file.cluster_id.to_le_bytes());
    hasher.update(&file.node.to_le_bytes());
    hasher.update(&file.incarnation.to_le_bytes());
    let checksum = hasher.finalize();
    let is_intact = file.checksum.is_none_or(|stored| stored == checksum);
    is_intact.then_some(IdentityFile {
        format: file.format,
        cluster_id: file.cluster_id,
        node: file.node,
        incarnation: file.incarnation,
        secret: 0,
        secret_from: u64::MAX,
        checksum,
    })
}

/// Returns the seed of an inherited segment, or `None` for any other segment.
pub(crate) fn inherited_seed(seeds: Seeds, segment: SegmentId) -> Option<u64> {
    (segment < seeds.secret_from).then_some(seeds.incarnation)
}

/// Returns whether the files may still hold the contents of an earlier use behind the end of a log whose active segment is `active`.
pub(crate) fn may_have_old_contents(seeds: Seeds, active: SegmentId) -> bool {
    inherited_seed(seeds, active).is_some()
}
