//! When a node asks for the groups that it is to lead, and when it offers some: [`crate::raft::extensions::placement`].

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;

use super::Shard;
use super::replica::Replica;
use super::spread::{Spread, Stake};
use super::turn::Turn;
use crate::raft::effects::Input;
use crate::raft::message::{Envelope, Message};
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

    /// Counts this replica for the node's [`Spread`], after a change of its leader or members.
    pub(super) fn note_stake(&self, turn: &Turn<P, R>) {
        let (node, configuration) = (self.raft.node(), self.raft.configuration());
        let voters = configuration
            .voters
            .difference(&configuration.witnesses)
            .count();
        let stake = (voters > 1 && configuration.may_lead(node)).then(|| Stake {
            voters: u8::try_from(voters).unwrap_or(u8::MAX),
            is_preferred: self.raft.is_preferred(node),
            leads: self.raft.leader() == Some(node),
            has_handed_over: self.raft.has_handed_over(),
        });
        let mut spread = turn.spread.lock();
        spread.set(self.group, stake);
        spread.release_unless(self.group, |former| configuration.may_lead(former));
    }

    /// Shows the node's [`Spread`] a message that moves a leadership, and accepts an offer for which there is room.
    pub(super) fn note_transfer(&mut self, turn: &Turn<P, R>, envelope: &Envelope) {
        let is_transfer = matches!(envelope.message, Message::TimeoutNow);
        if !is_transfer && !matches!(envelope.message, Message::WantLeadership) {
            return;
        }
        let mut spread = turn.spread.lock();
        if is_transfer {
            spread.on_transfer(self.group, envelope.from);
        } else if self.raft.leader() != Some(envelope.from) {
            spread.release(envelope.from);
        } else if self.takes_offers(turn) && spread.claim_offered(self.group) {
            self.raft.request_leadership();
        }
    }

    /// A node that has just started waits as long as for its preferred groups.
    fn takes_offers(&self, turn: &Turn<P, R>) -> bool {
        let is_settled = (1..=turn.ticks).contains(&turn.config.lead_again_ticks.into());
        is_settled && turn.limits.election_priority == 0 && self.can_lead(turn)
    }

    fn can_lead(&self, turn: &Turn<P, R>) -> bool {
        let is_well = !turn.wanted.gives_way && turn.room_of(self.group) == Room::Free;
        is_well && self.failure().is_none() && !self.awaits_state()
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
    /// Lets the empty shards of one node count their leaderships together.
    #[doc(hidden)]
    pub fn form_node(shards: &mut [Self]) {
        let spread = Arc::<Mutex<Spread>>::default();
        for shard in shards {
            shard.turn.spread = Arc::clone(&spread);
        }
    }

    /// Makes this shard's offers. The first shard begins a round in each election timeout.
    pub(super) fn offer_leads(&mut self) {
        let turn = &self.turn;
        let mut spread = turn.spread.lock();
        let is_due = turn.ticks.is_multiple_of(turn.limits.election_ticks.into());
        if self.id == 0 && is_due && turn.config.lead_again_ticks > 0 {
            spread.begin_round();
        }
        let offers = spread.take_offers(|group| self.groups.contains_key(&group));
        drop(spread);
        for group in offers {
            self.with(group, |replica, turn| {
                replica.catch_up(turn.ticks);
                replica.raft.offer_leadership();
                replica.touch(turn);
            });
        }
    }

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
            let is_able = replica.raft.misses_leadership() && replica.can_lead(turn);
            if is_able && !turn.spread.lock().claim_preferred(group) {
                replica.want_lead(turn, tries);
                continue;
            }
            // The count outlives a time without a leader. Else: 1. this node reaches the leader, but no quorum; 2. it is
            // told to campaign, and loses; 3. it asks the next leader as soon as it asked the first, without end.
            replica.want_lead(turn, tries + u32::from(replica.raft.leader().is_some()));
            if is_able {
                replica.step(turn, Input::WantLeadership);
            }
        }
    }

    /// What this node has given away it may have again.
    pub(super) fn on_lead_again(&mut self) {
        let Self { groups, turn, .. } = self;
        turn.wanted = Wanted::default();
        for (_, replica) in groups.iter_mut() {
            if replica.raft.has_handed_over() && !replica.raft.is_preferred(turn.config.node) {
                replica.raft.request_leadership(); // the leader may offer the group again
                replica.touch(turn);
            }
            replica.raft.forget_hand_over();
            replica.note_stake(turn);
            replica.want_lead(turn, 0);
        }
    }
}
