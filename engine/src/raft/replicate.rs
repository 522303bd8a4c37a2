//! Replication as the leader does it: appends, answers, commits, snapshots (Raft §5.3, §5.4, §7).
//!
//! Inputs only note what each peer is to be told ([`Wanted`]); [`Group::send_appends`] composes it,
//! once a turn: so many proposals, acknowledgements and commits of a turn become one append a peer.

use std::collections::BTreeSet;

use super::effects::Source;
use super::membership::Configuration;
use super::message::AppendResponse;
use super::progress::{Progress, Wanted};
use super::quorum::{blocking_index, joint_index};
use super::rpc::Rpc;
use super::{CommitNotice, Group, Role};
use crate::block::Block;
use crate::types::{Index, NodeId};

impl Group {
    pub(super) fn on_append_response(&mut self, from: NodeId, response: AppendResponse) {
        let (first, end) = (self.log.first(), self.log.last());
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let Some(peer) = leader.peers.get_mut(&from) else {
            return;
        };
        peer.on_word(leader.ticks);
        match response {
            AppendResponse::Accepted { last } => {
                if last > end {
                    tracing::error!(group = %self.id, %from, %last, "accepted what was never sent");
                } else if last < peer.matched {
                    peer.want(Wanted::Append); // it does not know how much we know it to hold
                } else if last == Index::ZERO && peer.next > Index(1) {
                    // It only tells its term. A probe from the start would need a snapshot, which a stand-in lacks.
                    peer.has_declined = true;
                } else if peer.on_accepted(last, first) {
                    self.on_progress(from);
                }
            }
            AppendResponse::Rejected {
                prev,
                hint_index,
                hint_term,
                last,
            } => {
                // Where the peer's log ends in an older term, ours may hold less of that term.
                let hint = hint_index.min(last);
                let hint = self.log.find_conflict_by_term(hint, hint_term);
                if peer.on_rejected(prev, hint) {
                    peer.want(Wanted::Append);
                }
            }
            AppendResponse::NoRoom { last } => {
                if last > end {
                    tracing::error!(group = %self.id, %from, %last, "holds what was never sent");
                } else if peer.on_no_room(last) {
                    self.on_progress(from);
                }
            }
            // No snapshot covers that entry yet, and its commit may need this peer. The peer asks again at each heartbeat.
            AppendResponse::StateMissing { from } if from > self.log.commit() => {}
            AppendResponse::StateMissing { from } => peer.on_state_missing(from),
        }
    }

    /// A peer holds more than before: that may commit, free its window, end a transfer's wait.
    fn on_progress(&mut self, from: NodeId) {
        let committed = self.maybe_commit();
        let urgent = self.urgent_commit();
        let (last, commit) = (self.log.last(), self.log.commit());
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let Some(peer) = leader.peers.get_mut(&from) else {
            return;
        };
        if !committed && peer.can_bump_commit(commit) && peer.awaits_commit(urgent) {
            peer.want(Wanted::Append);
        }
        peer.want(Wanted::Entries);
        leader.want_entries(&self.configuration.witnesses);
        let Some(peer) = leader.peers.get(&from) else {
            return;
        };
        let is_behind = |(&id, other): (&NodeId, &Progress)| {
            id == from || other.matched < peer.matched || !self.configuration.votes(id)
        };
        if self.configuration.votes(from) && leader.peers.iter().all(is_behind) {
            leader.fastest = Some(from);
        }
        if leader.transferee == Some(from) && peer.matched == last {
            leader.timeout_now_due = true;
        }
    }

    /// Commits what a quorum holds durably, ourselves by our own disk's word, if the entry is of
    /// this term (Raft §5.4.2, Figure 8). Returns whether that was news.
    pub(super) fn maybe_commit(&mut self) -> bool {
        if self.awaits_lease_end() {
            return false;
        }
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let (node, durable) = (self.node, self.log.durable());
        let matched = |id| {
            if id == node {
                durable
            } else {
                leader.peers.get(&id).map_or(Index::ZERO, |p| p.matched)
            }
        };
        let survivors = leader.survivors.as_ref();
        let alone = survivors.and_then(|survivors| self.last_decided_alone(survivors));
        let (held, agreed) = if let Some(last) = alone {
            let peers = leader.peers.values().map(|peer| peer.matched);
            (peers.fold(last.min(durable), Index::min), last) // all survivors: see `recovery`
        } else if let Some(index) = joint_index(self.configuration.halves(), matched) {
            (index, self.last_agreed(&matched))
        } else {
            return false;
        };
        // An own entry on a quorum decides all earlier ones, even while a pending change keeps that entry from committing.
        let is_own = self.log.term(held) == Some(self.hard_state.term);
        let is_decided = alone == Some(held); // of whatever term: no survivor lacks it
        if !(is_own || is_decided) || !self.log.commit_to(held.min(agreed)) {
            return false;
        }
        let urgent = self.urgent_commit();
        if let Role::Leader(leader) = &mut self.role {
            for (_, peer) in &mut leader.peers {
                if peer.awaits_commit(urgent) {
                    peer.want(Wanted::Append);
                }
            }
        }
        self.advance_reads(); // those that waited for the first commit of the term
        true
    }

    /// Up to this entry every peer is told of the commit index at once.
    fn urgent_commit(&self) -> Index {
        match (&self.role, self.limits.commit_notice) {
            (Role::Leader(leader), CommitNotice::OnDemand) => leader.pending_conf_change,
            _ => Index(u64::MAX),
        }
    }

    /// A client at a peer waits until this entry is applied there.
    pub(super) fn await_commit(&mut self, at: NodeId, index: Index) {
        if let Role::Leader(leader) = &mut self.role
            && let Some(peer) = leader.peers.get_mut(&at)
        {
            peer.await_commit(index);
            if self.limits.commit_notice == CommitNotice::OnDemand
                && peer.can_bump_commit(index.min(self.log.commit()))
            {
                peer.want(Wanted::Append);
            }
        }
    }

    /// The upper bound for the commit index while a configuration change is pending.
    ///
    /// A member of release 0.4.0 or earlier that has lost its vote compares a candidate's log only up to that change. Each majority
    /// must therefore include a remaining voter that holds the later entries. Otherwise: 1. leader L of {L, X, Y} logs the removal
    /// of X and an entry behind it; 2. L and X have both, so they are committed; 3. L fails, and X elects Y, which lacks the entry.
    ///
    /// A new member need not hold anything, because it is sent nothing before the change is applied.
    fn last_agreed(&self, matched: &impl Fn(NodeId) -> Index) -> Index {
        let end = self.log.last();
        if self.log.has_unknown_kinds() {
            return self.log.commit();
        }
        let Some((index, next)) = self.pending_configuration() else {
            return end;
        };
        if !self.leaves_a_leader(index, &next, matched) {
            return index.prev();
        }
        let halves = self.configuration.halves();
        if halves
            .iter()
            .all(|half| half.iter().all(|&id| next.votes(id)))
        {
            return end;
        }
        let held = |half: &&BTreeSet<NodeId>| blocking_index(half, |id| next.votes(id), matched);
        let held = halves.iter().map(held).max().unwrap_or_default();
        // Figure 8 holds for the remaining voters too. Otherwise: 1. only the removed voter completes the quorum of an own entry;
        // 2. an older entry behind the change commits; 3. that voter helps to elect a later log that has the change alone.
        if self.log.term(held) != Some(self.hard_state.term) {
            return index;
        }
        held.max(index)
    }

    /// Whether committing a change leaves somebody who can lead. With witnesses a quorum may hold a
    /// change that takes the last vote from all who have it with data: 1. of two with data and a
    /// witness, one and the witness hold the change that removes that one; 2. it is committed and
    /// applied; 3. the other one lacks it, and the witness votes for nobody who lacks it: the group is
    /// dead. So a change commits only when a voter with data of the membership after it has it.
    fn leaves_a_leader(
        &self,
        index: Index,
        next: &Configuration,
        matched: &impl Fn(NodeId) -> Index,
    ) -> bool {
        let all = next.all();
        let mut heirs = all.iter().filter(|&&id| next.may_lead(id));
        index <= self.log.commit()
            || self.configuration.witnesses.is_empty() // every quorum has data then
            || heirs.any(|&id| matched(id) >= index)
    }

    /// Whether an entry of this term is committed: then the commit index covers all that earlier
    /// leaders committed (Raft §8).
    pub(super) fn has_committed_in_term(&self) -> bool {
        self.log.term(self.log.commit()) == Some(self.hard_state.term)
    }

    /// Composes what the peers are to be told, as far as their windows allow. Called by
    /// [`Group::take_effects`]; earlier only by who wants a message for each input.
    pub fn send_appends(&mut self, source: &mut dyn Source) {
        if !matches!(self.role, Role::Leader(_)) {
            return;
        }
        self.log.seal();
        let end_for_witnesses = self.end_for_witnesses();
        let spare = self.choose_spare();
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        leader.spare = spare;
        let mut peers = std::mem::take(&mut leader.peers);
        for (&to, peer) in &mut peers {
            let mut wanted = std::mem::take(&mut peer.wanted);
            let last = if self.configuration.witnesses.contains(&to) {
                end_for_witnesses
            } else {
                self.log.last()
            };
            while wanted > Wanted::Nothing && self.send_append(to, peer, wanted, last, source) {
                wanted = Wanted::Entries;
            }
        }
        if let Role::Leader(leader) = &mut self.role {
            leader.peers = peers;
        }
        self.send_timeout_now();
    }

    /// The last entry that the witnesses may be sent: none that only they would have without us. Else: 1. the leader of
    /// two voters with data and a witness sends an entry to both, and dies; 2. the witness has it, the other voter not
    /// yet; 3. the witness has the longer log, without data, and votes for nobody: the group waits for the dead one.
    ///
    /// So they get what is durable here, and what all voters with data have that can be reached and keep up. One that
    /// does not is waited for only a moment, or its failure would stop the group.
    ///
    /// The leader's own copy counts only in a configuration in which it could be elected again. If the present or the pending
    /// one gives it no vote, a voter with data of that configuration must have the entry, however long that takes.
    fn end_for_witnesses(&self) -> Index {
        let Role::Leader(leader) = &self.role else {
            return Index::ZERO;
        };
        if self.configuration.witnesses.is_empty() {
            return Index::ZERO; // nobody asks
        }
        if self.is_recovering() {
            return self.log.durable(); // each commit waits for all survivors
        }
        if self.log.has_unknown_kinds() {
            return self.log.commit(); // a change may be pending
        }
        let held_by_heir = |configuration: &Configuration| {
            let peers = leader.peers.iter();
            let heirs = peers.filter(|(id, _)| configuration.may_lead(**id));
            let best = heirs.map(|(_, peer)| peer.matched).max();
            best.unwrap_or_default()
        };
        let next = self.pending_configuration();
        let configurations = next.iter().map(|(_, next)| next);
        let configurations = configurations.chain([&*self.configuration]);
        let without_us = configurations.filter(|it| !it.votes(self.node));
        let end = without_us.map(held_by_heir).min().unwrap_or_else(|| {
            let heirs = leader.peers.iter().filter(|(id, peer)| {
                self.configuration.may_lead(**id) && peer.keeps_up(leader.past_ends[0])
            });
            let least = heirs.map(|(_, peer)| peer.matched).min();
            least.unwrap_or(self.log.last())
        });
        end.min(self.log.durable())
    }

    /// One append of entries from the peer's next index on and up to `last`, or a snapshot. False when nothing was sent.
    fn send_append(
        &mut self,
        to: NodeId,
        peer: &mut Progress,
        wanted: Wanted,
        last: Index,
        source: &mut dyn Source,
    ) -> bool {
        if peer.is_paused() {
            return false;
        }
        let prev_index = peer.next.prev();
        let is_kept = peer.next > self.log.unreadable();
        let needs_state = peer.state_missing.is_some() || !is_kept;
        let Some(prev_term) = self.log.term(prev_index).filter(|_| !needs_state) else {
            return self.send_snapshot(to, peer, source);
        };
        let mut blocks = Vec::new();
        let mut are_coming = false;
        if peer.next <= last && peer.takes_entries(self.limits.window) {
            let bytes = self.limits.append_bytes;
            match self.log.blocks(peer.next, last, bytes, source) {
                Ok(found) => {
                    are_coming = found.is_empty();
                    blocks = found;
                }
                Err(error) => {
                    self.on_read_error(&error, peer.next);
                    let is_lost = peer.next <= self.log.unreadable();
                    return is_lost && self.send_snapshot(to, peer, source);
                }
            }
        }
        if are_coming {
            peer.want(Wanted::Entries);
        }
        if blocks.is_empty() && wanted < Wanted::Append {
            return false;
        }
        if self.configuration.witnesses.contains(&to) {
            blocks = blocks.iter().map(Block::headers_only).collect();
        }
        let bytes = blocks.iter().map(|b| b.bytes().len()).sum();
        let commit = self.log.commit();
        let last = blocks.last().map(Block::last);
        peer.on_sent(last, bytes, commit, self.limits.window);
        self.send(
            to,
            Rpc::AppendEntries {
                prev_index,
                prev_term,
                commit,
                blocks,
            },
        );
        true
    }

    /// Drops from memory the entries that nobody is known to need: see [`super::log::RaftLog::release`].
    /// Returns the bytes that stay.
    pub fn release_entries(&mut self) -> usize {
        let matched = self.progress().map(|(_, peer)| peer.matched);
        let acknowledged = matched.min().unwrap_or(self.log.last());
        self.log.release(acknowledged)
    }

    /// Behind this entry a living peer still needs the log, or will when it has the snapshot that it gets.
    pub fn needed_by_peers(&self) -> Index {
        let needed = self.live_peers(1).filter_map(Progress::needed);
        needed.min().unwrap_or(Index(u64::MAX))
    }

    /// The peers that have responded to this leader within so many election timeouts.
    pub(crate) fn live_peers(&self, elections: u32) -> impl Iterator<Item = &Progress> {
        let now = if let Role::Leader(leader) = &self.role {
            leader.ticks
        } else {
            0
        };
        let silence = u64::from(elections) * u64::from(self.limits.election_ticks);
        let peers = self.progress().map(|(_, peer)| peer);
        peers.filter(move |peer| peer.is_heard_since(now.saturating_sub(silence)))
    }

    /// Drops all durable entries from memory; returns the bytes that stay.
    pub fn evict_entries(&mut self) -> usize {
        self.log.evict()
    }
}
