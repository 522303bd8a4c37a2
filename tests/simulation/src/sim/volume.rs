//! A node's volume while no node has it.

use std::collections::BTreeMap;
use std::mem::swap;
use std::sync::Arc;

use multiraft_engine::state_machine::StateMachine;
use multiraft_engine::types::{GroupId, Index};
use multiraft_logdb::Disk;
use multiraft_logdb::sim::SimDisk;

use super::machine::Machine;
use super::node::Node;

/// All that outlives a process.
pub struct Volume {
    incarnation: u64,
    disk: Arc<SimDisk>,
    snapshot_disk: Arc<SimDisk>,
    machine: Arc<Machine>,
    relied_on: BTreeMap<GroupId, Index>,
}

impl Volume {
    /// An empty volume for this node.
    pub fn empty(node: &Node, incarnation: u64) -> Self {
        Self {
            incarnation,
            disk: SimDisk::new(),
            snapshot_disk: SimDisk::new(),
            machine: Arc::new(Machine::new(node.machine.keeps_state())),
            relied_on: BTreeMap::new(),
        }
    }

    /// What is durable on this node's volume now.
    pub fn copy_of(node: &Node) -> Self {
        Self {
            incarnation: node.incarnation,
            disk: copy(&node.disk),
            snapshot_disk: copy(&node.snapshot_disk),
            machine: Arc::new(node.machine.durable_copy()),
            relied_on: node.relied_on.clone(),
        }
    }

    /// Gives the volume to a node, and returns its former one.
    pub fn attach(mut self, node: &mut Node) -> Self {
        assert!(
            node.process.is_none(),
            "a disk is replaced while nothing runs"
        );
        swap(&mut self.incarnation, &mut node.incarnation);
        swap(&mut self.disk, &mut node.disk);
        swap(&mut self.snapshot_disk, &mut node.snapshot_disk);
        swap(&mut self.machine, &mut node.machine);
        swap(&mut self.relied_on, &mut node.relied_on);
        self
    }
}

fn copy(original: &SimDisk) -> Arc<SimDisk> {
    let disk = SimDisk::new();
    for name in original.names() {
        let bytes = original.bytes(&name);
        let created = disk.create(&name, bytes.len() as u64);
        created.expect("an empty disk has room");
        disk.set_bytes(&name, &bytes);
    }
    disk.sync_dir().expect("the disk has no fault");
    disk
}
