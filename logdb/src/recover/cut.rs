//! Cuts the [tail](super::tail) of a log after a crash, and determines who *may have forgotten* acknowledged writes.
//!
//! Recovery cannot tell a torn write from damage to the last durable batches. It therefore reports each cut to the engine. Otherwise:
//!
//! 1. Two of three voters store an entry, which commits it. A bit of that batch flips on one of them.
//! 2. That node restarts, cuts the batch, and elects the third voter, which lacks the entry.
//! 3. The new leader overwrites the last copy (Raft §5.4.1; FAST'18, "Protocol-Aware Recovery").
//!
//! The report is a batch of flags that replaces the tail. Until that batch is durable, the tail always keeps a byte other than zero, so
//! a recovery after a further crash reports at least as much. No step needs free disk space except the first, which is optional.
//!
//! | Step | The tail afterwards | A crash during this step makes the next recovery flag |
//! |---|---|---|
//! | 1. Copy the tail to a [file](super::cut_file). | `batch remains` | The same groups |
//! | 2. Write [`PLACEHOLDER`] where the flags will be. | `CUT!h remains` | The same groups, or all |
//! | 3. Erase the rest. | `CUT!` | All groups |
//! | 4. The log's writer appends the flags. | `flags` | The same groups, or all |

use std::collections::BTreeSet;
use std::sync::Arc;

use multiraft_engine::types::GroupId;

use super::cut_file;
use super::scan::Scan;
use super::tail::{self, Part};
use crate::disk::Disk;
use crate::error::Error;
use crate::format::{Batch, HEADER_BYTES, Item, NO_GROUP, NodeItem, PAGE_BYTES};
use crate::index::Index;
use crate::options::Options;
use crate::seeds::Seeds;
use crate::segment_reader::SegmentReader;

/// The bytes that keep the evidence of a cut while the tail is erased. They also invalidate a header at their place.
const PLACEHOLDER: &[u8] = b"CUT!";

/// The owners of the writes that a cut may have lost.
pub(super) enum Concerned {
    /// The node, and any group.
    All,
    /// These stored groups, and perhaps the node.
    Only {
        groups: BTreeSet<GroupId>,
        includes_node: bool,
    },
}

impl Concerned {
    /// Returns the owners of the writes in `batch`. `index` holds the log without that batch.
    fn by(batch: &Batch, index: &Index) -> Self {
        let (mut groups, mut removed) = (BTreeSet::new(), BTreeSet::new());
        let mut includes_node = false;
        for record in &batch.records {
            let id = record.group;
            match record.item {
                // The compactor has copied these items, and the log still has their originals.
                Item::Moved(_) | Item::Checkpoint(_) | Item::Forgotten => continue,
                Item::Node(_) => {
                    includes_node = true;
                    continue;
                }
                Item::Remove => {
                    removed.insert(id);
                }
                Item::Meta(_)
                | Item::CompactTo { .. }
                | Item::TruncateFrom(_)
                | Item::Append(_)
                | Item::HardState(_) => {
                    let creates_group = index.group(id).is_none() || removed.contains(&id);
                    includes_node |= creates_group;
                }
            }
            groups.extend(index.group(id).map(|_| id));
        }
        Self::Only {
            groups,
            includes_node,
        }
    }

    /// Returns the items that set the flags.
    pub(super) fn items(&self) -> Vec<(GroupId, Item)> {
        match self {
            Self::All => vec![(NO_GROUP, Item::Node(NodeItem::AllForgotten))],
            Self::Only {
                groups,
                includes_node,
            } => {
                let node = includes_node.then_some((NO_GROUP, Item::Node(NodeItem::Forgotten)));
                let groups = groups.iter().map(|id| (*id, Item::Forgotten));
                groups.chain(node).collect()
            }
        }
    }

    /// Returns the size on disk of the batch that holds [`Self::items`]. It is one page, or at most the size of the cut batch.
    fn batch_bytes(&self) -> u64 {
        let mut encoded = Vec::new();
        for (group, item) in self.items() {
            item.encode(group, &mut encoded);
        }
        ((HEADER_BYTES + encoded.len()) as u64).next_multiple_of(PAGE_BYTES)
    }

    fn group_count(&self, index: &Index) -> usize {
        match self {
            Self::All => index.groups_from(GroupId(0)).count(),
            Self::Only { groups, .. } => groups.len(),
        }
    }
}

/// Performs the steps 1 to 3, and returns the flags for step 4. Returns `None`, and changes nothing, if the tail has only zeroes.
pub(super) fn cut_tail(
    scan: &Scan,
    disk: &dyn Disk,
    seeds: Seeds,
    options: &Options,
) -> Result<Option<Concerned>, Error> {
    let mut parts = tail::read(scan, disk)?;
    let Some(first) = parts.iter().find(|part| !part.used.is_empty()) else {
        return Ok(None);
    };
    let batch = sole_batch(&parts, seeds, scan.last_sequence + 1)?;
    let concerned = batch.map_or(Concerned::All, |batch| Concerned::by(&batch, &scan.index));
    let (segment, offset) = (first.segment, first.used.start);
    let file = cut_file::store(disk, &parts, (segment, offset), options.segment_bytes)
        .unwrap_or_else(|error| format!("none: {error}"));
    tracing::warn!(
        %segment, offset, file, groups = concerned.group_count(&scan.index),
        "the end of the log is torn or damaged, and is cut: these groups may have lost acknowledged writes on this node"
    );
    write_placeholder(&mut parts, concerned.batch_bytes())?;
    parts.iter().try_for_each(Part::erase)?;
    Ok(Some(concerned))
}

/// Returns the tail's only batch, if the tail provably holds nothing else: the batch has the number `sequence`, its header and its
/// items verify, and all other pages are zero. Its blocks are not verified.
fn sole_batch(parts: &[Part], seeds: Seeds, sequence: u64) -> Result<Option<Batch>, Error> {
    let used: Vec<_> = parts.iter().filter(|part| !part.used.is_empty()).collect();
    let [part] = used[..] else {
        return Ok(None);
    };
    let reader = SegmentReader::new(Arc::clone(&part.file), seeds.generation(part.segment));
    let reader = reader.map_err(Error::io("reading a segment"))?;
    let batch = reader.items_at(part.used.start).ok();
    reader.check_read()?;
    Ok(batch.filter(|Batch { header, .. }| {
        header.sequence == sequence && part.used.end <= part.used.start + header.padded_bytes()
    }))
}

/// Durably writes the placeholder where the writer will put a batch of `batch_bytes`: into the active segment if the batch fits there,
/// and else into the next one. The placeholder then no longer counts among the used bytes of its part.
fn write_placeholder(parts: &mut [Part], batch_bytes: u64) -> Result<(), Error> {
    let no_room = Error::WrongLength {
        segment: parts[0].segment,
        bytes: parts[0].file_bytes,
        expected: None,
    };
    let fits = |part: &&mut Part| part.used.start + batch_bytes <= part.file_bytes;
    // The cut bytes had room in one of the two files, unless a file has lost its end.
    let part = parts.iter_mut().take(2).find(fits).ok_or(no_room)?;
    let written = part.file.write_all_at(PLACEHOLDER, part.used.start);
    let synced = written.and_then(|()| part.file.sync_data());
    part.used.start += PLACEHOLDER.len() as u64;
    synced.map_err(Error::io("clearing the end of the log"))
}
