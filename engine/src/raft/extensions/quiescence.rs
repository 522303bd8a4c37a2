//! Quiescence: an idle group stops its heartbeats and its election timers.
//!
//! Thousands of idle groups would otherwise send ten heartbeats a second each, which would take most of a node's time.
//!
//! 1. A heartbeat is due, no work is pending, and all peers have the whole log. The leader sends `Quiesce` and stops its
//!    heartbeats.
//! 2. A follower with the same last entry suspends its election timer. Any other follower responds, which wakes the leader.
//! 3. A replica wakes at a request or a message, or when it loses the connection to its leader or follower. One replica wakes
//!    another with a `WakeUp` message. Without any such event, the quiescence times out after some hours.
//!
//! `Limits::rest_ticks` is the timeout of step 3, and 0 disables
//! quiescence.
//!
//! Only timers are suspended: a quiesced replica handles a vote request or any other message as usual. No safety rule therefore
//! depends on quiescence. A leader that uses read leases never quiesces, because heartbeats renew its lease.
//!
//! This file has the state, and the ticks that a quiesced replica skips. The submodules are:
//!
//! | Part | Subject |
//! |---|---|
//! | `quiescence/start.rs` | The conditions under which a leader and a follower quiesce (steps 1 and 2) |
//! | `quiescence/wake.rs` | The inputs and failures that wake a replica (step 3) |
//! | `quiescence/failover.rs` | The election after the leader of a quiesced group has died |

mod failover;
mod start;
mod wake;

use crate::raft::{Group, Role};
use crate::types::NodeId;

/// The state of a replica's quiescence.
#[derive(Debug, Default)]
pub(in crate::raft) struct Quiescence {
    /// Ticks until the quiescence ends by itself. It is 0 while the replica is awake.
    pub remaining_ticks: u32,
    /// The leader that has quiesced this follower. The field stays set after the follower wakes, so that `check_leader_silence` can
    /// still start an early election if that leader's node is silent. The field is cleared when that leader sends another message, or
    /// when the election timer restarts.
    pub leader: Option<NodeId>,
    /// On a leader, the ticks since the last input that wakes a replica, such as a client's request.
    pub idle_ticks: u32,
}

impl Group {
    /// Returns the number of ticks for which the replica stays quiesced if no other input arrives.
    ///
    /// The caller may skip these ticks, and report them with [`Self::advance_quiescence`]. The result is 0 if the replica needs each
    /// tick.
    pub(crate) fn skippable_ticks(&self) -> u32 {
        if self.needs_ticks() {
            0
        } else {
            self.quiescence.remaining_ticks
        }
    }

    /// Whether the replica is quiesced: a leader then sends no heartbeats, and a follower expects none.
    pub(crate) fn is_quiesced(&self) -> bool {
        self.quiescence.remaining_ticks > 0
    }

    /// Records the ticks that the caller has skipped. For example, if `skippable_ticks` has returned 100 and the caller has skipped 30
    /// ticks, `ticks_left` is 70.
    ///
    /// A leader adds the skipped ticks to its tick count, but does not count them as silence of a reachable peer.
    pub(crate) fn advance_quiescence(&mut self, ticks_left: u32) {
        let skipped = self.quiescence.remaining_ticks.saturating_sub(ticks_left);
        self.quiescence.remaining_ticks -= skipped;
        if let Role::Leader(leader) = &mut self.role {
            leader.ticks += u64::from(skipped);
            for (_, peer) in &mut leader.peers {
                peer.on_ticks_skipped(skipped);
            }
        }
    }

    /// Frees the unused capacity of the queues, which a quiesced replica does not need.
    pub(crate) fn shrink_queues(&mut self) {
        self.writes.pending.shrink_to_fit();
        self.log.shrink_queues();
        if let Role::Leader(leader) = &mut self.role {
            leader.shrink_queues();
        }
    }

    /// Whether the replica needs ticks for work other than heartbeats and the election timer.
    fn needs_ticks(&self) -> bool {
        // With read leases, a follower promises its leader not to vote for one election timeout, and a timer measures that time.
        // The promise is not stored, so the timer also runs after each restart, even if leases are disabled.
        let is_promise_timer_running = self.election.promise_elapsed < self.limits.election_ticks;
        !self.writes.pending.is_empty()
            || is_promise_timer_running
            || self.lifecycle.membership_goal().is_some() // a request to join or leave is pending
            || self.must_announce_format() // the group has not recorded which version of commands this node supports
            || self.report_of_other_incarnation().is_some() // a peer reports that this node's disk is not the recorded one
            || self.history.needs_ticks() // a comparison of this log with a peer's is in progress
            || self.log.applying() < self.log.commit() // committed entries are not queued for the state machine yet
    }
}
