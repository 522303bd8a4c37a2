//! Writes and reads the basic fields of a message: integers, flags, counts and byte strings.
//! `meta` is the frame's section for such fields.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::error::Error;

/// Writes a message's kind, followed by `numbers`.
pub(super) fn put_kind(meta: &mut BytesMut, kind: u8, numbers: &[u64]) {
    meta.put_u8(kind);
    put_numbers(meta, numbers);
}

/// Writes a message's kind, followed by `flag`.
pub(super) fn put_flag(meta: &mut BytesMut, kind: u8, flag: bool) {
    meta.put_u8(kind);
    meta.put_u8(u8::from(flag));
}

pub(super) fn put_numbers(meta: &mut BytesMut, numbers: &[u64]) {
    for &number in numbers {
        meta.put_u64_le(number);
    }
}

/// Writes `bytes` with a length prefix.
pub(super) fn put_bytes(meta: &mut BytesMut, bytes: &[u8]) {
    meta.put_u32_le(to_u32(bytes.len()));
    meta.put_slice(bytes);
}

pub(super) fn take_bytes(meta: &mut Bytes) -> Result<Bytes, Error> {
    let length = u32(meta)? as usize;
    if length > meta.len() {
        return Err(Error::Malformed("longer than the frame"));
    }
    Ok(meta.split_to(length))
}

/// Converts a length or a count to the width in which it is encoded.
#[expect(clippy::expect_used, reason = "it encodes this node's own data")]
pub(super) fn to_u32(length: usize) -> u32 {
    u32::try_from(length).expect("blocks, payloads and frames are far below 4 GiB")
}

/// Reads a count of items, and rejects it if the remaining bytes cannot hold that many items of `min_item_bytes` each.
pub(crate) fn take_count(meta: &mut Bytes, min_item_bytes: usize) -> Result<usize, Error> {
    let count = u32(meta)? as usize;
    if count > meta.len() / min_item_bytes {
        return Err(Error::Malformed("a count beyond the frame"));
    }
    Ok(count)
}

pub(super) fn take_flag(meta: &mut Bytes) -> Result<bool, Error> {
    match u8(meta)? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(Error::Malformed("a flag that is neither 0 nor 1")),
    }
}

pub(super) fn u8(meta: &mut Bytes) -> Result<u8, Error> {
    meta.try_get_u8().map_err(|_| Error::Malformed("cut short"))
}

pub(crate) fn u32(meta: &mut impl Buf) -> Result<u32, Error> {
    meta.try_get_u32_le()
        .map_err(|_| Error::Malformed("cut short"))
}

pub(crate) fn u64(meta: &mut Bytes) -> Result<u64, Error> {
    meta.try_get_u64_le()
        .map_err(|_| Error::Malformed("cut short"))
}
