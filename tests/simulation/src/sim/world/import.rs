//! New groups that begin with the state of another one, as a backup is taken back.

use std::collections::BTreeMap;

use multiraft_engine::raft::effects::Snapshot;
use multiraft_engine::raft::membership::{Member, MemberRole, Membership};
use multiraft_engine::shard::ShardInput;
use multiraft_engine::snapshot::SnapshotStore;
use multiraft_engine::state_machine::StateMachine;
use multiraft_engine::types::{GroupId, NodeId};
use rand::RngExt;

use super::{World, address};
use crate::sim::faults::Fault;
use crate::sim::machine::{Machine, State};

/// New groups of a run at most.
const MAX_IMPORTS: usize = 3;
/// The first id of such a group: above all others.
const FIRST_GROUP: u32 = 1_000;

/// What a group begins with, on one node alone. The others join it.
pub(super) struct Import {
    node: NodeId,
    snapshot: Snapshot,
    state: State,
    /// The node has said that the group is there, durably.
    is_done: bool,
}

impl World {
    /// The newest snapshot of a group on some node becomes a group of its own on another one.
    pub(super) fn import(&mut self, at: usize) {
        let source = self.any_group();
        let from = self.any_node();
        let group = GroupId(FIRST_GROUP + u32::try_from(self.imports.len()).expect("few"));
        let is_up = self.nodes[at].process.is_some() && !self.is_lost(self.nodes[at].id);
        if self.imports.len() == MAX_IMPORTS || !is_up {
            return;
        }
        let Some((snapshot, state)) = self.export(from, source) else {
            return;
        };
        let node = self.nodes[at].id;
        let voter = |id: NodeId| {
            let role = MemberRole::Voter;
            (
                id,
                Member {
                    role,
                    address: address(id),
                },
            )
        };
        let others = self
            .nodes
            .iter()
            .map(|node| node.id)
            .filter(|&id| id != node && !self.directory.lost.contains(&id));
        let others = others.take(self.rng.random_range(0..3));
        let wanted: BTreeMap<_, _> = others.chain([node]).map(voter).collect();
        let alone = Membership {
            index: snapshot.index,
            ..Membership::new([voter(node)].into())
        };
        let snapshot = Snapshot {
            membership: Box::new(alone),
            ..snapshot
        };
        self.groups.insert(group, Membership::new(wanted));
        self.invariants.on_import(group, source, &snapshot);
        self.clients.begin_with(group, &state.keys);
        let import = Import {
            node,
            snapshot,
            state,
            is_done: false,
        };
        self.imports.insert(group, import);
        self.begin_import(group);
        self.fault(Fault::Import, Some(node), || {
            format!("g{group} from g{source}")
        });
    }

    /// A copy of a group's newest snapshot on a node.
    fn export(&self, at: usize, group: GroupId) -> Option<(Snapshot, State)> {
        let process = self.nodes[at].process.as_ref()?;
        let snapshot = process.store.of(group).pop()?;
        let mut file = process.store.load(group, snapshot.index).ok()?;
        let machine = Machine::default();
        let restored = machine.restore(group, snapshot.index, snapshot.term, &mut *file);
        restored.ok()?; // it has rotted
        Some((snapshot, machine.state(group)))
    }

    /// The operators repeat what did not come to an end: a crash or a full disk may have come in between.
    pub(super) fn repeat_imports(&mut self) {
        for group in self.imports.keys().copied().collect::<Vec<_>>() {
            self.begin_import(group);
        }
    }

    /// Whether a group has no member yet that others could join. Else: 1. a node takes the backup back; 2. others join
    /// it; 3. it crashes before its log is durable: only joiners are left.
    pub(super) fn is_importing(&mut self, group: GroupId) -> bool {
        let Some(import) = self.imports.get_mut(&group) else {
            return false;
        };
        import.is_done |= self.invariants.has_log(import.node, group);
        !import.is_done
    }

    fn begin_import(&mut self, group: GroupId) {
        if !self.is_importing(group) {
            return;
        }
        let Some(import) = self.imports.get(&group) else {
            return;
        };
        let node = &mut self.nodes[import.node.get() as usize - 1];
        let Some(process) = &node.process else {
            return;
        };
        let mut view = import.state.clone();
        if process
            .store
            .save(group, &import.snapshot, &mut view)
            .is_ok()
        {
            let reply = self.replies.wait();
            let input = ShardInput::Import(group, import.snapshot.clone(), reply);
            node.push(group, input);
        }
    }
}
