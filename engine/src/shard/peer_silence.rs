//! Detects peers that have sent nothing for an election timeout.
//!
//! An idle group sends no heartbeats, and its followers suspend their election timers (`raft/extensions/quiescence.rs`). Such a
//! follower relies on this module to detect a dead leader. Connected nodes send each other a frame at least every [`PULSE_PERIOD`],
//! if only a ping. The transport counts its reads from each peer, and calls these counts "pulses". A live peer's count keeps rising,
//! even while one long frame arrives.
//!
//! Silence is measured in ticks of the Raft timer. However long this process is paused, the pause counts as one tick. A node
//! therefore does not mistake its own pause for the silence of its peers.

use std::collections::BTreeMap;

use super::Shard;
use crate::traits::PULSE_PERIOD;
use crate::types::NodeId;

/// A peer counts as silent only when it has missed this many pings, however short the election timeout is.
const MIN_MISSED_PINGS: u32 = 3;

/// The last change of a peer's count of reads.
#[derive(Debug)]
struct Activity {
    reads: u64,
    tick: u64,
}

/// The recent activity of each connected peer, and the peers that are silent.
#[derive(Debug, Default)]
pub(super) struct SilenceDetector {
    last_activity: BTreeMap<NodeId, Activity>,
    pub silent: Vec<NodeId>,
    /// Whether the transport has ever reported a peer. A custom transport reports none.
    has_pulses: bool,
}

impl SilenceDetector {
    /// Whether the transport reports a connection with this peer, and the peer is not silent.
    pub(super) fn hears(&self, node: NodeId) -> bool {
        self.last_activity.contains_key(&node) && !self.silent.contains(&node)
    }

    /// Whether any connected peer is not silent. Always true if the transport reports no pulses.
    pub(super) fn hears_peers(&self) -> bool {
        self.silent.len() < self.last_activity.len() || !self.has_pulses
    }
}

impl<P, R> Shard<P, R> {
    /// Updates the silent peers from each peer's count of reads ([`crate::traits::Transport::pulses`]). Call it once
    /// before each tick.
    pub fn on_pulses(&mut self, pulses: &BTreeMap<NodeId, u64>) {
        // `turn` holds the state that all replicas of this shard (event loop) share.
        let turn = &mut self.turn;
        let min_ticks = (MIN_MISSED_PINGS * PULSE_PERIOD)
            .as_nanos()
            .div_ceil(turn.config.tick.as_nanos().max(1));
        let timeout_ticks = min_ticks.max(turn.limits.election_ticks.into());
        let SilenceDetector {
            last_activity,
            silent,
            has_pulses,
        } = &mut turn.silence;
        *has_pulses |= !pulses.is_empty();
        // A peer whose count has changed is dropped here, and inserted again below with the current tick.
        last_activity.retain(|node, activity| pulses.get(node) == Some(&activity.reads));
        silent.clear();
        for (&node, &reads) in pulses {
            let activity = last_activity.entry(node).or_insert(Activity {
                reads,
                tick: turn.ticks,
            });
            if u128::from(turn.ticks - activity.tick) >= timeout_ticks {
                silent.push(node);
            }
        }
    }
}
