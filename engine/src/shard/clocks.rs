//! Which replicas count ticks: those with work, or with a peer that hears from them. All others rest, and cost nothing.
//!
//! A follower that hears its leader gets its ticks with its next input, or [`LAZY_TICKS`] at a time.

use std::collections::BTreeSet;

use rustc_hash::FxHashMap;

use super::Shard;
use super::replica::Replica;
use super::run_queue::Step;
use super::turn::Turn;
use crate::raft::effects::Input;
use crate::types::{GroupId, NodeId};

const LAZY_TICKS: u32 = 4;

/// See the module's documentation.
#[derive(Debug, Default)]
pub(super) struct Clocks {
    /// Groups that are told of each tick, and whether lazily.
    awake: FxHashMap<GroupId, bool>,
    /// Changes of `awake` in their order; `None` removes. Their cache misses overlap when they are made together.
    changes: Vec<(GroupId, Option<bool>)>,
    /// The timers of the others. A timer outlives a rest that ends early, and serves the next one.
    rests: BTreeSet<(u64, GroupId)>,
    /// Nodes that have connected, and the ticks in which their leaders wake.
    connected: Vec<(u64, NodeId)>,
}

/// What the shard's clocks know of one replica.
#[derive(Debug, Default)]
pub(super) struct Clock {
    /// The replica is among those that are told of each tick.
    is_awake: bool,
    /// The last tick that a lazy replica was told of.
    lazy_at: Option<u64>,
    /// The tick in which its rest is over; 0: it does not rest.
    rests_until: u64,
    /// The tick of its timer; 0: it has none.
    timer: u64,
    /// The replica has come from another shard, whose last tick may be a moment ago. It skips the next one: a
    /// follower's promise to a leader with a lease is counted in whole periods.
    skips_tick: bool,
}

impl Clock {
    /// Of a replica that comes from another shard.
    pub(super) fn adopted() -> Self {
        Self {
            skips_tick: true,
            ..Self::default()
        }
    }
}

impl Clocks {
    /// Those that are visited for this tick. With nobody else anybody waits for anything.
    pub(super) fn due(&mut self, tick: u64) -> Vec<GroupId> {
        for (group, is_lazy) in std::mem::take(&mut self.changes) {
            match is_lazy {
                Some(is_lazy) => self.awake.insert(group, is_lazy),
                None => self.awake.remove(&group),
            };
        }
        let visits_all = tick.is_multiple_of(LAZY_TICKS.into());
        let due = self
            .awake
            .iter()
            .filter(|(_, is_lazy)| visits_all || !**is_lazy);
        let mut awake: Vec<GroupId> = due.map(|(group, _)| *group).collect();
        awake.sort_unstable();
        awake
    }

    /// The group is here from now on, and awake.
    pub(super) fn adopt(&mut self, group: GroupId) {
        self.changes.push((group, Some(false)));
    }

    /// The group, which is awake, is not here any more.
    pub(super) fn forget(&mut self, group: GroupId) {
        self.changes.push((group, None));
    }

    /// Whose rest may end with this tick.
    fn take_rested(&mut self, tick: u64) -> BTreeSet<(u64, GroupId)> {
        let later = self.rests.split_off(&(tick + 1, GroupId(0)));
        std::mem::replace(&mut self.rests, later)
    }
}

impl<P, R> Replica<P, R> {
    /// Whether somebody waits here for something that takes time, or may never come.
    fn is_awaited(&self) -> bool {
        !(self.proposals.is_empty()
            && self.questions.is_empty()
            && self.unserved.is_empty()
            && self.arrived.is_empty())
            || self.is_changing(|it| it.is_awaited() || it.failures.wait_ticks > 0)
    }

    /// The core learns how much time has passed up to this tick, before anything else happens to it.
    pub(super) fn catch_up(&mut self, tick: u64) {
        if let Some(told) = &mut self.clock.lazy_at {
            for _ in std::mem::replace(told, tick)..tick {
                self.raft.step(Input::Tick);
            }
        } else if self.clock.rests_until > 0 {
            let left = self.clock.rests_until.saturating_sub(tick);
            (self.raft).go_on_resting(u32::try_from(left).unwrap_or(u32::MAX));
        }
    }

    /// It is told of ticks again, from this one on.
    fn wake(&mut self, turn: &mut Turn<P, R>, is_lazy: bool) {
        self.catch_up(turn.ticks);
        self.clock.rests_until = 0;
        self.clock.is_awake = true;
        self.clock.lazy_at = is_lazy.then_some(turn.ticks);
        turn.clocks.changes.push((self.group, Some(is_lazy)));
    }

    /// The replica was asked what it wants: from now on it is told of ticks, or not.
    pub(super) fn set_clock(&mut self, turn: &mut Turn<P, R>) {
        let rest = self.raft.rest();
        let is_busy = self.is_awaited() || self.snapshots.is_paused(turn.ticks);
        if rest == 0 || is_busy {
            let is_lazy = !is_busy
                && !self.clock.skips_tick
                && self.changing.is_none()
                && self.raft.only_counts(LAZY_TICKS);
            if !self.clock.is_awake || is_lazy != self.clock.lazy_at.is_some() {
                self.wake(turn, is_lazy);
            }
        } else if self.clock.rests_until == 0 {
            turn.clocks.forget(self.group);
            (self.clock.is_awake, self.clock.lazy_at) = (false, None);
            self.clock.rests_until = turn.ticks + u64::from(rest);
            self.set_timer(turn);
            self.proposals.shrink_to_fit();
            self.questions.shrink_to_fit();
            self.unserved.shrink_to_fit();
            self.raft.shrink_queues();
        }
    }

    /// The replica's timer goes off at the end of its rest, or earlier.
    fn set_timer(&mut self, turn: &mut Turn<P, R>) {
        let Clock {
            rests_until, timer, ..
        } = self.clock;
        if timer == 0 || timer > rests_until {
            turn.clocks.rests.remove(&(timer, self.group));
            turn.clocks.rests.insert((rests_until, self.group));
            self.clock.timer = rests_until;
        }
    }

    fn on_timer(&mut self, turn: &mut Turn<P, R>) {
        self.clock.timer = 0;
        if self.clock.rests_until > turn.ticks {
            self.set_timer(turn);
        } else if !self.clock.is_awake {
            self.wake(turn, false);
        }
    }

    pub(super) fn on_tick(&mut self, turn: &mut Turn<P, R>) {
        if std::mem::take(&mut self.clock.skips_tick) {
            return;
        }
        self.raft.set_time(turn.now);
        if self.clock.lazy_at.is_some() {
            self.catch_up(turn.ticks);
        } else {
            self.raft.step(Input::Tick);
        }
        self.raft.heed_silence(&turn.silence.silent, &Input::Tick);
        #[cfg(feature = "scenarios")]
        turn.observe(|observer| observer.after_input(&mut self.raft));
        self.check_invariants(turn);
        self.maybe_refill_again(turn);
        if let Some(held) = &mut self.held {
            held.ticks += 1;
        }
        if self.has_old_question(turn.ticks) {
            self.ask_again();
        }
        self.touch(turn);
    }
}

impl<P, R> Shard<P, R> {
    /// A node has connected. The news waits for a whole tick, because the end of its last connection may be in the mailbox.
    #[doc(hidden)]
    pub fn on_peer_up(&mut self, node: NodeId) {
        self.turn.clocks.connected.push((self.turn.ticks + 2, node));
    }

    fn wake_for_connected(&mut self) {
        let Self { groups, turn, .. } = self;
        let due = turn
            .clocks
            .connected
            .extract_if(.., |(tick, _)| *tick <= turn.ticks);
        for (_, node) in due.collect::<Vec<_>>() {
            for (_, replica) in groups
                .iter_mut()
                .filter(|(_, replica)| replica.raft.misses(node))
            {
                replica.catch_up(turn.ticks);
                replica.raft.on_peer_up(node);
                replica.touch(turn);
            }
        }
    }

    pub(super) fn on_tick(&mut self) {
        self.wake_for_connected();
        let Self { groups, turn, .. } = self;
        turn.ticks += 1;
        for (until, group) in turn.clocks.take_rested(turn.ticks) {
            let replica = groups.get_mut(&group);
            if let Some(replica) = replica.filter(|replica| replica.clock.timer == until) {
                replica.on_timer(turn);
            }
        }
        for group in turn.clocks.due(turn.ticks) {
            self.queue.push(group, Step::Tick);
        }
        self.queue.shrink();
        (self.spare_batch, turn.spare_effects) = Default::default();
        // A walk over the set takes as long as its capacity is.
        let awake = &mut turn.clocks.awake;
        awake.shrink_to(4 * awake.len());
        self.ask_for_leads();
        self.offer_leads();
        self.maybe_sweep();
        let turn = &self.turn;
        let is_due = turn
            .ticks
            .is_multiple_of(u64::from(turn.config.forward_ticks.max(1)));
        if is_due {
            self.run_steps(); // answers may wait there
            self.expire_requests();
        }
    }
}
