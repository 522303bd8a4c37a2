//! The return to the role of a follower (Raft §5.1), and the record of the current leader.

use crate::raft::effects::Refusal;
use crate::raft::{Group, Role};
use crate::types::{NodeId, Term};

impl Group {
    /// Becomes a follower in `term`. A newer term clears the vote (Raft §5.1).
    pub(in crate::raft) fn become_follower(&mut self, term: Term, leader: Option<NodeId>) {
        assert!(
            term >= self.hard_state.term,
            "a replica follows no earlier term"
        );
        self.end_leadership();
        if term > self.hard_state.term {
            self.hard_state.term = term;
            self.hard_state.vote = None;
        }
        let was_follower = matches!(self.role, Role::Follower);
        self.role = Role::Follower;
        self.set_leader(leader);
        // A follower that learns a newer term from a candidate resets its timer only if it grants its vote (Raft Figure 2). Otherwise:
        // 1. In a group of two, A has a shorter log and a shorter timeout than B.
        // 2. B refuses its vote, and A campaigns again in a newer term.
        // 3. Each new term resets the timer of B, so B never campaigns and no leader is ever elected.
        if !was_follower || leader.is_some() {
            self.reset_election_timer();
        }
    }

    /// Cleans up before a leader steps down. Wakes the quiesced peers, which have stopped their election timers because the group was
    /// idle. Refuses the pending reads, so that their clients retry.
    pub(in crate::raft) fn end_leadership(&mut self) {
        self.wake_peers(|_, _| true); // selects all peers
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        // A replica may ask for the leadership in order to spread the leaders over the nodes. That request must not undo a transfer, so the
        // replica records the term of the transfer in `transferred_away_in`. Two kinds of transfer are not recorded:
        // - The target has made such a request itself (`requesting_transferee` is set).
        // - This replica has had to give up the leadership, because it cannot apply entries.
        let is_transfer = leader.timeout_now_sent && leader.transferee.is_some();
        let has_transferred_leadership = is_transfer && leader.requesting_transferee.is_none();
        self.election.has_unplanned_step_down = !is_transfer;
        for reader in leader.reads.take_all() {
            self.respond_to_read(reader, Err(Refusal::NoLeader));
        }
        if has_transferred_leadership && !self.cannot_apply() {
            self.transferred_away_in = self.hard_state.term;
        }
    }

    /// Records the leader of the current term, and reports it in the replica's effects (its output to the caller).
    pub(in crate::raft) fn set_leader(&mut self, leader: Option<NodeId>) {
        let is_leader = matches!(self.role, Role::Leader(_));
        assert_eq!(
            leader == Some(self.node),
            is_leader,
            "only a leader names itself"
        );
        self.election.is_leader_down = false;
        self.leader = leader;
        self.effects().leader = Some((self.hard_state.term, leader));
    }
}
