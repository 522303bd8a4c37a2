//! Accepts the `:authority` values of some etcd clients, which are not valid URI authorities.
//!
//! ```text
//! etcd 3.4       http://orders.localhost:2379
//! etcd 3.5.0     #initially=[orders.localhost:2379;https://10.0.0.2:2379]
//! gRPC's C core  10.0.0.1:2379,10.0.0.2:2379, also with percent-encoding
//! ```
//! The `h2` library resets such a stream before the node sees it. [`Escaper`] therefore replaces the offending characters in the
//! bytes of the connection, and [`restore`] later extracts the host from the escaped value. The length of the value does not
//! change, so the HPACK tables of both ends stay in step (RFC 7541 §4.1). The listener runs the escaper, and the dispatcher calls
//! `restore`.
//!
//! A client uses one authority for a whole connection. If its first request needs no escaping, no further frames are examined.

use bytes::{Bytes, BytesMut};
use httlib_huffman::DecoderSpeed;
use hyper::Request;
use hyper::http::uri;
use tonic::Status;

use crate::admission::frames::{HEAD_BYTES, HEADERS, Head};
use crate::groups::route::{Authority, Routes};

/// The characters that can make an authority invalid, each with its substitute. No host name contains a substitute.
const ESCAPES: [(u8, u8); 6] = [
    (b'%', b'&'),
    (b'#', b'$'),
    (b'/', b'*'),
    (b':', b'!'),
    (b'[', b'('),
    (b']', b')'),
];
/// The substitute for any other special character. A list of endpoints contains no such character, so this substitution need not be
/// reversible.
const UNKNOWN: u8 = b'~';
/// The start of an endpoint list from etcd 3.5.0.
const LIST_PREFIX: &str = "#initially=[";
/// The largest frame that the node accepts.
const FRAME_BYTES: usize = 16 << 10;
// The flags of a HEADERS frame. `PADDED` adds one byte before the header block, and `PRIORITY` five.
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
/// The index of `:authority` in HPACK's static table.
const AUTHORITY_INDEX: usize = 1;

/// Escapes the authorities in a connection's bytes.
pub(super) struct Escaper {
    /// The received bytes that do not form a whole frame yet.
    incomplete_frame: BytesMut,
    /// The number of bytes of the HTTP/2 connection preface that are still to come.
    preface_bytes: usize,
    /// Whether any authority on this connection has needed escaping.
    has_escaped: bool,
    /// Whether all further bytes pass unchanged.
    is_done: bool,
}

impl Escaper {
    pub fn new(preface_bytes: usize) -> Self {
        Self {
            incomplete_frame: BytesMut::new(),
            preface_bytes,
            has_escaped: false,
            is_done: false,
        }
    }

    /// Returns whether all further bytes pass unchanged. In that state the escaper holds no bytes.
    pub fn is_done(&self) -> bool {
        self.is_done
    }

    /// Takes the next bytes of the connection, and returns the frames that they complete.
    pub fn feed(&mut self, bytes: &[u8]) -> Bytes {
        let (preface, frames) = bytes.split_at(bytes.len().min(self.preface_bytes));
        self.preface_bytes -= preface.len();
        self.incomplete_frame.extend_from_slice(frames);
        let mut out = BytesMut::from(preface);
        while !self.is_done
            && let Some(&head) = self.incomplete_frame.first_chunk::<HEAD_BYTES>()
        {
            let head = Head::from(head);
            // Escaping ends at an oversized frame, because `h2` ends the connection when it sees that frame.
            self.is_done = head.payload_bytes > FRAME_BYTES;
            if self.incomplete_frame.len() < HEAD_BYTES + head.payload_bytes {
                break;
            }
            let frame = self
                .incomplete_frame
                .split_to(HEAD_BYTES + head.payload_bytes);
            let is_request = head.kind == HEADERS;
            let escaped = is_request.then(|| escape_frame(&frame, head)).flatten();
            self.has_escaped |= escaped.is_some();
            // Escaping also ends if the first request did not need it.
            self.is_done |= is_request && !self.has_escaped;
            out.extend_from_slice(escaped.as_deref().unwrap_or(&frame));
        }
        if self.is_done {
            out.extend_from_slice(&self.incomplete_frame.split());
        }
        out.freeze()
    }
}

/// Returns a HEADERS frame with its authority escaped. Returns `None` unless the frame has an invalid authority as an HPACK literal.
fn escape_frame(frame: &[u8], head: Head) -> Option<Vec<u8>> {
    let flag_bit = |flag| usize::from(head.flags & flag != 0);
    let padding = flag_bit(PADDED) * usize::from(*frame.get(HEAD_BYTES)?);
    let end = frame.len().checked_sub(padding)?;
    // The readers below consume `block` from its front, so `end - block.len()` is their position in the frame.
    let mut block = frame.get(HEAD_BYTES + flag_bit(PADDED) + 5 * flag_bit(PRIORITY)..end)?;
    skip_to_authority(&mut block)?;
    let value_start = end - block.len();
    let value = take_string(&mut block)?.decode()?;
    if value.is_empty() || is_uri_authority(&value) {
        return None;
    }
    let mut out = frame[..value_start].to_vec();
    put_length(&mut out, value.len());
    out.extend(value.into_iter().map(escape));
    out.extend_from_slice(&frame[end - block.len()..]);
    let payload_bytes = Some(out.len() - HEAD_BYTES).filter(|bytes| *bytes <= FRAME_BYTES)?;
    // The first three bytes of a frame are its payload's length.
    out[..3].copy_from_slice(&u32::try_from(payload_bytes).ok()?.to_be_bytes()[1..]);
    Some(out)
}

/// Applies the same validity test as `h2`.
fn is_uri_authority(value: &[u8]) -> bool {
    uri::Authority::try_from(value).is_ok()
}

fn escape(byte: u8) -> u8 {
    match ESCAPES.iter().find(|(plain, _)| *plain == byte) {
        Some((_, escaped)) => *escaped,
        None if byte.is_ascii_alphanumeric() || b"-._,;=".contains(&byte) => byte,
        None => UNKNOWN,
    }
}

/// Returns the character that a substitute stands for, or `None` if `byte` is not in `ESCAPES` as a substitute.
fn original_of(byte: u8) -> Option<u8> {
    let pair = ESCAPES.iter().find(|(_, escaped)| *escaped == byte);
    pair.map(|(plain, _)| *plain)
}

/// Reverses [`escape`], and the percent-encoding of separators.
fn unescape(authority: &str) -> String {
    let plain = authority
        .bytes()
        .map(|byte| char::from(original_of(byte).unwrap_or(byte)));
    let separators = [("%2C", ","), ("%3A", ":"), ("%5B", "["), ("%5D", "]")];
    separators
        .iter()
        .fold(plain.collect(), |text: String, (code, separator)| {
            text.replace(code, separator)
        })
}

/// Advances a header block to the value of its literal `:authority` (RFC 7541 §6).
fn skip_to_authority(block: &mut &[u8]) -> Option<()> {
    loop {
        // The leading zero bits of a field's first byte give its representation.
        let (prefix_bits, is_literal) = match block.first()?.leading_zeros() {
            0 => (7, false), // indexed
            // A literal that is added to the table.
            1 => (6, true),
            2 => (5, false), // a new table size
            // A literal that is not added to the table.
            _ => (4, true),
        };
        let index = take_integer(block, prefix_bits)?;
        if !is_literal {
            continue;
        }
        // Index 0 means that the header's name follows as a string.
        if index == AUTHORITY_INDEX
            || (index == 0 && take_string(block)?.decode()? == b":authority")
        {
            return Some(());
        }
        take_string(block)?;
    }
}

/// Reads an HPACK integer with up to three continuation bytes (RFC 7541 §5.1).
fn take_integer(block: &mut &[u8], prefix_bits: u32) -> Option<usize> {
    let mask = (1 << prefix_bits) - 1;
    let mut value = usize::from(*block.split_off_first()?) & mask;
    if value < mask {
        return Some(value);
    }
    for shift in [0, 7, 14] {
        let byte = usize::from(*block.split_off_first()?);
        value += (byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

/// Appends the length of a string without Huffman coding.
fn put_length(out: &mut Vec<u8>, length: usize) {
    let low_byte = |value: usize| value.to_le_bytes()[0];
    out.push(low_byte(length.min(0x7f)));
    if let Some(mut rest) = length.checked_sub(0x7f) {
        while rest >= 0x80 {
            out.push(low_byte(rest) | 0x80);
            rest >>= 7;
        }
        out.push(low_byte(rest));
    }
}

/// A string of a header block (RFC 7541 §5.2).
struct Literal<'a> {
    bytes: &'a [u8],
    is_huffman: bool,
}

impl Literal<'_> {
    fn decode(&self) -> Option<Vec<u8>> {
        if !self.is_huffman {
            return Some(self.bytes.to_vec());
        }
        let mut plain = Vec::new();
        httlib_huffman::decode(self.bytes, &mut plain, DecoderSpeed::OneBit).ok()?;
        Some(plain)
    }
}

fn take_string<'a>(block: &mut &'a [u8]) -> Option<Literal<'a>> {
    let is_huffman = *block.first()? >= 0x80;
    let length = take_integer(block, 7)?;
    let bytes = block.split_off(..length)?;
    Some(Literal { bytes, is_huffman })
}

/// Returns the `host:port` of each endpoint in an authority.
fn endpoints(authority: &str) -> impl Iterator<Item = &str> {
    let list = authority
        .strip_prefix(LIST_PREFIX)
        .and_then(|list| list.strip_suffix(']'));
    list.unwrap_or(authority).split([';', ',']).map(|endpoint| {
        let address = endpoint
            .split_once("://")
            .map_or(endpoint, |(_, rest)| rest);
        let mut parts = address.split('/');
        parts.find(|part| !part.is_empty()).unwrap_or_default()
    })
}

/// Replaces a request's [`Authority`] with a single `host:port`, if the authority was escaped or lists several endpoints.
///
/// The request does not show which endpoint of a list the client has dialled. The first endpoint whose host name selects a group
/// is chosen, or else the first of the list. Endpoints that select different groups are an error.
pub(crate) fn restore<B>(request: &mut Request<B>, routes: &Routes) -> Result<(), Status> {
    let stored = request.extensions_mut().get_mut::<Authority>();
    // A comma or a substitute shows that the authority is a list of endpoints, or was escaped.
    let is_special = |byte| byte == b',' || original_of(byte).is_some();
    let Some(Authority(authority)) = stored.filter(|stored| stored.0.bytes().any(is_special))
    else {
        return Ok(());
    };
    let unescaped = unescape(authority);
    let mut first_with_group = None;
    for endpoint in endpoints(&unescaped) {
        let Some(group) = routes.in_host(endpoint)? else {
            continue;
        };
        match &first_with_group {
            None => first_with_group = Some((endpoint, group)),
            Some((_, first_group)) if *first_group != group => {
                return Err(Status::invalid_argument(format!(
                    "multiraft: the client's endpoints name both group {first_group} and group {group}"
                )));
            }
            Some(_) => {}
        }
    }
    let chosen = first_with_group.map(|(endpoint, _)| endpoint);
    if let Some(endpoint) = chosen.or_else(|| endpoints(&unescaped).next()) {
        endpoint.clone_into(authority);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn headers(flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = payload.len().to_be_bytes();
        let length = &length[length.len() - 3..];
        [length, &[HEADERS, flags, 0, 0, 0, 1], payload].concat()
    }

    #[test]
    fn an_authority_is_escaped_for_every_chunk_size() {
        // The frame has padding, a priority, a table size, an indexed field, a path, and the authority with a literal name.
        let frame = |authority: &[u8]| {
            let before = b"\x02\0\0\0\0\x10\x3f\xe1\x1f\x83\x04\x02/a\x40\x0a:authority\x0a";
            let payload = [before, authority, b"\x86\0\0"].concat();
            [&b"preface"[..], &headers(PADDED | PRIORITY, &payload)].concat()
        };
        let sent = frame(b"http://a:1");
        for size in 1..=sent.len() {
            let mut escaper = Escaper::new(7);
            let parts = sent.chunks(size).flat_map(|part| escaper.feed(part));
            assert_eq!(parts.collect::<Vec<_>>(), frame(b"http!**a!1"), "{size}");
        }
    }

    /// The literal authority of a header block, and the bytes after it.
    fn authority_in(mut block: &[u8]) -> Option<(Vec<u8>, &[u8])> {
        skip_to_authority(&mut block)?;
        Some((take_string(&mut block)?.decode()?, block))
    }

    fn huffman_authority(code: &[u8]) -> Vec<u8> {
        [&[0x41, 0x80 | code.len().to_le_bytes()[0]][..], code].concat()
    }

    /// Returns whether the escaper rewrites this header block. Asserts that only an invalid authority is rewritten, and that the
    /// result is valid and has the same length.
    fn is_rewritten(block: &[u8]) -> bool {
        let mut escaper = Escaper::new(0);
        let out = escaper.feed(&headers(0, block));
        let sent =
            authority_in(block).filter(|(sent, _)| !sent.is_empty() && !is_uri_authority(sent));
        assert_eq!(escaper.is_done(), sent.is_none());
        let Some((sent, rest)) = sent else {
            assert_eq!(out, headers(0, block));
            return false;
        };
        assert_eq!(out, headers(0, &out[HEAD_BYTES..]));
        let (value, after) = authority_in(&out[HEAD_BYTES..]).expect("it has an authority");
        assert!(is_uri_authority(&value), "{value:?}");
        assert_eq!((value.len(), after), (sent.len(), rest));
        true
    }

    #[test]
    fn a_huffman_coded_invalid_authority_is_rewritten() {
        let code = [
            0, 0, 0, 0, 0, 0, 0, 0, 0, 191, 10, 124, 43, 139, 109, 198, 24,
        ];
        assert!(is_rewritten(&huffman_authority(&code)));
    }

    proptest! {
        #[test]
        fn only_invalid_authorities_change(flags: u8, bytes: Vec<u8>) {
            let plain = [&[0x41, bytes.len().to_le_bytes()[0]][..], &bytes, b"\x86"].concat();
            for block in [&bytes, &plain, &huffman_authority(&bytes)] {
                is_rewritten(block);
            }
            let (mut escaper, frame) = (Escaper::new(0), headers(flags, &bytes));
            let out = escaper.feed(&frame);
            prop_assert_eq!(out == frame, escaper.is_done());
            prop_assert_eq!(headers(flags, &out[HEAD_BYTES..]), out);
        }

        #[test]
        fn a_host_and_port_pass_unchanged(authority in "[a-z0-9.-]{1,60}(:[0-9]{1,4})?") {
            let mut code = Vec::new();
            httlib_huffman::encode(authority.as_bytes(), &mut code).expect("it is ASCII");
            prop_assert!(!is_rewritten(&huffman_authority(&code)));
        }
    }
}
