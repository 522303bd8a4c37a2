//! Decides whether the round trips of linearizable reads may overlap.
//!
//! Each such read needs a network round trip, which confirms the leader's commit index (Raft's `ReadIndex`).
//!
//! A read cannot use a round trip that began before the read did. It can start its own, or wait for the current one to end and
//! share the next with all other waiting reads. Waiting saves messages, but a read then takes up to two round-trip times. Reads
//! therefore wait on a fast link, and overlap their round trips on a slow one.
//!
//! No safety rule depends on this choice.

use crate::types::Moment;

/// A round trip is fast if it takes less than this many thousandths of a tick. With the default tick, that is 4 ms.
const FAST_TRIP_MILLITICKS: u64 = 40;
/// A link counts as slow after this many consecutive slow round trips. A busy node causes occasional slow ones on any link.
const SLOW_TRIPS_FOR_SLOW_LINK: u8 = 4;
/// The maximum number of overlapping round trips. It bounds the messages to a peer that does not respond.
const MAX_OPEN_ROUND_TRIPS: usize = 32;

/// A replica's estimate of whether its link is slow.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Overlap {
    /// The number of further slow round trips after which the link counts as slow. A fast round trip resets it to
    /// `SLOW_TRIPS_FOR_SLOW_LINK`. It starts at zero, so a link counts as slow until its first fast round trip.
    trips_until_slow: u8,
}

impl Overlap {
    /// Updates the estimate with a completed round trip.
    pub fn on_round_trip(&mut self, started_at: Moment, ended_at: Moment) {
        let milliticks = ended_at.0.saturating_sub(started_at.0);
        self.trips_until_slow = if milliticks < FAST_TRIP_MILLITICKS {
            SLOW_TRIPS_FOR_SLOW_LINK
        } else {
            self.trips_until_slow.saturating_sub(1)
        };
    }

    /// Whether another round trip may start. `open` is the number of round trips in flight.
    pub fn admits(self, open: usize) -> bool {
        let is_slow_link = self.trips_until_slow == 0;
        open == 0 || (is_slow_link && open < MAX_OPEN_ROUND_TRIPS)
    }
}
