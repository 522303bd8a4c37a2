//! The behaviour of a replica that has found a peer with a different history of the same group.
//!
//! A group that is bootstrapped twice, or restored from old disks, can have two logs that contradict each other: two histories.
//! Replicas detect that by exchanging short summaries of their logs ([`super::lineage`]). A replica sends its membership with its summary.
//!
//! A peer with another history is a **rival**, and a replica has a **conflict** while it has rivals. During a conflict:
//!
//! - The replica ignores the Raft messages of its rivals, and requests their summaries again in each election timeout.
//! - It still votes for peers that share its own history. Those replicas thus serve clients again as soon as a quorum of them is up.
//!
//! The conflict is kept in memory only. Its further effects depend on the situation:
//!
//! | A replica with rivals | When |
//! |---|---|
//! | Keeps serving | Its own history has a leader. |
//! | Does not lead | The other history takes precedence, for example because a quorum of it lists this node as a member. |
//! | Stops serving | It has no leader, and is unlikely to get one. |
//! | Is deleted, and joins the other history | It has stopped serving, the rivals are a quorum, and its log has no client command. |
//!
//! A conflict begins in `Group::on_rival`, and ends when its last rival is removed (`remove_rival`) or falls silent (`tick_conflict`).
//!
//! This file keeps the list of rivals. The submodules are:
//!
//! | Part | Subject |
//! |---|---|
//! | `conflict/precedence.rs` | The conditions under which a replica stops leading or serving |
//! | `conflict/client_data.rs` | The search for client commands, which decides whether the replica may be deleted |

mod client_data;
mod precedence;

use std::collections::BTreeMap;

use super::lineage::HistorySummary;
use crate::raft::membership::{MAX_MEMBERS, Membership};
use crate::raft::message::{Message, Sender};
use crate::raft::{Group, Joins, Role};
use crate::types::{Index, NodeId, Term};

/// Election timeouts without a summary after which a rival is dropped.
const RIVAL_TIMEOUTS: u32 = 5;

/// A replica's rivals, and its search for client commands in its own log. A replica without such commands can be deleted safely.
#[derive(Debug, Default)]
pub(in crate::raft) struct Conflict {
    rivals: BTreeMap<NodeId, Rival>,
    /// Ticks until the replica requests the summaries again.
    ticks_until_request: u32,
    /// The index and term of the last entry that was searched. The log has no client command up to it.
    searched_up_to: (Index, Term),
    /// Whether the search has found a client command, or compacted or unreadable entries that may include one.
    may_have_client_data: bool,
}

/// A peer with another history.
#[derive(Debug)]
struct Rival {
    /// The rival's *incarnation*: the random id of its node's data directory, which changes when the disk is wiped.
    incarnation: u64,
    /// The membership that the rival has reported, or an empty one if it has reported none.
    membership: Membership,
    /// Ticks since its last summary.
    silent_ticks: u32,
    /// The term in which the rival has sent an append that contradicts a committed entry of this replica, if it has sent one.
    contradicted_in: Option<Term>,
}

impl Group {
    /// Returns the node ids of the rivals.
    pub(crate) fn rivals(&self) -> Vec<NodeId> {
        let conflict = self.history.conflict.iter();
        conflict
            .flat_map(|conflict| conflict.rivals.keys().copied())
            .collect()
    }

    /// Returns the newest membership that a rival has reported.
    pub(crate) fn rival_membership(&self) -> Option<&Membership> {
        let rivals = self.history.conflict.as_ref()?.rivals.values();
        let memberships = rivals.map(|rival| &rival.membership);
        memberships.max_by_key(|reported| reported.index)
    }

    /// Whether this incarnation of the sender is a known rival.
    pub(in crate::raft) fn is_rival(&self, sender: Sender) -> bool {
        self.rival(sender).is_some()
    }

    fn rival(&self, sender: Sender) -> Option<&Rival> {
        let rival = self.history.conflict.as_ref()?.rivals.get(&sender.node);
        rival.filter(|rival| rival.incarnation == sender.incarnation)
    }

    /// Whether the sender is a rival that does not lead, and this replica has no leader. `theirs` is the sender's summary.
    ///
    /// The result changes how `Group::on_history_summary` compares the two logs. That comparison normally ignores the uncommitted entries
    /// of a replica that does not lead, because they may still be replaced. In a leaderless conflict, it includes those of the log whose
    /// last term is later, because that log could win an election. Without this exception:
    ///
    /// 1. A leader's uncommitted entries contradict a replica's committed ones. The two become rivals, and the leader steps down.
    /// 2. The next comparison ignores those uncommitted entries, so both replicas drop the conflict.
    /// 3. The former leader is elected again.
    pub(in crate::raft) fn is_leaderless_conflict(
        &self,
        sender: Sender,
        theirs: &HistorySummary,
    ) -> bool {
        self.is_rival(sender) && self.leader.is_none() && !theirs.leads
    }

    /// Whether the sender remains a rival although its summary (`theirs`) shows no conflict.
    ///
    /// Summaries can miss a conflict that an append has revealed. For example, this replica has committed entry 20 of term 1. The
    /// sender, as the leader of term 2, then sends a different entry 20. That is the *contradicting entry*, and `append_term` is 2.
    ///
    /// The sender remains a rival for the rest of `append_term`. Afterwards, it remains one while this replica's vote could make it the
    /// leader with that entry again. That is the case if all of these hold:
    ///
    /// - The sender does not lead at present.
    /// - The sender would win this replica's vote, because this replica's last entry has a term below `append_term`.
    /// - The sender may still have the contradicting entry.
    pub(in crate::raft) fn is_still_contradicting(
        &self,
        sender: Sender,
        theirs: &HistorySummary,
    ) -> bool {
        let Some(append_term) = self.rival(sender).and_then(|rival| rival.contradicted_in) else {
            return false;
        };
        let (their_commit_index, _) = theirs.commit;
        let has_committed_less = their_commit_index < self.log.commit();
        // The sender may still have the contradicting entry in two cases:
        // - Its log ends in `append_term`.
        // - Its log ends in a later term, and it has committed less than this replica. Once it has committed as much, both logs have
        //   committed the index of that entry, and the summaries reveal any difference there.
        //
        // Without the second case, two rivals B and C that have the entry could lead in turn for ever:
        // 1. B leads, and appends an entry of its new term to C's log.
        // 2. C's log ends in a later term, so this replica drops C as a rival, and votes for it.
        // 3. C leads, and does the same for B.
        let may_still_have_entry = theirs.last_term() == append_term
            || (theirs.last_term() > append_term && has_committed_less);
        let would_win_vote = self.log.last_term() < append_term;
        let is_still_in_append_term = append_term == sender.term;
        is_still_in_append_term || (!theirs.leads && would_win_vote && may_still_have_entry)
    }

    /// Records the sender as a rival. The replica stops following it, and steps down if the other history takes precedence.
    pub(in crate::raft) fn on_rival(&mut self, sender: Sender, membership: Membership) {
        // An unrelated node is ignored, because it could report a membership in which it alone is the quorum. These nodes are related:
        // - The members, and the leader.
        // - A node that reports the same initial members (*founders*), if the group lets any node join (`Joins::Open`).
        let is_related = self.configuration.contains(sender.node)
            || self.leader == Some(sender.node)
            || (self.limits.joins == Joins::Open
                && membership.shares_founders_with(&self.membership));
        let is_new = !self.is_rival(sender);
        // The number of rivals is bounded by the largest size of a group.
        if !is_related || (is_new && self.rivals().len() >= MAX_MEMBERS) {
            return;
        }
        if is_new {
            self.learn_addresses(&membership);
            // The rival receives this replica's membership and summary, so that it can detect the conflict too.
            self.send_report(sender.node, Message::HistoryResponse);
        }
        let rival = Rival {
            incarnation: sender.incarnation,
            membership,
            silent_ticks: 0,
            contradicted_in: self.rival(sender).and_then(|rival| rival.contradicted_in),
        };
        let conflict = self.history.conflict.get_or_insert_default();
        conflict.rivals.insert(sender.node, rival);
        // An earlier comparison may have found that the sender shares this replica's history. That result is discarded, and so are
        // the sender's messages that wait for a comparison.
        self.discard_history_checks(sender.node);
        let must_step_down = self.yields_to_other_history() && !matches!(self.role, Role::Follower);
        if must_step_down || self.leader == Some(sender.node) {
            self.become_follower(self.term(), None);
        }
    }

    /// Records a leader as a rival because its append contradicts a committed entry. The summaries did not show that conflict.
    pub(in crate::raft) fn on_diverged_log(&mut self, node: NodeId) {
        let Some(incarnation) = self.incarnation_of(node) else {
            tracing::error!(group = %self.id, %node, "an append against a committed entry: ignored");
            return;
        };
        let term = self.term();
        let sender = Sender {
            node,
            incarnation,
            term,
            doubt: None,
        };
        // An append carries no membership, so the rival's is unknown until it sends a summary.
        self.on_rival(sender, Membership::default());
        if let Some(conflict) = &mut self.history.conflict
            && let Some(rival) = conflict.rivals.get_mut(&node)
        {
            rival.contradicted_in = Some(term);
        }
    }

    /// Removes a rival. The conflict ends with the last one.
    pub(in crate::raft) fn remove_rival(&mut self, node: NodeId) {
        self.history.conflict.take_if(|conflict| {
            conflict.rivals.remove(&node);
            conflict.rivals.is_empty()
        });
    }

    /// Counts a tick, and drops silent rivals. Once per election timeout, it requests the summaries of the group's members, of the
    /// rivals, and of the rivals' members.
    pub(in crate::raft) fn tick_conflict(&mut self) {
        let election_ticks = self.limits.election_ticks;
        let Some(conflict) = &mut self.history.conflict else {
            return;
        };
        conflict.rivals.retain(|_, rival| {
            rival.silent_ticks += 1;
            rival.silent_ticks < RIVAL_TIMEOUTS * election_ticks
        });
        if conflict.rivals.is_empty() {
            self.history.conflict = None;
        } else if conflict.ticks_until_request > 0 {
            conflict.ticks_until_request -= 1;
        } else {
            conflict.ticks_until_request = election_ticks;
            let mut peers = self.configuration.all();
            for (&node, rival) in &conflict.rivals {
                peers.insert(node);
                peers.extend(rival.membership.members.keys());
            }
            peers.remove(&self.node);
            for peer in peers {
                self.request_history(peer);
            }
        }
    }
}

#[cfg(test)]
mod tests;
