//! The baseline of `multiraft bench log`: writes the same appends to one plain ("raw") file instead of the write-ahead log. The
//! file's throughput is the upper bound for the log's.
//!
//! One flusher thread writes all pending appends with one `pwrite` and one `fdatasync`. The file has no index, no recovery and
//! no space reclamation. It is first filled with zeros and synced, and then overwritten as a ring, so that a sync writes no
//! metadata.
//!
//! A *record* is one encoded append. A *batch* is the set of records that the flusher writes together. A *round* is the
//! set of appends that one writer submits together.
//!
//! `load` and `scan` are a second baseline, for reading: they write a file of records without a flusher, and read it back.

use std::fs::{File, OpenOptions};
use std::io::{BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::thread::JoinHandle;

use atomic_wait::{wait, wake_all};
use parking_lot::Mutex;

use super::payload::payload;
use super::store::{Append, Store, Writer};
use super::sync_counter::SyncCounter;
use super::{BenchError, Stop};

const PAGE_BYTES: usize = 4096;
/// The size of the checksum and the length that precede each record.
const RECORD_HEADER_BYTES: usize = 8;
/// The number of bytes that [`scan`] reads, and that `load` writes, in one system call.
const IO_CHUNK_BYTES: usize = 1 << 20;

/// The records that wait for the flusher.
#[derive(Default)]
struct Pending {
    buffer: Vec<u8>,
    /// The number of batches that the flusher has taken. The records in `buffer` will form batch `batch_number + 1`.
    batch_number: u64,
}

/// The state that the writers share with the flusher.
struct Shared {
    file: File,
    file_bytes: u64,
    pending: Mutex<Pending>,
    /// The number of the last durable batch.
    durable_batch: AtomicU64,
    /// The futex words on which the writers of even and of odd batches sleep. The flusher increments a word when its batch is durable.
    /// With two words, a completed batch does not wake the writers of the next one.
    batch_futexes: [AtomicU32; 2],
    /// The futex word on which the flusher sleeps. It is 1 when the buffer may have records.
    has_work: AtomicU32,
    syncs: SyncCounter,
    /// The error that has ended the flusher, if any.
    failure: Mutex<Option<BenchError>>,
    /// Tells the flusher to exit.
    flusher_exit: Stop,
    /// The stop flag of the whole benchmark.
    stop: Stop,
}

/// A raw file and its flusher thread.
pub(super) struct Raw {
    shared: Arc<Shared>,
    flusher: Option<JoinHandle<()>>,
    payload_bytes: u32,
}

impl Raw {
    /// Creates a file of `file_bytes` at `path`, and starts its flusher.
    pub(super) fn create(
        path: &Path,
        file_bytes: u64,
        payload_bytes: u32,
        stop: &Stop,
    ) -> Result<Self, BenchError> {
        let file = create(path)?;
        // The file is filled page by page. Large writes would fill the page cache with large folios, and the kernel's
        // `write_bytes` would then count a whole folio for every small overwrite.
        let page = [0; PAGE_BYTES];
        for offset in (0..file_bytes).step_by(PAGE_BYTES) {
            stop.check()?;
            let written = file.write_all_at(&page, offset);
            written.map_err(BenchError::file("filling", path))?;
        }
        file.sync_all().map_err(BenchError::file("syncing", path))?;
        let shared = Arc::new(Shared {
            file,
            file_bytes,
            pending: Mutex::default(),
            durable_batch: AtomicU64::new(0),
            batch_futexes: Default::default(),
            has_work: AtomicU32::new(0),
            syncs: SyncCounter::default(),
            failure: Mutex::new(None),
            flusher_exit: Stop::default(),
            stop: stop.clone(),
        });
        // The `sync_all` above counts as a sync too.
        shared.syncs.count();
        let flusher = {
            let shared = Arc::clone(&shared);
            std::thread::spawn(move || {
                if let Err(error) = shared.flush_until_exit() {
                    *shared.failure.lock() = Some(error);
                    shared.stop.set();
                    shared.batch_futexes.iter().for_each(increment_and_wake);
                }
            })
        };
        Ok(Self {
            shared,
            flusher: Some(flusher),
            payload_bytes,
        })
    }
}

impl Drop for Raw {
    fn drop(&mut self) {
        self.shared.flusher_exit.set();
        self.shared.wake_flusher();
        if let Some(flusher) = self.flusher.take()
            && flusher.join().is_err()
        {
            eprintln!("the raw file's flusher panicked");
        }
    }
}

impl Shared {
    /// Runs the flusher thread, which writes and syncs one batch of pending records at a time.
    fn flush_until_exit(&self) -> Result<(), BenchError> {
        let (mut buffer, mut position) = (Vec::new(), 0);
        loop {
            self.has_work.store(0, Ordering::SeqCst);
            let batch_number = {
                let mut pending = self.pending.lock();
                std::mem::swap(&mut buffer, &mut pending.buffer);
                pending.batch_number += u64::from(!buffer.is_empty());
                pending.batch_number
            };
            if buffer.is_empty() {
                // `check` fails once the flag is set.
                if self.flusher_exit.check().is_err() {
                    return Ok(());
                }
                wait(&self.has_work, 0);
                continue;
            }
            if position + buffer.len() as u64 > self.file_bytes {
                position = 0;
            }
            let written = self.file.write_all_at(&buffer, position);
            written.map_err(BenchError::io("writing the raw file"))?;
            self.syncs.count();
            let synced = self.file.sync_data();
            synced.map_err(BenchError::io("syncing the raw file"))?;
            position += buffer.len() as u64;
            buffer.clear();
            self.durable_batch.store(batch_number, Ordering::SeqCst);
            increment_and_wake(self.futex_of_batch(batch_number));
        }
    }

    /// Wakes the flusher. Only the first writer of a batch makes the system call.
    fn wake_flusher(&self) {
        if self.has_work.swap(1, Ordering::SeqCst) == 0 {
            wake_all(&raw const self.has_work);
        }
    }

    /// Returns the futex word on which the writers of this batch wait.
    fn futex_of_batch(&self, batch_number: u64) -> &AtomicU32 {
        &self.batch_futexes[usize::from(!batch_number.is_multiple_of(2))]
    }

    /// Waits until the batch with this number is durable.
    fn wait_until_durable(&self, batch_number: u64) -> Result<(), BenchError> {
        loop {
            let seen = self.futex_of_batch(batch_number).load(Ordering::SeqCst);
            if self.durable_batch.load(Ordering::SeqCst) >= batch_number {
                return Ok(());
            }
            self.stop.check()?;
            wait(self.futex_of_batch(batch_number), seen);
        }
    }
}

impl Store for Raw {
    fn writer(&self, _: u32) -> impl Writer {
        RawWriter {
            raw: self,
            records: Vec::new(),
        }
    }

    fn syncs(&self) -> u64 {
        self.shared.syncs.get()
    }

    fn check(&self) -> Result<(), BenchError> {
        self.shared.failure.lock().take().map_or(Ok(()), Err)
    }
}

struct RawWriter<'a> {
    raw: &'a Raw,
    /// The encoded records of the current round.
    records: Vec<u8>,
}

impl Writer for RawWriter<'_> {
    fn append(&mut self, round: &[Append]) -> Result<(), BenchError> {
        self.records.clear();
        for append in round {
            encode(&mut self.records, append, self.raw.payload_bytes);
        }
        let shared = &self.raw.shared;
        let batch_number = {
            let mut pending = shared.pending.lock();
            pending.buffer.extend_from_slice(&self.records);
            pending.batch_number + 1
        };
        shared.wake_flusher();
        shared.wait_until_durable(batch_number)
    }
}

/// Increments a futex word, and wakes all threads that wait on it.
fn increment_and_wake(word: &AtomicU32) {
    word.fetch_add(1, Ordering::SeqCst);
    wake_all(word);
}

/// Creates an empty file, which must not exist yet.
pub(super) fn create(path: &Path) -> Result<File, BenchError> {
    let mut options = OpenOptions::new();
    let file = options.read(true).write(true).create_new(true).open(path);
    file.map_err(BenchError::file("creating", path))
}

/// Encodes one record: a checksum, the length, the append's group and indexes, and its payloads.
pub(super) fn encode(out: &mut Vec<u8>, append: &Append, payload_bytes: u32) {
    let start = out.len();
    out.extend_from_slice(&[0; RECORD_HEADER_BYTES]);
    let group = u64::from(append.group);
    // The constants `1, 1` are placeholders for the Raft term and vote.
    for number in [group, append.first, 1, 1, append.commit(), append.count] {
        out.extend_from_slice(&number.to_le_bytes());
    }
    for index in append.first..=append.last() {
        out.extend_from_slice(&payload_bytes.to_le_bytes());
        out.extend_from_slice(&payload(append.group, index, payload_bytes));
    }
    let body = &out[start + RECORD_HEADER_BYTES..];
    let length = u32::try_from(body.len()).expect("a small record");
    let crc = crc32fast::hash(body);
    out[start..start + 4].copy_from_slice(&crc.to_le_bytes());
    out[start + 4..start + 8].copy_from_slice(&length.to_le_bytes());
}

/// Writes all `rounds` to a new file, and syncs the file once at the end. [`scan`] reads such a file.
pub(super) fn load(
    path: &Path,
    rounds: impl Iterator<Item = Vec<Append>>,
    payload_bytes: u32,
    stop: &Stop,
) -> Result<(), BenchError> {
    let file = create(path)?;
    let (mut buffer, mut offset) = (Vec::new(), 0);
    let mut write = |buffer: &mut Vec<u8>| {
        let written = file.write_all_at(buffer, offset);
        offset += buffer.len() as u64;
        buffer.clear();
        written.map_err(BenchError::file("writing", path))
    };
    for round in rounds {
        for append in &round {
            encode(&mut buffer, append, payload_bytes);
        }
        if buffer.len() >= IO_CHUNK_BYTES {
            stop.check()?;
            write(&mut buffer)?;
        }
    }
    write(&mut buffer)?;
    file.sync_all().map_err(BenchError::file("syncing", path))
}

/// Reads a whole file, verifies the checksum of every record, and returns the number of entries.
pub(super) fn scan(path: &Path) -> Result<u64, BenchError> {
    let file = File::open(path).map_err(BenchError::file("opening", path))?;
    let mut file = BufReader::with_capacity(IO_CHUNK_BYTES, file);
    let (mut entries, mut body) = (0, Vec::new());
    loop {
        let mut header = [0; RECORD_HEADER_BYTES];
        match file.read_exact(&mut header) {
            // Another record follows.
            Ok(()) => {}
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(entries),
            Err(error) => return Err(BenchError::file("reading", path)(error)),
        }
        // The header has the checksum at offset 0, and the body's length at offset 4.
        let header_field =
            |offset: usize| u32::from_le_bytes([0, 1, 2, 3].map(|nth| header[offset + nth]));
        body.resize(header_field(4) as usize, 0);
        let read = file.read_exact(&mut body);
        read.map_err(BenchError::file("reading", path))?;
        if crc32fast::hash(&body) != header_field(0) {
            let what = "records of the raw file";
            return Err(BenchError::Wrong {
                what,
                wrong: 1,
                of: entries,
            });
        }
        // The entry count is the sixth 8-byte number of the record.
        let count: [u8; 8] = body[40..48].try_into().expect("eight bytes");
        entries += u64::from_le_bytes(count);
    }
}
