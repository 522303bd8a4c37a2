//! The order in which work loses its right to a filling volume.

/// The reserve of a large volume. Each floor is a multiple of it.
pub const RESERVE_BYTES: u64 = 256 << 20;
/// A smaller volume has smaller reserves, segments and thresholds, in proportion to its size.
const LARGE_VOLUME_BYTES: u64 = 1 << 30;

/// One measurement of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Volume {
    /// Zero: the file system does not say, and counts as large.
    pub capacity_bytes: u64,
    pub free_bytes: u64,
}

impl Volume {
    pub const UNLIMITED: Self = Self::large(u64::MAX);

    pub const fn large(free_bytes: u64) -> Self {
        Self {
            capacity_bytes: 0,
            free_bytes,
        }
    }

    /// From the figures of `statvfs`.
    pub fn of_blocks(all: u64, available: u64, block_bytes: u64) -> Self {
        Self {
            capacity_bytes: all.saturating_mul(block_bytes),
            free_bytes: available.saturating_mul(block_bytes),
        }
    }

    /// A setting, which a small volume limits to its share of the `usual` value.
    pub fn limit(self, setting: u64, usual: u64) -> u64 {
        if self.is_small() {
            setting.min(self.scale(usual))
        } else {
            setting
        }
    }

    fn is_small(self) -> bool {
        (1..LARGE_VOLUME_BYTES).contains(&self.capacity_bytes)
    }

    /// What a figure of a large volume becomes on this one.
    pub fn scale(self, figure: u64) -> u64 {
        if !self.is_small() {
            return figure;
        }
        let product = u128::from(figure) * u128::from(self.capacity_bytes);
        u64::try_from(product.div_ceil(LARGE_VOLUME_BYTES.into())).unwrap_or(figure)
    }
}

/// A kind of work, from the first to stop to the last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// Spare segments, and snapshot files that nobody uses.
    Spare,
    /// Entries and snapshots for lagging peers, a sole voter's snapshot, and exports.
    Optional,
    /// Clients' puts, imports, and the state of a new replica.
    Puts,
    /// The entries of a group that can commit without this node, while another group cannot.
    SharedEntries,
    /// The entries of any group.
    Entries,
    /// The entries of a group that needs this node. It refuses puts, so these are deletions, compactions, renewals and
    /// changes of members, and the entries before them.
    Freeing,
    /// The directory's entries.
    Control,
    /// Writes for entries that are accepted already, and the store's merges.
    Accepted,
}

impl Priority {
    /// The free bytes that this work must leave.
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
