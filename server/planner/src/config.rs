//! The limits and thresholds of the planner, which decides which replicas move to which nodes.
//!
//! The planner *balances* the load (the number of replicas, and their bytes), so that each node has its *share*: a part in proportion
//! to its disk capacity. It also moves replicas off a disk that is too full, which is called *relief*. A disk's *fill* is the used
//! fraction of its capacity.

/// The maximum number of concurrent moves to one node.
pub const RECEIVING_MOVES: usize = 32;
/// The maximum total size of the concurrent moves to one node. A larger group moves only when the node receives no other.
pub const RECEIVING_BYTES: u64 = 256 << 20;
/// The maximum number of concurrent moves whose snapshots one live node sends.
pub const SENDING_MOVES: usize = 64;

/// The fill up to which balancing adds replicas. It is below [`RELIEF_FILL`], so that balancing never causes relief.
pub(crate) const BALANCE_FILL: f64 = 0.75;
/// Above this fill, relief moves replicas off a disk.
pub(crate) const RELIEF_FILL: f64 = 0.8;
/// Above this fill, a disk takes a replica only as a last resort.
pub(crate) const MAX_FILL: f64 = 0.9;
/// Relief needs a target disk whose fill is lower by at least this much.
pub(crate) const CLEARLY_EMPTIER: f64 = 0.05;
/// Disks whose fills differ by at most this much count as equally full.
pub(crate) const EQUALLY_FULL: f64 = 0.02;
/// If a node's replicas take less than this fraction of its disk, they are not the reason why the disk is full.
pub(crate) const NEGLIGIBLE_FILL: f64 = 0.01;
/// The minimum free space that a move leaves on a disk above [`MAX_FILL`].
pub(crate) const MIN_FREE_BYTES: f64 = (1u64 << 30) as f64;
/// A change in a disk's used bytes is ignored up to this size, or up to a thousandth of the disk if that is less.
pub(crate) const DISK_NOISE_BYTES: u64 = 128 << 20;

/// Balancing starts when a node's load differs from its share by this fraction.
pub(crate) const BALANCE_START: f64 = 0.1;
/// Balancing ends when a node's load is within this fraction of its share.
pub(crate) const BALANCE_END: f64 = 0.05;
/// A node within this many replicas of its share counts as balanced, whatever the fractions above say. The value is just below one, so
/// that a difference of one whole replica exceeds it despite rounding errors.
pub(crate) const TOLERATED_IMBALANCE_REPLICAS: f64 = 0.999;
/// A node within this many bytes of its share counts as balanced, whatever the fractions above say.
pub(crate) const TOLERATED_IMBALANCE_BYTES: f64 = (64u64 << 20) as f64;
/// The maximum number of voter sets that are tried for a new group. The voter set and the group's id determine which voter should
/// lead the group, so the planner looks for a set in which that voter leads few other groups.
pub(crate) const LEADER_ATTEMPTS: u32 = 4;
/// A node may exceed its share of leaders by this fraction, and still become the leader of a new group.
pub(crate) const LEADER_SLACK: f64 = 0.02;
/// The largest group, in voters, whose replicas balancing divides among the availability zones. A replica of a larger group simply
/// adds to the share of its current zone.
pub(crate) const MAX_REDISTRIBUTED_VOTERS: usize = 9;
/// The maximum number of predecessors that are checked for one node. A node's *predecessors* are the earlier nodes at its address.
/// The check keeps a group from getting two voters at one address.
pub(crate) const MAX_PREDECESSORS: usize = 16;
/// A preview of the moves (`Planner::plan`) simulates at most this many planner rounds, plus [`PLAN_ROUNDS_PER_GROUP`] for each group.
pub(crate) const PLAN_ROUNDS: usize = 100;
/// The further rounds that a preview may take for each group, because large groups move one at a time.
pub(crate) const PLAN_ROUNDS_PER_GROUP: usize = 16;
