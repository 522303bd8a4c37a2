//! When a node asks for the groups that it is to lead: [`crate::raft::preferred`].

use std::collections::BTreeSet;

use super::Shard;
use super::replica::Replica;
use super::turn::Turn;
use crate::raft::effects::Input;
use crate::traits::Room;
use crate::types::GroupId;

/// So many groups ask in one tick: each has no leader for a moment.
const ASKED_A_TICK: usize = 32;
/// Who asks in vain waits twice as long each time, up to so often: a leader may have reasons.
const MOST_DOUBLINGS: u32 = 8;

/// Groups that somebody else leads: when they ask, and how often they have.
#[derive(Debug, Default)]
pub(super) struct Wanted {
    due: BTreeSet<(u64, GroupId, u32)>,
    /// The node is drained or unwell, and asks for none.
    pub gives_way: bool,
}

impl<P, R> Replica<P, R> {
    /// The group has a leader: if it is the wrong one, this replica asks for its place after some time. Once it
    /// leads, its earlier attempts are forgotten.
    pub(super) fn maybe_want_lead(&mut self, turn: &mut Turn<P, R>) {
        if self.asks_at == 0 || !self.raft.misses_leadership() {
            self.want_lead(turn, 0);
        }
    }

    /// It has asked so often in vain.
    fn want_lead(&mut self, turn: &mut Turn<P, R>, tries: u32) {
        let delay = u64::from(turn.config.lead_again_ticks) << tries.min(MOST_DOUBLINGS);
        self.asks_at = 0;
        if delay > 0 && self.raft.misses_leadership() {
            self.asks_at = turn.ticks + delay;
            turn.wanted.due.insert((self.asks_at, self.group, tries));
        }
    }
}

impl<P, R> Shard<P, R> {
    /// Those whose time has come ask for their groups.
    pub(super) fn ask_for_leads(&mut self) {
        let Self { groups, turn, .. } = self;
        if turn.wanted.gives_way {
            return;
        }
        for _ in 0..ASKED_A_TICK {
            let due = turn.wanted.due.first().filter(|due| due.0 <= turn.ticks);
            let Some(&(at, group, tries)) = due else {
                return;
            };
            turn.wanted.due.pop_first();
            let replica = groups.get_mut(&group);
            let Some(replica) = replica.filter(|replica| replica.asks_at == at) else {
                continue; // it has gone, or asks at another time
            };
            // The count outlives a time without a leader. Else: 1. this node reaches the leader, but no quorum; 2. it is
            // told to campaign, and loses; 3. it asks the next leader as soon as it asked the first, without end.
            replica.want_lead(turn, tries + u32::from(replica.raft.leader().is_some()));
            let can_lead = replica.failure().is_none() && !replica.awaits_state();
            if replica.asks_at > 0 && can_lead && turn.room == Room::Free {
                replica.step(turn, Input::WantLeadership);
            }
        }
    }

    /// What this node has given away it may have again.
    pub(super) fn on_lead_again(&mut self) {
        let Self { groups, turn, .. } = self;
        turn.wanted = Wanted::default();
        for (_, replica) in groups.iter_mut() {
            replica.raft.forget_hand_over();
            replica.want_lead(turn, 0);
        }
    }
}
