//! The decoding and verification of a whole batch.
//!
//! A *batch* is one write to a segment file of the log. Its layout is: header, bodies, items, padding. An *item* describes one change of
//! a group. An item with entries has a *block* of them, and a *body* is the stored, possibly compressed, form of that block.
//!
//! The header is verified first, then the items, and then the bodies. The first of these steps that fails yields a [`Damage`].
//!
//! A `Generation` (the log's secret and the segment's id) seeds the checksums of the header and the items.

use bytes::Bytes;
use multiraft_engine::types::GroupId;

use super::fields::Fields;
use super::header::{Generation, HEADER_BYTES, Header, batch_crc};
use super::item::{BlockItem, Item};
use crate::pack;

/// A decoded item, with its group and the position of its block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) group: GroupId,
    pub(crate) item: Item,
    /// The block's offset from the start of the batch, or 0 for an item without a block.
    pub(crate) offset: u32,
}

/// A decoded batch whose checksums are valid. They cover every byte except the padding.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(crate) header: Header,
    /// The decoded items.
    pub(crate) records: Vec<Record>,
    /// The same items, still encoded.
    pub(crate) items: Bytes,
}

/// The reason why some bytes are not a valid batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Damage {
    /// A human-readable description.
    pub(crate) what: &'static str,
    /// The affected groups, as far as the corrupt bytes identify them.
    pub(crate) groups: Vec<GroupId>,
    /// The offsets of the corrupt blocks. Empty unless the header and the items are valid.
    pub(crate) blocks: Vec<u32>,
}

impl Damage {
    pub(crate) fn new(what: &'static str) -> Self {
        Self {
            what,
            groups: Vec::new(),
            blocks: Vec::new(),
        }
    }
}

impl Batch {
    /// Decodes the batch at the start of `bytes`, and verifies the checksums of its header, its items and every block.
    pub(crate) fn decode(bytes: &Bytes, generation: Generation) -> Result<Self, Damage> {
        Self::decode_without(bytes, generation, &[])
    }

    /// Decodes a batch as [`Self::decode`] does, but without verifying the blocks at `skipped_offsets`. The caller passes the blocks
    /// that a repair of the log has already recorded as lost.
    pub(crate) fn decode_without(
        bytes: &Bytes,
        generation: Generation,
        skipped_offsets: &[u32],
    ) -> Result<Self, Damage> {
        let batch = Self::decode_items(bytes, generation)?;
        let records = &batch.records;
        let is_damaged =
            |r: &&Record| !skipped_offsets.contains(&r.offset) && !is_body_intact(r, bytes);
        let damaged: Vec<&Record> = records.iter().filter(is_damaged).collect();
        if !damaged.is_empty() {
            return Err(Damage {
                what: "block checksum mismatch",
                groups: groups_of(damaged.iter().copied()),
                blocks: damaged.iter().map(|r| r.offset).collect(),
            });
        }
        Ok(batch)
    }

    /// Decodes a batch, and verifies only its header and its items.
    pub(crate) fn decode_items(bytes: &Bytes, generation: Generation) -> Result<Self, Damage> {
        let header = Header::decode(bytes, generation).ok_or(Damage::new("no batch header"))?;
        let length = usize::try_from(header.unpadded_bytes()).ok();
        let Some(content) = length.and_then(|n| bytes.get(..n)) else {
            return Err(Damage::new("batch longer than its segment"));
        };
        let items = content.get(HEADER_BYTES + header.bodies_bytes as usize..);
        let items = items.ok_or(Damage::new("items malformed"))?;
        let records = decode_records(items, &header);
        // The batch checksum is at offset 8 of the header. It covers the rest of the header, and the items.
        let stored_crc = content.get(8..).and_then(|rest| Fields(rest).u32());
        if stored_crc != Some(batch_crc(content, items, generation)) {
            return Err(Damage {
                groups: groups_of(records.unwrap_or_default().iter()),
                ..Damage::new("batch checksum mismatch")
            });
        }
        let records = records.ok_or(Damage::new("items malformed"))?;
        let items = bytes.slice_ref(items);
        Ok(Self {
            header,
            records,
            items,
        })
    }
}

fn groups_of<'a>(records: impl Iterator<Item = &'a Record>) -> Vec<GroupId> {
    let records = records.filter(|r| !matches!(r.item, Item::Node(_)));
    let mut groups: Vec<_> = records.map(|r| r.group).collect();
    groups.sort_unstable();
    groups.dedup();
    groups
}

/// Decodes a batch's items, and computes the offset of each block. Returns `None` if they do not match the header's lengths.
pub(crate) fn decode_records(items: &[u8], header: &Header) -> Option<Vec<Record>> {
    let mut fields = Fields(items);
    let mut records = Vec::new(); // not preallocated, because the count is untrusted
    let mut body_end = 0u32;
    for _ in 0..header.item_count {
        let (group, item) = Item::decode(&mut fields)?;
        let mut offset = 0;
        if let Some(block) = item.block() {
            offset = body_end.checked_add(u32::try_from(HEADER_BYTES).ok()?)?;
            body_end = body_end.checked_add(block.bytes)?;
            if body_end > header.bodies_bytes {
                return None;
            }
        }
        records.push(Record {
            group,
            item,
            offset,
        });
    }
    (fields.0.is_empty() && body_end == header.bodies_bytes).then_some(records)
}

/// Whether the record's block, if it has one, has a valid checksum and matches its item.
fn is_body_intact(record: &Record, batch: &Bytes) -> bool {
    let Some(item) = record.item.block() else {
        return true;
    };
    let start = record.offset as usize;
    let body = batch.slice(start..start + item.bytes as usize);
    pack::unpack(body, item.uncompressed_bytes).is_ok_and(|block| {
        // The item is rebuilt from the block, and compared. Only its length on disk (`bytes`) cannot be derived from the block.
        let found = BlockItem {
            bytes: item.bytes,
            ..BlockItem::of(&block)
        };
        found == item
    })
}
