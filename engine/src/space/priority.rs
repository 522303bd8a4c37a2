//! Measurements of a volume (the file system that holds a node's data), and the order in which kinds of work are refused as it
//! fills up.
//!
//! Each kind of work has a *floor*: the free bytes that it must leave on the volume. The floor of ordinary log entries is called
//! the *reserve*. All other floors are proportional to the reserve. With a reserve of 256 MiB, for example, clients' new data is refused
//! below 320 MiB of free space, and ordinary log entries below 256 MiB.

/// The reserve of a large volume.
pub const RESERVE_BYTES: u64 = 256 << 20;
/// The size from which a volume counts as large. On a smaller one, the reserve and other sizes are scaled down ([`Volume::scale`]).
const LARGE_VOLUME_BYTES: u64 = 1 << 30;

/// One measurement of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Volume {
    /// The volume's size. Zero if the file system reports none, in which case the volume counts as large.
    pub capacity_bytes: u64,
    /// The space that this process may still use.
    pub free_bytes: u64,
}

impl Volume {
    /// A volume that never becomes full.
    pub const UNLIMITED: Self = Self::large(u64::MAX);

    /// Returns a volume of unknown size, which counts as large.
    pub const fn large(free_bytes: u64) -> Self {
        Self {
            capacity_bytes: 0,
            free_bytes,
        }
    }

    /// Converts the figures of `statvfs`: the number of all blocks, the number of available blocks, and the size of a block.
    pub fn of_blocks(all: u64, available: u64, block_bytes: u64) -> Self {
        Self {
            capacity_bytes: all.saturating_mul(block_bytes),
            free_bytes: available.saturating_mul(block_bytes),
        }
    }

    /// Caps a configured size so that it fits a small volume. The cap is the setting's `default`, scaled down by [`Self::scale`].
    /// On a large volume, `setting` is returned unchanged.
    pub fn limit(self, setting: u64, default: u64) -> u64 {
        if self.is_small() {
            setting.min(self.scale(default))
        } else {
            setting
        }
    }

    fn is_small(self) -> bool {
        (1..LARGE_VOLUME_BYTES).contains(&self.capacity_bytes)
    }

    /// Takes a number of bytes that suits a large volume, and scales it down in proportion to this volume's size.
    pub fn scale(self, bytes: u64) -> u64 {
        if !self.is_small() {
            return bytes;
        }
        let product = u128::from(bytes) * u128::from(self.capacity_bytes);
        u64::try_from(product.div_ceil(LARGE_VOLUME_BYTES.into())).unwrap_or(bytes)
    }
}

/// A kind of work that needs disk space. As the volume fills up, the variants are refused from first to last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// Empty files that the log keeps for reuse, and unused snapshot files.
    Spare,
    /// Data that the node can do without:
    /// - Entries and snapshots that are kept for lagging peers.
    /// - The snapshot that a group's only voter keeps to recover from corruption.
    /// - Exports of a replica's data.
    Optional,
    /// New data: clients' puts (writes of keys), snapshots that are imported as a new group, and the state of a new replica.
    Puts,
    /// The log entries of a group whose other voters can form a quorum. That group still commits if this node refuses its entries, so
    /// they are refused before any other entries.
    SharedEntries,
    /// Ordinary log entries. Their floor is the reserve.
    Entries,
    /// The log entries of a group that cannot commit without this node. They may use most of the reserve, so that the group can still
    /// commit the deletions that free space.
    ///
    /// New puts are already refused at this point. The group's entries are therefore deletions, compactions, lease renewals and
    /// membership changes, or they precede such an entry in the log.
    Freeing,
    /// The entries of the group that holds the cluster's metadata.
    Control,
    /// Work that may use all free space: writes for entries that the log has accepted already, and the file merges of the state
    /// machine's store.
    Accepted,
}

impl Priority {
    /// Returns the floor: the free bytes that this work must leave on the volume.
    pub fn floor(self, reserve_bytes: u64) -> u64 {
        let sixteenths = match self {
            Self::Spare => 36,
            Self::Optional => 22,
            Self::Puts => 20,
            Self::SharedEntries => 18,
            Self::Entries => 16,
            Self::Freeing => 2,
            Self::Control => 1,
            Self::Accepted => 0,
        };
        u64::try_from(u128::from(reserve_bytes) * sixteenths / 16).unwrap_or(u64::MAX)
    }
}
