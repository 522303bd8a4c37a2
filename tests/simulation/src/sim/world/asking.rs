//! What clients ask, and at which node.

use multiraft_engine::shard::ShardInput;
use multiraft_engine::traits::Log;
use multiraft_engine::types::{GroupId, Index, NodeId, Term};
use rand::RngExt;

use super::World;
use crate::sim::client::{Ask, OpId};
use crate::sim::machine::{Command, Key};
use crate::sim::trace::Kind;

/// Keys a group has: few, so that operations meet.
const KEYS: Key = 3;
/// Operations of a group under way at most.
const OPEN_OPERATIONS: usize = 6;
/// Operations that a client sends at once at most: logs that part by many entries need them.
const BURST: usize = 16;

impl World {
    /// Clients ask any node that runs.
    pub(super) fn ask_something(&mut self) {
        self.ask_old_leaders();
        if !self.rng.random_bool(0.3) {
            return;
        }
        // Half of all goes to one group: what needs many entries happens there.
        let is_hot = self.rng.random();
        let at = self.rng.random_range(0..self.groups.len());
        let Some((&group, _)) = self.groups.iter().nth(if is_hot { 0 } else { at }) else {
            return;
        };
        if self.clients.open_in(group) < OPEN_OPERATIONS {
            let at = self.any_node();
            let is_burst = self.rng.random_bool(0.1);
            let count = if is_burst {
                self.rng.random_range(2..=BURST)
            } else {
                1
            };
            for _ in 0..count {
                self.ask(at, group);
            }
        }
    }

    /// Where two nodes think that they lead a group, an answer of the older one may be stale: clients write at the newer
    /// one, and read at the older.
    fn ask_old_leaders(&mut self) {
        let mut parted = Vec::new();
        for (&group, leaders) in &self.leaders {
            let by_term = |(&id, &term): (&NodeId, &Term)| (term, id);
            let (old, new) = (
                leaders.iter().map(by_term).min(),
                leaders.iter().map(by_term).max(),
            );
            if let (Some(old), Some(new)) = (old, new)
                && old != new
            {
                parted.push((group, old.1, new.1));
            }
        }
        for (group, old, new) in parted {
            let key = self.rng.random_range(0..KEYS);
            let is_read = self.rng.random_bool(0.5);
            if is_read && self.clients.reading(old, group) < OPEN_OPERATIONS {
                self.begin(old.get() as usize - 1, group, Ask::Read(key));
            }
            if self.clients.open_in(group) < 2 * OPEN_OPERATIONS {
                let write = Command::Put(key, self.clients.next_value());
                self.begin(new.get() as usize - 1, group, Ask::Write(write));
            }
        }
    }

    /// One operation of a group at a node.
    fn ask(&mut self, at: usize, group: GroupId) {
        let key = self.rng.random_range(0..KEYS);
        let value = self.clients.next_value();
        let ask = match self.rng.random_range(0..10) {
            0..4 => Ask::Read(key),
            4..8 => Ask::Write(Command::Put(key, value)),
            8 => {
                let old = self.nodes[at].machine.state(group).keys.get(&key).copied();
                Ask::Write(Command::Swap(key, old.unwrap_or(0), value))
            }
            _ => Ask::Write(Command::Delete(key, value)),
        };
        self.begin(at, group, ask);
    }

    pub(super) fn begin(&mut self, at: usize, group: GroupId, ask: Ask) {
        let node = &mut self.nodes[at];
        let Some(process) = &node.process else {
            return;
        };
        // As the host does: a full disk takes no proposals.
        if matches!(ask, Ask::Write(_)) && !process.log.has_room() {
            return;
        }
        let id = node.id;
        let operation = self.clients.begin(id, group, ask);
        let input = match ask {
            Ask::Write(command) => ShardInput::Propose(group, command.encode(), operation),
            Ask::Read(_) => {
                self.invariants.on_read(group, operation);
                ShardInput::Read(group, operation)
            }
        };
        self.nodes[at].push(group, input);
        self.note(Some(id), Kind::Client, || format!("g{group} {ask:?}"));
    }

    /// A read is served from the node's own machine.
    pub(super) fn serve(&mut self, at: usize, operation: OpId, index: Index) {
        let Some(open) = self.clients.get(operation) else {
            return;
        };
        self.invariants.on_read_index(open.group, operation, index);
        let state = self.nodes[at].machine.state(open.group);
        assert!(state.applied >= index, "a read before its index is applied");
        if let Ask::Read(key) = open.ask {
            let value = state.keys.get(&key).copied().unwrap_or(0);
            self.clients.on_read(operation, value);
        }
    }
}
