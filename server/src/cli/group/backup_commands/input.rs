//! Reads the snapshot for `group import` from a file or from standard input, plain or gzip-compressed.

use std::fs::File;
use std::io::{self, Cursor, ErrorKind, Read};
use std::path::Path;

use flate2::read::MultiGzDecoder;
use multiraft_server_client::import::{Parts, data_part};
use tokio::sync::oneshot;

use crate::cli::Failure;

/// The size of the data in one message of the upload stream.
const PART_BYTES: u64 = 256 << 10;
/// The number of leading bytes that are inspected. They cover every signature below.
const HEAD_BYTES: u64 = 512;
/// The signature at the start of a gzip stream.
const GZIP: &[u8] = b"\x1f\x8b";
/// The rejected formats: the signature's offset, the signature, the name, and a command that unpacks to standard output.
const ARCHIVES: [(usize, &[u8], &str, &str); 7] = [
    (0, b"PK\x03\x04", "zip", "unzip -p"),
    (0, b"\xfd7zXZ\0", "xz", "xz -dc"),
    (0, b"\x28\xb5\x2f\xfd", "zstd", "zstd -dc"),
    (0, b"BZh", "bzip2", "bzip2 -dc"),
    (0, b"\x04\x22\x4d\x18", "lz4", "lz4 -dc"),
    (0, b"7z\xbc\xaf\x27\x1c", "7z", "7z x -so"),
    (257, b"ustar", "tar", "tar -xOf"),
];

/// Returns the name of the input for messages.
pub(super) fn name(path: &Path) -> &Path {
    if is_stdin(path) {
        Path::new("standard input")
    } else {
        path
    }
}

fn is_stdin(path: &Path) -> bool {
    path.as_os_str() == "-"
}

/// Sends the decompressed content into `parts`, the channel of the upload stream, until the input ends or the node has responded.
pub(super) async fn send(path: &Path, parts: Parts) -> Result<(), Failure> {
    let (outcome_sender, outcome) = oneshot::channel();
    let owned_path = path.to_owned();
    // A plain thread is used, because the runtime would wait at exit for a blocking task that is stuck on a pipe.
    std::thread::spawn(move || outcome_sender.send(send_blocking(&owned_path, &parts)).ok());
    let outcome = outcome.await.expect("the thread always reports");
    outcome.map_err(|source| Failure::file(name(path), source))
}

fn send_blocking(path: &Path, parts: &Parts) -> io::Result<()> {
    let mut input = open(path)?;
    loop {
        let mut data = Vec::new();
        if input.by_ref().take(PART_BYTES).read_to_end(&mut data)? == 0 {
            return Ok(());
        }
        // The channel is closed once the node has responded. The caller reports that response.
        if parts.blocking_send(data_part(data)).is_err() {
            return Ok(());
        }
    }
}

/// Opens the input, and decompresses it if it is gzip. Fails for the formats in [`ARCHIVES`].
fn open(path: &Path) -> io::Result<Box<dyn Read>> {
    let (mut head, mut input) = if is_stdin(path) {
        peek(io::stdin())?
    } else {
        peek(File::open(path)?)?
    };
    if head.starts_with(GZIP) {
        (head, input) = peek(Gunzip(MultiGzDecoder::new(input)))?;
    }
    for (offset, signature, format, command) in ARCHIVES {
        if head.get(offset..offset + signature.len()) == Some(signature) {
            let text = format!(
                "this is a {format} archive, not a snapshot: unpack it, as in `{command} FILE | multiraft group import GROUP -`"
            );
            return Err(io::Error::new(ErrorKind::InvalidData, text));
        }
    }
    Ok(input)
}

/// Returns the first bytes of a stream, and a reader that still yields the whole stream.
fn peek(mut input: impl Read + 'static) -> io::Result<(Vec<u8>, Box<dyn Read>)> {
    let mut head = Vec::new();
    input.by_ref().take(HEAD_BYTES).read_to_end(&mut head)?;
    Ok((head.clone(), Box::new(Cursor::new(head).chain(input))))
}

/// A gzip decoder whose error messages say that decompression has failed.
struct Gunzip<R>(MultiGzDecoder<R>);

impl<R: Read> Read for Gunzip<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(|error| {
            io::Error::new(error.kind(), format!("gzip decompression failed: {error}"))
        })
    }
}
