//! A model file system with a real account.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use multiraft_engine::space::{self, Account, Priority, RESERVE_BYTES};
use multiraft_server_cluster::internal::health::FreeSpace;

pub const MIB: u64 = 1 << 20;
const SEGMENT_BYTES: u64 = 32 * MIB;
/// The log's spare segments, beside the one that it always has.
const MOST_SPARES: u64 = 3;

pub struct Volume {
    pub account: Arc<Account>,
    pub spares: File,
    /// The files of other programs.
    pub foreign: File,
    free_bytes: Arc<AtomicU64>,
    refusals: u64,
}

/// Bytes of a volume, until this is dropped.
pub struct File {
    free_bytes: Arc<AtomicU64>,
    bytes: u64,
}

impl Volume {
    pub fn new(capacity_bytes: u64) -> Self {
        let free_bytes = Arc::new(AtomicU64::new(capacity_bytes));
        let gauge = Arc::clone(&free_bytes);
        let measure = move || {
            Ok(space::Volume {
                capacity_bytes,
                free_bytes: gauge.load(Relaxed),
            })
        };
        Self {
            account: Account::new(RESERVE_BYTES, measure),
            spares: File::new(&free_bytes),
            foreign: File::new(&free_bytes),
            free_bytes,
            refusals: 0,
        }
    }

    pub fn file(&self, bytes: u64) -> File {
        let mut file = File::new(&self.free_bytes);
        file.resize(bytes);
        file
    }

    pub fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Relaxed)
    }

    pub fn reserve_bytes(&self) -> u64 {
        self.account.floor(Priority::Entries)
    }

    /// Lets foreign files take all but so many sixteenths of the reserve. The spares count as free, as far as they can.
    pub fn leave_free(&mut self, sixteenths: u64) {
        let left = (self.reserve_bytes() * sixteenths / 16).saturating_sub(self.spares.bytes());
        self.foreign.grow(self.free_bytes().saturating_sub(left));
        self.account.measure();
    }

    pub fn free_space(&self) -> FreeSpace {
        let levels = [
            (Priority::Puts, FreeSpace::Puts),
            (Priority::SharedEntries, FreeSpace::Deletions),
            (Priority::Entries, FreeSpace::FewDeletions),
        ];
        let admitted = levels
            .into_iter()
            .find(|(priority, _)| self.account.admits(*priority));
        admitted.map_or(FreeSpace::Nothing, |(_, room)| room)
    }

    /// One round of the log's background. Returns whether it has deleted spares.
    pub fn tend_spares(&mut self) -> bool {
        let segment_bytes = self.account.measure().scale(SEGMENT_BYTES);
        let before = self.spares.bytes();
        if self.account.should_free_space(&mut self.refusals) {
            self.spares.resize(0);
        } else if before < MOST_SPARES * segment_bytes
            && self.account.fits(Priority::Spare, segment_bytes)
        {
            self.spares.grow(segment_bytes);
        }
        self.account.measure();
        self.spares.bytes() < before
    }
}

impl File {
    fn new(free_bytes: &Arc<AtomicU64>) -> Self {
        Self {
            free_bytes: Arc::clone(free_bytes),
            bytes: 0,
        }
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn grow(&mut self, bytes: u64) {
        self.resize(self.bytes + bytes);
    }

    pub fn resize(&mut self, bytes: u64) {
        let left = (self.free_bytes.load(Relaxed) + self.bytes).checked_sub(bytes);
        self.free_bytes.store(
            left.expect("a write that the account admits fits the volume"),
            Relaxed,
        );
        self.bytes = bytes;
    }
}

impl Drop for File {
    fn drop(&mut self) {
        self.resize(0);
    }
}
