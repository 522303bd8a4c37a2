//! Finds the frame boundaries in the bytes that an HTTP/2 client sends (RFC 9113 §4.1). The modules `address` and `pacing` use
//! them to count a connection's frames.

/// The size of a frame header: length, type, flags and stream id.
pub(crate) const HEAD_BYTES: usize = 9;
// The frame types.
pub(crate) const DATA: u8 = 0;
pub(crate) const HEADERS: u8 = 1;
pub(crate) const RST_STREAM: u8 = 3;

/// The header of a frame.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Head {
    pub payload_bytes: usize,
    /// The frame type, such as `DATA`.
    pub kind: u8,
    pub flags: u8,
}

impl From<[u8; HEAD_BYTES]> for Head {
    fn from([high, middle, low, kind, flags, ..]: [u8; HEAD_BYTES]) -> Self {
        Self {
            payload_bytes: u32::from_be_bytes([0, high, middle, low]) as usize,
            kind,
            flags,
        }
    }
}

/// Finds the frame headers in bytes that arrive in arbitrary pieces.
#[derive(Debug)]
pub(crate) struct Scanner {
    /// The frame header that is being received.
    head: [u8; HEAD_BYTES],
    /// Bytes of `head` that have arrived.
    head_bytes_received: usize,
    /// Bytes of the preface or of a frame's payload that remain before the next header.
    bytes_to_skip: usize,
}

impl Scanner {
    /// Creates a scanner whose first frame follows a preface of `preface_bytes` bytes.
    pub fn after(preface_bytes: usize) -> Self {
        Self {
            head: [0; HEAD_BYTES],
            head_bytes_received: 0,
            bytes_to_skip: preface_bytes,
        }
    }

    /// Advances `bytes` past the next frame header, and returns that header. Returns `None` if the bytes end first.
    pub fn next(&mut self, bytes: &mut &[u8]) -> Option<Head> {
        let skipped = bytes.len().min(self.bytes_to_skip);
        self.bytes_to_skip -= skipped;
        let rest = &bytes[skipped..];
        let missing_head_bytes = HEAD_BYTES - self.head_bytes_received;
        let (part, rest) = rest.split_at(rest.len().min(missing_head_bytes));
        self.head[self.head_bytes_received..][..part.len()].copy_from_slice(part);
        self.head_bytes_received += part.len();
        *bytes = rest;
        (self.head_bytes_received == HEAD_BYTES).then(|| {
            let head = Head::from(self.head);
            (self.head_bytes_received, self.bytes_to_skip) = (0, head.payload_bytes);
            head
        })
    }
}
