//! The agreed time: this machine's wall clock, unless a majority of the known clocks contradicts it.
//!
//! The peers' clocks are carried forward on the monotonic clock, so they outvote a step of the wall clock at once.
//! They belong to the process, as the wall clock does. A process that knows no peer has its own time.

use std::time::{Duration, Instant, SystemTime};

use parking_lot::RwLock;

/// Clocks agree if they differ by at most this.
const TOLERANCE: Duration = Duration::from_secs(1);

static PEERS: RwLock<Vec<Reading>> = RwLock::new(Vec::new());

/// What a peer's clock has shown at some instant between a request and its response.
#[derive(Debug, Clone, Copy)]
pub struct Reading {
    /// The time since 1970.
    pub shown: Duration,
    pub asked: Instant,
    pub answered: Instant,
}

/// This machine's two clocks.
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

    /// The time of a peer, or the own one if the two may agree. It is never earlier than the peer's clock.
    fn vote_of(self, peer: &Reading) -> Duration {
        let [earliest, latest] =
            [peer.answered, peer.asked].map(|at| peer.shown + self.monotonic.duration_since(at));
        if earliest > self.wall + TOLERANCE || latest + TOLERANCE < self.wall {
            latest
        } else {
            self.wall
        }
    }

    /// The time nearest to the own one that has fewer than `quorum` peers on either side.
    fn outvoted_by(self, peers: &[Reading], quorum: usize) -> Duration {
        if quorum > peers.len() || peers.iter().all(|it| self.vote_of(it) == self.wall) {
            return self.wall;
        }
        let mut votes: Vec<Duration> = peers.iter().map(|it| self.vote_of(it)).collect();
        votes.sort_unstable();
        self.wall
            .max(votes[votes.len() - quorum])
            .min(votes[quorum - 1])
    }

    /// The own clock has a vote too, so one peer never decides.
    fn agreed(self, peers: &[Reading]) -> Duration {
        self.outvoted_by(peers, peers.len().div_ceil(2) + 1)
    }

    fn offset_seconds(self, peers: &[Reading]) -> f64 {
        self.wall.as_secs_f64() - self.outvoted_by(peers, peers.len() / 2 + 1).as_secs_f64()
    }
}

impl Reading {
    /// Whether the peer's clock agrees with this machine's now.
    pub fn agrees(&self) -> bool {
        let own = LocalClocks::read();
        own.vote_of(self) == own.wall
    }
}

/// Replaces the readings of the peers.
pub fn set_peers(readings: Vec<Reading>) {
    *PEERS.write() = readings;
}

/// The time since 1970, by this machine alone.
pub fn local() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// The agreed time since 1970.
pub fn agreed() -> Duration {
    LocalClocks::read().agreed(&PEERS.read())
}

/// How far this machine's clock is ahead of most peers. It is negative if the clock is behind, and zero if they agree.
pub fn offset_seconds() -> f64 {
    LocalClocks::read().offset_seconds(&PEERS.read())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_majority_overrules_the_own_clock() {
        let (asked, seconds) = (Instant::now(), Duration::from_secs);
        // The peers were asked ten seconds ago, and took two for their responses.
        let reading = |now: &u64| Reading {
            shown: seconds(now - 10),
            asked,
            answered: asked + seconds(2),
        };
        let own = LocalClocks {
            wall: seconds(500),
            monotonic: asked + seconds(10),
        };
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
