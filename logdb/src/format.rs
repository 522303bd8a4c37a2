//! The on-disk format of a segment. Only this module and its parts encode or decode it.
//!
//! All Raft groups of a node share one log. A *segment* is one file of that log, and a *batch* is one write to a segment. A batch
//! has a [`Header`], then the *bodies*, and then the *items*. A body is the stored form of a *block*, a run of Raft entries with its
//! own checksum. Each [`Item`] is one change of one group, or of the node. The nth item that has a block describes the nth body.
//!
//! ```text
//! segment: | batch | batch | … | zeros |
//! batch:   | header | bodies | items | zeros up to the next 4 KiB page boundary |
//! item:    | u8 kind | u32 group | fields of the kind |
//! ```
//! - All integers are little endian.
//! - A block's item repeats the block's own checksum. The batch checksum covers that item, and so protects the body indirectly.
//!   The body's bytes are thus checksummed only once.
//! - The bodies precede the items, so a block's offset is known while the batch still grows.
//! - Each batch starts on a page boundary. No write touches a page with acknowledged data, so a torn write cannot damage any.
//!   The padding costs disk bandwidth when batches are small (`docs/benchmarks/service.md#many-tenants`).
//! - A block is normally stored as its leader encoded it. With LZ4 enabled, it is stored compressed if that is shorter. Its item
//!   then has both the stored and the original length, and the block's checksum still covers the uncompressed bytes.
//!
//! [`header`] has the header's layout and the checksums. [`item`] encodes and decodes the items. [`batch`] decodes and verifies a whole
//! batch. [`fields`] reads and writes single fields.
#![cfg_attr(
    not(test),
    deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)
)]

mod batch;
mod fields;
mod header;
mod item;

pub(crate) use batch::{Batch, Damage, Record, decode_records};
pub(crate) use fields::Fields;
pub(crate) use header::{Generation, HEADER_BYTES, Header, seal};
pub(crate) use item::{BlockItem, Checkpoint, Item, NO_GROUP, NodeItem};

/// The version of this format. It is stored in the log directory's `IDENTITY` file.
///
/// The version also covers the engine's encodings in the log: descriptions and configuration changes. The module `migrate` describes
/// the earlier version.
pub const FORMAT_VERSION: u32 = 2;
/// The page size in bytes. Each batch starts at a multiple of it.
pub const PAGE_BYTES: u64 = 4096;
