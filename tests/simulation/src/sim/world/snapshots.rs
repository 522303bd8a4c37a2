//! Snapshots in a simulated cluster: made, sent, taken over, broken on the way, rotten on the disk.

use multiraft_engine::raft::message::{Envelope, Message};
use multiraft_engine::shard::ShardInput;
use multiraft_engine::snapshot::{SnapshotDone, SnapshotStore, SnapshotTask};
use multiraft_engine::traits::{GroupWrite, Log};
use multiraft_engine::types::{GroupId, Index, NodeId};
use multiraft_logdb::sim::SimDisk;
use multiraft_logdb::{Disk, SnapshotDir};
use rand::RngExt;

use super::World;
use crate::sim::faults::Fault;
use crate::sim::invariants::Loss;
use crate::sim::transfers::News;

/// Bytes at the end of a snapshot's file: the state of a few keys, and what ends the file.
const END_BYTES: usize = 64;

impl World {
    /// A node's shard has snapshots to send.
    pub(super) fn send_snapshots(&mut self, at: usize, envelopes: Vec<Envelope>) {
        for envelope in envelopes {
            let news = self.transfers.begin(&self.nodes[at], envelope, self.tick);
            self.tell(news);
        }
    }

    /// One round of all snapshots on their way.
    pub(super) fn turn_transfers(&mut self) {
        let network = &self.network;
        let is_open = |from, to| network.is_open(from, to);
        let news = self.transfers.turn(&mut self.nodes, self.tick, is_open);
        self.mix(news.len() as u64 + 4000);
        self.tell(news);
    }

    fn tell(&mut self, news: News) {
        for (id, input) in news {
            let group = match &input {
                ShardInput::SnapshotSending(sent, _) => sent.group,
                ShardInput::SnapshotReceived(envelope) => {
                    self.note_snapshot(envelope);
                    envelope.group
                }
                _ => continue,
            };
            self.node(id).push(group, input);
        }
    }

    fn note_snapshot(&mut self, envelope: &Envelope) {
        if let Some(volumes) = &mut self.volumes
            && let Message::InstallSnapshot { snapshot } = &envelope.message
        {
            let [from, to] =
                [envelope.from, envelope.to].map(|id| volumes.attached[id.get() as usize - 1]);
            let end = (snapshot.index, snapshot.term);
            volumes.ledger.on_snapshot(from, to, envelope.group, end);
        }
    }

    /// Work for the threads beside the shards: it takes some time.
    pub(super) fn add_snapshot_tasks(&mut self, at: usize, tasks: Vec<SnapshotTask>) {
        for task in tasks {
            let done_at = self.tick + self.rng.random_range(0..10);
            if let Some(process) = &mut self.nodes[at].process {
                process.snapshot_tasks.push((done_at, task));
            }
        }
    }

    pub(super) fn turn_snapshots(&mut self, at: usize) {
        let tick = self.tick;
        let Some(process) = &mut self.nodes[at].process else {
            return;
        };
        let is_due = |task: &mut (u64, SnapshotTask)| task.0 <= tick;
        let due: Vec<_> = process.snapshot_tasks.extract_if(.., is_due).collect();
        for (_, task) in due {
            if let SnapshotTask::Restore(group, snapshot) = &task
                && self.faults.has(Fault::Rot)
                && self.rng.random_bool(0.5)
            {
                self.rot(at, |name| {
                    name == &format!("{group}-{}.snap", snapshot.index)
                });
            }
            let group = task.group();
            let Some(done) = self.run_snapshot_task(at, task) else {
                return;
            };
            let replica = (group, self.nodes[at].id);
            if let SnapshotDone::Removed(_) = &done {
                self.rotten.remove(&replica);
                self.nodes[at].relied_on.remove(&group);
            }
            self.mix(match &done {
                SnapshotDone::Saved { snapshot, .. } => snapshot.index.0 + 5000,
                SnapshotDone::Restored { snapshot, .. } => snapshot.index.0 + 6000,
                SnapshotDone::NotSaved => 1,
                SnapshotDone::Lost(_) => 2,
                SnapshotDone::Verified => 3,
                SnapshotDone::Unusable(_) => 4,
                SnapshotDone::Forgotten => 5,
                SnapshotDone::Removed(_) => 6,
                SnapshotDone::Unsound(..) => 7,
                SnapshotDone::NotTaken(..) => 8,
                SnapshotDone::NotRemoved => 9,
                SnapshotDone::Postponed => 10,
                SnapshotDone::Kept { index, .. } => index.0 + 7000,
            });
            self.nodes[at].push(group, ShardInput::SnapshotDone(group, done));
        }
    }

    /// Does the work, and notes which snapshot somebody relies on from now on: one that is told of, or
    /// one that the log has restarted behind. It may only be gone if it has rotted.
    fn run_snapshot_task(&mut self, at: usize, task: SnapshotTask) -> Option<SnapshotDone> {
        let group = task.group();
        let replica = (group, self.nodes[at].id);
        let node = &mut self.nodes[at];
        let process = node.process.as_ref()?;
        let taken_over = match &task {
            SnapshotTask::Restore(_, snapshot) if snapshot.index > Index::ZERO => {
                Some(snapshot.index)
            }
            SnapshotTask::Restore(..)
            | SnapshotTask::Save(..)
            | SnapshotTask::Keep(..)
            | SnapshotTask::Verify(..)
            | SnapshotTask::Forget(_)
            | SnapshotTask::Remove(_)
            | SnapshotTask::Skip(_)
            | SnapshotTask::Postpone(_) => None,
        };
        // A refill takes back the state that has stood in for a deleted file. An older file, or the whole log, replaces it.
        if let (SnapshotTask::Restore(..), Some(&index)) = (&task, node.relied_on.get(&group))
            && node.machine.keeps(group, index)
            && process
                .store
                .of(group)
                .iter()
                .all(|file| file.index < index)
            && (taken_over.is_some()
                || process.log.stored_bytes(group, Index(1), Index(1)) > Some(0))
        {
            node.relied_on.remove(&group);
        }
        let Ok(done) = task.run(&*node.machine, &*process.store);
        if let SnapshotDone::Kept { removed, .. } = &done {
            assert!(
                removed
                    .iter()
                    .all(|&index| node.machine.keeps(group, index)),
                "node {} deletes snapshots {removed:?} of group {group} ahead of its durable state",
                node.id
            );
        }
        let saved = match &done {
            SnapshotDone::Saved { snapshot, .. } => Some(snapshot.index),
            SnapshotDone::NotSaved
            | SnapshotDone::Kept { .. }
            | SnapshotDone::Postponed
            | SnapshotDone::Restored { .. }
            | SnapshotDone::Lost(_)
            | SnapshotDone::Verified
            | SnapshotDone::Unusable(_)
            | SnapshotDone::Forgotten
            | SnapshotDone::Unsound(..)
            | SnapshotDone::NotTaken(..)
            | SnapshotDone::Removed(_)
            | SnapshotDone::NotRemoved => None,
        };
        if let SnapshotDone::Saved { snapshot, .. } | SnapshotDone::Restored { snapshot, .. } =
            &done
            && self.rotten.get(&replica) <= Some(&snapshot.index)
        {
            self.rotten.remove(&replica);
        }
        let is_rotten = self.rotten.contains_key(&replica);
        if let Some(index) = saved.or(taken_over).filter(|_| !is_rotten) {
            let newest = node.relied_on.entry(group).or_default();
            *newest = index.max(*newest);
        }
        Some(done)
    }

    /// The log forgets entries only behind a snapshot that is durable, or a state that is; a witness has neither.
    pub(super) fn check_compaction(&self, at: usize, writes: &[GroupWrite]) {
        let node = &self.nodes[at];
        let Some(process) = &node.process else {
            return;
        };
        for write in writes {
            let Some(index) = write.compact_to else {
                continue;
            };
            let configuration = self.groups[&write.group].configuration();
            let newest = process.store.of(write.group).pop();
            // One that rotted was there when it counted.
            let is_rotten = self.rotten.contains_key(&(write.group, node.id));
            assert!(
                newest.is_some_and(|snapshot| index <= snapshot.index)
                    || node.machine.keeps(write.group, index)
                    || configuration.witnesses.contains(&node.id)
                    || is_rotten,
                "node {} compacts group {} to {index} without a snapshot or a state that covers it",
                node.id,
                write.group
            );
        }
    }

    pub(super) fn make_snapshot(&mut self, at: usize) {
        let group = self.any_group();
        let id = self.nodes[at].id;
        if self.tick.is_multiple_of(3)
            && let Some(process) = &mut self.nodes[at].process
        {
            let shard = process.shard_of(group);
            process.shards[shard].shorten_log(group, 0);
        }
        self.nodes[at].push(group, ShardInput::MakeSnapshot(group));
        self.fault(Fault::Snapshot, Some(id), || format!("of g{group}"));
    }

    pub(super) fn break_transfer(&mut self) {
        let connected = self.transfers.connected();
        if connected.is_empty() {
            return;
        }
        let (from, to) = connected[self.rng.random_range(0..connected.len())];
        self.transfers.reset(from, to, self.tick);
        self.fault(Fault::BreakTransfer, Some(from), || format!("to n{to}"));
    }

    /// Whether a replica has all that its log does not hold any more, also after the next crash if there may be one.
    pub(super) fn has_state(&self, group: GroupId, id: NodeId) -> bool {
        let node = &self.nodes[id.get() as usize - 1];
        let applied = node.machine.state(group).applied;
        let may_crash = !self.faults.is_empty();
        let is_at_risk = may_crash && self.rotten.contains_key(&(group, id));
        !is_at_risk
            && !node.machine.is_damaged(group)
            && applied >= self.invariants.compacted(id, group)
    }

    /// One byte of one of these snapshots; who reads the file must see that. A replica whose log begins with it may
    /// lose its state: only if the group can bear it.
    pub(super) fn rot(&mut self, at: usize, is_meant: impl Fn(&String) -> bool) {
        let id = self.nodes[at].id;
        let mut names = self.nodes[at].snapshot_disk.names();
        names.retain(|name| {
            let place = place_of(name).filter(|_| is_meant(name));
            place.is_some_and(|(group, _)| self.can_bear(group, Loss::State(id)))
        });
        if names.is_empty() {
            return;
        }
        let name = names.swap_remove(self.rng.random_range(0..names.len()));
        let disk = &self.nodes[at].snapshot_disk;
        let before = disk.bytes(&name);
        let bytes = before.len();
        if bytes > 0 {
            // Half of them where the state is: the description before it is longer.
            let from = if self.rng.random() {
                bytes.saturating_sub(END_BYTES)
            } else {
                0
            };
            let byte = self.rng.random_range(from..bytes);
            let disk = &self.nodes[at].snapshot_disk;
            disk.flip(&name, byte);
            assert!(
                !is_taken(&name, &before) || !is_taken(&name, &disk.bytes(&name)),
                "byte {byte} of {name} has rotted, and nobody sees it"
            );
            if let Some((group, index)) = place_of(&name) {
                let newest = self.rotten.entry((group, id)).or_default();
                *newest = index.max(*newest);
                self.nodes[at].relied_on.remove(&group);
            }
            self.fault(Fault::Rot, Some(id), || format!("byte {byte} of {name}"));
        }
    }

    /// The process dies at some operation of the disk while it writes a snapshot.
    pub(super) fn die_while_saving(&mut self, at: usize) {
        let dies: bool = self.rng.random();
        let after = self.rng.random_range(0..12);
        let node = &mut self.nodes[at];
        let Some(process) = &mut node.process else {
            return;
        };
        let is_save = |task: &mut (u64, SnapshotTask)| matches!(task.1, SnapshotTask::Save(..));
        let saves = process.snapshot_tasks.extract_if(.., is_save);
        if let Some((_, task)) = saves.last().filter(|_| dies) {
            node.snapshot_disk
                .fail_from(node.snapshot_disk.operations() + after);
            self.run_snapshot_task(at, task);
        }
    }
}

/// Whose snapshot a file is, and its last entry: `3-120.snap`.
fn place_of(name: &str) -> Option<(GroupId, Index)> {
    let (group, index) = name.strip_suffix(".snap")?.split_once('-')?;
    Some((GroupId(group.parse().ok()?), Index(index.parse().ok()?)))
}

/// Whether a snapshot's file with these bytes is taken for whole when all of it is read.
fn is_taken(name: &str, bytes: &[u8]) -> bool {
    let disk = SimDisk::new();
    let file = disk.create(name, bytes.len() as u64);
    let written = file.and_then(|file| file.write_all_at(bytes, 0));
    written.expect("an empty disk has room");
    let Ok(store) = SnapshotDir::open(disk, 1) else {
        return false;
    };
    let newest = store.newest();
    let mut snapshots = newest.iter();
    snapshots.any(|(group, snapshot)| store.verify(*group, snapshot.index).is_ok())
}
