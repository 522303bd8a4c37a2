//! Reads and extends the key file, which holds the keys that encrypt the backup's objects.
//!
//! The file has one key of 32 bytes on each line, in base64. The first key encrypts, and all keys decrypt.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use crate::error::{Error, invalid};

/// One encryption key.
pub(crate) struct Key {
    secret: [u8; 32],
    /// The key's public id, which each object stores.
    pub id: u64,
}

impl Key {
    fn new(secret: [u8; 32]) -> Self {
        let hash = Self { secret, id: 0 }.derive(&[b"key id"]);
        let id = u64::from_le_bytes(*hash.first_chunk().expect("a hash has at least 8 bytes"));
        Self { secret, id }
    }

    /// Derives a key for this context, as the HMAC of the context's parts.
    pub fn derive(&self, context: &[&[u8]]) -> [u8; 32] {
        let mut mac = Hmac::<Sha256>::new_from_slice(&self.secret).expect("HMAC takes any key");
        for part in context {
            mac.update(part);
        }
        mac.finalize().into_bytes().into()
    }
}

/// The keys of a key file. There is at least one.
pub struct Keyring(Vec<Key>);

/// Parses the keys of a key file. Skips a byte order mark, empty lines and comments.
fn parse_lines(text: &str) -> io::Result<Vec<Key>> {
    let lines = text
        .trim_start_matches('\u{feff}')
        .lines()
        .map(str::trim)
        .zip(1_usize..);
    let keys = lines
        .filter(|(line, _)| !line.is_empty() && !line.starts_with('#'))
        .map(|(line, number)| {
            let secret = STANDARD
                .decode(line)
                .ok()
                .and_then(|bytes| bytes.try_into().ok());
            secret
                .map(Key::new)
                .ok_or_else(|| invalid(format!("line {number} is not a key of 32 bytes in base64")))
        });
    keys.collect()
}

fn key_file_error(path: &Path) -> impl FnOnce(io::Error) -> Error {
    |cause| Error::KeyFile {
        path: path.to_owned(),
        cause,
    }
}

impl Keyring {
    /// Reads a key file.
    pub fn read(path: &Path) -> Result<Self, Error> {
        fs::read_to_string(path)
            .and_then(|text| Self::parse(&text))
            .map_err(key_file_error(path))
    }

    /// Parses the text of a key file.
    pub fn parse(text: &str) -> io::Result<Self> {
        let keys = parse_lines(text)?;
        if keys.is_empty() {
            return Err(invalid("it has no key: `multiraft backup keygen` adds one"));
        }
        Ok(Self(keys))
    }

    /// Returns the key that encrypts.
    pub(crate) fn first(&self) -> &Key {
        &self.0[0]
    }

    pub(crate) fn find(&self, id: u64) -> Option<&Key> {
        self.0.iter().find(|key| key.id == id)
    }
}

/// Appends a random key to a key file, or creates the file. Returns the key's id, and the number of keys before it.
pub fn generate(path: &Path) -> Result<(u64, usize), Error> {
    let append = || {
        let mut file = File::options()
            .read(true)
            .append(true)
            .create(true)
            .mode(0o600)
            .open(path)?;
        let mut text = String::new();
        file.read_to_string(&mut text)?;
        let (earlier_key_count, key) = (parse_lines(&text)?.len(), Key::new(rand::random()));
        let separator = if text.is_empty() || text.ends_with('\n') {
            ""
        } else {
            "\n"
        };
        file.write_all(format!("{separator}{}\n", STANDARD.encode(key.secret)).as_bytes())?;
        file.sync_all()?;
        // Sync the directory too, because the file may be new.
        File::open(path.canonicalize()?.with_file_name(""))?.sync_all()?;
        Ok((key.id, earlier_key_count))
    };
    append().map_err(key_file_error(path))
}
