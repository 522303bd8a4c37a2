//! Writes and reads the encrypted format of a backup object. No other file depends on this layout.
//!
//! An object is one file in the *bucket*, the backup's object storage. A group's backup starts with a *base*, which is a full copy of
//! the group. Each following *slice* has the changes since the previous object.
//!
//! ```text
//! object   = preamble | chunk … | last chunk          integers little endian
//! preamble = "MRBUCKET", version u32, key id u64, salt of 32 bytes
//! chunk    = 64 KiB of the deflated content, and a tag of 16 bytes; the last chunk is shorter
//! content  = length u32 | Header | body
//! ```
//! The chunks are encrypted with ChaCha20-Poly1305 in the STREAM construction. An object's key is the HMAC of its preamble and
//! its name, so a truncated, changed or renamed object fails authentication. No two objects share a key, so the nonce's prefix is
//! zero.

use std::io::{self, BufRead, Read, Write};

use aead_stream::{DecryptorBE32, EncryptorBE32};
use bytes::Buf;
use chacha20poly1305::ChaCha20Poly1305;
use flate2::Compression;
use flate2::bufread::DeflateDecoder;
use flate2::write::DeflateEncoder;
use prost::Message;

use crate::error::{Error, invalid};
use crate::keys::Keyring;

const MAGIC: &[u8] = b"MRBUCKET";
const VERSION: u32 = 1;
const PREAMBLE_BYTES: usize = 52;
const CHUNK_BYTES: usize = 64 << 10;
const TAG_BYTES: usize = 16;
const NONCE: [u8; 7] = [0; 7];
const MAX_HEADER_BYTES: u32 = 1 << 20;

/// The metadata of a base or a slice. It is stored in buckets, so fields are only ever added.
#[derive(Clone, PartialEq, Message)]
pub struct Header {
    /// A checksum of the group's state. It is `None` while a compaction is still removing old revisions.
    #[prost(fixed64, optional, tag = "1")]
    pub digest: Option<u64>,
    /// A checksum of the group's leases, users and roles. A new leader uses it to detect whether those settings have changed since this
    /// object.
    #[prost(fixed64, tag = "2")]
    pub settings_sum: u64,
    /// The times at which the group reached the revisions in this object.
    #[prost(message, repeated, tag = "3")]
    pub marks: Vec<Mark>,
    /// Set on a base if all changes up to its revision were uploaded as slices first. A gap between the last slice and such a base
    /// therefore means that a slice is lost.
    #[prost(bool, tag = "4")]
    pub follows_slices: bool,
    /// Set on a slice that was written while its base was still uploading. That upload may never have finished, so a missing base does not
    /// count as damage.
    #[prost(bool, tag = "5")]
    pub lacks_base: bool,
    /// Whether some `marks` were dropped to save memory during an outage of the bucket. The group may then have changed between two
    /// of the remaining marks.
    #[prost(bool, tag = "6")]
    pub is_thinned: bool,
}

/// A revision that the group's leader had shortly before the given time. Marks let a restore find the revision for a point in time.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Mark {
    /// The given time, in milliseconds since 1970.
    #[prost(uint64, tag = "1")]
    pub millis: u64,
    /// The revision that the leader had.
    #[prost(int64, tag = "2")]
    pub revision: i64,
}

/// A function that writes the body of an object.
pub type Body<'a> = &'a dyn Fn(&mut dyn Write) -> io::Result<()>;

/// Writes an object with this header and body, compressed and encrypted with the first key of `keys`.
pub fn write(
    out: &mut dyn Write,
    keys: &Keyring,
    name: &str,
    header: &Header,
    body: Body<'_>,
) -> io::Result<()> {
    let (key, salt) = (keys.first(), rand::random::<[u8; 32]>());
    let preamble = [MAGIC, &VERSION.to_le_bytes(), &key.id.to_le_bytes(), &salt].concat();
    out.write_all(&preamble)?;
    let cipher = EncryptorBE32::new(
        &key.derive(&[&preamble, name.as_bytes()]).into(),
        &NONCE.into(),
    );
    let mut content = DeflateEncoder::new(
        Encrypting {
            out,
            cipher,
            chunk: Vec::new(),
        },
        Compression::fast(),
    );
    let header = header.encode_to_vec();
    content.write_all(
        &u32::try_from(header.len())
            .map_err(io::Error::other)?
            .to_le_bytes(),
    )?;
    content.write_all(&header)?;
    body(&mut content)?;
    let Encrypting {
        out,
        cipher,
        mut chunk,
    } = content.finish()?;
    cipher
        .encrypt_last_in_place(&[], &mut chunk)
        .map_err(io::Error::other)?;
    out.write_all(&chunk)
}

/// A writer that encrypts each chunk as soon as it is full.
struct Encrypting<'a> {
    out: &'a mut dyn Write,
    cipher: EncryptorBE32<ChaCha20Poly1305>,
    chunk: Vec<u8>,
}

impl Write for Encrypting<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // If the write to `out` below has failed, `chunk` still holds the ciphertext and its tag, and so exceeds `CHUNK_BYTES`.
        // `DeflateEncoder` calls this method again when it is dropped. The checked subtraction makes that call fail.
        let free_bytes = CHUNK_BYTES
            .checked_sub(self.chunk.len())
            .ok_or(io::ErrorKind::BrokenPipe)?;
        let taken = bytes.len().min(free_bytes);
        self.chunk.extend_from_slice(&bytes[..taken]);
        if taken == free_bytes {
            self.cipher
                .encrypt_next_in_place(&[], &mut self.chunk)
                .map_err(io::Error::other)?;
            self.out.write_all(&self.chunk)?;
            self.chunk.clear();
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A reader of an object's body. It returns only authenticated bytes, and fails if the object was truncated.
pub struct Opened {
    /// The object's metadata.
    pub header: Header,
    /// The id of the key that encrypts the object.
    pub key_id: u64,
    content: DeflateDecoder<Decrypting>,
}

/// Opens an object, and reads its header.
pub fn open(mut from: Box<dyn Read>, keys: &Keyring, name: &str) -> Result<Opened, Error> {
    let failed = |error| Error::reading(name, error);
    let mut preamble = [0; PREAMBLE_BYTES];
    from.read_exact(&mut preamble).map_err(failed)?;
    let mut fields = preamble
        .strip_prefix(MAGIC)
        .ok_or_else(|| failed(invalid("it is no object of a backup")))?;
    let (version, key_id, object) = (fields.get_u32_le(), fields.get_u64_le(), name.to_owned());
    if version != VERSION {
        return Err(Error::Format { object, version });
    }
    let key = keys.find(key_id).ok_or(Error::UnknownKey {
        object,
        key: key_id,
    })?;
    let cipher = Some(DecryptorBE32::new(
        &key.derive(&[&preamble, name.as_bytes()]).into(),
        &NONCE.into(),
    ));
    let mut content = DeflateDecoder::new(Decrypting {
        from,
        cipher,
        chunk: Vec::new(),
        consumed: 0,
    });
    let header = read_header(&mut content).map_err(failed)?;
    Ok(Opened {
        header,
        key_id,
        content,
    })
}

fn read_header(content: &mut impl Read) -> io::Result<Header> {
    let mut length = [0; 4];
    content.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length);
    if length > MAX_HEADER_BYTES {
        return Err(invalid("its header is too long"));
    }
    let mut header = vec![0; length as usize];
    content.read_exact(&mut header)?;
    Header::decode(&header[..]).map_err(invalid)
}

impl Read for Opened {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.content.read(buffer)?;
        // The compressed stream has ended, so the object must have no further bytes.
        if count == 0 && !buffer.is_empty() && !self.content.get_mut().fill_buf()?.is_empty() {
            return Err(invalid("it goes on after its end"));
        }
        Ok(count)
    }
}

/// A reader that decrypts and authenticates one chunk at a time.
struct Decrypting {
    from: Box<dyn Read>,
    /// `None` after the last chunk.
    cipher: Option<DecryptorBE32<ChaCha20Poly1305>>,
    /// The plaintext of the current chunk. The reader has taken its first `consumed` bytes.
    chunk: Vec<u8>,
    consumed: usize,
}

impl BufRead for Decrypting {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        // The next chunk is read once the current one is consumed. Only the object's last chunk is shorter than `full`.
        if let Some(mut cipher) = self.cipher.take_if(|_| self.consumed == self.chunk.len()) {
            let (mut chunk, full) = (std::mem::take(&mut self.chunk), CHUNK_BYTES + TAG_BYTES);
            self.consumed = 0;
            chunk.clear();
            let failed = |_| invalid("it was changed, cut or renamed");
            let read_bytes = self
                .from
                .by_ref()
                .take(full as u64)
                .read_to_end(&mut chunk)?;
            if read_bytes == full {
                cipher
                    .decrypt_next_in_place(&[], &mut chunk)
                    .map_err(failed)?;
                self.cipher = Some(cipher);
            } else {
                cipher
                    .decrypt_last_in_place(&[], &mut chunk)
                    .map_err(failed)?;
            }
            self.chunk = chunk;
        }
        Ok(&self.chunk[self.consumed..])
    }

    fn consume(&mut self, count: usize) {
        self.consumed += count;
    }
}

impl Read for Decrypting {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(buffer)?;
        self.consume(count);
        Ok(count)
    }
}
