//! The planner's limits and thresholds. Fills are fractions of a disk.

/// The most moves under way to one node.
pub const RECEIVING_MOVES: usize = 32;
/// The most bytes under way to one node. A larger group goes alone.
pub const RECEIVING_BYTES: u64 = 256 << 20;
/// The most moves under way whose snapshots one live node sends.
pub const SENDING_MOVES: usize = 64;

/// Balancing stays this far below [`RELIEF_FILL`], so that it never causes relief.
pub(crate) const BALANCE_FILL: f64 = 0.75;
/// A fuller disk gives replicas away.
pub(crate) const RELIEF_FILL: f64 = 0.8;
/// A fuller disk takes a replica only as a last resort.
pub(crate) const MAX_FILL: f64 = 0.9;
/// Relief needs a disk that is emptier by this much.
pub(crate) const CLEARLY_EMPTIER: f64 = 0.05;
/// Disks that differ by this much at most are equally full.
pub(crate) const EQUALLY_FULL: f64 = 0.02;
/// Replicas that take less of a disk are not the reason why it is full.
pub(crate) const NEGLIGIBLE_FILL: f64 = 0.01;
/// No move leaves less free on a disk above [`MAX_FILL`].
pub(crate) const RESERVE_BYTES: f64 = (1u64 << 30) as f64;
/// A change of a disk's use is ignored up to this size, or up to a thousandth of the disk if that is less.
pub(crate) const DISK_NOISE_BYTES: u64 = 128 << 20;

/// Balancing starts at this distance from a node's share.
pub(crate) const BALANCE_START: f64 = 0.1;
/// Balancing ends at this distance from a node's share.
pub(crate) const BALANCE_END: f64 = 0.05;
/// A node that is fewer replicas from its share is even. The value is one, less a margin for rounding.
pub(crate) const UNEVEN_REPLICAS: f64 = 0.999;
/// A node that is fewer bytes from its share is even.
pub(crate) const UNEVEN_BYTES: f64 = (64u64 << 20) as f64;
/// The most sets of voters that are tried for a new group, in search of a leader that leads few groups.
pub(crate) const LEADER_DRAWS: u32 = 4;
/// A node that leads this much more than its share is still accepted as the leader of a new group.
pub(crate) const LEADER_SLACK: f64 = 0.02;
/// Groups with more voters do not count when the shares of zones are computed.
pub(crate) const MAX_SHARED_VOTERS: usize = 9;
/// The most predecessors of a node that are followed.
pub(crate) const MAX_PREDECESSORS: usize = 16;
/// The most rounds of a plan, in addition to [`PLAN_ROUNDS_PER_GROUP`].
pub(crate) const PLAN_ROUNDS: usize = 100;
/// Large groups move one at a time, so a plan may take several rounds for each.
pub(crate) const PLAN_ROUNDS_PER_GROUP: usize = 16;
