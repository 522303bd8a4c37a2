//! A snapshot in memory, with a writer and a reader that can fail after a number of bytes.

use std::io::{self, Read, Write};

use multiraft_engine::snapshot::{SnapshotIn, SnapshotOut, SnapshotView};

/// The content of a snapshot: a main part without a name, and then any number of named files.
#[derive(Clone)]
pub(super) struct Buffer {
    parts: Vec<(String, Vec<u8>)>,
}

/// The number of bytes that a writer or a reader may still transfer before it fails.
struct Allowance {
    bytes: usize,
    has_failed: bool,
}

impl Allowance {
    fn new(bytes: usize) -> Self {
        let has_failed = false;
        Self { bytes, has_failed }
    }

    /// Deducts up to `wanted` bytes, and returns their number. Fails if bytes are wanted and none are left.
    fn take(&mut self, wanted: usize) -> io::Result<usize> {
        if wanted > 0 && self.bytes == 0 {
            self.has_failed = true;
            return Err(io::Error::other("a failure that the test kit injects"));
        }
        let count = wanted.min(self.bytes);
        self.bytes -= count;
        Ok(count)
    }
}

impl Buffer {
    /// Serialises `view` into a new buffer. Panics if that fails.
    pub fn of(view: Box<dyn SnapshotView>) -> Self {
        Self::write(view, usize::MAX).expect("`write_to` succeeds")
    }

    /// Serialises `view` into a new buffer, through a writer that fails after `max_bytes`.
    pub fn write(mut view: Box<dyn SnapshotView>, max_bytes: usize) -> io::Result<Self> {
        let mut writer = Writer {
            parts: vec![Default::default()],
            allowance: Allowance::new(max_bytes),
        };
        view.write_to(&mut writer)?;
        let parts = writer.parts;
        Ok(Self { parts })
    }

    /// Returns the total size of all parts.
    pub fn bytes(&self) -> usize {
        self.parts.iter().map(|(_, content)| content.len()).sum()
    }

    pub fn reader(&self) -> Reader<'_> {
        self.failing_reader(usize::MAX)
    }

    /// Returns a reader that fails after `max_bytes`.
    pub fn failing_reader(&self, max_bytes: usize) -> Reader<'_> {
        let mut later_parts = self.parts.iter();
        Reader {
            unread: later_parts.next().map_or(&[], |(_, content)| content),
            later_parts,
            allowance: Allowance::new(max_bytes),
        }
    }
}

struct Writer {
    parts: Vec<(String, Vec<u8>)>,
    allowance: Allowance,
}

impl Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.allowance.take(bytes.len())?;
        let (_, content) = self.parts.last_mut().expect("the main part exists");
        content.write(&bytes[..count])
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl SnapshotOut for Writer {
    fn begin_file(&mut self, name: &str) -> io::Result<()> {
        self.parts.push((name.to_owned(), Vec::new()));
        Ok(())
    }
}

pub(super) struct Reader<'a> {
    /// The rest of the current part.
    unread: &'a [u8],
    later_parts: std::slice::Iter<'a, (String, Vec<u8>)>,
    allowance: Allowance,
}

impl Reader<'_> {
    /// Whether a read has returned an error.
    pub fn has_failed(&self) -> bool {
        self.allowance.has_failed
    }
}

impl Read for Reader<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.allowance.take(into.len().min(self.unread.len()))?;
        self.unread.read(&mut into[..count])
    }
}

impl SnapshotIn for Reader<'_> {
    fn next_file(&mut self) -> io::Result<Option<String>> {
        let next = self.later_parts.next();
        self.unread = next.map_or(&[], |(_, content)| content);
        Ok(next.map(|(name, _)| name.clone()))
    }
}
