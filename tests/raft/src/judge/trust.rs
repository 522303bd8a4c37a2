//! What a replica believes of its peers: that a leader has its history, and that the group has removed it.
//!
//! A wrong belief does damage only after rare faults, such as a disk that goes back. It is therefore checked when it arises.

use multiraft_engine::description::Standing;
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::raft::{Group, RoleName};
use multiraft_engine::types::{Index, Term};

use super::{Configuration, Judge, Node, Nodes, Rule, Verdict, View, epoch, node_of};
use crate::model::Flag;

/// What one process has been told.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Trust {
    /// The peers that have sent an account on their present connections.
    accounted: Nodes,
    /// The term and the applied index of the last account's sender.
    last_account: (Term, Index),
    removal: Option<(Index, usize)>,
}

impl Judge {
    /// An account arrives. It also tells of a removal, if its membership lacks the receiver.
    pub(super) fn on_account(&mut self, node: Node, from: Node, term: Term, applied: Index) {
        let trust = &mut self.trust[node];
        trust.accounted = trust.accounted | Nodes::of(from);
        trust.last_account = (term, applied);
    }

    /// A node tells a peer of a membership. It must be a committed one, because a replica is deleted by it.
    pub(super) fn check_told(&self, node: Node, membership: &Membership) -> Verdict {
        let (told, due) = (
            Configuration::of(membership),
            self.configuration_at(membership.index),
        );
        if told.voters.is_empty() {
            return Ok(()); // it only asks for an account
        }
        // A recovery takes back committed changes, and a replica that is set aside applies uncommitted ones.
        if told == due || self.has_recovery() || self.records[node].is_set_aside {
            return Ok(());
        }
        Rule::Configuration.broken(format!(
            "n{node} tells of {told} of entry {}, but that entry gives {due}",
            told.index
        ))
    }

    /// A connection has ended. The peer's next one may come from another volume.
    pub fn on_peer_down(&mut self, node: Node, peer: Node) {
        let trust = &mut self.trust[node];
        trust.accounted = trust.accounted - Nodes::of(peer);
    }

    pub(super) fn check_history(
        &mut self,
        node: Node,
        raft: &Group,
        old: View,
        new: View,
    ) -> Verdict {
        if !self.setup.has(Flag::Incarnations) {
            return Ok(());
        }
        if let Some(leader) = raft.leader().map(node_of)
            && new.role == RoleName::Follower
            && new.end > old.end
            && !self.trust[node].accounted.contains(leader)
        {
            return Rule::HistoryCheck.broken(format!(
                "n{node} takes entries from n{leader} without an account on this connection"
            ));
        }
        let is_bound = old.standing == Standing::Member && old.commit > Index::ZERO;
        if let Some(candidate) = new.vote.map(node_of).filter(|it| *it != node)
            && is_bound
            && (new.term, new.vote) != (old.term, old.vote)
            && !self.is_recorded(candidate, old.membership)
            && !self.trust[node].accounted.contains(candidate)
        {
            return Rule::HistoryCheck.broken(format!(
                "n{node} votes for n{candidate} without an account or a record of its incarnation"
            ));
        }
        let first = self.leaderships.term_at(new.end, Index(1));
        let founder = first.and_then(|term| self.leaderships.get_mut(term));
        if let (Some(founder), Some(named)) = (founder, raft.founding())
            && *founder.founding.get_or_insert(named) != named
        {
            return Rule::HistoryCheck.broken(format!(
                "n{node} has the entry 1@{}, but names another founding",
                founder.term
            ));
        }
        Ok(())
    }

    /// Checks the last account, if it has added to the replica's belief in its removal. `own` is the replica before that
    /// account, which may have released waiting appends afterwards.
    pub(super) fn check_belief(&mut self, node: Node, raft: &Group, own: View) -> Verdict {
        let (trust, removal) = (&mut self.trust[node], raft.reported_removal());
        let before = std::mem::replace(&mut trust.removal, removal);
        let Some((index, _)) = removal.filter(|_| removal != before) else {
            return Ok(());
        };
        let (term, applied) = trust.last_account;
        let is_blank = self.records[node].is_wiped && own.end.1 == Index::ZERO;
        if !is_blank && epoch(term) < epoch(own.term) {
            return Rule::Removal.broken(format!(
                "n{node} believes its removal by entry {index} of a history that a recovery has ended"
            ));
        }
        let known = applied.max(own.applied).max(own.membership);
        if self.leaderships.changes_after(own.end, known) > 0 {
            return Rule::Removal.broken(format!(
                "n{node} believes its removal by entry {index}, but holds a change that the sender has not applied"
            ));
        }
        Ok(())
    }
}
