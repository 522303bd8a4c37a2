//! The leader's side of log replication: sending appends, handling responses, and committing entries (Raft §5.3, §5.4).
//!
//! An input only records what each peer needs ([`Wanted`]). [`Group::send_appends`] composes the messages once per batch of inputs.
//! Many proposals, acknowledgements and commits thus result in one append for each peer.
//!
//! Three rules go beyond the paper:
//! - A pending configuration change, which is appended but not applied yet, limits the commit index.
//! - A *witness* is a voter that stores only entry headers and cannot lead. It receives an entry after the voters with data.
//! - After a loss of quorum, an operator can force a *quorum recovery*, and names the remaining members (the *survivors*). The leader
//!   then removes the lost members. Until the survivors are a quorum of the configuration, an entry commits when all of them have it.
//!
//! A *voter with data* is a voter that is not a witness (`Configuration::may_lead`). The *halves* of a configuration are the incoming
//! and the outgoing voters of joint consensus (Raft §6). The outgoing half is empty at other times. A peer's *window* limits its
//! unacknowledged appends.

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
    /// Updates a peer's progress from its response to an append (Raft Figure 2, "Leaders").
    pub(super) fn on_append_response(&mut self, from: NodeId, response: AppendResponse) {
        let (own_first, own_last) = (self.log.first(), self.log.last());
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let Some(peer) = leader.peers.get_mut(&from) else {
            return;
        };
        // Any response shows that the peer is alive.
        peer.on_response(leader.ticks);
        match response {
            AppendResponse::Accepted { last } => {
                if last > own_last {
                    tracing::error!(group = %self.id, %from, %last, "accepted what was never sent");
                } else if last < peer.matched {
                    // The peer acknowledges less than it did before. An append makes it verify its log up to the match index.
                    peer.schedule(Wanted::Append);
                } else if last == Index::ZERO && peer.next > Index(1) {
                    // A peer declines a snapshot by acknowledging index 0. The leader keeps the peer's next index. A reset to the start
                    // of the log would require another snapshot, which a leader without its state machine data cannot send.
                    peer.has_declined_snapshot = true;
                } else if peer.on_accepted(last, own_first) {
                    self.on_match_advanced(from);
                }
            }
            AppendResponse::Rejected {
                prev,
                hint_index,
                hint_term,
                last,
            } => {
                // The hint is the peer's last entry that may match. The leader moves it further back, past its own entries whose term
                // is later than `hint_term`, because those cannot match.
                let hint = hint_index.min(last);
                let hint = self.log.find_conflict_by_term(hint, hint_term);
                if peer.on_rejected(prev, hint) {
                    peer.schedule(Wanted::Append);
                }
            }
            // The peer's disk is full.
            AppendResponse::NoRoom { last } => {
                if last > own_last {
                    tracing::error!(group = %self.id, %from, %last, "holds what was never sent");
                } else if peer.on_disk_full(last) {
                    self.on_match_advanced(from);
                }
            }
            // The peer has lost its state machine data, and asks for a snapshot that covers `index`. The request is ignored while that
            // index is uncommitted: no snapshot covers it yet, and its commit may need this peer, so appends must continue. The peer
            // asks again at each heartbeat.
            AppendResponse::StateMissing { from: index } if index > self.log.commit() => {}
            AppendResponse::StateMissing { from: index } => peer.on_state_missing(index),
        }
    }

    /// Handles a higher match index of peer `from`. It may commit entries, make room in the peer's window,
    /// or let a leadership transfer proceed.
    fn on_match_advanced(&mut self, from: NodeId) {
        let has_commit_advanced = self.maybe_commit();
        let urgent = self.urgent_commit(); // all peers must learn at once of commits up to this index
        let (last, commit) = (self.log.last(), self.log.commit());
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let Some(peer) = leader.peers.get_mut(&from) else {
            return;
        };
        // If the commit index has advanced, `maybe_commit` has scheduled the appends that announce it. Otherwise the current commit
        // index may still be news to this peer (`can_bump_commit`), for example if the other voters have committed without it.
        let awaits_commit = peer.can_bump_commit(commit) && peer.needs_commit_at_once(urgent);
        if !has_commit_advanced && awaits_commit {
            peer.schedule(Wanted::Append);
        }
        peer.schedule(Wanted::Entries);
        // Witnesses receive entries after the voters with data, so this progress may release entries for them.
        leader.schedule_entries(&self.configuration.witnesses);
        let Some(peer) = leader.peers.get(&from) else {
            return;
        };
        // The leader remembers which voter is ahead of all others, because messages to a slower one may be delayed and batched.
        let is_other_voter_as_far = |(&id, other): (&NodeId, &Progress)| {
            id != from && other.matched >= peer.matched && self.configuration.votes(id)
        };
        if self.configuration.votes(from) && !leader.peers.iter().any(is_other_voter_as_far) {
            leader.fastest_voter = Some(from);
        }
        if leader.transferee == Some(from) && peer.matched == last {
            leader.timeout_now_due = true; // the target of the leadership transfer now has the whole log
        }
    }

    /// Advances the commit index to the highest entry that is durable on a quorum. Returns whether it has advanced.
    ///
    /// That entry must be of the current term. An entry of an earlier term can still be overwritten even if a majority stores it
    /// (Raft §5.4.2, Figure 8). The leader counts its own log only up to the durable index (thesis §10.2.1).
    pub(super) fn maybe_commit(&mut self) -> bool {
        // If a quorum recovery has forced this leader's election, the former leader may still serve reads under its lease.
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
        // `recovery_limit` is `None` except in a quorum recovery. It is the last index that the survivors may commit without a quorum.
        let survivors = leader.survivors.as_ref();
        let recovery_limit = survivors.and_then(|survivors| self.recovery_commit_limit(survivors));
        // `replicated` is the highest index that enough replicas hold. `commit_limit` may keep the commit index below it.
        let (replicated, commit_limit) = if let Some(limit) = recovery_limit {
            let peers = leader.peers.values().map(|peer| peer.matched);
            (peers.fold(limit.min(durable), Index::min), limit) // a quorum recovery needs all survivors
        } else if let Some(index) = joint_index(self.configuration.halves(), matched) {
            (index, self.pending_change_commit_limit(&matched))
        } else {
            return false;
        };
        // An entry of this term on a quorum makes all earlier ones safe, even while a pending change delays its own commit.
        let is_current_term = self.log.term(replicated) == Some(self.hard_state.term);
        // In a quorum recovery, the term does not matter once all survivors hold the log up to `recovery_limit`.
        let has_reached_recovery_limit = recovery_limit == Some(replicated);
        let may_commit = is_current_term || has_reached_recovery_limit;
        if !may_commit || !self.log.commit_to(replicated.min(commit_limit)) {
            return false;
        }
        let urgent = self.urgent_commit();
        if let Role::Leader(leader) = &mut self.role {
            for (_, peer) in &mut leader.peers {
                if peer.needs_commit_at_once(urgent) {
                    peer.schedule(Wanted::Append);
                }
            }
        }
        self.advance_reads(); // reads wait for the first commit of the term
        true
    }

    /// Returns the index up to which commits are *urgent*: all peers are told of them at once, in an extra append if necessary.
    ///
    /// With `CommitNotice::AtOnce`, all commits are urgent. With [`CommitNotice::OnDemand`], only those up to the last configuration
    /// change are. A peer learns of a later commit with the next append or heartbeat, unless one of its clients waits for that commit.
    fn urgent_commit(&self) -> Index {
        match (&self.role, self.limits.commit_notice) {
            (Role::Leader(leader), CommitNotice::OnDemand) => leader.pending_conf_change,
            _ => Index(u64::MAX),
        }
    }

    /// Records that a client of peer `node` waits for `index`, so that the peer learns of its commit without delay.
    pub(super) fn record_waiting_client(&mut self, node: NodeId, index: Index) {
        if let Role::Leader(leader) = &mut self.role
            && let Some(peer) = leader.peers.get_mut(&node)
        {
            peer.record_waiting_client(index);
            if self.limits.commit_notice == CommitNotice::OnDemand
                && peer.can_bump_commit(index.min(self.log.commit()))
            {
                peer.schedule(Wanted::Append);
            }
        }
    }

    /// Returns the upper bound for the commit index while a configuration change is pending.
    ///
    /// A voter that the change does not remove is a *remaining* voter. An entry after the change commits only when every majority
    /// includes a remaining voter that holds the entry.
    ///
    /// The rule exists for peers that run release 0.4.0 or earlier. If the change removes such a peer, the peer ignores its own later
    /// entries when it decides on a vote. Without the rule, a committed entry could be lost:
    ///
    /// 1. Leader L of {L, X, Y} appends the removal of X, and then another entry.
    /// 2. L and X have both entries, so they are committed.
    /// 3. L fails, and X elects Y, which lacks the second entry.
    ///
    /// The rule does not wait for a member that the change adds, because that member is sent nothing before the change is applied.
    ///
    /// After a restart, any unapplied entry may be such a change. Nothing commits until those entries have been scanned for changes.
    fn pending_change_commit_limit(&self, matched: &impl Fn(NodeId) -> Index) -> Index {
        let end = self.log.last();
        if self.log.has_unscanned_entries() {
            return self.log.commit();
        }
        let Some((index, next)) = self.pending_configuration() else {
            return end; // no change is pending, so there is no bound
        };
        if !self.has_electable_voter_after(index, &next, matched) {
            return index.prev();
        }
        let halves = self.configuration.halves();
        let mut voters = halves.into_iter().flatten();
        if voters.all(|&id| next.votes(id)) {
            return end; // the change removes no voter
        }
        // `blocking_index` returns the highest index that some remaining voter holds in every majority of one half. The better half
        // counts, because a candidate needs a majority of both.
        let on_remaining_voters = halves
            .iter()
            .map(|half| blocking_index(half, |id| next.votes(id), matched))
            .max()
            .unwrap_or_default();
        // The remaining voters must hold an entry of the current term, as in Raft's Figure 8. Otherwise:
        // 1. The log has the change, then entry A of an earlier term, and then entry B of this term.
        // 2. The remaining voters hold A, but B reaches a quorum only with the removed voter. A is committed.
        // 3. The removed voter helps to elect a candidate that has the change and a later last term than A's, but lacks A.
        if self.log.term(on_remaining_voters) != Some(self.hard_state.term) {
            return index; // the change itself may commit, but no later entry
        }
        on_remaining_voters.max(index)
    }

    /// Whether the change at `index` has reached a voter that may lead in the resulting configuration, `next`. The change must not
    /// commit earlier. Otherwise:
    ///
    /// 1. A group has voters A and B with data, and a witness. A and the witness hold the change that removes A.
    /// 2. The change is committed and applied.
    /// 3. B lacks the change, so the witness refuses to vote for it. The group never elects a leader.
    fn has_electable_voter_after(
        &self,
        index: Index,
        next: &Configuration,
        matched: &impl Fn(NodeId) -> Index,
    ) -> bool {
        let all = next.all();
        let mut data_voters = all.iter().filter(|&&id| next.may_lead(id));
        index <= self.log.commit() // a committed change cannot be held back
            || self.configuration.witnesses.is_empty() // every quorum has data then
            || data_voters.any(|&id| matched(id) >= index)
    }

    /// Whether an entry of the current term is committed. The commit index then covers all commits of earlier leaders (Raft §8).
    pub(super) fn has_committed_in_term(&self) -> bool {
        self.log.term(self.log.commit()) == Some(self.hard_state.term)
    }

    /// Composes the scheduled appends, as far as each peer's window allows. Also chooses the *spare*: a follower that the quorum
    /// does not need, and whose messages may therefore be delayed. `source` reads the entries that are not in memory.
    ///
    /// [`Group::take_effects`] calls this. Call it directly only to get separate messages for each input.
    pub fn send_appends(&mut self, source: &mut dyn Source) {
        if !matches!(self.role, Role::Leader(_)) {
            return;
        }
        // The new entries are encoded into one block, which all peers and the disk share.
        self.log.seal();
        let last_index_for_witnesses = self.last_index_for_witnesses();
        let spare = self.choose_spare();
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        leader.spare = spare;
        let mut peers = std::mem::take(&mut leader.peers);
        for (&to, peer) in &mut peers {
            let mut wanted = std::mem::take(&mut peer.wanted);
            let last = if self.configuration.witnesses.contains(&to) {
                last_index_for_witnesses
            } else {
                self.log.last()
            };
            // Only the first append may be empty. Further ones follow while the peer lacks entries and its window has room.
            while wanted > Wanted::Nothing && self.send_append(to, peer, wanted, last, source) {
                wanted = Wanted::Entries;
            }
        }
        if let Role::Leader(leader) = &mut self.role {
            leader.peers = peers;
        }
        self.send_timeout_now();
    }

    /// Returns the last index that may be sent to witnesses.
    ///
    /// A witness must not get ahead of the followers with data. Otherwise:
    ///
    /// 1. A group has two voters with data and a witness. The leader sends an entry to both peers, and fails.
    /// 2. Only the witness has received the entry.
    /// 3. The witness cannot lead, and refuses to vote for the shorter log. The group must wait for the failed leader.
    ///
    /// Witnesses therefore get an entry only when it is durable on the leader, and has reached certain other voters:
    ///
    /// - Usually, these are all *timely* voters with data. A voter is timely if it is reachable, and has the log as it was a few ticks
    ///   ago. Witnesses do not wait for a voter that is not timely, because its failure would then stop the group.
    /// - A leader that is being removed or demoted has no vote in the pending or the current configuration, and cannot be elected again.
    ///   Witnesses then wait for one possible *successor*, however long that takes: a voter with data in that configuration.
    fn last_index_for_witnesses(&self) -> Index {
        let Role::Leader(leader) = &self.role else {
            return Index::ZERO;
        };
        if self.configuration.witnesses.is_empty() {
            return Index::ZERO; // the caller does not use the result
        }
        if self.is_recovering() {
            return self.log.durable(); // each commit waits for all survivors
        }
        if self.log.has_unscanned_entries() {
            return self.log.commit(); // an entry that was not scanned since the restart may be a configuration change
        }
        let best_data_voter_match = |configuration: &Configuration| {
            let peers = leader.peers.iter();
            let data_voters = peers.filter(|(id, _)| configuration.may_lead(**id));
            let best = data_voters.map(|(_, peer)| peer.matched).max();
            best.unwrap_or_default()
        };
        let next = self.pending_configuration();
        let pending = next.iter().map(|(_, next)| next);
        let pending_and_current = pending.chain([&*self.configuration]);
        let without_own_vote = pending_and_current.filter(|voters| !voters.votes(self.node));
        // The highest index that a possible successor holds. If both configurations lack the leader, the lower of their results counts.
        // The value is `None` in the usual case, in which the leader is a voter in both.
        let on_a_successor = without_own_vote.map(best_data_voter_match).min();
        let on_timely_data_voters = || {
            let [older_last_index, _] = leader.recent_last_indexes; // the end of the log a few ticks ago
            let timely_data_voters = leader.peers.iter().filter(|(id, peer)| {
                self.configuration.may_lead(**id) && peer.is_reachable_and_holds(older_last_index)
            });
            let lowest = timely_data_voters.map(|(_, peer)| peer.matched).min();
            lowest.unwrap_or(self.log.last()) // without a timely voter, witnesses wait only for the leader's disk
        };
        let end = on_a_successor.unwrap_or_else(on_timely_data_voters);
        end.min(self.log.durable())
    }

    /// Sends one append with entries from the peer's next index up to `last`, or a snapshot if those are unavailable.
    /// Returns whether it has sent a message.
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
        // A snapshot replaces the append in three cases:
        // - The peer has requested one (`state_missing`).
        // - The peer needs an entry that cannot be read from the disk. `unreadable` is the last such index.
        // - The peer needs a compacted entry, so the term at `prev_index` is unknown.
        let is_readable = peer.next > self.log.unreadable();
        let needs_snapshot = peer.state_missing.is_some() || !is_readable;
        let Some(prev_term) = self.log.term(prev_index).filter(|_| !needs_snapshot) else {
            return self.send_snapshot(to, peer, source);
        };
        let mut blocks = Vec::new();
        // Entries that are not cached are read from disk in the background. `blocks` returns none until that read has completed.
        let mut is_read_pending = false;
        if peer.next <= last && peer.can_send_entries(self.limits.window) {
            let bytes = self.limits.append_bytes;
            match self.log.blocks(peer.next, last, bytes, source) {
                Ok(found) => {
                    is_read_pending = found.is_empty();
                    blocks = found;
                }
                Err(error) => {
                    self.on_read_error(&error, peer.next);
                    let is_unreadable = peer.next <= self.log.unreadable();
                    return is_unreadable && self.send_snapshot(to, peer, source);
                }
            }
        }
        if is_read_pending {
            peer.schedule(Wanted::Entries);
        }
        let wants_only_entries = wanted < Wanted::Append;
        if blocks.is_empty() && wants_only_entries {
            return false;
        }
        if self.configuration.witnesses.contains(&to) {
            blocks = blocks.iter().map(Block::headers_only).collect();
        }
        let bytes = blocks.iter().map(|block| block.bytes().len()).sum();
        let commit = self.log.commit();
        let last_sent = blocks.last().map(Block::last);
        peer.on_sent(last_sent, bytes, commit, self.limits.window);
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

    /// Drops the cached entries that no peer is known to need ([`super::log::RaftLog::release`]). Returns the bytes still cached.
    pub fn release_entries(&mut self) -> usize {
        let matched = self.progress().map(|(_, peer)| peer.matched);
        let acknowledged = matched.min().unwrap_or(self.log.last());
        self.log.release(acknowledged)
    }

    /// Returns the limit for log compaction: some live peer needs the entries after this index, either now or after the snapshot that
    /// it is receiving. A peer is live if it has responded within one election timeout. The result is `u64::MAX` if there is no limit.
    pub fn needed_by_peers(&self) -> Index {
        let needed = self.live_peers(1).filter_map(Progress::needed);
        needed.min().unwrap_or(Index(u64::MAX))
    }

    /// Returns the peers that have responded to this leader within the last `timeouts` election timeouts.
    pub(crate) fn live_peers(&self, timeouts: u32) -> impl Iterator<Item = &Progress> {
        let now = if let Role::Leader(leader) = &self.role {
            leader.ticks
        } else {
            0 // the value is unused, because only a leader tracks peers
        };
        let max_silent_ticks = u64::from(timeouts) * u64::from(self.limits.election_ticks);
        let peers = self.progress().map(|(_, peer)| peer);
        peers.filter(move |peer| peer.is_heard_since(now.saturating_sub(max_silent_ticks)))
    }

    /// Drops all durable entries from the cache. Returns the bytes still cached.
    pub fn evict_entries(&mut self) -> usize {
        self.log.evict()
    }
}
