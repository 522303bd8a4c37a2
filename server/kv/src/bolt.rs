//! The file format of bbolt, etcd's storage engine. This module reads existing files, and writes new ones sequentially.
//! The module `backup` uses it for etcd's snapshot files. A *bucket* is a named B+ tree of keys and values.
//!
//! ```text
//! file     meta, meta, free list, page …         pages have one size; longer content continues in overflow pages
//! page     id u64, kind u16, elements u16, overflow pages u32, elements …, their keys and values
//! meta     magic u32, version u32, page size u32, 0 u32, root bucket, free list u64, number of pages u64,
//!          transaction u64, FNV-1a of those fields u64
//! branch   key offset u32, key length u32, child page u64
//! leaf     flags u32 (1: a bucket), key offset u32, key length u32, value length u32
//! bucket   root page u64, sequence u64           if the root page is 0, the bucket's only page follows inline
//! ```
//! Integers are little endian, and offsets are relative to their element. A branch element holds the first key of its child page.
//! The root bucket lists all other buckets. Of the two meta pages, the one with the higher transaction number is current.

use std::io::{self, ErrorKind};

mod read;
#[cfg(test)]
mod tests;
mod write;

pub(crate) use read::{Database, Rows};
pub(crate) use write::{Buckets, Layout, Tree, measure, write};

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;

const KIND_BRANCH: u16 = 0x01;
const KIND_LEAF: u16 = 0x02;
const KIND_META: u16 = 0x04;
const KIND_FREE: u16 = 0x10;

/// The flag of a leaf's element whose value is a bucket.
const IS_BUCKET: u32 = 1;

/// The length of a page's header, which precedes its elements.
const HEADER_BYTES: usize = 16;
/// The length of a branch element or a leaf element.
const ELEMENT_BYTES: usize = 16;
/// The length of a bucket's header, which precedes its inline page, if any.
const BUCKET_BYTES: usize = 16;
/// The length of a meta page's content, including the checksum.
const META_BYTES: usize = 64;

/// An error in the structure of a file.
#[derive(Debug, thiserror::Error)]
#[error("no whole database of etcd: {0}")]
struct Damaged(&'static str);

fn damaged(what: &'static str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, Damaged(what))
}

/// Computes the checksum of a meta page.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xCBF2_9CE4_8422_2325, |sum, byte| {
        (sum ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01B3)
    })
}
