//! An in-memory disk with fault injection, for tests and simulation.
//!
//! The disk holds one directory. [`SimDisk::crash`] simulates a power failure, which can have these effects:
//!
//! - Each sector that was written but not synced may be lost, or become garbage.
//! - The newest unsynced changes of the directory (creations, renames and deletions) may be undone.
//! - A file that has grown since its last sync may lose some of that growth.
//!
//! Syncs can also fail, and the disk can fill up. A crash of the process alone loses nothing that was written.
//! [`SimDisk::damage_last_batches`] damages the end of a log after it was synced.
#![allow(
    clippy::missing_panics_doc,
    clippy::unwrap_used,
    reason = "a wrong use of it is a broken test"
)]

mod damage;
mod marks;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

pub use self::marks::Marks;
use crate::disk::{Disk, DiskFile, Writes};

const SECTOR: usize = 512;

// A crash draws one of three outcomes for each unsynced sector: the write survives (0), becomes garbage (1), or is lost (2).
const SURVIVES: i32 = 0;
const BECOMES_GARBAGE: i32 = 1;
const OUTCOME_COUNT: i32 = 3;

/// A file. `durable` is its content on the device, `cached` is what reads return, and `dirty` lists its unsynced sectors.
#[derive(Default)]
struct Inode {
    durable: Vec<u8>,
    cached: Vec<u8>,
    dirty: BTreeSet<usize>,
    growth: Growth,
    /// The offset from which the file's space is allocated but not written yet. `None` unless the file was allocated or erased.
    unwritten_from: Option<usize>,
    /// Bytes that the device cannot read.
    unreadable: Option<Range<usize>>,
}

/// Whether a file has a fixed length, or grows by writes at its end.
#[derive(Default, Clone, Copy, PartialEq, Eq)]
enum Growth {
    #[default]
    Fixed,
    Growing,
}

/// Truncates `bytes`, or extends it with zeros. `Vec::resize` is slow in an unoptimized build, because it writes them one by one.
fn set_length(bytes: &mut Vec<u8>, length: usize) {
    bytes.truncate(length);
    bytes.append(&mut vec![0; length - bytes.len()]);
}

impl Inode {
    /// Copies one sector from the cached content to the durable content.
    fn persist_sector(&mut self, sector: usize) {
        let end = self.durable.len().min((sector + 1) * SECTOR);
        let range = sector * SECTOR..end;
        self.durable[range.clone()].copy_from_slice(&self.cached[range]);
    }

    /// Returns the disk space that the file occupies.
    fn used_bytes(&self) -> u64 {
        self.cached.len() as u64
    }
}

/// The contents of the directory: each file by its name.
type Names = BTreeMap<String, Arc<Mutex<Inode>>>;

#[derive(Default)]
struct DiskState {
    /// The directory's current contents.
    names: Names,
    /// The directory's contents at its last sync.
    durable_names: Names,
    /// The directory's contents after each change since its last sync.
    unsynced_names: Vec<Names>,
    free_bytes: u64,
    /// The number of writes, syncs and directory changes so far.
    operations: u64,
    /// The power fails once `operations` exceeds this number.
    power_fails_after: Option<u64>,
    fail_next_sync: bool,
    fail_next_dir_sync: bool,
    /// Whether durable writes use the page cache and a sync, or bypass the cache.
    writes: Writes,
}

impl DiskState {
    /// Returns the disk space that all files occupy.
    fn used_bytes(&self) -> u64 {
        let files = self.names.values();
        files.map(|inode| inode.lock().used_bytes()).sum()
    }

    /// Frees the space of a deleted or replaced file.
    fn release_space(&mut self, file: &Mutex<Inode>) {
        let used_bytes = file.lock().used_bytes();
        self.free_bytes = self.free_bytes.saturating_add(used_bytes);
    }

    /// Records an unsynced change of the directory: a creation, a rename or a deletion.
    fn names_changed(&mut self) {
        self.unsynced_names.push(self.names.clone());
    }

    /// Returns the directory's contents after a crash: the synced state, or any later one. A file system keeps
    /// directory changes in order.
    fn names_after_crash(&mut self, seed: u64) -> Names {
        let mut versions = std::mem::take(&mut self.unsynced_names);
        versions.insert(0, self.durable_names.clone());
        // This choice has its own generator, so that the number of changes does not affect the other random choices of `crash`.
        let mut rng = SmallRng::seed_from_u64(!seed);
        versions.swap_remove(rng.random_range(0..versions.len()))
    }

    /// Counts an operation, and fails it if the power is off.
    fn begin_operation(&mut self) -> io::Result<()> {
        self.operations += 1;
        match self.power_fails_after {
            Some(limit) if self.operations > limit => Err(io::Error::other("power is off")),
            _ => Ok(()),
        }
    }
}

/// An in-memory [`Disk`] that can lose power, fail, fill up and corrupt its files.
#[derive(Default)]
pub struct SimDisk {
    state: Arc<Mutex<DiskState>>,
}

struct SimFile {
    disk: Arc<Mutex<DiskState>>,
    inode: Arc<Mutex<Inode>>,
}

impl SimDisk {
    /// Creates an empty disk of 1 GiB, with buffered writes.
    pub fn new() -> Arc<Self> {
        let disk = Self::default();
        disk.state.lock().free_bytes = 1 << 30;
        disk.set_writes(Writes::Buffered);
        Arc::new(disk)
    }

    /// Returns the number of writes, syncs and directory changes so far.
    pub fn operations(&self) -> u64 {
        self.state.lock().operations
    }

    /// Makes the power fail after this many operations in total. All later operations fail, until [`SimDisk::crash`] simulates the
    /// restart.
    pub fn fail_from(&self, operation: u64) {
        self.state.lock().power_fails_after = Some(operation);
    }

    /// Returns whether the power has failed.
    pub fn is_off(&self) -> bool {
        let disk = self.state.lock();
        disk.power_fails_after
            .is_some_and(|limit| disk.operations > limit)
    }

    /// Makes the next sync of a file fail, and lose the unsynced writes.
    pub fn fail_next_sync(&self) {
        self.state.lock().fail_next_sync = true;
    }

    /// Makes the next sync of the directory fail, without making any change durable.
    pub fn fail_next_dir_sync(&self) {
        self.state.lock().fail_next_dir_sync = true;
    }

    /// Blocks writes, syncs and queries of the free space until the result is dropped.
    pub fn hang(&self) -> impl Sized {
        self.state.lock()
    }

    /// Cancels the power failure and the pending sync failures.
    pub fn mend(&self) {
        let mut disk = self.state.lock();
        disk.power_fails_after = None;
        disk.fail_next_sync = false;
        disk.fail_next_dir_sync = false;
    }

    /// Sets the free space. Creating or extending a file reduces it, and deleting a file increases it.
    pub fn set_free_bytes(&self, bytes: u64) {
        self.state.lock().free_bytes = bytes;
    }

    /// Sets whether later durable writes use the page cache and a sync, or bypass the cache.
    pub fn set_writes(&self, writes: Writes) {
        self.state.lock().writes = writes;
    }

    /// Returns the names of all files.
    pub fn names(&self) -> Vec<String> {
        self.state.lock().names.keys().cloned().collect()
    }

    /// Flips a bit of the byte at offset `at`, both on the disk and in the cache.
    pub fn flip(&self, name: &str, at: usize) {
        let inode = Arc::clone(&self.state.lock().names[name]);
        let mut inode = inode.lock();
        inode.durable[at] ^= 0x40;
        inode.cached[at] ^= 0x40;
    }

    /// Makes reads of this byte range of a file fail.
    pub fn fail_reads(&self, name: &str, range: Range<usize>) {
        let inode = Arc::clone(&self.state.lock().names[name]);
        inode.lock().unreadable = Some(range);
    }

    /// Returns the durable content of a file.
    pub fn bytes(&self, name: &str) -> Vec<u8> {
        self.state.lock().names[name].lock().durable.clone()
    }

    /// Replaces the content of a file.
    pub fn set_bytes(&self, name: &str, bytes: &[u8]) {
        let inode = Arc::clone(&self.state.lock().names[name]);
        let mut inode = inode.lock();
        inode.durable = bytes.to_vec();
        inode.cached = bytes.to_vec();
    }

    /// Simulates a power failure and the restart after it. `seed` determines which unsynced changes survive.
    ///
    /// In half of the crashes, all unsynced sectors survive. In the others, each one independently survives, is lost, or becomes
    /// garbage.
    pub fn crash(&self, seed: u64) {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut disk = self.state.lock();
        disk.power_fails_after = None;
        let used_before = disk.used_bytes();
        // Either all unsynced directory changes survive, or a random prefix of them.
        if rng.random() {
            disk.unsynced_names.clear();
        } else {
            disk.names = disk.names_after_crash(seed);
        }
        disk.durable_names = disk.names.clone();
        let all_survive: bool = rng.random();
        // The range `0..1` holds only `SURVIVES`.
        let outcomes = if all_survive { 0..1 } else { 0..OUTCOME_COUNT };
        for inode in disk.names.values() {
            let mut inode = inode.lock();
            let (synced, written) = (inode.durable.len(), inode.cached.len());
            // A file that has grown since its last sync gets a length between the synced and the written one.
            if synced < written {
                let kept = if all_survive {
                    written
                } else {
                    rng.random_range(synced..=written)
                };
                inode.durable.resize(kept, 0);
            }
            for sector in std::mem::take(&mut inode.dirty) {
                if inode.durable.len() <= sector * SECTOR {
                    continue; // the sector is beyond the surviving length
                }
                match rng.random_range(outcomes.clone()) {
                    SURVIVES => inode.persist_sector(sector),
                    BECOMES_GARBAGE => {
                        let end = inode.durable.len().min((sector + 1) * SECTOR);
                        rng.fill(&mut inode.durable[sector * SECTOR..end]);
                    }
                    _ => {} // the write is lost
                }
            }
            let Inode {
                durable, cached, ..
            } = &mut *inode;
            cached.clone_from(durable);
        }
        // Files may have vanished, reappeared or shrunk, so adjust the free space.
        let free_bytes = disk.free_bytes.saturating_add(used_before);
        disk.free_bytes = free_bytes.saturating_sub(disk.used_bytes());
    }
}

impl Disk for SimDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.names())
    }

    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        let mut disk = self.state.lock();
        disk.begin_operation()?;
        if disk.free_bytes < bytes {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let zeros = vec![0; usize::try_from(bytes).unwrap()];
        let inode = Arc::new(Mutex::new(Inode {
            durable: zeros.clone(),
            cached: zeros,
            dirty: BTreeSet::new(),
            growth: Growth::Fixed,
            unwritten_from: None,
            unreadable: None,
        }));
        disk.free_bytes -= bytes;
        if let Some(replaced) = disk.names.insert(name.to_owned(), Arc::clone(&inode)) {
            disk.release_space(&replaced);
        }
        disk.names_changed();
        drop(disk);
        let disk = Arc::clone(&self.state);
        Ok(Arc::new(SimFile { disk, inode }))
    }

    fn allocate(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.create(name, bytes)?;
        if let Some(inode) = self.state.lock().names.get(name) {
            inode.lock().unwritten_from = Some(0);
        }
        Ok(file)
    }

    fn erase(&self, name: &str) -> io::Result<()> {
        let file = self.open(name)?;
        file.write_all_at(&vec![0; usize::try_from(file.len()?).unwrap()], 0)?;
        file.sync_data()?;
        self.state.lock().names[name].lock().unwritten_from = Some(0);
        Ok(())
    }

    fn create_growing(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut disk = self.state.lock();
        disk.begin_operation()?;
        if disk.names.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let inode = Arc::new(Mutex::new(Inode {
            growth: Growth::Growing,
            ..Inode::default()
        }));
        disk.names.insert(name.to_owned(), Arc::clone(&inode));
        disk.names_changed();
        drop(disk);
        let disk = Arc::clone(&self.state);
        Ok(Arc::new(SimFile { disk, inode }))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let names = &self.state.lock().names;
        let inode = names.get(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(Arc::new(SimFile {
            disk: Arc::clone(&self.state),
            inode: Arc::clone(inode),
        }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut disk = self.state.lock();
        disk.begin_operation()?;
        let inode = disk.names.remove(from).ok_or(io::ErrorKind::NotFound)?;
        if let Some(replaced) = disk.names.insert(to.to_owned(), inode) {
            disk.release_space(&replaced);
        }
        disk.names_changed();
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut disk = self.state.lock();
        disk.begin_operation()?;
        let removed = disk.names.remove(name).ok_or(io::ErrorKind::NotFound)?;
        disk.release_space(&removed);
        disk.names_changed();
        Ok(())
    }

    fn sync_dir(&self) -> io::Result<()> {
        let mut disk = self.state.lock();
        disk.begin_operation()?;
        if std::mem::take(&mut disk.fail_next_dir_sync) {
            return Err(io::Error::other("sync failed"));
        }
        disk.durable_names = disk.names.clone();
        disk.unsynced_names.clear();
        Ok(())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        Ok(self.state.lock().free_bytes)
    }
}

impl DiskFile for SimFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.inode.lock().cached.len() as u64)
    }

    fn written_bytes(&self) -> u64 {
        let inode = self.inode.lock();
        inode.unwritten_from.unwrap_or(inode.cached.len()) as u64
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let start = usize::try_from(offset).unwrap();
        let inode = self.inode.lock();
        let end = start + buffer.len();
        let overlaps = |bad: &Range<usize>| start < bad.end && bad.start < end;
        if inode.unreadable.as_ref().is_some_and(overlaps) {
            return Err(io::Error::other("the device cannot read it"));
        }
        let bytes = inode.cached.get(start..end);
        buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut disk = self.disk.lock();
        let mut result = disk.begin_operation();
        // The write during which the power fails still reaches the cache. Later writes have no effect.
        let first_failure = disk.power_fails_after.map(|limit| limit + 1);
        if first_failure.is_some_and(|first| disk.operations > first) {
            return result;
        }
        let start = usize::try_from(offset).unwrap();
        let mut inode = self.inode.lock();
        let mut bytes = bytes;
        if inode.growth == Growth::Growing {
            assert!(start <= inode.cached.len(), "it grows at its end");
            let free_bytes = usize::try_from(disk.free_bytes).unwrap();
            let max_bytes = free_bytes.saturating_add(inode.cached.len() - start);
            if max_bytes < bytes.len() {
                // The part that fits is written, as in the kernel.
                bytes = &bytes[..max_bytes];
                result = result.and(Err(io::ErrorKind::StorageFull.into()));
            }
            let length = inode.cached.len().max(start + bytes.len());
            disk.free_bytes -= (length - inode.cached.len()) as u64;
            set_length(&mut inode.cached, length);
        }
        // A write that begins at or before `unwritten_from` extends the written part of the file. A write after a gap does not.
        if let Some(from) = inode.unwritten_from.as_mut().filter(|from| start <= **from) {
            *from = (start + bytes.len()).max(*from);
        }
        inode.cached[start..start + bytes.len()].copy_from_slice(bytes);
        inode
            .dirty
            .extend(start / SECTOR..(start + bytes.len()).div_ceil(SECTOR));
        result
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut disk = self.disk.lock();
        disk.begin_operation()?;
        let mut inode = self.inode.lock();
        if std::mem::take(&mut disk.fail_next_sync) {
            inode.dirty.clear(); // as on Linux, the pages are marked clean, so no later sync writes them
            return Err(io::Error::other("sync failed"));
        }
        let length = inode.cached.len();
        set_length(&mut inode.durable, length);
        for sector in std::mem::take(&mut inode.dirty) {
            inode.persist_sector(sector);
        }
        Ok(())
    }

    /// With [`Writes::Buffered`], this is a write and a sync. With [`Writes::Direct`], it is a single operation that does not make
    /// earlier writes durable.
    fn write_durable_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let (writes, fails) = {
            let mut disk = self.disk.lock();
            let is_direct = disk.writes == Writes::Direct;
            let fails = is_direct && std::mem::take(&mut disk.fail_next_sync);
            (disk.writes, fails)
        };
        if fails {
            return Err(io::Error::other("write failed"));
        }
        self.write_all_at(bytes, offset)?;
        if writes == Writes::Buffered {
            return self.sync_data();
        }
        let start = usize::try_from(offset).unwrap();
        let mut inode = self.inode.lock();
        for sector in start / SECTOR..(start + bytes.len()).div_ceil(SECTOR) {
            inode.dirty.remove(&sector);
            inode.persist_sector(sector);
        }
        Ok(())
    }

    fn drop_cache(&self) -> io::Result<()> {
        let mut inode = self.inode.lock();
        assert!(inode.dirty.is_empty(), "synced before");
        let Inode {
            durable, cached, ..
        } = &mut *inode;
        cached.clone_from(durable);
        Ok(())
    }
}
