//! Detects peers that have sent nothing for an election timeout.
//!
//! The follower of an idle group receives no ticks and no heartbeats (`raft/extensions/quiescence.rs`). It relies on this module to
//! detect a dead leader. Connected nodes ping each other periodically, so the number of frames received from a live peer keeps
//! rising. The transport calls these numbers "pulses".
//!
//! Silence is measured in ticks, and a pause of this process counts as one tick. A node therefore does not mistake its own pause
//! for the silence of its peers.

use std::collections::BTreeMap;

use super::Shard;
use crate::traits::PULSE_PERIOD;
use crate::types::NodeId;

/// The minimum number of pings that a peer must miss, however short the election timeout is.
const MIN_MISSED_PINGS: u32 = 3;

/// The last change of a peer's count of received frames.
#[derive(Debug)]
struct Activity {
    frames: u64,
    tick: u64,
}

/// The recent activity of each connected peer, and the peers that are silent.
#[derive(Debug, Default)]
pub(super) struct SilenceDetector {
    last_activity: BTreeMap<NodeId, Activity>,
    pub silent: Vec<NodeId>,
}

impl<P, R> Shard<P, R> {
    /// Updates the silent peers from each peer's count of received frames ([`crate::traits::Transport::pulses`]). Call it once
    /// before each tick.
    #[doc(hidden)]
    pub fn on_pulses(&mut self, pulses: &BTreeMap<NodeId, u64>) {
        let turn = &mut self.turn;
        let min_ticks = (MIN_MISSED_PINGS * PULSE_PERIOD)
            .as_nanos()
            .div_ceil(turn.config.tick.as_nanos().max(1));
        let timeout_ticks = min_ticks.max(turn.limits.election_ticks.into());
        let SilenceDetector {
            last_activity,
            silent,
        } = &mut turn.silence;
        // A peer whose count has changed is dropped here, and inserted again below with the current tick.
        last_activity.retain(|node, activity| pulses.get(node) == Some(&activity.frames));
        silent.clear();
        for (&node, &frames) in pulses {
            let activity = last_activity.entry(node).or_insert(Activity {
                frames,
                tick: turn.ticks,
            });
            if u128::from(turn.ticks - activity.tick) >= timeout_ticks {
                silent.push(node);
            }
        }
    }
}
