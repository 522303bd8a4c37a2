//! A node that stalls again and again must not get its leaderships back each time.

use std::collections::BTreeSet;

use multiraft_engine::raft::RoleName;
use multiraft_engine::types::GroupId;
use rand::RngExt;

use super::World;
use crate::sim::faults::Fault;

const STALLS: usize = 8;
/// The length of a stall. The connections end within it, and the other nodes elect new leaders.
const STALL_TICKS: u64 = 80;
/// The node stays well for this multiple of its first probation. The third probation is therefore the first that outlasts that time.
const WELL_FACTOR: u64 = 3;
/// The node leads again after its first two probations. An ordinary election may add one more time.
const MAX_RETURNS: usize = 3;

impl World {
    /// Lets one node of a settled cluster pause or lose its links at regular intervals.
    pub(super) fn flap(&mut self) {
        let at = self.any_node();
        let (id, first_ticks) = (self.nodes[at].id, self.nodes[at].config.lead_again_ticks);
        let fault = [Fault::Pause, Fault::Partition][self.rng.random_range(0..2)];
        let mut returns = 0;
        for _ in 0..STALLS {
            self.fault(fault, Some(id), || "again and again".to_owned());
            let peers: Vec<_> = self.nodes.iter().map(|node| node.id).collect();
            for peer in peers.into_iter().filter(|peer| *peer != id) {
                self.end_connection(id, peer);
                if fault == Fault::Partition {
                    self.network.cut.extend([(id, peer), (peer, id)]);
                }
            }
            if fault == Fault::Pause {
                self.nodes[at].paused_until = self.tick + STALL_TICKS;
            }
            self.pass(STALL_TICKS);
            self.network.cut.clear();
            let led_elsewhere = self.led_groups(|leader| leader != at);
            self.pass(WELL_FACTOR * u64::from(first_ticks));
            let led_here = self.led_groups(|leader| leader == at);
            let still_elsewhere = self.led_groups(|leader| leader != at);
            returns += usize::from(!(&led_elsewhere - &still_elsewhere).is_disjoint(&led_here));
        }
        assert!(
            returns <= MAX_RETURNS,
            "a flapping node: n{id} has got its leaderships back after {returns} of {STALLS} stalls"
        );
        self.agree_anew();
    }

    fn pass(&mut self, ticks: u64) {
        for _ in 0..ticks {
            self.advance();
        }
    }

    /// Returns the groups that have a leader on a node whose place passes `is_wanted`.
    fn led_groups(&mut self, is_wanted: impl Fn(usize) -> bool) -> BTreeSet<GroupId> {
        let replicas = self.statuses().into_iter().flatten();
        let leaders =
            replicas.filter(|(at, status)| status.role == RoleName::Leader && is_wanted(*at));
        leaders.map(|(_, status)| status.group).collect()
    }

    /// Ends the probations that earlier faults have caused. They can last much longer than a run.
    pub(super) fn forget_probations(&mut self) {
        let processes = self.nodes.iter_mut().flat_map(|node| &mut node.process);
        for shard in processes.flat_map(|process| &mut process.shards) {
            shard.forget_probations();
        }
    }
}
