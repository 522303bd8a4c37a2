//! The policy that decides whether a read starts its own round trip while earlier ones are in flight.
//!
//! A read cannot share a round trip that began before it. If it waits for the end of that one, all waiting reads share the next,
//! and each takes up to two round trips. That saves messages on a fast link, and doubles the latency on a slow one.
//!
//! No safety rule depends on this choice.

use crate::types::Moment;

/// The round-trip time below which a link counts as fast. The unit is a thousandth of a tick, so this is 4 ms by default.
const FAST_ROUND_TRIP: u64 = 40;
/// A link counts as slow after this many consecutive slow round trips. A busy node causes occasional slow ones on any link.
const SLOW_ROUND_TRIPS: u8 = 4;
/// The maximum number of overlapping round trips. It bounds the messages to a peer that does not respond.
const MAX_OPEN_ROUND_TRIPS: usize = 32;

/// A replica's estimate of whether its link is slow.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Overlap {
    /// The slow round trips that remain until reads overlap.
    slow_trips_left: u8,
}

impl Overlap {
    /// Updates the estimate with a completed round trip.
    pub fn on_round_trip(&mut self, started_at: Moment, ended_at: Moment) {
        self.slow_trips_left = if ended_at.0.saturating_sub(started_at.0) < FAST_ROUND_TRIP {
            SLOW_ROUND_TRIPS
        } else {
            self.slow_trips_left.saturating_sub(1)
        };
    }

    /// Whether another round trip may start while `open` are in flight.
    pub fn admits(self, open: usize) -> bool {
        open == 0 || (self.slow_trips_left == 0 && open < MAX_OPEN_ROUND_TRIPS)
    }
}
