//! Which peers have sent nothing for an election timeout. Quiesced followers go by this count (`raft/extensions/quiescence.rs`).
//!
//! It counts ticks, and a pause of this process is one tick. A node that was paused itself therefore suspects nobody.

use std::collections::BTreeMap;

use super::Shard;
use crate::traits::PULSE_PERIOD;
use crate::types::NodeId;

/// A peer must miss so many pulses, however short the election timeout is.
const LEAST_PULSES: u32 = 3;

/// See the module's documentation.
#[derive(Debug, Default)]
pub(super) struct Silence {
    /// Each peer's pulse, and the tick in which it last changed.
    heard: BTreeMap<NodeId, (u64, u64)>,
    pub silent: Vec<NodeId>,
}

impl<P, R> Shard<P, R> {
    /// Takes [`crate::traits::Transport::pulses`], once before each tick.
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
