//! A replica that has met another history of its group ([`super::lineage`]).
//!
//! A peer with another history is a **rival**. The replica ignores its messages, and asks for its account again in each election
//! timeout. Nothing of this is stored, and the replica still votes within its own history. That history therefore serves again
//! as soon as a quorum of its volumes is back.
//!
//! Some evidence needs a leader, whose uncommitted entries count too. That evidence outlasts the leadership until one side has
//! a leader again.
//!
//! | The replica | When |
//! |---|---|
//! | Serves on | Its own history has a leader. |
//! | Stops serving | It has no leader, and no quorum can elect one without the rivals, or none has for some time. |
//! | Does not lead | The other history has this node as a member, and has a quorum or is the older one. |
//! | Gives way | It has stopped, the rivals are a quorum, and its log has no command of a client. |

use std::collections::BTreeMap;

use bytes::Bytes;

use super::lineage::Account;
use crate::block::{Block, EntryKind};
use crate::raft::effects::Source;
use crate::raft::membership::{MAX_MEMBERS, Membership};
use crate::raft::quorum::{VoteResult, joint_vote};
use crate::raft::rpc::{Rpc, Sender};
use crate::raft::{Group, Role};
use crate::types::{Index, NodeId, Term};

/// Election timeouts for which a rival's last account counts.
const RIVAL_TIMEOUTS: u32 = 5;
/// Election timeouts without a leader after which a replica blames its rivals.
const LEADERLESS_TIMEOUTS: u32 = 3;
/// Bytes that are read at once in the search for a client's command.
const SEARCH_BYTES: usize = 16 << 10;

/// See the module's documentation.
#[derive(Debug, Default)]
pub(in crate::raft) struct Conflict {
    rivals: BTreeMap<NodeId, Rival>,
    /// Ticks until the next questions.
    wait: u32,
    /// The log has no client's command up to this entry.
    searched: (Index, Term),
    has_data: bool,
}

#[derive(Debug)]
struct Rival {
    incarnation: u64,
    membership: Membership,
    /// Ticks since its last account.
    age: u32,
    /// The term in which its append has contradicted a committed entry.
    contradicted_in: Option<Term>,
}

impl Conflict {
    /// A membership that a quorum of its own voters has told.
    fn rival_quorum(&self) -> Option<&Membership> {
        let mut memberships = self.rivals.values().map(|rival| &rival.membership);
        memberships.find(|told| {
            let agrees = |id| Some(self.rivals.get(&id)?.membership == **told);
            told.index > Index::ZERO
                && joint_vote(told.configuration().halves(), agrees) == VoteResult::Won
        })
    }
}

impl Group {
    /// Whether the replica serves nothing because of its rivals.
    pub(crate) fn is_in_conflict(&self) -> bool {
        let Some(conflict) = &self.history.conflict else {
            return false;
        };
        let may_vote = |id| Some(!conflict.rivals.contains_key(&id));
        let is_outvoted = joint_vote(self.configuration.halves(), may_vote) != VoteResult::Won;
        let is_overdue =
            self.election.leaderless_ticks >= LEADERLESS_TIMEOUTS * self.limits.election_ticks;
        self.leader.is_none() && (is_outvoted || is_overdue || self.defers_to_rivals())
    }

    /// The nodes of the rivals.
    pub(crate) fn rivals(&self) -> Vec<NodeId> {
        let conflict = self.history.conflict.iter();
        conflict.flat_map(|it| it.rivals.keys().copied()).collect()
    }

    /// The newest membership of a rival.
    pub(crate) fn rival_membership(&self) -> Option<&Membership> {
        let rivals = self.history.conflict.as_ref()?.rivals.values();
        let memberships = rivals.map(|rival| &rival.membership);
        memberships.max_by_key(|told| told.index)
    }

    /// Whether the log of a replica with rivals is known to have no client's command.
    fn is_blank(&self, conflict: &Conflict) -> bool {
        let end = (self.log.last(), self.log.last_term());
        // A quarantined replica has its data in its state alone.
        !conflict.has_data && conflict.searched == end && !self.is_lost()
    }

    /// Whether the replica has no client data, and a rival has recorded another volume of its node.
    pub(crate) fn is_wiped_to_rivals(&self) -> bool {
        let disowns = |it: &Rival| it.membership.disowns(self.node, self.incarnation);
        let conflict = self.history.conflict.as_ref();
        conflict.is_some_and(|it| self.is_blank(it) && it.rivals.values().any(disowns))
    }

    /// The membership of the history to which this replica gives way.
    pub(crate) fn gives_way_to(&self) -> Option<&Membership> {
        let conflict = self.history.conflict.as_ref()?;
        let told = conflict.rival_quorum();
        told.filter(|_| self.is_blank(conflict) && self.is_in_conflict())
    }

    /// Whether the replica must not lead. Otherwise: 1. one node founds a group, and two join; 2. it is wiped or rolled back,
    /// and leads the group alone again; 3. both histories have a quorum, and take writes.
    pub(in crate::raft) fn defers_to_rivals(&self) -> bool {
        let Some(conflict) = &self.history.conflict else {
            return false;
        };
        let own = &*self.membership;
        // This history still has its founders, and has never counted the rival. The rival's history has counted this node.
        let is_ahead = |node: &NodeId, told: &Membership| {
            told.incarnations.contains_key(&self.node)
                && !own.incarnations.contains_key(node)
                && !own.was_founded_without(own)
        };
        let is_older =
            |told: &Membership| self.is_new_founder && told.disowns(self.node, self.incarnation);
        let mut rivals = conflict.rivals.iter();
        conflict
            .rival_quorum()
            .is_some_and(|told| told.members.contains_key(&self.node))
            || rivals.any(|(node, it)| is_ahead(node, &it.membership) || is_older(&it.membership))
    }

    pub(in crate::raft) fn is_rival(&self, sender: Sender) -> bool {
        self.rival(sender).is_some()
    }

    fn rival(&self, sender: Sender) -> Option<&Rival> {
        let rival = self.history.conflict.as_ref()?.rivals.get(&sender.node);
        rival.filter(|rival| rival.incarnation == sender.incarnation)
    }

    /// Whether the sender is a rival, this replica has no leader, and the sender is none. The log that would win an election
    /// then counts as a leader's. Otherwise: 1. a leader meets a replica whose committed entries it lacks, and steps down;
    /// 2. its log now looks like that of any deposed leader, so both forget the conflict; 3. it is elected again.
    pub(in crate::raft) fn awaits_election_beside(&self, sender: Sender, theirs: &Account) -> bool {
        self.is_rival(sender) && self.leader.is_none() && !theirs.leads
    }

    /// Whether the sender is still in the term of its contradicting append, or would win this replica's vote with that log.
    ///
    /// Later entries do not end the conflict, unless the sender has committed as much as this replica. Otherwise: 1. two rivals
    /// lead by turns; 2. each gives the other a later entry; 3. this replica elects them without end.
    pub(in crate::raft) fn has_contradicted(&self, sender: Sender, theirs: &Account) -> bool {
        let Some(term) = self.rival(sender).and_then(|rival| rival.contradicted_in) else {
            return false;
        };
        let is_behind = theirs.commit.0 < self.log.commit();
        let has_same_log = theirs.last_term() == term || (theirs.last_term() > term && is_behind);
        let would_win = !theirs.leads && self.log.last_term() < term;
        term == sender.term || (has_same_log && would_win)
    }

    pub(in crate::raft) fn on_rival(&mut self, sender: Sender, membership: Membership) {
        // A stranger could name a membership in which it alone is the quorum.
        let is_related = self.configuration.contains(sender.node)
            || self.leader == Some(sender.node)
            || (self.limits.joins == crate::raft::Joins::Open
                && membership.shares_founders_with(&self.membership));
        let is_new = !self.is_rival(sender);
        if !is_related || (is_new && self.rivals().len() >= MAX_MEMBERS) {
            return;
        }
        if is_new {
            self.learn_addresses(&membership);
            self.send_report(sender.node, Rpc::HistoryResponse);
        }
        let rival = Rival {
            incarnation: sender.incarnation,
            membership,
            age: 0,
            contradicted_in: self.rival(sender).and_then(|it| it.contradicted_in),
        };
        let conflict = self.history.conflict.get_or_insert_default();
        conflict.rivals.insert(sender.node, rival);
        self.forget_checks(sender.node);
        let must_step_down = self.defers_to_rivals() && !matches!(self.role, Role::Follower);
        if must_step_down || self.leader == Some(sender.node) {
            self.become_follower(self.term(), None);
        }
    }

    /// The leader's append contradicts a committed entry, although the lineages did not reach back far enough to show it.
    pub(in crate::raft) fn on_contradiction(&mut self, node: NodeId) {
        let Some(incarnation) = self.incarnation_of(node) else {
            tracing::error!(group = %self.id, %node, "an append against a committed entry: ignored");
            return;
        };
        let term = self.term();
        let sender = Sender {
            node,
            incarnation,
            term,
        };
        self.on_rival(sender, Membership::default());
        if let Some(conflict) = &mut self.history.conflict
            && let Some(rival) = conflict.rivals.get_mut(&node)
        {
            rival.contradicted_in = Some(term);
        }
    }

    pub(in crate::raft) fn forget_rival(&mut self, node: NodeId) {
        self.history.conflict.take_if(|conflict| {
            conflict.rivals.remove(&node);
            conflict.rivals.is_empty()
        });
    }

    pub(in crate::raft) fn tick_conflict(&mut self) {
        let election = self.limits.election_ticks;
        let Some(conflict) = &mut self.history.conflict else {
            return;
        };
        conflict.rivals.retain(|_, rival| {
            rival.age += 1;
            rival.age < RIVAL_TIMEOUTS * election
        });
        if conflict.rivals.is_empty() {
            self.history.conflict = None;
        } else if conflict.wait > 0 {
            conflict.wait -= 1;
        } else {
            conflict.wait = election;
            let mut peers = self.configuration.all();
            for (&node, rival) in &conflict.rivals {
                peers.insert(node);
                peers.extend(rival.membership.members.keys());
            }
            peers.remove(&self.node);
            for peer in peers {
                self.ask_for_account(peer);
            }
        }
    }

    /// Reads on in the log of a replica in conflict, until it finds a client's command. A compacted entry counts as one.
    pub(crate) fn search_for_data(
        &mut self,
        source: &mut dyn Source,
        is_upkeep: &dyn Fn(&Bytes) -> bool,
    ) {
        let Some(conflict) = self.history.conflict.as_mut().filter(|it| !it.has_data) else {
            return;
        };
        if self.log.term(conflict.searched.0) != Some(conflict.searched.1) {
            conflict.searched = Default::default();
        }
        let (next, last) = (conflict.searched.0.next(), self.log.last());
        conflict.has_data = self.log.first() > Index(1);
        if conflict.has_data || next > last || self.leader.is_some() {
            return;
        }
        match self.log.blocks(next, last, SEARCH_BYTES, source) {
            Ok(blocks) => {
                conflict.has_data = blocks.iter().any(|block| has_command(block, is_upkeep));
                let end = blocks.last().map(|block| (block.last(), block.term()));
                conflict.searched = end.unwrap_or(conflict.searched);
            }
            Err(_) => conflict.has_data = true,
        }
    }
}

/// A witness stores no payload, but its history needs its vote.
fn has_command(block: &Block, is_upkeep: &dyn Fn(&Bytes) -> bool) -> bool {
    let mut commands = block.entries().filter(|it| it.kind == EntryKind::Normal);
    commands.any(|entry| {
        block.is_headers_only() || !(entry.payload.is_empty() || is_upkeep(&entry.payload))
    })
}

#[cfg(test)]
mod tests;
