//! Decides which replicas receive ticks, so that idle groups cost no CPU time.
//!
//! A **shard** is an event loop that runs the replicas of many groups. The parameter `turn` holds the data that these replicas share,
//! and `turn.ticks` is the number of the current tick. A replica's Raft implementation, its **core**, measures time in ticks.
//!
//! Each replica is in one of three modes:
//!
//! - An **awake** replica has work, or heartbeats to send. It receives every tick.
//! - A **lazy** replica is a follower that only waits for its leader's next message. It skips ticks, and then receives them together:
//!   before its next input, or every [`LAZY_TICKS`] ticks.
//! - A **quiesced** replica belongs to an idle group (`raft/extensions/quiescence.rs`), and receives no ticks until a timer
//!   or an input wakes it.

use std::collections::BTreeSet;

use rustc_hash::FxHashMap;

use super::replica::Replica;
use super::run_queue::Step;
use super::turn::Turn;
use super::{BatchInFlight, Shard};
use crate::raft::effects::Input;
use crate::types::{GroupId, NodeId};

/// The maximum number of ticks that a lazy replica receives at once.
const LAZY_TICKS: u32 = 4;

/// How a replica that is not quiesced receives its ticks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TickMode {
    Awake,
    Lazy,
}

/// The tick schedule of all replicas of a shard.
#[derive(Debug, Default)]
pub(super) struct TickScheduler {
    /// The groups that receive ticks.
    ticking: FxHashMap<GroupId, TickMode>,
    /// Pending updates of `ticking`, in order. `None` removes the group. The updates are applied together, which causes fewer CPU
    /// cache misses.
    mode_changes: Vec<(GroupId, Option<TickMode>)>,
    /// The timers of quiesced replicas, as `(due tick, group)`. A timer is not cancelled when its replica wakes early, so that it
    /// can be reused when the replica quiesces again.
    timers: BTreeSet<(u64, GroupId)>,
    /// The peers that have just connected, as `(due tick, peer)`. The shard's leaders are notified of each peer in its due tick.
    connected_peers: Vec<(u64, NodeId)>,
}

/// The tick schedule of one replica.
#[derive(Debug, Default)]
pub(super) struct TickState {
    /// Whether the replica is awake or lazy. False for a quiesced replica, and for one whose mode has not been chosen yet.
    is_ticking: bool,
    /// The last tick that the core of a lazy replica has received. `None` if the replica is not lazy.
    lazy_caught_up_to: Option<u64>,
    /// The tick in which quiescence ends, or 0 if the replica is not quiesced.
    quiesced_until: u64,
    /// The tick in which the replica's timer fires, or 0 if it has none.
    timer_tick: u64,
    /// Whether to discard the next tick. A replica that has moved here may have had a tick on its former shard a moment ago. With two
    /// ticks in one period, a follower would count too fast, and could vote while its leader still relies on a read lease.
    discards_next_tick: bool,
}

impl TickState {
    /// Returns the tick state of a replica that arrives from another shard.
    pub(super) fn after_move() -> Self {
        Self {
            discards_next_tick: true,
            ..Self::default()
        }
    }
}

impl TickScheduler {
    /// Returns the groups that receive this tick, sorted. A group with a pending request is awake, so it is always included.
    pub(super) fn groups_to_tick(&mut self, tick: u64) -> Vec<GroupId> {
        for (group, mode) in std::mem::take(&mut self.mode_changes) {
            match mode {
                Some(mode) => self.ticking.insert(group, mode),
                None => self.ticking.remove(&group),
            };
        }
        let includes_lazy = tick.is_multiple_of(LAZY_TICKS.into());
        let selected = self
            .ticking
            .iter()
            .filter(|(_, mode)| includes_lazy || **mode == TickMode::Awake);
        let mut groups: Vec<GroupId> = selected.map(|(group, _)| *group).collect();
        groups.sort_unstable();
        groups
    }

    /// Adds a group that has moved to this shard, as awake.
    pub(super) fn add_moved(&mut self, group: GroupId) {
        self.mode_changes.push((group, Some(TickMode::Awake)));
    }

    /// Stops the ticks of a group that has quiesced or is no longer on this shard.
    pub(super) fn remove(&mut self, group: GroupId) {
        self.mode_changes.push((group, None));
    }

    /// Takes the timers that are due by `tick`.
    fn take_due_timers(&mut self, tick: u64) -> BTreeSet<(u64, GroupId)> {
        let lowest_later_key = (tick + 1, GroupId(0));
        let later = self.timers.split_off(&lowest_later_key);
        std::mem::replace(&mut self.timers, later)
    }
}

impl<P, R> Replica<P, R> {
    /// Whether any of these is pending: a proposal, a read, a caller's request to change the membership, or a delayed attempt to
    /// repair the state machine's data. Their timeouts and delays need ticks.
    fn has_pending_request_or_retry(&self) -> bool {
        let has_reads = !self.read_requests.is_empty()
            || !self.reads_awaiting_apply.is_empty()
            || !self.new_reads.is_empty();
        !self.proposals.is_empty()
            || has_reads
            || self.has_transition(|transitions| {
                transitions.has_waiting_callers() || transitions.failures.wait_ticks > 0
            })
    }

    /// Whether the replica is awake or lazy.
    pub(super) fn receives_ticks(&self) -> bool {
        self.tick_state.is_ticking
    }

    /// Lets a lazy or quiesced core catch up with the ticks up to `tick`. The core must have caught up before it gets any other input.
    pub(super) fn pass_skipped_ticks(&mut self, tick: u64) {
        if let Some(last_tick) = &mut self.tick_state.lazy_caught_up_to {
            let previous_tick = std::mem::replace(last_tick, tick);
            for _ in previous_tick..tick {
                self.raft.step(Input::Tick);
            }
        } else if self.tick_state.quiesced_until > 0 {
            // The replica is quiesced. Its core needs no ticks, only the number that remain until it wakes.
            let remaining_ticks = self.tick_state.quiesced_until.saturating_sub(tick);
            (self.raft).advance_quiescence(u32::try_from(remaining_ticks).unwrap_or(u32::MAX));
        }
    }

    /// Makes the replica awake or lazy, as `mode` says. The core first catches up with the current tick.
    fn start_ticking(&mut self, turn: &mut Turn<P, R>, mode: TickMode) {
        self.pass_skipped_ticks(turn.ticks);
        self.tick_state.quiesced_until = 0;
        self.tick_state.is_ticking = true;
        self.tick_state.lazy_caught_up_to = (mode == TickMode::Lazy).then_some(turn.ticks);
        turn.tick_scheduler
            .mode_changes
            .push((self.group, Some(mode)));
    }

    /// Chooses the replica's mode. Called after the shard has collected the core's output.
    pub(super) fn update_tick_mode(&mut self, turn: &mut Turn<P, R>) {
        // The number of ticks that the core can skip, or 0 if it is not quiesced.
        let quiescence_ticks = self.raft.skippable_ticks();
        // A failed snapshot or flush is retried after a pause, which also needs ticks.
        let is_busy = self.has_pending_request_or_retry() || self.snapshots.is_paused(turn.ticks);
        let needs_ticks = quiescence_ticks == 0 || is_busy;
        let was_quiesced = self.tick_state.quiesced_until > 0;
        if needs_ticks {
            let should_be_lazy = !is_busy
                // A lazy replica cannot discard a tick, because it later catches up with every tick that it has skipped.
                && !self.tick_state.discards_next_tick
                // `transitions` holds unfinished operations: a membership change, a repair of the data, or a move to another shard.
                && self.transitions.is_none()
                && self.raft.can_skip_ticks(LAZY_TICKS);
            let is_lazy = self.tick_state.lazy_caught_up_to.is_some();
            if !self.tick_state.is_ticking || should_be_lazy != is_lazy {
                let mode = if should_be_lazy {
                    TickMode::Lazy
                } else {
                    TickMode::Awake
                };
                self.start_ticking(turn, mode);
            }
        } else if !was_quiesced {
            // The replica quiesces.
            turn.tick_scheduler.remove(self.group);
            self.tick_state.is_ticking = false;
            self.tick_state.lazy_caught_up_to = None;
            self.tick_state.quiesced_until = turn.ticks + u64::from(quiescence_ticks);
            self.set_timer(turn);
            // A quiesced replica should use little memory.
            self.proposals.shrink_to_fit();
            self.read_requests.shrink_to_fit();
            self.reads_awaiting_apply.shrink_to_fit();
            self.raft.shrink_queues();
        }
    }

    /// Ensures that the timer fires no later than the end of quiescence.
    fn set_timer(&mut self, turn: &mut Turn<P, R>) {
        let TickState {
            quiesced_until,
            timer_tick,
            ..
        } = self.tick_state;
        let has_timer = timer_tick != 0;
        if !has_timer || timer_tick > quiesced_until {
            turn.tick_scheduler.timers.remove(&(timer_tick, self.group));
            turn.tick_scheduler
                .timers
                .insert((quiesced_until, self.group));
            self.tick_state.timer_tick = quiesced_until;
        }
    }

    /// Handles the replica's timer, in one of three ways:
    /// - A replica that has woken early and quiesced again gets a new timer, for the end of the new period.
    /// - A replica whose quiescence has ended wakes.
    /// - A replica that has woken early and still receives ticks ignores the timer.
    fn on_timer(&mut self, turn: &mut Turn<P, R>) {
        self.tick_state.timer_tick = 0; // the replica has no timer now
        if self.tick_state.quiesced_until > turn.ticks {
            self.set_timer(turn);
        } else if !self.tick_state.is_ticking {
            self.start_ticking(turn, TickMode::Awake);
        }
    }

    /// Passes a tick to the core, and advances the replica's own timeouts.
    pub(super) fn on_tick(&mut self, turn: &mut Turn<P, R>) {
        if std::mem::take(&mut self.tick_state.discards_next_tick) {
            return;
        }
        self.raft.set_time(turn.now);
        self.ask_peers_with_group(turn);
        let is_lazy = self.tick_state.lazy_caught_up_to.is_some();
        if is_lazy {
            self.pass_skipped_ticks(turn.ticks); // includes the current tick
        } else {
            self.raft.step(Input::Tick);
        }
        // `silent` lists the nodes that have sent nothing for an election timeout. A follower that has woken from quiescence begins a
        // failover if its leader is one of them.
        self.raft
            .check_leader_silence(&turn.silence.silent, &Input::Tick);
        #[cfg(feature = "scenarios")]
        turn.observe(|observer| observer.after_input(&mut self.raft));
        self.check_invariants(turn);
        // A replica whose state machine has failed tries to restore it again after a delay.
        self.maybe_retry_repair(turn);
        // The shard may hold a group's proposals back, so that other groups get their share of the log. Count how long they wait.
        if let Some(held_proposals) = &mut self.held_proposals {
            held_proposals.ticks += 1;
        }
        if self.has_overdue_read(turn.ticks) {
            self.retry_reads();
        }
        self.fail_forwarded_to_silent(turn);
        self.mark_dirty(turn); // makes the shard collect the core's output
    }
}

impl<P, R> Shard<P, R> {
    /// Records that a peer has connected. The replicas are notified two ticks from now, which is at least one full tick period. The delay
    /// lets them first handle a `PeerDown` input for the peer's previous connection, which may still be queued.
    pub fn on_peer_up(&mut self, node: NodeId) {
        self.turn
            .tick_scheduler
            .connected_peers
            .push((self.turn.ticks + 2, node));
    }

    /// Reports each newly connected peer to the leading replicas that have lost contact with it, once the delay of
    /// [`Self::on_peer_up`] has passed.
    fn notify_of_connected_peers(&mut self) {
        let Self { groups, turn, .. } = self;
        let due_peers = turn
            .tick_scheduler
            .connected_peers
            .extract_if(.., |(tick, _)| *tick <= turn.ticks);
        for (_, node) in due_peers.collect::<Vec<_>>() {
            for (_, replica) in groups
                .iter_mut()
                .filter(|(_, replica)| replica.raft.is_peer_disconnected(node))
            {
                replica.pass_skipped_ticks(turn.ticks);
                replica.raft.on_peer_up(node);
                replica.mark_dirty(turn);
            }
        }
    }

    /// Advances the shard by one tick: fires timers, queues the replicas' ticks, and runs the periodic tasks.
    pub(super) fn on_tick(&mut self) {
        self.notify_of_connected_peers();
        self.tick_node_record();
        let Self { groups, turn, .. } = self;
        turn.ticks += 1;
        for (timer_tick, group) in turn.tick_scheduler.take_due_timers(turn.ticks) {
            // The timer is stale if the replica is gone, or has a different timer by now.
            let replica = groups.get_mut(&group);
            if let Some(replica) =
                replica.filter(|replica| replica.tick_state.timer_tick == timer_tick)
            {
                replica.on_timer(turn);
            }
        }
        for group in turn.tick_scheduler.groups_to_tick(turn.ticks) {
            self.queue.push(group, Step::Tick);
        }
        // Free the memory that a burst of work has allocated. The `spare_` fields are buffers that are kept for reuse.
        self.queue.shrink();
        self.spare_batch = BatchInFlight::default();
        turn.spare_effects = None;
        // Iterating over a hash map takes time in proportion to its capacity. Shrink it, but leave space for growth.
        let ticking = &mut turn.tick_scheduler.ticking;
        ticking.shrink_to(4 * ticking.len());
        // Leader balancing: the shard asks for the groups that this node should lead, and offers others to its peers.
        self.request_leaderships();
        self.offer_leaderships();
        self.maybe_sweep(); // deletes entries and snapshot files that peers no longer need
        let request_timeout_ticks = u64::from(self.turn.config.forward_ticks.max(1));
        if self.turn.ticks.is_multiple_of(request_timeout_ticks) {
            // Time out old requests. The queued inputs are handled first, because they may include the responses.
            self.run_steps();
            self.expire_requests();
        }
    }
}
