//! Keeps a node that repeatedly stalls from taking its leaderships back.
//!
//! A leader is **deposed** if another node is elected without a leadership transfer. Each such election is an outage for the group's
//! clients. A node that asks for its leaderships again after a fixed delay would repeat that outage at each stall:
//!
//! 1. The node stalls, and its groups elect other leaders.
//! 2. It resumes, and gets its leaderships back after `lead_again_ticks`.
//! 3. It stalls again.
//!
//! A deposed node is therefore on **probation**: it requests no leadership, and accepts no offer. The probation ends when the node has
//! stayed **well** (not deposed, paused or cut off from all peers) for `lead_again_ticks`. That time doubles with each **relapse**, which
//! is a deposition after the end of a probation.
//!
//! The node can still win an ordinary election, so a wrong probation only leaves the leaders unevenly spread.

use crate::types::Moment;

/// The maximum number of times that the length of a probation doubles. A node that stays well for the length of the longest probation is
/// *forgiven*: its next probation has the initial length again.
const MAX_DOUBLINGS: u32 = 8;

/// What the node observes about itself in one tick.
#[derive(Debug, Clone, Copy)]
pub(super) struct Observation {
    pub now: Moment,
    /// Whether any peer's node has sent something within an election timeout.
    pub hears_peers: bool,
}

/// The probation of a node. All its shards share one.
#[derive(Debug, Default)]
pub(super) struct Probation {
    /// The number of probations since the node was last forgiven.
    count: u32,
    /// The ticks since the last deposition, pause or isolation.
    well_ticks: u64,
    previous_tick: Option<Moment>,
}

impl Probation {
    /// Whether the node is on probation. `first_ticks` is the length of a first probation.
    pub(super) fn is_active(&self, first_ticks: u32) -> bool {
        self.well_ticks < self.length_ticks(first_ticks)
    }

    /// Returns the length of the latest probation, or 0 if there was none.
    fn length_ticks(&self, first_ticks: u32) -> u64 {
        let relapses = self.count.checked_sub(1);
        relapses.map_or(0, |relapses| {
            u64::from(first_ticks) << relapses.min(MAX_DOUBLINGS)
        })
    }

    /// Records that another node has replaced this one as the leader of a group. One stall can depose the node in thousands of groups,
    /// so a deposition during a probation only restarts that probation. Returns the length of a probation that has begun.
    pub(super) fn on_deposed(&mut self, first_ticks: u32) -> Option<u64> {
        let is_new = !self.is_active(first_ticks);
        self.count += u32::from(is_new);
        self.well_ticks = 0;
        (is_new && self.is_active(first_ticks)).then(|| self.length_ticks(first_ticks))
    }

    /// Advances the probation by one tick. Two events restart it, even if the node has led no group:
    /// - An *isolation*: the node hears no peer.
    /// - A *pause*: more than an election timeout has passed on the clock since the previous tick.
    pub(super) fn on_tick(&mut self, observed: Observation, first_ticks: u32, election_ticks: u32) {
        let previous_tick = self.previous_tick.replace(observed.now);
        let was_paused = previous_tick.is_some_and(|it| observed.now > it.after(election_ticks));
        // Outside a probation, a pause or an isolation is not penalised, because the node may be healthy. For example, it hears no peer
        // while the only other node restarts.
        if (was_paused || !observed.hears_peers) && self.is_active(first_ticks) {
            self.well_ticks = 0;
        }
        self.well_ticks += u64::from(observed.hears_peers);
        if self.well_ticks >= u64::from(first_ticks) << MAX_DOUBLINGS {
            self.count = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST_TICKS: u32 = 100;

    #[derive(Default)]
    struct Node {
        probation: Probation,
        now: Moment,
    }

    impl Node {
        fn pass(&mut self, ticks: u32, hears_peers: bool) {
            for _ in 0..ticks {
                self.now = self.now.after(1);
                let now = self.now;
                self.probation
                    .on_tick(Observation { now, hears_peers }, FIRST_TICKS, 10);
            }
        }

        /// Stays well until the probation ends, and returns the ticks.
        fn wait(&mut self) -> u32 {
            let mut ticks = 0;
            while self.probation.is_active(FIRST_TICKS) {
                self.pass(1, true);
                ticks += 1;
            }
            ticks
        }

        fn depose_in_many_groups(&mut self) {
            let begun = (0..1000).filter_map(|_| self.probation.on_deposed(FIRST_TICKS));
            assert!(begun.count() <= 1, "one stall is one probation");
        }
    }

    #[test]
    fn each_relapse_doubles_the_probation_until_the_node_is_forgiven() {
        let mut node = Node::default();
        assert_eq!(node.wait(), 0);
        for ticks in [100, 200, 400] {
            node.depose_in_many_groups();
            assert_eq!(node.wait(), ticks);
        }
        node.pass(FIRST_TICKS << MAX_DOUBLINGS, true);
        node.depose_in_many_groups();
        assert_eq!(node.wait(), 100);
    }

    #[test]
    fn a_pause_or_an_isolation_restarts_the_probation() {
        let mut node = Node::default();
        node.depose_in_many_groups();
        node.pass(90, true);
        node.now = node.now.after(30);
        assert_eq!(node.wait(), 100);
        node.depose_in_many_groups();
        node.pass(150, true);
        node.pass(300, false); // longer than the probation
        assert_eq!(node.wait(), 200);
    }
}
