//! Detects peers that have sent nothing for an election timeout.
//!
//! A quiesced follower receives no ticks, so it relies on this module to detect a silent leader (`raft/extensions/quiescence.rs`).
//!
//! Silence is measured in ticks, and a pause of this process counts as one tick. A node that was paused itself therefore does not
//! suspect its peers.

use std::collections::BTreeMap;

use super::Shard;
use crate::traits::PULSE_PERIOD;
use crate::types::NodeId;

/// The minimum number of pings that a peer must miss, however short the election timeout is.
const LEAST_PULSES: u32 = 3;

/// The recent activity of each connected peer, and the peers that are silent.
#[derive(Debug, Default)]
pub(super) struct Silence {
    /// Each peer's frame counter, and the tick in which it last changed.
    heard: BTreeMap<NodeId, (u64, u64)>,
    pub silent: Vec<NodeId>,
}

impl<P, R> Shard<P, R> {
    /// Updates the silent peers from the frame counters of [`crate::traits::Transport::pulses`]. Call it once before each tick.
    #[doc(hidden)]
    pub fn on_pulses(&mut self, pulses: &BTreeMap<NodeId, u64>) {
        let turn = &mut self.turn;
        let least_ticks = (LEAST_PULSES * PULSE_PERIOD)
            .as_nanos()
            .div_ceil(turn.config.tick.as_nanos().max(1));
        let patience = least_ticks.max(turn.limits.election_ticks.into());
        let Silence { heard, silent } = &mut turn.silence;
        heard.retain(|node, (pulse, _)| pulses.get(node) == Some(pulse));
        silent.clear();
        for (&node, &pulse) in pulses {
            let (_, since) = heard.entry(node).or_insert((pulse, turn.ticks));
            if u128::from(turn.ticks - *since) >= patience {
                silent.push(node);
            }
        }
    }
}
