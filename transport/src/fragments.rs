//! Splits long frames into *fragments*, so that heartbeats and other control messages can be sent in between.
//! A *frame* is a batch of Raft messages. Its *data messages* are those that may be large, such as appends.
//!
//! A frame is delivered only when it is complete. Without fragments, one large entry could cause elections:
//!
//! 1. The leader sends an entry of 1 MB to two followers, over a network of 10 Mbit/s.
//! 2. Each frame takes 1.6 s, and the heartbeats of all groups wait behind it.
//! 3. The followers elect other leaders.
//!
//! ```text
//! fragment: u32 bytes | u32 zero | u32 crc32 of these two fields | u32 2 | the bytes
//! ```
//! The header has the size of a frame's header, and the number 2 in the place of its version. The bytes of a connection's fragments
//! together form ordinary frames. Those frames have only data messages, so control messages keep their order.
#![cfg_attr(
    not(test),
    deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)
)]

use std::collections::VecDeque;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::error::Error;
use crate::frame::HEADER_BYTES;

/// The last field of a fragment's header.
const MARKER: u32 = 2;
/// Data messages travel in fragments if those of one frame exceed this size.
pub(crate) const LONG_FRAME_BYTES: usize = 64 << 10;
/// The size of a frame's first fragment, and of each fragment after one that the socket did not accept at once.
const MIN_BYTES: usize = 32 << 10;
/// The largest fragment that a sender makes, and that a receiver accepts.
const MAX_BYTES: usize = 1 << 20;

/// The bytes of long frames that the sender has not put into fragments yet.
#[derive(Debug, Default)]
pub(crate) struct Fragmenter {
    pieces: VecDeque<Bytes>,
    bytes: usize,
    /// The size of the previous fragment, or 0 if the next one must be small.
    previous_bytes: usize,
}

impl Fragmenter {
    pub fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Appends the next bytes of a frame.
    pub fn push(&mut self, piece: Bytes) {
        self.bytes += piece.len();
        self.pieces.push_back(piece);
    }

    /// Records that the socket has not accepted a fragment at once.
    pub fn on_blocked(&mut self) {
        self.previous_bytes = 0;
    }

    /// Appends the next fragment to `out`, if any bytes remain. The size doubles while the socket accepts each fragment at once, so
    /// a fast network needs few system calls.
    pub fn take_fragment(&mut self, out: &mut VecDeque<Bytes>) {
        let size = (2 * self.previous_bytes).clamp(MIN_BYTES, MAX_BYTES);
        let mut missing = size.min(self.bytes);
        if missing == 0 {
            return;
        }
        self.bytes -= missing;
        self.previous_bytes = if self.is_empty() { 0 } else { size };
        out.push_back(encode_header(missing));
        while missing > 0
            && let Some(mut piece) = self.pieces.pop_front()
        {
            if piece.len() > missing {
                self.pieces.push_front(piece.split_off(missing));
            }
            missing -= piece.len();
            out.push_back(piece);
        }
    }
}

fn encode_header(bytes: usize) -> Bytes {
    let mut header = BytesMut::with_capacity(HEADER_BYTES);
    header.put_u64_le(bytes as u64); // the length and the zero
    header.put_u32_le(crc32fast::hash(&header));
    header.put_u32_le(MARKER);
    header.freeze()
}

/// Returns the length of the fragment that this header begins, or `None` if the header is not that of a fragment.
pub(crate) fn decode_header(header: &[u8; HEADER_BYTES]) -> Result<Option<usize>, Error> {
    let mut fields = header.as_slice();
    let (bytes, crc, marker) = (
        fields.get_u64_le(),
        fields.get_u32_le(),
        fields.get_u32_le(),
    );
    if marker != MARKER {
        return Ok(None);
    }
    if crc32fast::hash(&bytes.to_le_bytes()) != crc {
        return Err(Error::Checksum);
    }
    match usize::try_from(bytes) {
        Ok(bytes @ 1..=MAX_BYTES) => Ok(Some(bytes)),
        _ => Err(Error::Malformed("a fragment beyond the limit")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the body of the next fragment.
    fn next(fragmenter: &mut Fragmenter) -> Vec<u8> {
        let mut out = VecDeque::new();
        fragmenter.take_fragment(&mut out);
        let fragment = out.make_contiguous().concat();
        let (header, body) = fragment.split_first_chunk().expect("a header");
        assert_eq!(decode_header(header).expect("intact"), Some(body.len()));
        body.to_vec()
    }

    #[test]
    fn fragments_grow_until_the_socket_blocks_and_together_are_the_frame() {
        let frame: Vec<u8> = (0..=250).cycle().take(300 << 10).collect();
        let mut fragmenter = Fragmenter::default();
        for piece in frame.chunks(50_000) {
            fragmenter.push(Bytes::copy_from_slice(piece));
        }
        let mut bodies: Vec<_> = (0..3).map(|_| next(&mut fragmenter)).collect();
        fragmenter.on_blocked();
        bodies.extend((0..2).map(|_| next(&mut fragmenter)));
        let sizes: Vec<_> = bodies.iter().map(|body| body.len() >> 10).collect();
        assert_eq!(sizes, [32, 64, 128, 32, 44]);
        assert!(fragmenter.is_empty() && bodies.concat() == frame);
    }

    #[test]
    fn a_header_with_a_wrong_length_or_a_flipped_bit_is_no_fragment() {
        let decode = |header: &[u8]| decode_header(header.first_chunk().expect("a header"));
        assert!(decode(&encode_header(0)).is_err());
        assert!(decode(&encode_header(MAX_BYTES + 1)).is_err());
        for bit in 0..8 * HEADER_BYTES {
            let mut header = encode_header(MIN_BYTES).to_vec();
            header[bit / 8] ^= 1 << (bit % 8);
            assert!(!matches!(decode(&header), Ok(Some(_))), "bit {bit}");
        }
    }
}
