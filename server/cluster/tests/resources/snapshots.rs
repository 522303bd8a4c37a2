//! The model of log compaction and of snapshot files, after `engine/src/shard/{booking,retention,snapshots}.rs`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use multiraft_engine::space::{Claim, Priority, Purpose, Slot};
use multiraft_engine::types::{GroupId, NodeId};

use crate::volume::File;
use crate::world::World;

/// The files that travel between two nodes at a time.
const MOST_SENT: u32 = 3;
/// How long a file waits for a receiver that refuses it.
const REFUSAL_TIME: Duration = Duration::from_secs(10);

/// A snapshot on its way to a follower.
pub struct Transfer {
    pub group: GroupId,
    pub from: NodeId,
    pub to: NodeId,
    pub file: File,
    pub received: Option<(File, Claim)>,
    index: usize,
    claim: Arc<Claim>,
    refused_since: Option<Duration>,
    _slot: Slot,
}

/// The snapshot that a sole voter keeps.
pub struct Fallback {
    _file: File,
    _claim: Arc<Claim>,
}

impl World {
    /// Empties each log that is long, on a full disk, or behind a deletion.
    pub fn compact_logs(&mut self, id: NodeId) {
        let node = &self.nodes[&id];
        let limit = if node.volume.account.admits(Priority::Puts) {
            node.volume.reserve_bytes() / 4 / node.replicas.len() as u64
        } else {
            0
        };
        let due = node.replicas.iter().filter(|(group, replica)| {
            let entries = &self.groups[group].entries;
            let has_shrunk = || replica.store.bytes() < entries[replica.compacted - 1].state_bytes;
            replica.last > replica.compacted && (replica.log.bytes() > limit || has_shrunk())
        });
        for group in due.map(|(group, _)| *group).collect::<Vec<_>>() {
            if self.is_log_awaited(id, group) && limit > 0 {
                continue;
            }
            if self.groups[&group].voters.len() == 1 {
                self.save_fallback(id, group);
            }
            let replica = self.replica(id, group);
            replica.compacted = replica.last;
            replica.log.resize(0);
            self.nodes[&id].volume.account.measure();
        }
    }

    /// Whether a leader keeps its log for a connected follower that can use it. That is optional work.
    fn is_log_awaited(&self, leader: NodeId, id: GroupId) -> bool {
        let group = &self.groups[&id];
        let follows = |&node: &NodeId| {
            self.is_connected(leader, node)
                && !self.has_all_entries(node, id)
                && !self.needs_snapshot(leader, node, id)
        };
        group.leader == Some(leader)
            && self.nodes[&leader]
                .volume
                .account
                .admits(Priority::Optional)
            && (group.voters.iter().any(follows) || self.transfers.iter().any(|it| it.group == id))
    }

    /// The older file goes in any case, because the log behind it does.
    fn save_fallback(&mut self, id: NodeId, group: GroupId) {
        let free_before = self.nodes[&id].volume.free_bytes();
        let older = self.replica(id, group).fallback.take();
        let purpose = if older.is_some() {
            Purpose::Fallback
        } else {
            Purpose::NewFallback
        };
        let written = self.write_snapshot(id, group, purpose);
        drop(older);
        let account = &self.nodes[&id].volume.account;
        account.measure();
        if let Some((file, claim)) = written.filter(|_| account.end_loans(group)) {
            self.replica(id, group).fallback = Some(Fallback {
                _file: file,
                _claim: claim,
            });
            self.count("kept fallback");
            self.check_kept_file(id, free_before);
        }
    }

    fn write_snapshot(
        &mut self,
        id: NodeId,
        group: GroupId,
        purpose: Purpose,
    ) -> Option<(File, Arc<Claim>)> {
        let node = &self.nodes[&id];
        let (account, bytes) = (&node.volume.account, node.replicas[&group].store.bytes());
        let Ok(_loan) = account.grant_loan(group, purpose, bytes) else {
            self.count("snapshot without room");
            return None;
        };
        let claim = account.take_granted_loan(group).unwrap();
        let file = node.volume.file(bytes);
        claim.on_written(bytes);
        claim.on_finished();
        Some((file, claim))
    }

    pub fn begin_transfer(&mut self, group: GroupId, from: NodeId, to: NodeId) {
        if !self.writes(from, group)
            || self
                .transfers
                .iter()
                .any(|it| (it.group, it.to) == (group, to))
        {
            return;
        }
        let Some(slot) = self.nodes[&from]
            .slots
            .take(to, self.groups[&group].state_bytes())
        else {
            return self.count("snapshot without a slot");
        };
        if let Some((file, claim)) = self.write_snapshot(from, group, Purpose::Transfer) {
            self.transfers.push(Transfer {
                group,
                from,
                to,
                file,
                received: None,
                index: self.groups[&group].commit(),
                claim,
                refused_since: None,
                _slot: slot,
            });
        }
    }

    pub fn advance_transfers(&mut self) {
        let mut sent = BTreeMap::new();
        let mut transfers = std::mem::take(&mut self.transfers);
        transfers.retain_mut(|transfer| {
            if !self.is_wanted(transfer) {
                return false;
            }
            let sent = sent.entry((transfer.from, transfer.to)).or_insert(0);
            if *sent == MOST_SENT {
                return true;
            }
            if !self.is_accepted(transfer) {
                return self.now < *transfer.refused_since.get_or_insert(self.now) + REFUSAL_TIME;
            }
            *sent += 1;
            !self.send(transfer)
        });
        self.transfers = transfers;
    }

    fn is_wanted(&self, transfer: &Transfer) -> bool {
        self.groups[&transfer.group].leader == Some(transfer.from)
            && self.is_connected(transfer.from, transfer.to)
            && transfer.claim.check_recall().is_ok()
            && transfer
                .received
                .as_ref()
                .is_none_or(|(_, claim)| claim.check_recall().is_ok())
    }

    fn is_accepted(&self, transfer: &mut Transfer) -> bool {
        let (node, group) = (&self.nodes[&transfer.to], transfer.group);
        if !self.carries_data(transfer.from, transfer.to) || !self.writes(transfer.to, group) {
            transfer.received = None;
        } else if transfer.received.is_none() {
            let (account, bytes) = (&node.volume.account, transfer.file.bytes());
            let priority = if account.is_needed_by(group) {
                Priority::Freeing
            } else {
                Priority::Puts
            };
            let growth_bytes = bytes.saturating_sub(node.replicas[&group].store.bytes());
            let claim = account.receive(group, bytes, growth_bytes, priority).ok();
            transfer.received = claim.map(|claim| (node.volume.file(0), claim));
        }
        transfer.received.is_some()
    }

    /// Returns whether the transfer has ended. It fails if foreign files have taken its claimed bytes.
    fn send(&mut self, transfer: &mut Transfer) -> bool {
        let (file, claim) = transfer.received.as_mut().unwrap();
        let (node, all_bytes) = (self.node(transfer.to), transfer.file.bytes());
        let replica = node.replicas.get_mut(&transfer.group).unwrap();
        let bytes = node.link_budget.min(all_bytes - file.bytes());
        if node.volume.free_bytes() < bytes + all_bytes.saturating_sub(replica.store.bytes()) {
            return true;
        }
        node.link_budget -= bytes;
        file.grow(bytes);
        claim.on_written(bytes);
        if file.bytes() < all_bytes {
            return false;
        }
        claim.on_finished();
        replica.install(transfer.index, all_bytes);
        node.volume.account.on_installed(transfer.group);
        node.volume.account.measure();
        self.count("installed snapshot");
        true
    }
}
