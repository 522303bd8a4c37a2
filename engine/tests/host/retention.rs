//! The entries and snapshot files that a node keeps for its peers.

use std::collections::BTreeSet;
use std::sync::Arc;

use multiraft_engine::config::Config;
use multiraft_engine::raft::RoleName;
use multiraft_engine::shard::{GroupStatus, PeerBudget, ShardInput};
use multiraft_engine::snapshot::SnapshotDone;
use multiraft_engine::space::{Account, Priority, Volume};

use super::driven::Driven;
use super::*;

/// The log of these tests has no sizes, so the budget of eight thresholds is this many entries.
const BUDGET: u64 = 80;
const THRESHOLD: u64 = 10;
const SECOND: u32 = 10;
const VOLUME_BYTES: u64 = 1 << 40;

/// Nodes that all have the same groups. The first node leads.
struct Nodes {
    all: Vec<Driven>,
    budget: Arc<PeerBudget>,
    account: Arc<Account>,
    /// These nodes get heartbeats, but neither entries nor snapshots.
    slow: BTreeSet<u32>,
    dead: BTreeSet<u32>,
    transfers: Vec<(Travelling, Envelope)>,
    installed: usize,
}

impl Nodes {
    fn new(members: &Membership, groups: u32, keeps_state: bool) -> Self {
        Self::with_state(members, groups, keeps_state, 0)
    }

    fn with_state(members: &Membership, groups: u32, keeps_state: bool, state_mib: u64) -> Self {
        let account = Account::fixed(Volume::large(VOLUME_BYTES));
        let budget = Arc::new(PeerBudget::new(Arc::clone(&account)));
        let node = |&node| {
            let config = Config {
                snapshot_entries: THRESHOLD,
                snapshot_bytes: THRESHOLD << 20,
                retain_entries: 0,
                lead_again_ticks: 0,
                ..Config::new(node)
            };
            let mut driven = Driven::with(config, keeps_state);
            if node == id(1) {
                driven.shard = driven
                    .shard
                    .with_peer_budget(Arc::clone(&budget))
                    .with_snapshot_bytes(move |_| state_mib << 20);
            }
            let start =
                |group| ShardInput::Bootstrap(GroupId(group), members.clone(), Box::new(drop));
            driven.inbox.extend((1..=groups).map(start));
            driven
        };
        let mut nodes = Self {
            all: members.members.keys().map(node).collect(),
            budget,
            account,
            slow: BTreeSet::new(),
            dead: BTreeSet::new(),
            transfers: Vec::new(),
            installed: 0,
        };
        nodes.pass(5 * SECOND);
        for node in &mut nodes.all {
            let transfer = |group| ShardInput::TransferLeadership(GroupId(group), id(1));
            node.inbox.extend((1..=groups).map(transfer));
        }
        nodes.pass(2 * SECOND);
        assert!(
            nodes.all[0]
                .status()
                .iter()
                .all(|s| s.role == RoleName::Leader)
        );
        nodes
    }

    fn leave_free(&self, bytes: u64) {
        self.account.set_unstored(VOLUME_BYTES - bytes);
        self.account.measure();
    }

    /// Node 3 falls behind the logs of all groups, and returns on a slow link.
    fn return_behind(&mut self, groups: u32) {
        self.dead.insert(3);
        for group in 1..=groups {
            self.write(group, 3 * THRESHOLD);
        }
        self.pass(3 * SECOND);
        self.slow = std::mem::take(&mut self.dead);
        self.all[0].inbox.push(ShardInput::PeerDown(id(3)));
        self.pass(SECOND);
    }

    fn talk(&mut self) {
        while self.all.iter().any(|node| !node.inbox.is_empty()) {
            for at in 0..self.all.len() {
                self.run(at);
            }
            let arrives = |(sent, _): &mut (Travelling, _)| !self.slow.contains(&sent.to.get());
            for (sent, envelope) in self.transfers.extract_if(.., arrives) {
                let done = ShardInput::SnapshotSending(sent, SnapshotSending::Completed);
                self.all[0].inbox.push(done);
                let inbox = &mut self.all[sent.to.get() as usize - 1].inbox;
                inbox.push(ShardInput::SnapshotReceived(envelope));
                self.installed += 1;
            }
        }
    }

    fn run(&mut self, at: usize) {
        let node = &mut self.all[at];
        node.settle();
        for (group, index) in node.flushing.drain(..) {
            let removed = Vec::new();
            let kept = SnapshotDone::Kept { index, removed };
            node.inbox.push(ShardInput::SnapshotDone(group, kept));
        }
        for envelope in node.snapshots.drain(..) {
            let Message::InstallSnapshot { snapshot } = &envelope.message else {
                panic!("{envelope:?}");
            };
            let (group, to, index) = (envelope.group, envelope.to, snapshot.index);
            let sent = Travelling { group, to, index };
            node.inbox
                .push(ShardInput::SnapshotSending(sent, SnapshotSending::Started));
            self.transfers.push((sent, envelope));
        }
        for envelope in std::mem::take(&mut node.outbox) {
            let (from, to) = (envelope.from.get(), envelope.to.get());
            let is_append = matches!(envelope.message, Message::AppendEntries { .. });
            let is_lost = self.dead.contains(&from)
                || self.dead.contains(&to)
                || (is_append && self.slow.contains(&to));
            if !is_lost {
                self.all[to as usize - 1]
                    .inbox
                    .push(ShardInput::Messages(vec![envelope]));
            }
        }
    }

    fn pass(&mut self, ticks: u32) {
        for _ in 0..ticks {
            for node in &mut self.all {
                node.inbox.push(ShardInput::Tick);
            }
            self.talk();
        }
    }

    /// Writes to a group, and waits for a sweep.
    fn write(&mut self, group: u32, entries: u64) {
        for request in 0..entries {
            self.all[0]
                .inbox
                .push(ShardInput::Propose(GroupId(group), COMMAND, request));
            self.talk();
        }
        self.pass(SECOND);
    }

    fn status(&mut self, at: usize) -> GroupStatus {
        self.all[at].status().remove(0)
    }

    /// The length of each log at the leader.
    fn logs(&mut self) -> Vec<u64> {
        let groups = self.all[0].status().into_iter();
        groups
            .map(|group| group.last.0 + 1 - group.first.0)
            .collect()
    }

    /// Node 3 falls behind the log, and its snapshot is on a slow link.
    fn begin_transfer(&mut self) -> Index {
        self.slow.clear();
        self.return_behind(1);
        self.transfers[0].0.index
    }

    fn has_deleted(&self, at: usize, file: Index) -> bool {
        self.all[at].deleted_before > file
    }
}

#[test]
fn slow_peers_of_all_groups_share_one_budget() {
    for keeps_state in [true, false] {
        let mut nodes = Nodes::new(&voters([1, 2, 3, 4, 5]), 4, keeps_state);
        nodes.slow = [4, 5].into();
        let mut most = 0;
        for group in (1..=4).cycle().take(24) {
            nodes.write(group, THRESHOLD);
            nodes.all[0].shard.shorten_log(GroupId(group), 1);
            nodes.pass(SECOND);
            most = most.max(nodes.logs().iter().sum());
        }
        assert!((BUDGET / 2..=BUDGET + 4).contains(&most), "{most}");
        nodes.slow.clear();
        nodes.pass(5 * SECOND);
        assert_eq!(nodes.all[4].applied, nodes.all[0].applied);
    }
}

#[test]
fn only_the_slowest_peer_loses_its_entries() {
    let mut nodes = Nodes::new(&voters([1, 2, 3, 4, 5]), 1, true);
    for node in [5, 4] {
        nodes.slow.insert(node);
        nodes.write(1, BUDGET * 3 / 4);
    }
    assert_eq!(nodes.logs(), [BUDGET * 3 / 4]);
    nodes.slow.clear();
    nodes.pass(5 * SECOND);
    assert_eq!(nodes.installed, 1);
    assert!(
        nodes.logs()[0] < THRESHOLD,
        "a quiet group is compacted too"
    );
}

#[test]
fn a_filling_disk_shrinks_the_budget() {
    let mut nodes = Nodes::new(&voters([1, 2, 3]), 1, true);
    nodes.slow.insert(3);
    nodes.write(1, BUDGET / 2);
    assert_eq!(nodes.logs(), [BUDGET / 2]);
    nodes.leave_free(nodes.account.floor(Priority::Optional) + ((BUDGET / 2) << 20));
    nodes.pass(SECOND);
    assert!(nodes.logs()[0] < THRESHOLD);
}

#[test]
fn a_long_transfer_is_the_only_one_and_both_ends_delete_its_file() {
    let mut nodes = Nodes::new(&voters([1, 2, 3]), 1, true);
    let file = nodes.begin_transfer();
    for _ in 0..40 {
        nodes.all[0].shard.shorten_log(GroupId(1), 0);
        nodes.write(1, 1);
    }
    assert!(!nodes.has_deleted(0, file));
    nodes.slow.clear();
    nodes.pass(30 * SECOND);
    assert_eq!(nodes.installed, 1);
    assert_eq!(nodes.all[2].applied, nodes.all[0].applied);
    assert!(nodes.has_deleted(0, file) && nodes.has_deleted(2, file));
}

#[test]
fn the_files_of_a_quiesced_group_expire() {
    let mut nodes = Nodes::new(&voters([1, 2, 3]), 1, true);
    let file = nodes.begin_transfer();
    nodes.slow.clear();
    for (seconds, is_deleted) in [(5, false), (25, true)] {
        nodes.pass(seconds * SECOND);
        for at in [0, 2] {
            assert_eq!(nodes.has_deleted(at, file), is_deleted);
            assert!(nodes.status(at).is_resting);
        }
    }
}

#[test]
fn the_file_for_a_dead_peer_expires() {
    let mut nodes = Nodes::new(&voters([1, 2, 3]), 1, true);
    let file = nodes.begin_transfer();
    nodes.dead.insert(3);
    nodes.pass(30 * SECOND);
    assert!(nodes.has_deleted(0, file));
}

#[test]
fn a_file_stays_if_nothing_else_can_rebuild_the_state() {
    for (case, members, keeps_state, is_cut_off, stays) in [
        ("a second voter", voters([1, 2]), true, false, false),
        ("a state in memory", voters([1, 2]), false, false, true),
        ("no leader", voters([1, 2]), true, true, true),
        ("the only voter", voters([1]), true, false, true),
    ] {
        let mut nodes = Nodes::new(&members, 1, keeps_state);
        nodes.dead.extend(is_cut_off.then_some(2));
        nodes.write(1, 1);
        nodes.all[0]
            .inbox
            .push(ShardInput::MakeSnapshot(GroupId(1)));
        nodes.pass(SECOND);
        let file = nodes.status(0).snapshot;
        nodes.pass(30 * SECOND);
        assert_eq!(nodes.has_deleted(0, file), !stays, "{case}");
        assert_eq!(nodes.status(0).snapshot == file, stays, "{case}");
    }
}

#[test]
fn a_file_is_written_when_its_transfer_can_start() {
    let mut nodes = Nodes::with_state(&voters([1, 2, 3]), 12, true, 8);
    nodes.return_behind(12);
    nodes.pass(20 * SECOND);
    assert_eq!(nodes.transfers.len(), 4);
    nodes.slow.clear();
    nodes.pass(2 * SECOND);
    assert_eq!(nodes.installed, 12);
}

#[test]
fn a_file_that_does_not_fit_waits_while_the_log_is_compacted() {
    let mut nodes = Nodes::with_state(&voters([1, 2, 3]), 1, true, 500);
    nodes.leave_free(600 << 20);
    nodes.return_behind(1);
    nodes.write(1, 5 * THRESHOLD);
    assert!(nodes.transfers.is_empty() && nodes.logs()[0] < THRESHOLD);
    assert_eq!(nodes.budget.groups_waiting_for_space(), [GroupId(1)]);
    nodes.leave_free(700 << 20);
    nodes.pass(2 * SECOND);
    assert_eq!(nodes.transfers.len(), 1);
    assert_eq!(nodes.budget.groups_waiting_for_space(), []);
}

#[test]
fn a_sole_voter_gives_up_its_fallback_only_on_a_low_disk_and_writes_it_again() {
    let mut nodes = Nodes::with_state(&voters([1]), 1, true, 500);
    let shorten = |nodes: &mut Nodes| {
        nodes.write(1, 3);
        nodes.all[0].shard.shorten_log(GroupId(1), 0);
        nodes.pass(3 * SECOND);
        (nodes.status(0).snapshot, nodes.logs()[0])
    };
    let (file, _) = shorten(&mut nodes);
    assert!(file > Index::ZERO);
    nodes.leave_free(700 << 20);
    assert_eq!(shorten(&mut nodes), (file, 3));
    nodes.leave_free(300 << 20);
    assert_eq!(shorten(&mut nodes), (Index::ZERO, 0));
    assert!(nodes.has_deleted(0, file));
    nodes.leave_free(1100 << 20);
    nodes.pass(2 * SECOND);
    assert!(nodes.status(0).snapshot > file);
}
