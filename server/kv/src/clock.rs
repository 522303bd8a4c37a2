//! Computes the *agreed time*: this machine's wall clock, unless a majority of the cluster's known clocks contradicts it. The node
//! uses this time to check the expiry of tokens and certificates. A background task supplies readings of the peers' clocks.
//!
//! A peer's clock reading is extrapolated with the monotonic clock, so the peers outvote a jump of the local wall clock at once.
//! The readings are global to the process, like the wall clock. A process without readings uses its local time.

use std::time::{Duration, Instant, SystemTime};

use parking_lot::RwLock;

/// Two clocks agree if they differ by at most this time.
const TOLERANCE: Duration = Duration::from_secs(1);

/// The latest readings of the peers' clocks.
static PEERS: RwLock<Vec<Reading>> = RwLock::new(Vec::new());

/// A reading of a peer's wall clock, taken at some instant between a request and its response.
#[derive(Debug, Clone, Copy)]
pub struct Reading {
    /// The time that the peer's clock showed, since 1970.
    pub shown: Duration,
    /// When this node sent its request.
    pub requested_at: Instant,
    /// When the response arrived.
    pub responded_at: Instant,
}

/// A reading of this machine's wall clock and monotonic clock.
#[derive(Clone, Copy)]
struct LocalClocks {
    wall: Duration,
    monotonic: Instant,
}

impl LocalClocks {
    fn read() -> Self {
        Self {
            wall: local(),
            monotonic: Instant::now(),
        }
    }

    /// Returns a peer's *vote*: the local time if the peer's clock agrees with it, and otherwise the peer's current time.
    ///
    /// The peer read its clock at an unknown instant between request and response, so its current time lies between `earliest` and
    /// `latest`. The clocks agree if the local time is within `TOLERANCE` of that interval. A peer that disagrees votes for `latest`.
    fn vote_of(self, peer: &Reading) -> Duration {
        let earliest = peer.shown + self.monotonic.duration_since(peer.responded_at);
        let latest = peer.shown + self.monotonic.duration_since(peer.requested_at);
        if earliest > self.wall + TOLERANCE || latest + TOLERANCE < self.wall {
            latest
        } else {
            self.wall
        }
    }

    /// Returns the local time, corrected by the votes of the peers:
    /// - If at least `quorum` peers are ahead, the result is the latest time that `quorum` of them have reached.
    /// - If at least `quorum` peers are behind, the result is the earliest time that `quorum` of them have not passed.
    /// - Otherwise the local time is unchanged.
    ///
    /// With a local time of 500 and a quorum of 2, the votes 800 and 900 give 800. The votes 100 and 200 give 200, and the votes 100
    /// and 900 give 500.
    fn corrected_by(self, peers: &[Reading], quorum: usize) -> Duration {
        if quorum > peers.len() || peers.iter().all(|peer| self.vote_of(peer) == self.wall) {
            return self.wall;
        }
        let mut votes: Vec<Duration> = peers.iter().map(|peer| self.vote_of(peer)).collect();
        votes.sort_unstable();
        let reached_by_quorum = votes[votes.len() - quorum];
        let not_passed_by_quorum = votes[quorum - 1];
        self.wall.max(reached_by_quorum).min(not_passed_by_quorum)
    }

    /// Returns the agreed time. The local clock counts as a voter, so a single peer never overrules it.
    fn agreed(self, peers: &[Reading]) -> Duration {
        // The quorum is a majority of all clocks, the local one included.
        self.corrected_by(peers, peers.len().div_ceil(2) + 1)
    }

    /// Returns the local time minus the time of a majority of the peers.
    fn offset_seconds(self, peers: &[Reading]) -> f64 {
        // The quorum is a majority of the peers alone.
        self.wall.as_secs_f64() - self.corrected_by(peers, peers.len() / 2 + 1).as_secs_f64()
    }
}

impl Reading {
    /// Whether the peer's clock agrees with this machine's now.
    pub fn agrees(&self) -> bool {
        let local_clocks = LocalClocks::read();
        local_clocks.vote_of(self) == local_clocks.wall
    }
}

/// Replaces the readings of the peers.
pub fn set_peers(readings: Vec<Reading>) {
    *PEERS.write() = readings;
}

/// Returns the time since 1970 by this machine's clock alone.
pub fn local() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Returns the agreed time since 1970.
pub fn agreed() -> Duration {
    LocalClocks::read().agreed(&PEERS.read())
}

/// Returns how far this machine's clock is ahead of most peers: negative if it is behind, and zero if they agree.
pub fn offset_seconds() -> f64 {
    LocalClocks::read().offset_seconds(&PEERS.read())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_majority_overrules_the_local_clock() {
        let (requested_at, seconds) = (Instant::now(), Duration::from_secs);
        // The requests were sent ten seconds ago, and the responses took two seconds.
        let reading = |now: &u64| Reading {
            shown: seconds(now - 10),
            requested_at,
            responded_at: requested_at + seconds(2),
        };
        let own = LocalClocks {
            wall: seconds(500),
            monotonic: requested_at + seconds(10),
        };
        // Each case has the peers' current times, the expected agreed time, and the expected offset, all in seconds.
        for (peers, agreed, offset) in [
            (&[][..], 500, 0.0),
            (&[900], 500, -400.0),
            (&[500, 900], 500, 0.0),
            (&[100, 900], 500, 0.0),
            (&[503, 503], 500, 0.0),
            (&[499, 499], 500, 0.0),
            (&[498, 498], 498, 2.0),
            (&[800, 900], 800, -300.0),
            (&[100, 200], 200, 300.0),
            (&[500, 900, 900], 500, -400.0),
            (&[500, 500, 900, 900], 500, 0.0),
            (&[100, 900, 900, 900], 900, -400.0),
        ] {
            let readings: Vec<_> = peers.iter().map(reading).collect();
            let found = (own.agreed(&readings), own.offset_seconds(&readings));
            assert_eq!(found, (seconds(agreed), offset), "{peers:?}");
        }
    }
}
