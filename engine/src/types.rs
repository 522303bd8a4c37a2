//! The basic types that all crates share: ids, terms, indexes and the hard state.

use std::fmt;
use std::num::NonZeroU32;

/// Defines a `u64` newtype that counts from 1.
macro_rules! number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub u64);

        impl $name {
            /// The value before the first.
            pub const ZERO: Self = Self(0);

            /// The next value, or `u64::MAX`. The engine never gets there, because it validates external input on arrival.
            #[must_use]
            pub fn next(self) -> Self {
                Self(self.0.saturating_add(1))
            }

            /// The value before, or zero.
            #[must_use]
            pub fn prev(self) -> Self {
                Self(self.0.saturating_sub(1))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }
    };
}

number! {
    /// A Raft term (Raft §5.1). Zero: before the first election.
    Term
}
number! {
    /// The index of a log entry, from 1 (Raft §5.3). Zero: before the first entry.
    Index
}

/// A reading of a node's monotonic clock, in thousandths of a tick since an arbitrary origin. A tick is the unit of the Raft timers.
/// The clock keeps running while the process is suspended. Zero means that no clock was read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Moment(pub u64);

impl Moment {
    /// No clock was read.
    pub const UNKNOWN: Self = Self(0);

    /// Returns the moment `ticks` whole ticks after the origin.
    pub fn of_tick(ticks: u64) -> Self {
        Self(ticks.saturating_mul(1000))
    }

    /// The moment this many ticks later.
    #[must_use]
    pub fn after(self, ticks: u32) -> Self {
        Self(self.0.saturating_add(u64::from(ticks) * 1000))
    }
}

/// The id of a Raft group. Any number is valid in the engine. The storage node's API reserves zero for "no group".
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId(pub u32);

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// The id of a node, from 1. `Option<NodeId>` has the size of a `u32`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(NonZeroU32);

impl NodeId {
    /// Returns the node with this id, or `None` for 0, which means "no node" in every encoding.
    pub fn new(id: u32) -> Option<Self> {
        NonZeroU32::new(id).map(Self)
    }

    /// The id as a number, never 0.
    pub fn get(self) -> u32 {
        self.0.get()
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// A replica's persistent state (Raft Figure 2), together with its commit index.
///
/// The term and the vote must be durable before a message that depends on them is sent. `commit` is only a hint that speeds up
/// a restart, and may lag.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HardState {
    /// The newest term seen.
    pub term: Term,
    /// The candidate that got this replica's vote in `term`.
    pub vote: Option<NodeId>,
    /// The commit index when this state was written.
    pub commit: Index,
}
